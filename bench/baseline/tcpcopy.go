package baseline

import (
	"context"
	"errors"
	"fmt"
	"net"
	"syscall"

	"github.com/zeebo/xxh3"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/paging"
)

// congestionControl matches kvtier's peer sockets, to keep the baselines comparable.
const congestionControl = "cubic"

func setCongestionControl(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) {
		_ = unix.SetsockoptString(int(fd), unix.IPPROTO_TCP, unix.TCP_CONGESTION, congestionControl) // best effort
	})
}

// TCPCopy is the baseline for page transfers: a loopback TCP copy between two goroutines. The
// sender writes four pages per call, and the receiver checksums each 64 KiB chunk. It is not safe
// for concurrent use.
type TCPCopy struct {
	src, dst []byte
	page     int
	sums     []uint64
	conn     net.Conn
	start    chan struct{}
	done     chan struct{}
}

// mapAnonymous returns prefaulted memory outside the Go heap.
func mapAnonymous(bytes int64) ([]byte, error) {
	return unix.Mmap(-1, 0, int(bytes), unix.PROT_READ|unix.PROT_WRITE,
		unix.MAP_PRIVATE|unix.MAP_ANON|unix.MAP_POPULATE)
}

// NewTCPCopy prepares a copy of the given page size and total size. The caller must close it.
func NewTCPCopy(ctx context.Context, content workload.Content, page, bytes int64) (_ *TCPCopy, err error) {
	t := &TCPCopy{page: int(page), start: make(chan struct{}), done: make(chan struct{})}
	defer func() {
		if err != nil {
			err = errors.Join(err, t.Close())
		}
	}()

	if t.src, err = mapAnonymous(bytes); err != nil {
		return nil, err
	}
	if t.dst, err = mapAnonymous(bytes); err != nil {
		return nil, err
	}

	for at := int64(0); at < bytes; at += page {
		content.Fill(t.src[at:][:page], paging.PageID{Part: int(at / page)})
	}

	for rest := t.src; len(rest) > 0; rest = rest[min(len(rest), paging.ChunkBytes):] {
		t.sums = append(t.sums, xxh3.Hash(rest[:min(len(rest), paging.ChunkBytes)]))
	}

	lc := net.ListenConfig{Control: setCongestionControl}
	l, err := lc.Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}

	go t.send(l)
	d := net.Dialer{Control: setCongestionControl}
	if t.conn, err = d.DialContext(ctx, "tcp", l.Addr().String()); err != nil {
		_ = l.Close()
		<-t.done
		return nil, err
	}
	return t, nil
}

func (t *TCPCopy) send(l net.Listener) {
	defer close(t.done)

	c, err := l.Accept()
	_ = l.Close()
	if err != nil {
		return
	}
	defer c.Close() //nolint:errcheck // the receiver verifies the data

	for range t.start {
		for rest := t.src; len(rest) > 0; {
			var out net.Buffers
			for n := 0; n < 4 && len(rest) > 0; n++ {
				piece := rest[:min(len(rest), t.page)]
				out = append(out, piece)
				rest = rest[len(piece):]
			}
			if _, err := out.WriteTo(c); err != nil {
				return // the receiver reports the closed connection
			}
		}
	}
}

// Run copies and verifies the data once.
func (t *TCPCopy) Run() error {
	t.start <- struct{}{}
	for at := 0; at < len(t.dst); at += paging.ChunkBytes {
		chunk := t.dst[at:][:min(len(t.dst)-at, paging.ChunkBytes)]
		for got := 0; got < len(chunk); {
			n, err := t.conn.Read(chunk[got:])
			if err != nil {
				return fmt.Errorf("plain copy: %w", err)
			}
			got += n
		}
		if xxh3.Hash(chunk) != t.sums[at/paging.ChunkBytes] {
			return fmt.Errorf("plain copy at %d: %w", at, paging.ErrCorrupt)
		}
	}
	return nil
}

// Close stops the sender and unmaps the buffers.
func (t *TCPCopy) Close() error {
	if t.conn != nil {
		close(t.start)
		_ = t.conn.Close()
		<-t.done
	}

	var errs []error
	for _, m := range [][]byte{t.src, t.dst} {
		if m != nil {
			errs = append(errs, unix.Munmap(m))
		}
	}
	return errors.Join(errs...)
}
