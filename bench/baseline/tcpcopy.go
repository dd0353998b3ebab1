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

// congestion is what the product sets on its sockets; a bound under another
// algorithm would be a bound of something else.
const congestion = "cubic"

func cubic(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) {
		_ = unix.SetsockoptString(int(fd), unix.IPPROTO_TCP, unix.TCP_CONGESTION, congestion) // advice
	})
}

// TCPCopy is what any transfer of pages is held against: a plain TCP connection
// between two goroutines of this process. The sender writes four pages a call
// straight out of memory, the receiver reads straight into other memory and sums
// it by 64 KiB. One goroutine uses it.
type TCPCopy struct {
	src, dst []byte
	page     int
	sums     []uint64
	conn     net.Conn
	ask      chan struct{}
	done     chan struct{}
}

// anonymous is memory outside the collector's, touched.
func anonymous(bytes int64) ([]byte, error) {
	return unix.Mmap(-1, 0, int(bytes), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON|unix.MAP_POPULATE)
}

func NewTCPCopy(ctx context.Context, content workload.Content, page, bytes int64) (_ *TCPCopy, err error) {
	t := &TCPCopy{page: int(page), ask: make(chan struct{}), done: make(chan struct{})}
	defer func() {
		if err != nil {
			err = errors.Join(err, t.Close())
		}
	}()
	if t.src, err = anonymous(bytes); err != nil {
		return nil, err
	}
	if t.dst, err = anonymous(bytes); err != nil {
		return nil, err
	}
	for at := int64(0); at < bytes; at += page {
		content.Fill(t.src[at:][:page], paging.PageID{Part: int(at / page)})
	}
	for rest := t.src; len(rest) > 0; rest = rest[min(len(rest), paging.ChunkBytes):] {
		t.sums = append(t.sums, xxh3.Hash(rest[:min(len(rest), paging.ChunkBytes)]))
	}
	lc := net.ListenConfig{Control: cubic}
	l, err := lc.Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	go t.send(l) // owner: t; exits at close
	d := net.Dialer{Control: cubic}
	if t.conn, err = d.DialContext(ctx, "tcp", l.Addr().String()); err != nil {
		l.Close()
		<-t.done
		return nil, err
	}
	return t, nil
}

func (t *TCPCopy) send(l net.Listener) {
	defer close(t.done)
	c, err := l.Accept()
	l.Close()
	if err != nil {
		return
	}
	defer c.Close()
	for range t.ask {
		for rest := t.src; len(rest) > 0; {
			var out net.Buffers
			for n := 0; n < 4 && len(rest) > 0; n++ {
				piece := rest[:min(len(rest), t.page)]
				out, rest = append(out, piece), rest[len(piece):]
			}
			if _, err := out.WriteTo(c); err != nil {
				return // the receiver sees the end
			}
		}
	}
}

// Run copies once.
func (t *TCPCopy) Run() error {
	t.ask <- struct{}{}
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

func (t *TCPCopy) Close() error {
	if t.conn != nil {
		close(t.ask)
		t.conn.Close()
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
