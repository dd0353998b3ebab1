//go:build linux

package shm

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"

	"github.com/kvtier/kvtier/internal/unixsock"
	"github.com/kvtier/kvtier/paging"
)

// Listener accepts connections on the fd socket.
type Listener struct{ *unixsock.Listener }

// ListenFD creates the fd socket at path, replacing a stale one. The socket is never reachable with
// wider permissions than mode and gid (-1 for the process's group).
//
// It returns ErrUnavailable if the socket may be in use, ErrInvalid if path is too long or is
// another kind of file, and otherwise ErrIO.
func ListenFD(path string, mode fs.FileMode, gid int) (*Listener, error) {
	l, err := unixsock.Listen("unixpacket", path, mode, gid)
	if err != nil {
		return nil, err
	}
	if err := l.Publish(); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return &Listener{l}, nil
}

// Accept waits for a client. The caller owns the connection. It returns ErrClosed after Close.
func (l *Listener) Accept() (*FDConn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, ioError("accept on "+l.Path(), err)
	}
	fdConn, err := newFDConn(conn.(*net.UnixConn))
	if err != nil {
		return nil, fmt.Errorf("accept on %s: %w: %w", l.Path(), paging.ErrIO, err)
	}
	return fdConn, nil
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
