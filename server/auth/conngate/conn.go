package conngate

import (
	"errors"
	"net"
	"sync/atomic"
	"syscall"
	"time"
)

var (
	errLongHandshake = errors.New("the handshake is too long")
	errNotReading    = errors.New("the anonymous peer is not reading")
)

// Conn is a connection that a Gate has admitted. It starts out anonymous (unauthenticated) and
// subject to the gate's limits. The protocol on top of it calls Promote once the client has
// authenticated, which lifts those limits.
type Conn struct {
	net.Conn // the socket

	gate       *Gate
	source     string
	admittedAt time.Time

	handshakeBytes atomic.Int64 // bytes that may still be read before EndHandshake
	handshakeEnded atomic.Bool
	promoted       atomic.Bool
	neverBlock     bool // see NeverBlockWrites

	// Guarded by gate.mu.
	expiry  *time.Timer // closes the connection after Limits.Timeout
	release func()      // set by Promote and called by Close
}

// Source identifies the origin of the connection: an IP address or a local user.
func (c *Conn) Source() string { return c.source }

// EndHandshake lifts Limits.HandshakeBytes. From now on the protocol must bound what it buffers.
func (c *Conn) EndHandshake() { c.handshakeEnded.Store(true) }

// NeverBlockWrites makes a write fail instead of waiting while the connection is anonymous, so that
// a peer that does not read cannot pin the writer's buffer. It suits protocols whose anonymous
// responses are small, and must be called before the first write. It has no effect on a connection
// of an injected network, which has no descriptor.
func (c *Conn) NeverBlockWrites() { _, c.neverBlock = c.Conn.(syscall.Conn) }

// IsAnonymous reports whether the connection has not been promoted yet.
func (c *Conn) IsAnonymous() bool { return !c.promoted.Load() }

// Promote takes an authenticated connection out of the gate. release is called once: when the
// connection is closed, or at once if it is already closed or promoted.
func (c *Conn) Promote(release func()) {
	c.gate.mu.Lock()
	wasInGate := c.gate.removeLocked(c)
	if wasInGate {
		c.release = release
		c.promoted.Store(true)
		c.EndHandshake()
	}
	c.gate.mu.Unlock()

	if !wasInGate {
		release()
	}
}

// Read implements io.Reader. It closes a connection whose handshake exceeds Limits.HandshakeBytes.
func (c *Conn) Read(b []byte) (int, error) {
	if c.handshakeEnded.Load() {
		return c.Conn.Read(b)
	}

	remaining := c.handshakeBytes.Load()
	if remaining <= 0 {
		c.evict()
		return 0, errLongHandshake
	}
	n, err := c.Conn.Read(b[:min(int64(len(b)), remaining)])
	c.handshakeBytes.Add(-int64(n))
	return n, err
}

// Write implements io.Writer. After NeverBlockWrites, it closes an anonymous connection instead of
// waiting for the peer to read.
func (c *Conn) Write(b []byte) (int, error) {
	if !c.neverBlock || !c.IsAnonymous() {
		return c.Conn.Write(b)
	}

	// Try a single non-blocking write. If the socket buffer cannot take all of b, the peer is not
	// reading.
	var n int
	err := Control(c.Conn, func(fd int) (err error) {
		n, err = syscall.Write(fd, b) // Go's sockets are non-blocking
		return err
	})
	switch n = max(n, 0); {
	case n == len(b):
		return n, nil
	case err != nil && !errors.Is(err, syscall.EAGAIN):
		return n, err
	}
	c.evict()
	return n, errNotReading
}

// CloseWrite half-closes a TCP connection. net/http uses it to deliver an error response before it
// discards an unread request.
func (c *Conn) CloseWrite() error {
	if tcp, ok := c.Conn.(*net.TCPConn); ok {
		return tcp.CloseWrite()
	}
	return nil
}

// Close implements net.Conn.
func (c *Conn) Close() error {
	c.gate.mu.Lock()
	c.gate.removeLocked(c)
	release := c.release
	c.release = nil
	c.gate.mu.Unlock()

	if release != nil {
		release()
	}
	return c.Conn.Close()
}

// evict closes the connection and counts it as dropped, unless it has already left the gate.
func (c *Conn) evict() {
	c.gate.mu.Lock()
	wasInGate := c.gate.removeLocked(c)
	c.gate.mu.Unlock()

	if wasInGate {
		c.gate.dropped.Add(1)
		_ = c.Conn.Close() // its reader sees the error
	}
}
