package rpc

import (
	"errors"
	"io"
	"net"
	"sync/atomic"
)

// prefaceConn counts connections that do not start with the HTTP/2 preface. gRPC closes those
// without reporting them.
type prefaceConn struct {
	net.Conn
	offset  int // bytes checked so far; used only by the reader
	refused *atomic.Uint64
}

const (
	preface      = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	prefaceBytes = len(preface) + 9 // includes the header of the initial SETTINGS frame
	settingsType = 4
)

// Read implements io.Reader.
func (c *prefaceConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.offset >= prefaceBytes {
		return n, err
	}

	valid := true
	for _, x := range b[:n] {
		if c.offset < prefaceBytes {
			valid = valid && validPrefaceByte(c.offset, x)
			c.offset++
		}
	}

	// A close without any data is a port probe, not an error.
	ended := err != nil && c.offset < prefaceBytes && (c.offset > 0 || !errors.Is(err, io.EOF))
	if !valid || ended {
		c.offset = prefaceBytes
		c.refused.Add(1)
	}
	return n, err
}

// validPrefaceByte reports whether b may appear at the given offset: the preface, then the header
// of a SETTINGS frame on stream 0 that is shorter than 64 KiB.
func validPrefaceByte(at int, b byte) bool {
	switch frame := at - len(preface); {
	case frame < 0:
		return b == preface[at]
	case frame == 3:
		return b == settingsType
	case frame == 1 || frame == 2: // low bytes of the length
		return true
	}
	return b == 0
}
