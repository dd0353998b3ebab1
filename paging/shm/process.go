//go:build linux

package shm

import (
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// WatchProcess has AwaitProcess wait. The daemon calls it while the client that
// connected is there, which it is when its hello has come. ErrIO if the system does
// not let it, as before Linux 5.3.
func (t *FDConn) WatchProcess() (err error) {
	t.process, err = t.OpenProcess()
	return err
}

// OpenProcess is a descriptor of the process at the other end, for ProcessEnded. The
// caller closes it. Errors as of WatchProcess.
func (t *FDConn) OpenProcess() (*os.File, error) {
	raw, err := t.conn.SyscallConn()
	if err != nil {
		return nil, ioError("watch the process of a tether", err)
	}
	fd := -1
	var opened error
	err = raw.Control(func(conn uintptr) {
		// The socket knows the process also where its number means nothing here, as
		// in another container; kernels before 6.5 know it by number only.
		if fd, opened = unix.GetsockoptInt(int(conn), unix.SOL_SOCKET, unix.SO_PEERPIDFD); opened != nil {
			fd, opened = unix.PidfdOpen(t.peer.PID, 0)
		}
	})
	if err = errors.Join(err, opened); err != nil {
		return nil, fmt.Errorf("watch process %d: %w: %w", t.peer.PID, paging.ErrIO, err)
	}
	unix.CloseOnExec(fd)
	if err := unix.SetNonblock(fd, true); err != nil { // so that a wait for it takes no thread
		_ = unix.Close(fd)
		return nil, fmt.Errorf("watch process %d: %w: %w", t.peer.PID, paging.ErrIO, err)
	}
	return os.NewFile(uintptr(fd), fmt.Sprintf("process %d", t.peer.PID)), nil
}

// ProcessEnded reports whether the process that OpenProcess opened has ended, or the
// file is closed.
func ProcessEnded(process *os.File) bool {
	raw, err := process.SyscallConn()
	ended := false
	if err == nil {
		err = raw.Control(func(fd uintptr) { ended = poll(int(fd), unix.POLLIN) })
	}
	return ended || err != nil
}

// Finished says, after Wait returned nil, that the client's devices read the memory
// no more, but for leases that end with a fence.
func (t *FDConn) Finished() bool { return t.finished }

// AwaitProcess waits until the process that connected has ended. All its files are
// closed then, those of its devices too, which the end of the tether does not say:
// a process that is killed closes one after another. It returns at once if the
// process is not watched.
func (t *FDConn) AwaitProcess(ctx context.Context) error {
	if t.process == nil {
		return nil
	}
	raw, err := t.process.SyscallConn()
	if err == nil {
		err = withContext(ctx, t.process.SetReadDeadline, func() error {
			return raw.Read(func(fd uintptr) bool { return poll(int(fd), unix.POLLIN) })
		})
	}
	return ioError("wait for the end of a process", err)
}
