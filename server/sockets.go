package server

import (
	"context"
	"errors"
	"net"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/server/sockets"
)

const socketCheckInterval = time.Second

// keepSockets restores the Unix sockets whenever they vanish, until ctx ends or the workers are stopped.
func (s *Server) keepSockets(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.ctx.Done():
			return
		case <-time.After(socketCheckInterval):
			s.checkSockets()
		}
	}
}

// checkSockets restores the sockets if the previous check has missed one too. That delay lets the removal of a whole
// directory finish. The node is not ready while a socket cannot be restored.
func (s *Server) checkSockets() {
	l := &s.listeners
	l.socketsMu.Lock()
	defer l.socketsMu.Unlock()
	if s.attachments.Load().CheckServing() != nil {
		return // the shutdown removes the sockets
	}

	wasMissing := l.socketMissing
	l.socketMissing = slices.ContainsFunc(l.sockets(), func(socket *sockets.Socket) bool { return !socket.Check() })
	if !l.socketMissing {
		l.socketError.Store("")
	}
	if !l.socketMissing || !wasMissing {
		return
	}

	// If another node has the gRPC socket, it needs the fd socket too.
	err := l.unix.Restore()
	if err == nil {
		err = l.fd.Restore()
	}
	if l.admin != nil {
		err = errors.Join(err, l.admin.Restore())
	}
	if err != nil {
		problem := strings.ReplaceAll(err.Error(), "\n", "; ") + "; repair the path, or restart the node"
		if l.socketError.Swap(problem) != problem {
			s.log.Error("node is not ready, because new clients cannot connect", "error", problem)
		}
		return
	}

	// Without a data directory, the record of the tenants was beside the socket.
	if err := s.recordTenants(); err != nil {
		s.log.Warn(err.Error())
	}
	l.socketMissing = false
	l.socketError.Store("")
	s.log.Warn("restored the node's sockets, which another program had removed", "socket", s.cfg.Socket)
}

// listenTCP opens a TCP listener that uses CUBIC congestion control if the kernel allows it.
func listenTCP(ctx context.Context, addr string) (net.Listener, error) {
	// On loopback and local networks, page streams are 1.2 times faster with CUBIC than with BBR.
	lc := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
		return c.Control(func(fd uintptr) {
			_ = syscall.SetsockoptString(int(fd), syscall.IPPROTO_TCP, syscall.TCP_CONGESTION, "cubic") // best effort
		})
	}}

	return lc.Listen(ctx, "tcp", addr)
}
