package admission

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

// Conn is a connection that a Gate has admitted.
type Conn struct {
	net.Conn // the socket

	gate     *Gate
	source   string
	admitted time.Time

	handshakeBytes atomic.Int64 // still allowed
	handshakeEnded atomic.Bool
	promoted       atomic.Bool
	neverBlock     bool

	// Guarded by gate.mu.
	expiry  *time.Timer
	release func()
}

// Source names who opened the connection: an IP address or a local user.
func (c *Conn) Source() string { return c.source }

// EndHandshake lifts Limits.HandshakeBytes. From now on the protocol must bound what it buffers.
func (c *Conn) EndHandshake() { c.handshakeEnded.Store(true) }

// NeverBlockWrites makes a write fail instead of waiting while the connection is anonymous, so that
// a peer that does not read cannot pin the writer's buffer. It suits protocols whose anonymous
// responses are small, and must be called before the first write.
func (c *Conn) NeverBlockWrites() { c.neverBlock = true }

// Anonymous reports whether Promote has yet to succeed.
func (c *Conn) Anonymous() bool { return !c.promoted.Load() }

// Promote takes an authenticated connection out of the gate. release is called once: when the
// connection is closed, or at once if it is already closed or promoted.
func (c *Conn) Promote(release func()) {
	c.gate.mu.Lock()
	waiting := c.gate.removeLocked(c)
	if waiting {
		c.release = release
		c.promoted.Store(true)
		c.EndHandshake()
	}
	c.gate.mu.Unlock()

	if !waiting {
		release()
	}
}

// Read implements io.Reader.
func (c *Conn) Read(b []byte) (int, error) {
	if c.handshakeEnded.Load() {
		return c.Conn.Read(b)
	}

	remaining := c.handshakeBytes.Load()
	if remaining <= 0 {
		c.drop()
		return 0, errLongHandshake
	}
	n, err := c.Conn.Read(b[:min(int64(len(b)), remaining)])
	c.handshakeBytes.Add(-int64(n))
	return n, err
}

// Write implements io.Writer.
func (c *Conn) Write(b []byte) (int, error) {
	if !c.neverBlock || !c.Anonymous() {
		return c.Conn.Write(b)
	}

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
	c.drop()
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

// drop closes the connection if it is still in the gate.
func (c *Conn) drop() {
	c.gate.mu.Lock()
	waiting := c.gate.removeLocked(c)
	c.gate.mu.Unlock()

	if waiting {
		c.gate.dropped.Add(1)
		_ = c.Conn.Close() // its reader sees the error
	}
}
