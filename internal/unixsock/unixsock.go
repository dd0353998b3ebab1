//go:build linux

// Package unixsock provides a Unix socket listener that never replaces or removes a live socket of another process,
// and that can bind its path again while it serves.
package unixsock

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/kvtier/kvtier/paging"
)

// TempSuffix is appended to a socket's path until it is published. The kernel keeps reporting that name.
const TempSuffix = "~"

// maxPath is the kernel's limit of 107 bytes, less the suffix.
const maxPath = 107 - len(TempSuffix)

// Listener is a net.Listener whose connections are of type *net.UnixConn. It is safe for concurrent use.
type Listener struct {
	network, path string
	current       atomic.Pointer[binding]

	mu     sync.Mutex // serializes Rebind and Close
	closed bool
}

// binding is one bound socket.
type binding struct {
	*net.UnixListener
	file fs.FileInfo // its inode cannot be reused while the socket is open
}

// Listen binds a socket of the network "unix" or "unixpacket" under a temporary name; see Publish. The socket is never
// reachable with wider permissions than mode and gid (-1 for the process's group).
//
// It returns ErrUnavailable if path may be in use, ErrInvalid if it is too long or is another kind of file, and
// otherwise ErrIO.
func Listen(network, path string, mode fs.FileMode, gid int) (*Listener, error) {
	if path == "" || len(path) > maxPath {
		return nil, fmt.Errorf("listen on %q: %w: socket path of %d bytes, want 1 to %d",
			path, paging.ErrInvalid, len(path), maxPath)
	}

	l := &Listener{network: network, path: path}
	b, err := l.bind(func(temporary string) error {
		// Set the group first. Otherwise mode would briefly admit the process's own group.
		if gid >= 0 {
			if err := os.Lchown(temporary, -1, gid); err != nil {
				return err
			}
		}
		return os.Chmod(temporary, mode.Perm())
	})
	if err != nil {
		return nil, fmt.Errorf("listen on %s: %w", path, err)
	}
	l.current.Store(b)
	return l, nil
}

// bind listens on the temporary path, and passes that to setAccess.
func (l *Listener) bind(setAccess func(path string) error) (*binding, error) {
	// A process that is starting listens on the temporary path. Anything else there was left by a crash.
	temporary := l.path + TempSuffix
	if err := l.checkReplaceable(temporary); errors.Is(err, errInUse) {
		return nil, err
	}
	if err := l.checkReplaceable(l.path); err != nil {
		return nil, err
	}
	_ = os.Remove(temporary)

	// The socket file inherits the descriptor's mode, so it is private until setAccess runs.
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) error {
		var err error
		return errors.Join(raw.Control(func(fd uintptr) { err = syscall.Fchmod(int(fd), 0o600) }), err)
	}}
	bound, err := config.Listen(context.Background(), l.network, temporary) // does not block
	if err != nil {
		return nil, fmt.Errorf("%w: %w", paging.ErrIO, err)
	}

	b := &binding{UnixListener: bound.(*net.UnixListener)}
	if b.file, err = os.Lstat(temporary); err == nil {
		err = setAccess(temporary)
	}
	if err != nil {
		_ = b.Close()
		return nil, fmt.Errorf("%w: %w", paging.ErrIO, err)
	}
	b.SetUnlinkOnClose(false)
	return b, nil
}

var errInUse = fmt.Errorf("the socket is in use: another node listens there; stop it or use another path: %w",
	paging.ErrUnavailable)

// checkReplaceable returns nil if path does not exist or is a stale socket.
func (l *Listener) checkReplaceable(path string) error {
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
	conn, err := net.DialUnix(l.network, nil, &net.UnixAddr{Name: path, Net: l.network})
	if err == nil {
		_ = conn.Close()
		return errInUse
	}
	if !errors.Is(err, syscall.ECONNREFUSED) {
		return fmt.Errorf("%w: cannot tell whether the socket is in use: %w", paging.ErrUnavailable, err)
	}
	return nil
}

// Publish moves the socket to its path, where it replaces a stale one. It returns ErrIO on failure.
func (l *Listener) Publish() error {
	if err := os.Rename(l.path+TempSuffix, l.path); err != nil {
		return fmt.Errorf("listen on %s: %w: %w", l.path, paging.ErrIO, err)
	}
	return nil
}

// Path returns the path at which the socket is published.
func (l *Listener) Path() string { return l.path }

// Owns reports whether file is this listener's socket.
func (l *Listener) Owns(file fs.FileInfo) bool { return os.SameFile(file, l.current.Load().file) }

// Rebind publishes a new socket, after setAccess has set the owner and mode of its temporary path. Accepted
// connections and running calls of Accept go on. It returns the errors of Listen, or net.ErrClosed.
func (l *Listener) Rebind(setAccess func(path string) error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return net.ErrClosed
	}

	b, err := l.bind(setAccess)
	if err != nil {
		return err
	}
	if err := l.Publish(); err != nil {
		return errors.Join(err, b.Close())
	}
	return l.current.Swap(b).Close()
}

// Accept waits for a client.
func (l *Listener) Accept() (net.Conn, error) {
	for {
		b := l.current.Load()
		if conn, err := b.Accept(); err == nil || b == l.current.Load() {
			return conn, err
		}
	}
}

// Addr returns the local address of all accepted connections, which has the temporary name.
func (l *Listener) Addr() net.Addr { return l.current.Load().Addr() }

// Close stops listening and removes the socket file, unless another listener has replaced it. Accepted connections
// stay open. It is idempotent.
func (l *Listener) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return nil
	}

	l.closed = true
	for _, path := range []string{l.path, l.path + TempSuffix} {
		if file, err := os.Lstat(path); err == nil && l.Owns(file) {
			_ = os.Remove(path)
		}
	}
	return l.current.Load().Close()
}
