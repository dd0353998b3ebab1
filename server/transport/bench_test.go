package transport

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/zeebo/xxh3"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/peer"
	"github.com/kvtier/kvtier/server/peer/peertest"
	"github.com/kvtier/kvtier/server/placement"
)

// arena maps anonymous memory for a benchmark.
func arena(b *testing.B, bytes int) []byte {
	m, err := unix.Mmap(-1, 0, bytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON|unix.MAP_POPULATE)
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = unix.Munmap(m) })
	return m
}

// arenaSource is a Source of equally sized pages in an arena.
type arenaSource struct {
	mem  []byte
	page int
	sums []uint64
}

func (r *arenaSource) Open(_ context.Context, _ placement.NodeID, q *PageRequest) (Pages, error) {
	return &arenaPages{r, q}, nil
}
func (r *arenaSource) ReportCorruption(placement.NodeID, paging.PageID) {}

type arenaPages struct {
	r *arenaSource
	q *PageRequest
}

func (p *arenaPages) Page(i int) Content {
	row, _, length := p.q.At(i)
	n := numberOf(p.q.Blocks[row].Hash)
	return Content{Bytes: p.r.mem[n*p.r.page:][:length], Sum: p.r.sums[n]}
}
func (p *arenaPages) Load(context.Context, int, []byte) (uint64, error) { return 0, paging.ErrIO }
func (p *arenaPages) Close()                                            {}

func numberOf(n paging.BlockHash) int { return int(uint64(n[0])|uint64(n[1])<<8|uint64(n[2])<<16) - 1 }

// arenaSink is a Sink whose slots are in an arena.
type arenaSink struct {
	mem    []byte
	page   int
	failed int
}

func (d *arenaSink) Slot(i int) ([]byte, error) { return d.mem[i*d.page:][:d.page], nil }
func (d *arenaSink) Done(_ int, r Result) {
	if r.Err != nil {
		d.failed++
	}
}

const benchArena = 256 << 20

// BenchmarkPages fetches pages over loopback, in rounds that alternate with a
// plain TCP copy that checks XXH3 per 64 KiB, both in this process.
func BenchmarkPages(b *testing.B) {
	for _, c := range []struct {
		name string
		page int
		tls  bool
	}{
		{"256KiB", 256 << 10, false},
		{"2MiB", 2 << 20, false},
		{"tls/16KiB", 16 << 10, true},
		{"tls/256KiB", 256 << 10, true},
	} {
		page := c.page
		b.Run(c.name, func(b *testing.B) {
			src := arena(b, benchArena)
			dst := arena(b, benchArena)
			n := benchArena / page
			r := &arenaSource{mem: src, page: page, sums: make([]uint64, n)}
			for i := range n {
				fillPattern(src[i*page:][:page], 1, hashOf(i), 0)
				r.sums[i] = paging.Checksum(src[i*page:][:page])
			}

			ca := peertest.NewAuthority(b)
			addrs := map[placement.NodeID]string{}
			var nodes [2]*Transport
			for k := range nodes {
				id := placement.NodeID{byte(k + 1)}
				conf := peer.MuxConfig{
					ID:      id,
					Cluster: "bench",
					Listen:  "127.0.0.1:0",
					Resolve: func(id placement.NodeID) (string, bool) { return addrs[id], true },
				}

				if c.tls {
					conf.TLS = issueTLS(ca, peer.NodeName(id), nil)
				}

				m, err := peer.OpenMux(conf)
				if err != nil {
					b.Fatal(err)
				}

				addrs[id] = m.Addr().String()
				if nodes[k], err = Open(Config{Mux: m, Source: r, StallTimeout: 20 * time.Second}); err != nil {
					b.Fatal(err)
				}
				b.Cleanup(func() { nodes[k].Close(); m.Close() })
			}

			plain := newPlainCopy(b, src, page)
			d := &arenaSink{mem: dst, page: page}
			req := &FetchRequest{Namespace: ns, Sink: d}
			owners := []placement.NodeID{{1}}
			for i := range n {
				req.Pages = append(req.Pages, WantedPage{Hash: hashOf(i), Bytes: uint32(page), Owners: owners})
			}

			b.SetBytes(2 * benchArena)
			var fetchTime, plainTime, fetchCPU, plainCPU time.Duration
			first := true
			for b.Loop() {
				t0, c0 := time.Now(), cpuTime()
				plain.copy(b, dst)
				t1, c1 := time.Now(), cpuTime()
				if err := nodes[1].Fetch(b.Context(), req); err != nil || d.failed > 0 {
					b.Fatal(err, d.failed)
				}

				t2, c2 := time.Now(), cpuTime()
				if first {
					first = false
					continue
				}

				plainTime += t1.Sub(t0)
				fetchTime += t2.Sub(t1)
				plainCPU = plainCPU + c1 - c0
				fetchCPU = fetchCPU + c2 - c1
			}

			gigabytes := float64(b.N-1) * benchArena / 1e9
			b.ReportMetric(gigabytes/fetchTime.Seconds(), "GB/s")
			b.ReportMetric(gigabytes/plainTime.Seconds(), "plain-GB/s")
			b.ReportMetric(plainTime.Seconds()/fetchTime.Seconds(), "ratio")
			b.ReportMetric(fetchCPU.Seconds()/plainCPU.Seconds(), "cpu-ratio")
			b.ReportMetric(fetchCPU.Seconds()/gigabytes, "cpu-s/GB")
		})
	}
}

func cpuTime() time.Duration {
	var r unix.Rusage
	_ = unix.Getrusage(unix.RUSAGE_SELF, &r)
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// plainCopy is the baseline: it writes four pages at a time, reads them directly into an arena and
// hashes them in 64 KiB chunks.
type plainCopy struct {
	page int
	conn net.Conn
	ask  chan struct{}
	sums []uint64
}

func newPlainCopy(b *testing.B, src []byte, page int) *plainCopy {
	p := &plainCopy{page: page, ask: make(chan struct{})}
	for rest := src; len(rest) > 0; rest = rest[paging.ChunkBytes:] {
		p.sums = append(p.sums, xxh3.Hash(rest[:paging.ChunkBytes]))
	}

	var n peer.TCP
	l, err := n.Listen(b.Context(), "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}

	done := make(chan struct{})
	go func() {
		defer close(done)

		c, err := l.Accept()
		l.Close()
		if err != nil {
			return
		}
		defer c.Close()

		for range p.ask {
			for rest := src; len(rest) > 0; {
				var out net.Buffers
				for range 4 {
					if len(rest) > 0 {
						out = append(out, rest[:page])
						rest = rest[page:]
					}
				}
				if _, err := out.WriteTo(c); err != nil {
					return
				}
			}
		}
	}()

	if p.conn, err = n.Dial(b.Context(), l.Addr().String()); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { close(p.ask); p.conn.Close(); <-done })
	return p
}

func (p *plainCopy) copy(b *testing.B, dst []byte) {
	p.ask <- struct{}{}
	for offset := 0; offset < len(dst); offset += paging.ChunkBytes {
		chunk := dst[offset:][:paging.ChunkBytes]
		for got := 0; got < len(chunk); {
			n, err := p.conn.Read(chunk[got:])
			if err != nil {
				b.Fatal(err)
			}
			got += n
		}
		if xxh3.Hash(chunk) != p.sums[offset/paging.ChunkBytes] {
			b.Fatal("wrong bytes")
		}
	}
}
