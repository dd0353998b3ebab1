package peer

import (
	"bufio"
	"crypto/tls"
	"net"
	"sync"
)

// corkBytes is the size of each of a CorkedConn's buffers.
const corkBytes = 256 << 10

// CorkedConn wraps the connection underneath TLS to save system calls. Like the TCP_CORK socket
// option, it can buffer writes until a batch is complete (Cork and Uncork). It can also read ahead.
// Without it, every 16 KiB TLS record and every frame header would cost a system call.
type CorkedConn struct {
	net.Conn

	// While limitReads is set, at most readLimit more bytes may be read. This bounds the TLS
	// handshake of an unverified dialer. These fields are owned by the reader.
	limitReads bool
	readLimit  int
	readAhead  *bufio.Reader // nil until ReadAhead

	mu     sync.Mutex // a TLS reader occasionally writes too
	corked bool       // writes are buffered; see Cork
	buf    []byte
	err    error // sticky error from an earlier write
}

// CorkedConnOf returns the CorkedConn below a TLS connection, or nil for a plaintext connection.
func CorkedConnOf(c net.Conn) *CorkedConn {
	if t, ok := c.(*tls.Conn); ok {
		underlying, _ := t.NetConn().(*CorkedConn)
		return underlying
	}
	return nil
}

// ReadAhead makes later reads take many TLS records from the socket at once. Call it after the
// handshake, and not during a Read.
func (c *CorkedConn) ReadAhead() { c.readAhead = bufio.NewReaderSize(c.Conn, corkBytes) }

// Read implements net.Conn.
func (c *CorkedConn) Read(p []byte) (int, error) {
	if c.readAhead != nil {
		return c.readAhead.Read(p)
	}
	if !c.limitReads {
		return c.Conn.Read(p)
	}
	if c.readLimit == 0 {
		return 0, errBadHandshake
	}
	n, err := c.Conn.Read(p[:min(len(p), c.readLimit)])
	c.readLimit -= n
	return n, err
}

// Write implements net.Conn. Between Cork and Uncork, errors may be deferred to a later Write or
// to Uncork.
func (c *CorkedConn) Write(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.err != nil {
		return 0, c.err
	}
	if !c.corked {
		return c.Conn.Write(p)
	}
	if len(c.buf)+len(p) > corkBytes {
		c.flushLocked()
	}
	c.buf = append(c.buf, p...)
	return len(p), c.err
}

// flushLocked writes the buffer to the socket and records any error in c.err.
func (c *CorkedConn) flushLocked() {
	if len(c.buf) > 0 && c.err == nil {
		_, c.err = c.Conn.Write(c.buf)
	}
	c.buf = c.buf[:0]
}

// Cork starts buffering writes.
func (c *CorkedConn) Cork() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.buf == nil {
		c.buf = make([]byte, 0, corkBytes)
	}
	c.corked = true
}

// Uncork flushes the buffer and stops buffering.
func (c *CorkedConn) Uncork() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.flushLocked()
	c.corked = false
	return c.err
}
