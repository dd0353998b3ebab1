package rpc

import (
	"bufio"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/auth/conngate"
)

const (
	// maxRefusedCalls is how many refusals may wait to be sent before a connection's reader pauses.
	maxRefusedCalls = 8
	// maxAnonymousCalls limits the running calls of a connection that has not authenticated.
	maxAnonymousCalls = 2

	// budgetWait is how long a request waits for its tenant's budget before it is refused.
	budgetWait         = time.Second
	budgetPollInterval = 2 * time.Millisecond

	// refusalTimeout is how long a client may leave a refusal unread before it loses its connection.
	refusalTimeout = 10 * time.Second
	// revokedCloseDelay lets a client read why its calls ended before its connection is closed.
	revokedCloseDelay = time.Second
)

var errRevoked = fmt.Errorf("the credentials of this call were revoked or changed: %w", paging.ErrDenied)

// connection is a client connection. It charges the bytes that gRPC buffers to the calls that cause
// them, so that one tenant cannot exhaust the node's memory.
//
// gRPC's own flow control cannot do this: it works per stream, and it enlarges a stream's window to
// whatever length a message declares. The connection therefore watches the HTTP/2 frame headers in
// both directions; see grpcinternals.go.
//
// A connection is anonymous, and subject to the limits of package conngate, until a caller
// authenticates on it. A call that fails authorization or exceeds a limit is refused: it stays in
// calls until its error status has been written.
type connection struct {
	net.Conn    // carries plaintext; TLS, if any, is below it
	socket      *conngate.Conn
	guard       *guard
	creds       auth.Credentials // from the handshake
	identityErr error            // set if the certificate's identity was rejected

	// Owned by gRPC's reader.
	in         frameScanner
	buffer     *bufio.Reader // nil while the connection is anonymous
	lastStream uint32        // stream ID of the latest HEADERS frame

	out frameScanner // owned by gRPC's writer

	callEnded chan struct{} // wakes the reader
	closed    chan struct{}
	closeOnce sync.Once

	mu           sync.Mutex
	calls        map[uint32]*call // by stream ID, until they end on the wire
	refusedCalls int              // number of entries in calls that have a refusal
	latestCreds  auth.Credentials // of the latest authenticated call
	stallCheck   *time.Timer      // runs closeIfStalled
}

// newConnection wraps c, the result of the handshake on socket, and registers it with the guard. If
// the handshake's credentials identify a tenant, the connection counts against that tenant at once.
func newConnection(
	g *guard,
	socket *conngate.Conn,
	c net.Conn,
	creds auth.Credentials,
	identityErr error,
) *connection {
	conn := &connection{
		Conn:        c,
		socket:      socket,
		guard:       g,
		creds:       creds,
		identityErr: identityErr,
		in:          frameScanner{skip: len(preface)},
		callEnded:   make(chan struct{}, 1),
		closed:      make(chan struct{}),
		calls:       map[uint32]*call{},
	}
	g.addConn(conn)

	conn.mu.Lock()
	defer conn.mu.Unlock()
	conn.stallCheck = time.AfterFunc(stallCheckInterval, conn.closeIfStalled)
	if caller, err := g.accounts.Authenticate(creds); err == nil && identityErr == nil && !caller.Anonymous() {
		_ = conn.promoteLocked(caller, creds) // each call tries again, and reports the error
	}
	return conn
}

// promoteLocked records a successful authentication. If the connection was anonymous, it now counts
// against the tenant's connection limit.
func (c *connection) promoteLocked(caller auth.Caller, creds auth.Credentials) error {
	c.latestCreds = creds
	if !c.socket.IsAnonymous() {
		return nil
	}

	limiter := callLimiter{c.guard.connections, "connections (max-connections)"}
	if err := c.guard.acquire(limiter, caller.Tenant); err != nil {
		return err
	}
	c.socket.Promote(func() { limiter.Release(caller.Tenant, 1) })
	return nil
}

