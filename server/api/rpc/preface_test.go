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
	remaining []byte
	readBytes int // bytes per read
	err       error
}

func (p *fragmentedConn) Read(b []byte) (int, error) {
	if len(p.remaining) == 0 {
		return 0, p.err
	}
	n := copy(b, p.remaining[:min(p.readBytes, len(p.remaining))])
	p.remaining = p.remaining[n:]
	return n, nil
}

// TestPrefaceConn checks which connections are counted as refused, however their bytes are split
// into reads, and that the data passes through unchanged.
func TestPrefaceConn(t *testing.T) {
	// The preface, and the header of an 18-byte SETTINGS frame.
	validStart := append([]byte(preface), 0, 0, 18, settingsType, 0, 0, 0, 0, 0)
	timeout := errors.New("too slow")
	flipByte := func(offset int) []byte {
		b := bytes.Clone(validStart)
		b[offset] ^= 1
		return b
	}

	noise := make([]byte, 100)
	r := rand.NewChaCha8([32]byte{1})
	_, _ = r.Read(noise) // never fails
	for _, c := range []struct {
		name     string
		sent     []byte
		finalErr error  // returned after sent
		want     uint64 // refusals counted
	}{
		{"valid client", append(bytes.Clone(validStart), noise...), io.EOF, 0},
		{"idle client", validStart, io.EOF, 0},
		{"no bytes", nil, io.EOF, 0},
		{"silent until timeout", nil, timeout, 1},
		{"noise", noise, io.EOF, 1},
		{"one byte of noise", noise[:1], io.EOF, 1},
		{"half a preface", validStart[:10], io.EOF, 1},
		{"preface without settings", validStart[:len(preface)], timeout, 1},
		{"preface followed by noise", append([]byte(preface), noise...), io.EOF, 1},
		{"wrong last byte", flipByte(prefaceBytes - 1), io.EOF, 1},
		{"wrong kind of frame", flipByte(len(preface) + 3), io.EOF, 1},
		{"different settings length", flipByte(len(preface) + 2), io.EOF, 0},
	} {
		for _, readBytes := range []int{1, 7, 1000} {
			var refused atomic.Uint64
			source := &fragmentedConn{remaining: c.sent, readBytes: readBytes, err: c.finalErr}
			conn := &prefaceConn{Conn: source, refused: &refused}
			got, err := io.ReadAll(conn)
			if !bytes.Equal(got, c.sent) || errors.Is(err, timeout) != errors.Is(c.finalErr, timeout) {
				t.Errorf("%s in pieces of %d: read %d bytes, %v; want the input unchanged",
					c.name, readBytes, len(got), err)
			}
			if n := refused.Load(); n != c.want {
				t.Errorf("%s in pieces of %d: %d refused, want %d", c.name, readBytes, n, c.want)
			}
		}
	}
}
