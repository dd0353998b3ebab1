package transport

import (
	"errors"
	"io"
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// scatterReader reads the end of a frame and the following header with a single readv. It honors
// the connection's deadlines and is not safe for concurrent use.
type scatterReader struct {
	conn net.Conn
	raw  syscall.RawConn // nil unless conn is a plain TCP socket
	read func(fd uintptr) bool

	// State of the current read.
	to  [][]byte
	n   int
	err error
}

func newScatterReader(c net.Conn) *scatterReader {
	s := &scatterReader{conn: c, to: make([][]byte, 2)}
	if t, ok := c.(*net.TCPConn); ok {
		if raw, err := t.SyscallConn(); err == nil {
			s.raw = raw
			s.read = s.readv
		}
	}
	return s
}

// readInto reads at least one byte into a, continuing into b if it can. a must not be empty.
func (s *scatterReader) readInto(a, b []byte) (int, error) {
	if s.raw == nil || len(b) == 0 {
		return s.conn.Read(a)
	}

	s.to[0], s.to[1] = a, b
	err := s.raw.Read(s.read)
	s.to[0], s.to[1] = nil, nil
	switch {
	case err != nil:
		return 0, err
	case s.err != nil:
		return 0, os.NewSyscallError("readv", s.err)
	case s.n == 0:
		return 0, io.EOF
	}
	return s.n, nil
}

// readv is a RawConn.Read callback. It returns false to wait for data.
func (s *scatterReader) readv(fd uintptr) bool {
	for {
		s.n, s.err = unix.Readv(int(fd), s.to)
		if !errors.Is(s.err, unix.EINTR) {
			return !errors.Is(s.err, unix.EAGAIN)
		}
	}
}
