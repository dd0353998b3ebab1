package rpc

import (
	"net"
	"sync"
	"sync/atomic"
)

// trackedConn detects when gRPC's writer goroutine has stopped, and so can no longer read page
// memory. The writer stops either on a failed write, or by closing the connection. The reader also
// closes it once, so only the second Close proves that the writer has finished.
type trackedConn struct {
	net.Conn
	raw        net.Conn // the socket underneath TLS
	closes     atomic.Int32
	doneOnce   sync.Once
	writerDone chan struct{} // closed once the writer has stopped
}

// newTrackedConn wraps c, whose underlying socket is raw.
func newTrackedConn(c, raw net.Conn) *trackedConn {
	return &trackedConn{Conn: c, raw: raw, writerDone: make(chan struct{})}
}

// Write implements io.Writer.
func (c *trackedConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	if err != nil {
		c.markWriterDone()
	}
	return n, err
}

// Close implements net.Conn.
func (c *trackedConn) Close() error {
	if c.closes.Add(1) == 2 {
		c.markWriterDone()
	}
	return c.Conn.Close()
}

// markWriterDone closes writerDone. It is idempotent.
func (c *trackedConn) markWriterDone() { c.doneOnce.Do(func() { close(c.writerDone) }) }

// abort unblocks pending reads and writes. It bypasses the TLS close alert, which would block on a
// peer that is not reading.
func (c *trackedConn) abort() { _ = c.raw.Close() }
