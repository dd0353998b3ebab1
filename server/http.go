package server

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/auth/conngate"
)

// httpServer serves the metrics, health, router and console endpoints.
type httpServer struct {
	listener net.Listener
	mux      *http.ServeMux
	server   *http.Server
}

// newHTTPServer returns a server that takes ownership of l. The connections of l must have passed
// through a conngate.Gate, which limits unauthenticated connections. refused is incremented for
// each connection that sends data but no valid HTTP request.
func newHTTPServer(l net.Listener, refused *atomic.Uint64, log *slog.Logger) *httpServer {
	mux := http.NewServeMux()
	tracker := &httpConnTracker{open: map[net.Conn]*connActivity{}, refused: refused}
	server := &http.Server{
		Handler:           tracker.markRequests(mux),
		ConnContext:       tracker.onConnect,
		ConnState:         tracker.onStateChange,
		ReadHeaderTimeout: 5 * time.Second,
		ReadTimeout:       10 * time.Second,
		WriteTimeout:      30 * time.Second,
		IdleTimeout:       2 * time.Minute,

		// net/http adds 4 KiB of slack to this value, so the effective limit is 8 KiB.
		MaxHeaderBytes: 4 << 10,

		ErrorLog: slog.NewLogLogger(log.Handler(), slog.LevelDebug), // any client can cause TLS errors
	}
	return &httpServer{listener: l, mux: mux, server: server}
}

// httpConnTracker counts connections that send data but no valid request. net/http rejects those
// without reporting them.
type httpConnTracker struct {
	refused *atomic.Uint64

	mu   sync.Mutex
	open map[net.Conn]*connActivity
}

// connActivity records what a connection has sent.
type connActivity struct {
	socket      *conngate.Conn
	localUser   func() (uid uint32, ok bool) // the owner of a loopback client; looked up on first use
	sentData    bool                         // guarded by httpConnTracker.mu
	sentRequest atomic.Bool
}

// activityKey is the context key of a request's *connActivity.
type activityKey struct{}

// onConnect starts tracking a connection.
func (t *httpConnTracker) onConnect(ctx context.Context, c net.Conn) context.Context {
	socket := c
	if secure, ok := c.(*tls.Conn); ok {
		socket = secure.NetConn()
	}
	activity := &connActivity{socket: socket.(*conngate.Conn)}
	activity.localUser = sync.OnceValues(func() (uint32, bool) { return auth.LoopbackUser(socket) })

	t.mu.Lock()
	defer t.mu.Unlock()
	t.open[c] = activity
	return context.WithValue(ctx, activityKey{}, activity)
}

// markRequests wraps h to record that a connection delivered a valid request. It also disables
// keep-alive on connections that have not authenticated.
func (t *httpConnTracker) markRequests(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		activity := req.Context().Value(activityKey{}).(*connActivity)
		activity.sentRequest.Store(true)
		activity.socket.EndHandshake() // from here on, the limits of net/http apply

		// Close an unauthenticated connection after one request. httpGuard removes this header if
		// the request authenticates.
		if activity.socket.IsAnonymous() {
			w.Header().Set("Connection", "close")
		}
		h.ServeHTTP(w, req)
	})
}

// onStateChange counts a connection as refused if it closes after sending data but no valid
// request. Connections that send nothing, such as port probes, are not counted.
func (t *httpConnTracker) onStateChange(c net.Conn, state http.ConnState) {
	t.mu.Lock()
	defer t.mu.Unlock()

	activity := t.open[c]
	switch {
	case activity == nil:
	case state == http.StateActive:
		activity.sentData = true
	case state == http.StateClosed:
		delete(t.open, c)
		if activity.sentData && !activity.sentRequest.Load() {
			t.refused.Add(1)
		}
	}
}

// serve handles requests until close is called.
func (h *httpServer) serve() error {
	if err := h.server.Serve(h.listener); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// close lets running requests finish until ctx ends, then closes their connections.
func (h *httpServer) close(ctx context.Context) error {
	err := h.server.Shutdown(ctx)
	err = errors.Join(err, h.server.Close())
	if closeErr := h.listener.Close(); !errors.Is(closeErr, net.ErrClosed) { // needed if serve never ran
		err = errors.Join(err, closeErr)
	}
	return err
}
