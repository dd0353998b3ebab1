//go:build linux

package shm

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// maxSocketPath is the kernel's limit of 107 bytes, less one for the temporary name's suffix.
const maxSocketPath = 106

// Listener accepts connections on the fd socket.
type Listener struct {
	listener *net.UnixListener
	path     string
	inode    uint64 // of the socket file, to detect that another listener has replaced it
}

// ListenFD creates the fd socket at path, replacing a stale one. The socket is never reachable with
// wider permissions than mode and gid (-1 for the process's group).
//
// It returns ErrUnavailable if the socket may be in use, ErrInvalid if path is too long or is
// another kind of file, and otherwise ErrIO.
func ListenFD(path string, mode fs.FileMode, gid int) (*Listener, error) {
	if path == "" || len(path) > maxSocketPath {
		return nil, fmt.Errorf("listen on %q: %w: socket path of %d bytes, want 1 to %d",
			path, paging.ErrInvalid, len(path), maxSocketPath)
	}

	if err := checkReplaceable(path); err != nil {
		return nil, fmt.Errorf("listen on %s: %w", path, err)
	}

	// Bind under a temporary name. The socket only gets its real name once its permissions are set.
	temporary := path + "~"
	_ = os.Remove(temporary) // may be left over from a crash

	// The socket file inherits the descriptor's mode, so it is private until publish runs.
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) error {
		var err error
		return errors.Join(raw.Control(func(fd uintptr) { err = unix.Fchmod(int(fd), 0o600) }), err)
	}}

	bound, err := config.Listen(context.Background(), "unixpacket", temporary) // does not block
	if err != nil {
		return nil, fmt.Errorf("listen on %s: %w: %w", path, paging.ErrIO, err)
	}

	listener := bound.(*net.UnixListener)
	listener.SetUnlinkOnClose(false)
	l := &Listener{listener: listener, path: path}
	if err := l.publish(temporary, mode, gid); err != nil {
		_ = listener.Close()
		os.Remove(temporary)
		return nil, fmt.Errorf("listen on %s: %w: %w", path, paging.ErrIO, err)
	}
	return l, nil
}

// checkReplaceable returns nil if path does not exist or is a stale socket.
func checkReplaceable(path string) error {
	info, err := os.Lstat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("%w: %w", paging.ErrIO, err)
	case info.Mode().Type() != fs.ModeSocket:
		return fmt.Errorf("%w: the path exists and is not a socket", paging.ErrInvalid)
	}

	// Only a refused connection proves that no process is listening.
	conn, err := net.DialUnix("unixpacket", nil, &net.UnixAddr{Name: path, Net: "unixpacket"})
	if err == nil {
		_ = conn.Close()
		return fmt.Errorf("%w: the socket is in use", paging.ErrUnavailable)
	}
	if !errors.Is(err, unix.ECONNREFUSED) {
		return fmt.Errorf("%w: cannot tell whether the socket is in use: %w", paging.ErrUnavailable, err)
	}
	return nil
}

// publish sets the socket's permissions and then renames it to its final path.
func (l *Listener) publish(temporary string, mode fs.FileMode, gid int) error {
	// Set the group first. Otherwise mode would briefly admit the process's own group.
	if gid >= 0 {
		if err := os.Lchown(temporary, -1, gid); err != nil {
			return err
		}
	}
	if err := os.Chmod(temporary, mode.Perm()); err != nil {
		return err
	}

	var st unix.Stat_t
	if err := unix.Lstat(temporary, &st); err != nil {
		return err
	}
	l.inode = st.Ino
	return os.Rename(temporary, l.path)
}

// Accept waits for a client. The caller owns the connection. It returns ErrClosed after Close.
func (l *Listener) Accept() (*FDConn, error) {
	conn, err := l.listener.AcceptUnix()
	if err != nil {
		return nil, ioError("accept on "+l.path, err)
	}
	fdConn, err := newFDConn(conn)
	if err != nil {
		return nil, fmt.Errorf("accept on %s: %w: %w", l.path, paging.ErrIO, err)
	}
	return fdConn, nil
}

// Close stops listening and removes the socket file, unless another listener has replaced it.
// Accepted connections stay open. It is idempotent.
func (l *Listener) Close() error {
	var st unix.Stat_t
	if unix.Lstat(l.path, &st) == nil && st.Ino == l.inode {
		os.Remove(l.path)
	}
	if err := l.listener.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
		return err
	}
	return nil
}

// DialFD connects to a daemon's fd socket. It returns ErrUnavailable if no daemon is listening and
// ErrDenied if this process lacks permission.
func DialFD(ctx context.Context, path string) (*FDConn, error) {
	var d net.Dialer
	conn, err := d.DialContext(ctx, "unixpacket", path)
	switch {
	case err == nil:
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case errors.Is(err, fs.ErrPermission):
		return nil, fmt.Errorf("dial %s: %w: %w", path, paging.ErrDenied, err)
	default:
		return nil, fmt.Errorf("dial %s: %w: %w", path, paging.ErrUnavailable, err)
	}

	fdConn, err := newFDConn(conn.(*net.UnixConn))
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w: %w", path, paging.ErrIO, err)
	}
	return fdConn, nil
}
