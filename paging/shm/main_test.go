//go:build linux

package shm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"go.uber.org/goleak"
	"golang.org/x/sys/unix"
)

// TestMain runs the tests or, in a child process, one of the childPrograms.
func TestMain(m *testing.M) {
	if child := os.Getenv("KVTIER_SHM_CHILD"); child != "" {
		if err := switchUser(os.Getenv("KVTIER_SHM_UID")); err != nil {
			fmt.Fprintln(os.Stderr, "switch user:", err)
			os.Exit(1)
		}
		fmt.Println(childPrograms[child](3)) // the first of cmd.ExtraFiles
		_, _ = io.Copy(io.Discard, os.Stdin) // until the parent closes stdin
		os.Exit(0)
	}
	goleak.VerifyTestMain(m)
}

// switchUser makes a child run as the given user, unless that is 0. The child switches after it has started, because
// the user may have no permission to execute the test binary.
func switchUser(uid string) error {
	id, err := strconv.Atoi(uid)
	if err != nil || id == 0 {
		return err
	}
	return errors.Join(syscall.Setgroups(nil), syscall.Setgid(id), syscall.Setuid(id))
}

// childPrograms are the child process behaviours. Each receives one descriptor and prints one line.
var childPrograms = map[string]func(fd int) string{
	"hold":   func(int) string { return "holding" },
	"attack": tryToModify,
}

// childProcess is a child that runs until the test stops it.
type childProcess struct {
	cmd       *exec.Cmd
	stdin     io.WriteCloser
	firstLine string
}

// startChild runs the named entry of childPrograms in a new process that inherits fd, as the given
// user if uid is not 0. It waits for the child's first line of output.
func startChild(t *testing.T, child string, fd *os.File, uid int) *childProcess {
	t.Helper()
	cmd := exec.Command("/proc/self/exe", "-test.run=^$")
	cmd.Env = append(os.Environ(), "KVTIER_SHM_CHILD="+child, "KVTIER_SHM_UID="+strconv.Itoa(uid))
	cmd.ExtraFiles = []*os.File{fd}

	stdin, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}

	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}

	cmd.Stderr = os.Stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	line := make([]byte, 4096)
	n, err := stdout.Read(line)
	p := &childProcess{cmd: cmd, stdin: stdin, firstLine: strings.TrimSpace(string(line[:n]))}
	t.Cleanup(p.stop)
	if err != nil {
		t.Fatalf("child %s: %v", child, err)
	}
	return p
}

// stop closes the child's stdin and waits for it to exit.
func (p *childProcess) stop() {
	p.stdin.Close()
	_ = p.cmd.Wait()
}

// kill ends the child with SIGKILL.
func (p *childProcess) kill() {
	_ = p.cmd.Process.Kill()
	_ = p.cmd.Wait()
}

// duplicate copies a descriptor for a child.
func duplicate(t *testing.T, fd int) *os.File {
	t.Helper()
	n, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	f := os.NewFile(uintptr(n), "duplicate")
	t.Cleanup(func() { f.Close() })
	return f
}

// countOpenFDs counts the open descriptors of this process.
func countOpenFDs(t *testing.T) int {
	t.Helper()
	entries, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		t.Fatal(err)
	}
	return len(entries)
}

// tryToModify tries every way to modify or resize the memory behind fd. It returns a list of those
// that worked, or "nothing". The list also reports a failure to map the memory read-only.
func tryToModify(fd int) string {
	var succeeded []string
	noteIfSucceeded := func(what string, err error) {
		if err == nil {
			succeeded = append(succeeded, what)
		}
	}

	tryAllAttacks := func(how string, fd int) {
		w, err := unix.Mmap(fd, 0, 4096, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
		noteIfSucceeded(how+": map writable", err)
		if err == nil {
			defer unix.Munmap(w)
		}

		b, err := unix.Mmap(fd, 0, 4096, unix.PROT_READ, unix.MAP_SHARED)
		if err != nil {
			succeeded = append(succeeded, how+": CANNOT map read-only: "+err.Error())
			return
		}
		defer unix.Munmap(b)

		noteIfSucceeded(how+": mprotect writable", unix.Mprotect(b, unix.PROT_READ|unix.PROT_WRITE))
		noteIfSucceeded(how+": madvise remove", unix.Madvise(b, unix.MADV_REMOVE))
		_, err = unix.Pwrite(fd, []byte("x"), 0)
		noteIfSucceeded(how+": write", err)
		noteIfSucceeded(how+": shrink", unix.Ftruncate(fd, 4096))
		noteIfSucceeded(how+": grow", unix.Ftruncate(fd, 1<<30))
		noteIfSucceeded(
			how+": punch a hole",
			unix.Fallocate(fd, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, 0, 4096),
		)
		noteIfSucceeded(
			how+": zero a range",
			unix.Fallocate(fd, unix.FALLOC_FL_ZERO_RANGE|unix.FALLOC_FL_KEEP_SIZE, 0, 4096),
		)
		_, err = unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, unix.F_SEAL_WRITE)
		noteIfSucceeded(how+": add a seal", err)
	}

	tryAllAttacks("descriptor", fd)
	path := "/proc/self/fd/" + strconv.Itoa(fd)
	for _, flags := range []int{unix.O_RDWR, unix.O_RDWR | unix.O_TRUNC} {
		reopened, err := unix.Open(path, flags, 0)
		if err != nil {
			continue // the attack cannot proceed without a descriptor
		}
		tryAllAttacks("re-opened", reopened)
		unix.Close(reopened)
	}

	if len(succeeded) == 0 {
		return "nothing"
	}
	return strings.Join(succeeded, ", ")
}

func requireNoError(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// wantError fails the test unless err matches want. what labels the failure.
func wantError(t *testing.T, what string, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("%s: error %v, want %v", what, err, want)
	}
}

// canceledCtx is a context that is already cancelled.
var canceledCtx = func() context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return ctx
}()
