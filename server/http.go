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

	"github.com/kvtier/kvtier/server/admission"
	"github.com/kvtier/kvtier/server/auth"
)

// httpServer serves the metrics, health, router and console endpoints.
type httpServer struct {
	listener net.Listener
	mux      *http.ServeMux
	server   *http.Server
}

// newHTTPServer takes ownership of l, whose connections must come from a gate. It counts those that
// do not speak HTTP in refused.
func newHTTPServer(l net.Listener, refused *atomic.Uint64, log *slog.Logger) *httpServer {
	mux := http.NewServeMux()
	tracker := &httpConnTracker{open: map[net.Conn]*connActivity{}, refused: refused}
	return &httpServer{l, mux, &http.Server{
		Handler:           tracker.markRequests(mux),
		ConnContext:       tracker.onConnect,
		ConnState:         tracker.onStateChange,
		ReadHeaderTimeout: 5 * time.Second,
		ReadTimeout:       10 * time.Second,
		WriteTimeout:      30 * time.Second,
		IdleTimeout:       2 * time.Minute,
		MaxHeaderBytes:    4 << 10,                                           // net/http allows 4 KiB more
		ErrorLog:          slog.NewLogLogger(log.Handler(), slog.LevelDebug), // any stranger can fail a TLS handshake
	}}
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
	socket      *admission.Conn
	localUser   func() (uid uint32, ok bool) // looked up on first use
	sentData    bool                         // guarded by httpConnTracker.mu
	sentRequest atomic.Bool
}

type activityKey struct{}

// onConnect starts tracking a connection.
func (r *httpConnTracker) onConnect(ctx context.Context, c net.Conn) context.Context {
	socket := c
	if secure, ok := c.(*tls.Conn); ok {
		socket = secure.NetConn()
	}
	t := &connActivity{socket: socket.(*admission.Conn)}
	t.localUser = sync.OnceValues(func() (uint32, bool) { return auth.LoopbackUser(socket) })

	r.mu.Lock()
	defer r.mu.Unlock()
	r.open[c] = t
	return context.WithValue(ctx, activityKey{}, t)
}

// markRequests wraps h to record that a connection delivered a valid request.
func (r *httpConnTracker) markRequests(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		t := req.Context().Value(activityKey{}).(*connActivity)
		t.sentRequest.Store(true)
		t.socket.EndHandshake() // net/http bounds the rest

		// An anonymous connection serves one request. httpGuard undoes this if it authenticates.
		if t.socket.Anonymous() {
			w.Header().Set("Connection", "close")
		}
		h.ServeHTTP(w, req)
	})
}

// onStateChange counts a closed connection as refused, unless it was a silent port probe.
func (r *httpConnTracker) onStateChange(c net.Conn, state http.ConnState) {
	r.mu.Lock()
	defer r.mu.Unlock()

	t := r.open[c]
	switch {
	case t == nil:
	case state == http.StateActive:
		t.sentData = true
	case state == http.StateClosed:
		delete(r.open, c)
		if t.sentData && !t.sentRequest.Load() {
			r.refused.Add(1)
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
