package transport

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/zeebo/xxh3"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/peer/peertest"
)

// mapArena maps anonymous memory for a benchmark.
func mapArena(b *testing.B, bytes int) []byte {
	m, err := unix.Mmap(-1, 0, bytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON|unix.MAP_POPULATE)
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = unix.Munmap(m) })
	return m
}

// arenaSource is a Source of equally sized pages in one mapping. Page i has the hash hashOf(i).
type arenaSource struct {
	mem       []byte
	pageBytes int      // bytes per page
	checksums []uint64 // by page
}

func (r *arenaSource) Open(_ context.Context, _ ids.NodeID, q *PageRequest) (Pages, error) {
	return &arenaPages{r, q}, nil
}
func (r *arenaSource) ReportCorruption(ids.NodeID, paging.PageID) {}

// arenaPages serves one request from an arenaSource.
type arenaPages struct {
	source  *arenaSource
	request *PageRequest
}

func (p *arenaPages) Page(i int) Content {
	row, _, length := p.request.At(i)
	n := blockNumber(p.request.Blocks[row].Hash)
	return Content{Bytes: p.source.mem[n*p.source.pageBytes:][:length], Checksum: p.source.checksums[n]}
}
func (p *arenaPages) Load([]int, func(int, []byte, uint64, error)) {}
func (p *arenaPages) WasContended() bool                           { return false }
func (p *arenaPages) Release(int)                                  {}
func (p *arenaPages) Close()                                       {}

// blockNumber is the inverse of hashOf.
func blockNumber(n paging.BlockHash) int {
	return int(uint64(n[0])|uint64(n[1])<<8|uint64(n[2])<<16) - 1
}

// arenaSink is a Sink whose slots are in an arena.
type arenaSink struct {
	mem       []byte
	pageBytes int
	failed    int
}

func (d *arenaSink) Slot(i int) ([]byte, error) { return d.mem[i*d.pageBytes:][:d.pageBytes], nil }
func (d *arenaSink) Done(_ int, r Result) {
	if r.Err != nil {
		d.failed++
	}
}

// benchArenaBytes is the number of bytes that each round transfers.
const benchArenaBytes = 256 << 20

// BenchmarkPages compares Fetch over loopback with a baseline, a bare TCP copy that checks an XXH3
// hash per 64 KiB. Both run in this process, in alternating rounds.
func BenchmarkPages(b *testing.B) {
	for _, tc := range []struct {
		name      string
		pageBytes int
		tls       bool
	}{
		{name: "256KiB", pageBytes: 256 << 10},
		{name: "2MiB", pageBytes: 2 << 20},
		{name: "tls/16KiB", pageBytes: 16 << 10, tls: true},
		{name: "tls/256KiB", pageBytes: 256 << 10, tls: true},
	} {
		pageBytes := tc.pageBytes
		b.Run(tc.name, func(b *testing.B) {
			src := mapArena(b, benchArenaBytes)
			dst := mapArena(b, benchArenaBytes)
			numPages := benchArenaBytes / pageBytes
			source := &arenaSource{mem: src, pageBytes: pageBytes, checksums: make([]uint64, numPages)}
			for i := range numPages {
				fillPattern(src[i*pageBytes:][:pageBytes], 1, hashOf(i), 0)
				source.checksums[i] = paging.Checksum(src[i*pageBytes:][:pageBytes])
			}

			// Start two nodes. The second fetches from the first.
			ca := peertest.NewAuthority(b)
			addrs := map[ids.NodeID]string{}
			var nodes [2]*Transport
			for nodeIndex := range nodes {
				id := ids.NodeID{byte(nodeIndex + 1)}
				conf := peer.MuxConfig{
					ID:      id,
					Cluster: "bench",
					Listen:  "127.0.0.1:0",
					Resolve: func(id ids.NodeID) (string, bool) { return addrs[id], true },
				}

				if tc.tls {
					conf.TLS = issueTLS(ca, peer.NodeName(id), nil)
				}

				mux, err := peer.OpenMux(conf)
				if err != nil {
					b.Fatal(err)
				}

				addrs[id] = mux.Addr().String()
				nodes[nodeIndex], err = Open(Config{Mux: mux, Source: source, StallTimeout: 20 * time.Second})
				if err != nil {
					b.Fatal(err)
				}
				b.Cleanup(func() { nodes[nodeIndex].Close(); mux.Close() })
			}

			// Request every page.
			baseline := newBaselineCopy(b, src, pageBytes)
			sink := &arenaSink{mem: dst, pageBytes: pageBytes}
			req := &FetchRequest{Namespace: ns, Sink: sink}
			holders := []ids.NodeID{{1}}
			for i := range numPages {
				req.Pages = append(req.Pages, WantedPage{Hash: hashOf(i), Bytes: uint32(pageBytes), Holders: holders})
			}

			// Time both methods in each round. The first round is a warm-up and is not counted.
			b.SetBytes(2 * benchArenaBytes)
			var fetchTime, baselineTime, fetchCPU, baselineCPU time.Duration
			warmUp := true
			for b.Loop() {
				baselineStart, cpuBefore := time.Now(), cpuTime()
				baseline.copy(b, dst)
				fetchStart, cpuBetween := time.Now(), cpuTime()
				if err := nodes[1].Fetch(b.Context(), req); err != nil || sink.failed > 0 {
					b.Fatalf("Fetch: %v, with %d failed pages", err, sink.failed)
				}

				fetchEnd, cpuAfter := time.Now(), cpuTime()
				if warmUp {
					warmUp = false
					continue
				}

				baselineTime += fetchStart.Sub(baselineStart)
				fetchTime += fetchEnd.Sub(fetchStart)
				baselineCPU += cpuBetween - cpuBefore
				fetchCPU += cpuAfter - cpuBetween
			}

			gigabytes := float64(b.N-1) * benchArenaBytes / 1e9
			b.ReportMetric(gigabytes/fetchTime.Seconds(), "GB/s")
			b.ReportMetric(gigabytes/baselineTime.Seconds(), "plain-GB/s")
			b.ReportMetric(baselineTime.Seconds()/fetchTime.Seconds(), "ratio")
			b.ReportMetric(fetchCPU.Seconds()/baselineCPU.Seconds(), "cpu-ratio")
			b.ReportMetric(fetchCPU.Seconds()/gigabytes, "cpu-s/GB")
		})
	}
}

