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

// WatchProcess opens a pidfd for AwaitProcess. The daemon calls it after the hello, when the client
// is known to be alive. It returns ErrIO if pidfds are unavailable (before Linux 5.3).
func (c *FDConn) WatchProcess() (err error) {
	c.process, err = c.openProcess()
	return err
}

// openProcess returns a pidfd of the peer. The caller must close it. It fails like
// WatchProcess.
func (c *FDConn) openProcess() (*os.File, error) {
	raw, err := c.conn.SyscallConn()
	if err != nil {
		return nil, ioError("watch client process", err)
	}

	fd := -1
	var openErr error
	err = raw.Control(func(conn uintptr) {
		// SO_PEERPIDFD works across pid namespaces. Kernels before 6.5 lack it, so fall back to the
		// pid.
		fd, openErr = unix.GetsockoptInt(int(conn), unix.SOL_SOCKET, unix.SO_PEERPIDFD)
		if openErr != nil {
			fd, openErr = unix.PidfdOpen(c.peer.PID, 0)
		}
	})

	if err = errors.Join(err, openErr); err != nil {
		return nil, fmt.Errorf("watch process %d: %w: %w", c.peer.PID, paging.ErrIO, err)
	}

	unix.CloseOnExec(fd)
	if err := unix.SetNonblock(fd, true); err != nil { // lets the runtime poller wait on it
		_ = unix.Close(fd)
		return nil, fmt.Errorf("watch process %d: %w: %w", c.peer.PID, paging.ErrIO, err)
	}
	return os.NewFile(uintptr(fd), fmt.Sprintf("process %d", c.peer.PID)), nil
}

// Finished reports whether the client called Finish. It is valid after Wait has returned nil.
func (c *FDConn) Finished() bool { return c.finished }

// AwaitProcess waits for the client process to exit, which guarantees that its device files are
// closed. EOF on the socket does not, because a dying process closes its files one by one. It
// returns immediately if WatchProcess was not called.
func (c *FDConn) AwaitProcess(ctx context.Context) error {
	if c.process == nil {
		return nil
	}
	raw, err := c.process.SyscallConn()
	if err == nil {
		err = withContext(ctx, c.process.SetReadDeadline, func() error {
			return raw.Read(func(fd uintptr) bool { return poll(int(fd), unix.POLLIN) })
		})
	}
	return ioError("wait for client process to exit", err)
}
