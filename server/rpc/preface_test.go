package rpc

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"sync/atomic"
	"testing"
)

// fragmentedConn returns its bytes in small reads and then fails with err.
type fragmentedConn struct {
	net.Conn
	left  []byte
	limit int // bytes per read
	err   error
}

func (p *fragmentedConn) Read(b []byte) (int, error) {
	if len(p.left) == 0 {
		return 0, p.err
	}
	n := copy(b, p.left[:min(p.limit, len(p.left))])
	p.left = p.left[n:]
	return n, nil
}

// TestPrefaceConn checks which connections are counted as refused, however their bytes are split
// into reads, and that the data passes through unchanged.
func TestPrefaceConn(t *testing.T) {
	// The preface, and the header of an 18-byte SETTINGS frame.
	good := append([]byte(preface), 0, 0, 18, settingsType, 0, 0, 0, 0, 0)
	timeout := errors.New("too slow")
	flipByte := func(offset int) []byte {
		b := bytes.Clone(good)
		b[offset] ^= 1
		return b
	}

	noise := make([]byte, 100)
	r := rand.NewChaCha8([32]byte{1})
	_, _ = r.Read(noise) // never fails
	for _, c := range []struct {
		name string
		sent []byte
		end  error  // returned after sent
		want uint64 // refusals counted
	}{
		{"valid client", append(bytes.Clone(good), noise...), io.EOF, 0},
		{"idle client", good, io.EOF, 0},
		{"no bytes", nil, io.EOF, 0},
		{"silent until timeout", nil, timeout, 1},
		{"noise", noise, io.EOF, 1},
		{"one byte of noise", noise[:1], io.EOF, 1},
		{"half a preface", good[:10], io.EOF, 1},
		{"preface without settings", good[:len(preface)], timeout, 1},
		{"preface followed by noise", append([]byte(preface), noise...), io.EOF, 1},
		{"wrong last byte", flipByte(prefaceBytes - 1), io.EOF, 1},
		{"wrong kind of frame", flipByte(len(preface) + 3), io.EOF, 1},
		{"different settings length", flipByte(len(preface) + 2), io.EOF, 0},
	} {
		for _, limit := range []int{1, 7, 1000} {
			var refused atomic.Uint64
			conn := &prefaceConn{Conn: &fragmentedConn{left: c.sent, limit: limit, err: c.end}, refused: &refused}
			got, err := io.ReadAll(conn)
			if !bytes.Equal(got, c.sent) || errors.Is(err, timeout) != errors.Is(c.end, timeout) {
				t.Errorf(
					"%s in pieces of %d: read %d bytes, %v; want the input unchanged",
					c.name,
					limit,
					len(got),
					err,
				)
			}
			if n := refused.Load(); n != c.want {
				t.Errorf("%s in pieces of %d: %d refused, want %d", c.name, limit, n, c.want)
			}
		}
	}
}
