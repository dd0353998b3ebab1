//go:build e2e

package nvme

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// mountExt4 mounts a new file system in a private mount namespace. It returns a path to its root, and its image.
func mountExt4(t *testing.T, options string) (root, image string) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("a loop device needs root")
	}

	dir := t.TempDir()
	const script = `truncate -s 256M image && mkfs.ext4 -q -m 0 image && mkdir root && mount -o "$1" image root &&
		cd root && echo $$ && exec cat`
	holder := exec.CommandContext(t.Context(), "sh", "-c", script, "sh", "loop,"+options)
	holder.Dir, holder.Env = dir, []string{"PATH=" + os.Getenv("PATH") + ":/usr/sbin:/sbin"}
	holder.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS}
	_, _ = holder.StdinPipe()
	stdout, _ := holder.StdoutPipe()
	if err := holder.Start(); err != nil {
		t.Skipf("cannot create a mount namespace: %v", err)
	}
	t.Cleanup(func() { _ = holder.Wait() })

	pid := make([]byte, 16)
	n, err := stdout.Read(pid)
	if err != nil {
		t.Skipf("cannot mount an ext4 image: %v", err)
	}
	return filepath.Join("/proc", string(bytes.TrimSpace(pid[:n])), "cwd"), filepath.Join(dir, "image")
}

func TestErasedPagesLeaveTheDevice(t *testing.T) {
	const pages, pageBytes = 256, 64 << 10
	for _, options := range []string{"discard", "nodiscard"} {
		t.Run(options, func(t *testing.T) {
			root, image := mountExt4(t, options)
			cfg := Config{Dir: filepath.Join(root, "tier"), BudgetBytes: 32 << 20, PreallocateBytes: 32 << 20}
			tr := mustOpen(t, cfg)
			defer tr.Close()

			// onDevice returns how many of the even and odd pages a scan finds.
			onDevice := func() (found [2]int) {
				device, err := os.ReadFile(image)
				if err != nil {
					t.Fatal(err)
				}
				starts := map[[64]byte]bool{}
				for at := 0; at < len(device); at += 1024 {
					starts[[64]byte(device[at:])] = true
				}
				for n := range uint64(pages) {
					if _, content := tiertest.Page(testNS, n, pageBytes); starts[[64]byte(content)] {
						found[n%2]++
					}
				}
				return found
			}

			var refs []storage.Ref
			for n := range uint64(pages) {
				_, ref := mustStore(t, tr, n, pageBytes)
				refs = append(refs, ref)
			}
			for n := 1; n < pages; n += 2 {
				tr.Free(refs[n])
			}
			if err := tr.Erase(t.Context()); err != nil {
				t.Fatal(err)
			}
			if got := onDevice(); got != [2]int{pages / 2, 0} {
				t.Errorf("the device has %d stored and %d erased pages, want %d and 0", got[0], got[1], pages/2)
			}

			// The tier has kept its space, so whoever fills the file system cannot keep it from writing there.
			free, _, err := tr.vol.FreeBytes()
			if err != nil {
				t.Fatal(err)
			}
			filler, err := tr.vol.Create("../filler", free-4<<20)
			if err != nil {
				t.Fatal(err)
			}
			defer filler.Close()
			for n := range uint64(pages / 2) {
				mustStore(t, tr, pages+n, pageBytes)
			}
		})
	}
}