// cpuTime returns the user and system CPU time that this process has used.
func cpuTime() time.Duration {
	var r unix.Rusage
	_ = unix.Getrusage(unix.RUSAGE_SELF, &r)
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// baselineCopy is the baseline: the sender writes four pages at a time, and the receiver reads them
// directly into an arena and hashes them in 64 KiB chunks.
type baselineCopy struct {
	pageBytes int
	conn      net.Conn
	start     chan struct{} // starts a round at the sender
	checksums []uint64      // by chunk
}

// newBaselineCopy connects to a sender goroutine that writes all of src once per call of copy.
func newBaselineCopy(b *testing.B, src []byte, pageBytes int) *baselineCopy {
	baseline := &baselineCopy{pageBytes: pageBytes, start: make(chan struct{})}
	for rest := src; len(rest) > 0; rest = rest[paging.ChunkBytes:] {
		baseline.checksums = append(baseline.checksums, xxh3.Hash(rest[:paging.ChunkBytes]))
	}

	var network peer.TCP
	listener, err := network.Listen(b.Context(), "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}

	done := make(chan struct{})
	go func() {
		defer close(done)

		conn, err := listener.Accept()
		listener.Close()
		if err != nil {
			return
		}
		defer conn.Close()

		for range baseline.start {
			for rest := src; len(rest) > 0; {
				var out net.Buffers
				for range 4 {
					if len(rest) > 0 {
						out = append(out, rest[:pageBytes])
						rest = rest[pageBytes:]
					}
				}
				if _, err := out.WriteTo(conn); err != nil {
					return
				}
			}
		}
	}()

	if baseline.conn, err = network.Dial(b.Context(), listener.Addr().String()); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { close(baseline.start); baseline.conn.Close(); <-done })
	return baseline
}

// copy receives one round into dst and verifies it.
func (p *baselineCopy) copy(b *testing.B, dst []byte) {
	p.start <- struct{}{}
	for offset := 0; offset < len(dst); offset += paging.ChunkBytes {
		chunk := dst[offset:][:paging.ChunkBytes]
		for got := 0; got < len(chunk); {
			n, err := p.conn.Read(chunk[got:])
			if err != nil {
				b.Fatal(err)
			}
			got += n
		}
		if xxh3.Hash(chunk) != p.checksums[offset/paging.ChunkBytes] {
			b.Fatal("wrong bytes")
		}
	}
}
