package server

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/auth/conngate"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/sockets"
)

// Limits on unauthenticated connections. Together they keep the memory of those connections to
// about 10 MiB.
const (
	maxAnonymousConns = 64
	maxHandshakeBytes = 48 << 10
)

// listeners owns the client-facing sockets.
type listeners struct {
	unix    *sockets.Socket // gRPC for local clients
	admin   *sockets.Socket // gRPC for root and the node's user; optional
	fd      *sockets.Socket // passes shared memory descriptors to local engines
	tcp     net.Listener    // gRPC for remote clients; optional
	http    *httpServer     // optional
	https   *httpServer     // optional
	metrics *httpServer     // optional

	gate        *conngate.Gate // limits the unauthenticated connections of all gRPC and HTTP listeners
	httpRefused atomic.Uint64  // HTTP connections that sent data but no valid request

	socketsMu     sync.Mutex   // keeps a check of the Unix sockets apart from close
	socketMissing bool         // at the last check
	socketError   atomic.Value // see socketProblem
}

// open binds all sockets. A nil network means TCP. The caller must call close even if open fails.
//
//nolint:contextcheck // binding a Unix socket does not block
func (l *listeners) open(
	ctx context.Context,
	cfg *config.Config,
	network peer.Network,
	certs *auth.CertReloader,
	log *slog.Logger,
) (err error) {
	listen := listenTCP
	if network != nil {
		listen = network.Listen
	}

	l.gate = conngate.NewGate(conngate.Limits{
		Conns: maxAnonymousConns, Timeout: cfg.AuthTimeout, HandshakeBytes: maxHandshakeBytes,
	})
	if cfg.Listen != config.Off {
		if l.tcp, err = listen(ctx, cfg.Listen); err != nil {
			return fmt.Errorf("listen: %w", err)
		}
	}

	gid, err := cfg.SocketGID()
	if err != nil {
		return err
	}

	// With an admin socket, engines may have the node's UID. They could then take a lock file, even
	// through a read-only mount, and keep the node from restarting.
	withLock := cfg.AdminSocket == ""
	if err := config.CheckSocketDir(cfg.Socket); err != nil {
		return err
	}
	if l.unix, err = sockets.Listen(cfg.Socket, gid, withLock); err != nil {
		return fmt.Errorf("--socket: %w", err)
	}
	fd, err := shm.ListenFD(cfg.FDSocket, sockets.Mode, gid)
	if err != nil {
		return fmt.Errorf("--fd-socket: %w", err)
	}
	l.fd = &sockets.Socket{Listener: fd.Listener}

	if cfg.AdminSocket != "" {
		if l.admin, err = sockets.Listen(cfg.AdminSocket, -1 /* gid */, true /* withLock */); err != nil {
			return fmt.Errorf("admin-socket: %w", err)
		}
	}

	if cfg.HTTPListen != config.Off {
		tcp, err := listen(ctx, cfg.HTTPListen)
		if err != nil {
			return fmt.Errorf("http-listen: %w (each node on a machine needs its own address, or off)", err)
		}
		l.http = newHTTPServer(l.gate.Listen(tcp), &l.httpRefused, log)
	}
	if cfg.HTTPSListen != config.Off {
		tcp, err := listen(ctx, cfg.HTTPSListen)
		if err != nil {
			return fmt.Errorf("https-listen: %w", err)
		}

		// Offer only HTTP/1.1. An unauthenticated connection is closed after one request, which
		// under HTTP/2 would fail the other requests that a browser has multiplexed on it.
		secure := tls.NewListener(l.gate.Listen(tcp), certs.ServerConfig(cfg.TLS.ClientAuth, "http/1.1"))
		l.https = newHTTPServer(secure, &l.httpRefused, log)
	}
	if cfg.MetricsListen != config.Off {
		tcp, err := listen(ctx, cfg.MetricsListen)
		if err != nil {
			return fmt.Errorf("metrics-listen: %w", err)
		}
		l.metrics = newHTTPServer(l.gate.Listen(tcp), &l.httpRefused, log)
	}
	return nil
}

// sockets returns the open Unix sockets. The one that clients wait for comes last.
func (l *listeners) sockets() []*sockets.Socket {
	return slices.DeleteFunc([]*sockets.Socket{l.fd, l.admin, l.unix}, func(s *sockets.Socket) bool { return s == nil })
}

// publish makes the Unix sockets for gRPC visible to clients, and records how to restore all sockets.
func (l *listeners) publish() error {
	for _, socket := range l.sockets() {
		if socket != l.fd {
			if err := socket.Listener.Publish(); err != nil {
				return err
			}
		}
		if err := socket.Record(); err != nil {
			return fmt.Errorf("inspect socket: %w", err)
		}
	}
	return nil
}

// socketProblem returns why a socket that has vanished cannot be restored, or "".
func (l *listeners) socketProblem() string {
	problem, _ := l.socketError.Load().(string)
	return problem
}

// adminAddr returns the address of the admin socket, or nil if there is none.
func (l *listeners) adminAddr() net.Addr {
	if l.admin == nil {
		return nil
	}
	return l.admin.Listener.Addr()
}

// close closes every socket that open bound. Running HTTP requests may finish until ctx ends.
func (l *listeners) close(ctx context.Context) error {
	var errs []error
	for _, h := range []*httpServer{l.http, l.https, l.metrics} {
		if h != nil {
			errs = append(errs, h.close(ctx))
		}
	}
	if l.tcp != nil {
		// gRPC has already closed it if the node was serving.
		if err := l.tcp.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}

	l.socketsMu.Lock()
	defer l.socketsMu.Unlock()
	for _, socket := range l.sockets() {
		errs = append(errs, socket.Close())
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("close listeners: %w", err)
	}
	return nil
}
