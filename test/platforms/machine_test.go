//go:build platforms

package platforms

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

// platform is a kernel that the Makefile has downloaded to $KVTIER_GUESTS/name.
type platform struct {
	name, arch string
	pageBytes  int
}

var (
	linux510  = platform{"5.10-amd64", "amd64", 4 << 10}
	linux61   = platform{"6.1-amd64", "amd64", 4 << 10}
	linux612  = platform{"6.12-arm64-16k", "arm64", 16 << 10}
	platforms = []platform{linux510, linux61, linux612}
)

// emulators holds the qemu command and the console device of each architecture. The CPU models leave
// out features that are slow to emulate.
var emulators = map[string]struct{ command, console string }{
	"amd64": {"qemu-system-x86_64 -machine q35 -cpu Westmere", "ttyS0"},
	"arm64": {"qemu-system-aarch64 -machine virt -cpu neoverse-n1", "ttyAMA0"},
}

// fileSystems lists the guest's drives in the order in which testdata/init mounts them under /mnt.
var fileSystems = []string{"ext4", "xfs"}

// bootTimeout limits one boot, including its tests.
const bootTimeout = 10 * time.Minute

// machine is a guest with two NUMA nodes. Its drives keep their flushed contents between boots.
type machine struct {
	platform
	dir       string // holds the kernel
	initramfs string
	drives    []*drive
}

// newMachine prepares a guest. daemon names the build of kvtier to run in it.
func newMachine(t *testing.T, p platform, daemon string) *machine {
	guests := os.Getenv("KVTIER_GUESTS")
	if guests == "" {
		t.Fatal("KVTIER_GUESTS is not set; run make test-platforms")
	}
	m := &machine{platform: p, dir: filepath.Join(guests, p.name), initramfs: filepath.Join(t.TempDir(), "initramfs")}
	for _, fileSystem := range fileSystems {
		m.drives = append(m.drives, newDrive(t, fileSystem))
	}

	const pack = `cp -a "$1/root/." "$4" && cp testdata/init "$2/platforms.test" "$4" && cp "$2/$3" "$4/kvtier" &&
		cd "$4" && chmod -R a+rX . && find . | cpio --quiet -o -H newc -R 0:0 >"$5"`
	run(t, exec.Command("sh", "-c", pack, "sh", m.dir, filepath.Join(guests, p.arch), daemon, t.TempDir(), m.initramfs))
	return m
}

// qemuArgs returns the command line that boots the machine with the given environment variables.
func (m *machine) qemuArgs(env string) []string {
	emulator := emulators[m.arch]
	args := strings.Fields(emulator.command + ` -accel tcg,thread=single,tb-size=256
		-nodefaults -display none -serial stdio -no-reboot -device virtio-rng-pci -smp 2,sockets=2 -m 3G`)
	for node := range 2 {
		args = append(args,
			"-object", fmt.Sprintf("memory-backend-ram,id=m%d,size=1536M", node),
			"-numa", fmt.Sprintf("node,cpus=%d,memdev=m%[1]d", node))
	}
	for i, d := range m.drives {
		args = append(
			args,
			"-drive",
			fmt.Sprintf("if=none,id=d%d,format=raw,file=nbd:unix:%s", i, d.listener.Addr()),
			"-device",
			fmt.Sprintf("virtio-blk-pci,drive=d%d,logical_block_size=%d,physical_block_size=%[2]d", i, blockBytes),
		)
	}

	// The kernel passes parameters that it does not know to init, as environment variables.
	return append(args, "-kernel", filepath.Join(m.dir, "vmlinuz"), "-initrd", m.initramfs, "-append",
		fmt.Sprintf("console=%s quiet panic=-1 mitigations=off no_timer_check GUEST_PAGE_BYTES=%d %s",
			emulator.console, m.pageBytes, env))
}

// boot runs the guest until it powers off, or until the first disk write after cutPower accepts a
// line of its console. It returns the console's output and the number of unflushed sectors lost.
func (m *machine) boot(t *testing.T, env string, cutPower func(line string) bool) (console string, discarded int) {
	ctx, cut := context.WithTimeout(t.Context(), bootTimeout)
	defer cut()

	args := m.qemuArgs(env)
	qemu := exec.CommandContext(ctx, args[0], args[1:]...)
	qemu.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	out, err := qemu.StdoutPipe()
	check(t, err)
	qemu.Stderr = qemu.Stdout
	check(t, qemu.Start())

	var cutPending atomic.Bool
	powerFailed := func() bool {
		if cutPending.Load() {
			cut()
		}
		return ctx.Err() != nil
	}

	var serving sync.WaitGroup
	var mu sync.Mutex
	for _, d := range m.drives {
		serving.Go(func() {
			sectors, err := d.serve(powerFailed)
			if err != nil {
				t.Errorf("serve drive: %v", err)
			}
			mu.Lock()
			defer mu.Unlock()
			discarded += sectors
		})
	}

	for lines := bufio.NewScanner(out); lines.Scan(); {
		t.Log(lines.Text())
		console += lines.Text() + "\n"
		if cutPower != nil && cutPower(lines.Text()) {
			cutPending.Store(true)
		}
	}

	if err := qemu.Wait(); err != nil && ctx.Err() != context.Canceled {
		t.Errorf("qemu: %v (%v)", err, ctx.Err())
		for _, d := range m.drives {
			d.listener.Close() // qemu may never have connected
		}
	}
	serving.Wait()
	return console, discarded
}

// passed reports whether the console shows that the guest ran tests and that all of them passed.
func passed(console string) bool {
	return strings.Contains(console, "--- PASS") && strings.Contains(console, "\nPASS\n")
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func run(t *testing.T, cmd *exec.Cmd) {
	t.Helper()
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, out)
	}
}
