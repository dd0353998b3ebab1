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
	raw  syscall.RawConn       // nil unless conn is a plain TCP socket
	read func(fd uintptr) bool // s.readv, bound once to avoid an allocation per read

	// State of the current read.
	buffers [][]byte
	n       int
	err     error
}

func newScatterReader(c net.Conn) *scatterReader {
	s := &scatterReader{conn: c, buffers: make([][]byte, 2)}
	if t, ok := c.(*net.TCPConn); ok {
		if raw, err := t.SyscallConn(); err == nil {
			s.raw = raw
			s.read = s.readv
		}
	}
	return s
}

// readInto reads at least one byte into first, which must not be empty. If more data is available,
// the same read may continue into second. It returns the total number of bytes read.
func (s *scatterReader) readInto(first, second []byte) (int, error) {
	if s.raw == nil || len(second) == 0 {
		return s.conn.Read(first)
	}

	s.buffers[0], s.buffers[1] = first, second
	err := s.raw.Read(s.read)
	s.buffers[0], s.buffers[1] = nil, nil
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
		s.n, s.err = unix.Readv(int(fd), s.buffers)
		if !errors.Is(s.err, unix.EINTR) {
			return !errors.Is(s.err, unix.EAGAIN)
		}
	}
}