// openCall registers the call on an HTTP/2 stream, and returns its refusal, if any.
func (c *connection) openCall(stream uint32, call *call) error {
	// Authenticating under the lock ensures that reauthenticate misses no call.
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.calls == nil {
		// The connection has closed.
		call.streamEnded = true
		return net.ErrClosed
	}
	err := c.admitLocked(call)
	if err != nil {
		call.refuseLocked(err)
	}
	c.calls[stream] = call
	return err
}

// admitLocked authorizes a call and takes a permit from its pool.
func (c *connection) admitLocked(call *call) error {
	if err := c.guard.authorize(call); err != nil {
		return err
	}

	// An authenticated call makes its connection count against the tenant. A connection that has
	// never authenticated may run only a few calls.
	if !call.caller.Anonymous() {
		if err := c.promoteLocked(call.caller, call.creds); err != nil {
			return err
		}
	} else if c.socket.IsAnonymous() && len(c.calls)-c.refusedCalls >= maxAnonymousCalls {
		return c.guard.refuseOverLimit("concurrent calls without credentials", paging.ErrUnavailable)
	}

	err := c.guard.acquire(c.guard.pools[call.rule.pool], call.caller.Tenant)
	call.hasPermit = err == nil
	return err
}

// Close implements net.Conn.
func (c *connection) Close() error {
	c.endAllCalls()
	return c.Conn.Close()
}

// abort unblocks pending reads and writes. It bypasses the TLS close alert, which would block on a
// peer that is not reading.
func (c *connection) abort() { _ = c.socket.Close() }

// endCall records that a stream has ended on the wire.
func (c *connection) endCall(stream uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.endCallLocked(stream)
}

func (c *connection) endCallLocked(stream uint32) {
	call := c.calls[stream]
	if call == nil {
		return
	}

	delete(c.calls, stream)
	call.streamEnded = true
	call.releaseIfDoneLocked()
	if call.refusal != nil {
		c.refusedCalls--
	}
	select {
	case c.callEnded <- struct{}{}:
	default:
	}
}

// endAllCalls ends every call because the connection is closing. No call can be opened afterwards.
// It is idempotent.
func (c *connection) endAllCalls() {
	c.closeOnce.Do(func() {
		close(c.closed)
		c.guard.removeConn(c)

		c.mu.Lock()
		defer c.mu.Unlock()
		for stream := range c.calls {
			c.endCallLocked(stream)
		}
		c.calls = nil
		c.stallCheck.Stop()
	})
}

// reauthenticate aborts the calls whose credentials now map to a different tenant or role, and
// returns their number. It closes a connection whose credentials have all been revoked.
func (c *connection) reauthenticate() int {
	// Collect the calls under the lock and abort them afterwards, because abort takes it too.
	var revoked []*call
	c.mu.Lock()
	for _, call := range c.calls {
		if c.guard.accounts.Revoked(call.creds, call.caller) {
			revoked = append(revoked, call)
		}
	}
	c.mu.Unlock()

	for _, call := range revoked {
		call.abort(errRevoked)
	}

	// Close the connection after a delay, so that the client can read why its calls ended.
	if c.hasOnlyRevokedCreds() {
		time.AfterFunc(revokedCloseDelay, func() {
			if c.hasOnlyRevokedCreds() { // the client may have switched to a new token
				c.abort()
			}
		})
	}
	return len(revoked)
}

// hasOnlyRevokedCreds reports whether the connection still counts against a tenant although its
// latest credentials are revoked and no authenticated call is running on it.
func (c *connection) hasOnlyRevokedCreds() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	caller, _ := c.guard.accounts.Authenticate(c.latestCreds) // anonymous on error
	for _, call := range c.calls {
		if call.refusal == nil && !call.caller.Anonymous() {
			return false
		}
	}
	return caller.Anonymous() && !c.socket.IsAnonymous()
}
