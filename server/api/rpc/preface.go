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
	prefaceBytes = len(preface) + frameHeaderBytes // includes the header of the initial SETTINGS frame
	settingsType = 4                               // the frame type of SETTINGS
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
	truncated := err != nil && c.offset < prefaceBytes && (c.offset > 0 || !errors.Is(err, io.EOF))
	if !valid || truncated {
		c.offset = prefaceBytes
		c.refused.Add(1)
	}
	return n, err
}

// validPrefaceByte reports whether b may appear at the given offset: the preface, then the header
// of a SETTINGS frame on stream 0 that is shorter than 64 KiB.
func validPrefaceByte(offset int, b byte) bool {
	switch headerOffset := offset - len(preface); {
	case headerOffset < 0:
		return b == preface[offset]
	case headerOffset == 3: // the frame type
		return b == settingsType
	case headerOffset == 1 || headerOffset == 2: // low bytes of the length
		return true
	}
	return b == 0 // high byte of the length, flags and stream ID
}
