package transport

import (
	"errors"
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	minSpliceBytes = 128 << 10 // below this, pinning user pages costs more than copying them
	pipeBytes      = 1 << 20   // with a smaller pipe, splicing is slower than copying
)

// spliceWriter sends memory to a socket without copying it, using vmsplice and splice through a
// pipe. The kernel references the memory until the data is delivered, so it must not change before
// the receiver acknowledges it. It is not safe for concurrent use.
type spliceWriter struct {
	raw                 syscall.RawConn
	pipeWrite, pipeRead int                   // the ends of the pipe
	send                func(fd uintptr) bool // w.splice, bound once to avoid an allocation per write

	// State of the current write.
	iovec    [1]unix.Iovec
	buffered int // bytes in the pipe
	flags    int
	err      error
}

// newSpliceWriter returns nil if c is not a plain TCP socket or splicing is unavailable.
func newSpliceWriter(c net.Conn) *spliceWriter {
	t, ok := c.(*net.TCPConn)
	if !ok {
		return nil
	}

	raw, err := t.SyscallConn()
	if err != nil {
		return nil
	}

	var ends [2]int
	if unix.Pipe2(ends[:], unix.O_CLOEXEC|unix.O_NONBLOCK) != nil {
		return nil
	}

	w := &spliceWriter{raw: raw, pipeRead: ends[0], pipeWrite: ends[1]}
	w.send = w.splice

	// Try each system call once, while falling back to copying is still possible.
	var probe [1]byte
	if _, err = w.writeToPipe(probe[:], true /* zeroCopy */); err == nil {
		_, err = unix.Read(w.pipeRead, probe[:])
	}
	if err == nil {
		_, err = unix.Splice(w.pipeRead, nil, w.pipeWrite, nil, 0, 0) // moves nothing
	}
	if err == nil {
		_, err = unix.FcntlInt(uintptr(w.pipeWrite), unix.F_SETPIPE_SZ, pipeBytes)
	}
	if err != nil { // blocked by a sandbox, or the user's pipe quota is exhausted
		w.close()
		return nil
	}
	return w
}

func (w *spliceWriter) close() {
	_ = unix.Close(w.pipeWrite)
	_ = unix.Close(w.pipeRead)
}

// write sends the pieces in order, splicing those marked in zeroCopy. After an error the connection
// is unusable.
func (w *spliceWriter) write(pieces [][]byte, zeroCopy []bool) error {
	for i, b := range pieces {
		for len(b) > 0 {
			n, err := w.writeToPipe(b, zeroCopy[i])
			switch {
			case err == nil:
				w.buffered += n
				b = b[n:]
			case errors.Is(err, unix.EAGAIN): // the pipe is full
				if err := w.flushPipe(unix.SPLICE_F_MORE); err != nil {
					return err
				}
			case !errors.Is(err, unix.EINTR):
				return os.NewSyscallError("vmsplice", err)
			}
		}
	}
	return w.flushPipe(0)
}

// writeToPipe adds a prefix of b to the pipe.
func (w *spliceWriter) writeToPipe(b []byte, zeroCopy bool) (int, error) {
	if !zeroCopy {
		return unix.Write(w.pipeWrite, b)
	}
	w.iovec[0].Base = &b[0]
	w.iovec[0].SetLen(len(b))
	n, err := unix.Vmsplice(w.pipeWrite, w.iovec[:], unix.SPLICE_F_NONBLOCK)
	w.iovec[0].Base = nil
	return n, err
}

// flushPipe moves the pipe's contents to the socket.
func (w *spliceWriter) flushPipe(flags int) error {
	w.flags = flags | unix.SPLICE_F_NONBLOCK
	if err := w.raw.Write(w.send); err != nil {
		return err
	}
	return os.NewSyscallError("splice", w.err)
}

// splice is a RawConn.Write callback. It returns false to wait for socket space.
func (w *spliceWriter) splice(fd uintptr) bool {
	for w.buffered > 0 {
		n, err := unix.Splice(w.pipeRead, nil, int(fd), nil, w.buffered, w.flags)
		switch {
		case err == nil:
			w.buffered -= int(n)
		case errors.Is(err, unix.EAGAIN):
			return false
		case !errors.Is(err, unix.EINTR):
			w.err = err
			return true
		}
	}
	return true
}
