package transport

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"runtime"
	"sync/atomic"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/peer"
	"github.com/kvtier/kvtier/server/peer/peertest"
	"github.com/kvtier/kvtier/server/placement"
)

// The source writes page bytes without an allocation.
func TestSendingPagesAllocatesNothing(t *testing.T) {
	if raceEnabled {
		t.Skip("meaningful only without the race detector")
	}

	page := make([]byte, 16<<10)
	var b writeBatch
	s := &servedRequest{id: 7}
	var scratch [headerBytes]byte
	if n := testing.AllocsPerRun(100, func() {
		for !b.full() {
			s.current = outgoingPage{index: 1, bytes: page, sum: 9}
			s.sending = true
			b.addPageFragment(s)
		}

		copy(scratch[:], b.headers[:])
		if err := b.writeTo(io.Discard, nil); err != nil {
			t.Fatal(err)
		}

		b.reset()
		if h, err := parseHeader(scratch[:]); err != nil || h.kind != framePage {
			t.Fatal(h, err)
		}
	}); n != 0 {
		t.Errorf("%v allocations for a batch of %d pages", n, maxBatchFrames)
	}
}

// Pages pass through no heap buffers, and allocations grow only slightly with the page count.
func TestFetchAllocations(t *testing.T) {
	if raceEnabled {
		t.Skip("meaningful only without the race detector")
	}

	const maxPages = 1024
	fetches := func(page int) func(pages int) float64 {
		r := &arenaSource{mem: make([]byte, page*8), page: page}
		for i := range 8 {
			fillPattern(r.mem[i*page:][:page], 1, hashOf(i), 0)
			r.sums = append(r.sums, paging.Checksum(r.mem[i*page:][:page]))
		}

		c := newCluster(t, nil)
		c.add(1, func(_ *peer.MuxConfig, cfg *Config) { cfg.Source = r })
		local := c.add(2, nil)
		d := &arenaSink{mem: make([]byte, maxPages*page), page: page}
		owners := []placement.NodeID{{1}}
		return func(pages int) float64 {
			req := &FetchRequest{Namespace: ns, Sink: d}
			for i := range pages {
				req.Pages = append(
					req.Pages,
					WantedPage{Hash: hashOf(i % 8), Part: i / 8 % paging.MaxParts, Bytes: uint32(page), Owners: owners},
				)
			}

			return testing.AllocsPerRun(5, func() {
				if err := local.Fetch(t.Context(), req); err != nil || d.failed > 0 {
					t.Fatal(err, d.failed)
				}
			})
		}
	}

	short := fetches(4 << 10)
	long := fetches(256 << 10)
	few := short(64)
	many := short(512)
	if perPage := (many - few) / (512 - 64); perPage > 4 {
		t.Errorf("%.1f allocations per additional page", perPage)
	}

	// Count bytes here, because the number of requests depends on how fast the pages arrive.
	long(64) // allocates the connection buffers
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	long(64)
	runtime.ReadMemStats(&after)
	if allocated := after.TotalAlloc - before.TotalAlloc; allocated > 16*256<<10 {
		t.Errorf("allocated %d bytes for six fetches of 64 pages of 256 KiB", allocated)
	}
}

// countingConn counts writes and can make them fail.
type countingConn struct {
	net.Conn
	writes atomic.Int64
	fail   atomic.Bool
}

var errInjected = errors.New("injected write failure")

func (c *countingConn) Write(p []byte) (int, error) {
	c.writes.Add(1)
	if c.fail.Load() {
		return 0, errInjected
	}
	return c.Conn.Write(p)
}

// Under TLS, a batch is written intact in a few system calls, and socket errors are reported.
func TestBatchUnderTLS(t *testing.T) {
	ca := peertest.NewAuthority(t)
	conf := func(id placement.NodeID) *tls.Config {
		cert, err := ca.Issue(peer.NodeName(id), nil)()
		if err != nil {
			t.Fatal(err)
		}
		roots, _ := ca.Roots()
		return &tls.Config{
			Certificates:           []tls.Certificate{*cert},
			RootCAs:                roots,
			ServerName:             peer.NodeName(id),
			SessionTicketsDisabled: true,
		}
	}

	serverEnd, clientEnd := net.Pipe()
	defer serverEnd.Close()
	defer clientEnd.Close()

	raw := &countingConn{Conn: serverEnd}
	server := tls.Server(&peer.Cork{Conn: raw}, conf(placement.NodeID{1}))
	client := tls.Client(clientEnd, conf(placement.NodeID{1}))
	page := make([]byte, 16<<10)
	fillPattern(page, 1, hashOf(block0), 0)
	const pages = maxBatchFrames
	read := make(chan error, 1)
	go func() {
		got := make([]byte, pages*(headerBytes+len(page)))
		_, err := io.ReadFull(client, got)
		for i := 0; i < pages && err == nil; i++ {
			part := got[i*(headerBytes+len(page)):]
			h, parseErr := parseHeader(part)
			if parseErr != nil || h.index != uint32(i) ||
				paging.Checksum(part[headerBytes:][:len(page)]) != paging.Checksum(page) {
				err = errors.Join(parseErr, errors.New("wrong frame"))
			}
		}
		read <- err
	}()

	if err := server.HandshakeContext(t.Context()); err != nil {
		t.Fatal(err)
	}

	var b writeBatch
	fill := func() {
		for i := range pages {
			s := &servedRequest{id: 7, current: outgoingPage{index: uint32(i), bytes: page, sum: 9}, sending: true}
			b.addPageFragment(s)
		}
	}

	fill()
	before := raw.writes.Load()
	if err := b.writeTo(server, peer.CorkOf(server)); err != nil {
		t.Fatal(err)
	}
	if err := <-read; err != nil {
		t.Fatal(err)
	}

	if n := raw.writes.Load() - before; n > 6 {
		t.Errorf("%d writes for a batch of %d pages", n, pages)
	}

	b.reset()
	fill()
	raw.fail.Store(true)
	if err := b.writeTo(server, peer.CorkOf(server)); !errors.Is(err, errInjected) {
		t.Errorf("a batch that could not be written: %v", err)
	}
	if _, err := server.Write(page); !errors.Is(err, errInjected) {
		t.Errorf("write after the failure: %v", err)
	}
}
