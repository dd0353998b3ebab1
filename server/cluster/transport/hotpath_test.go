package transport

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"runtime"
	"sync/atomic"
	"testing"

	"github.com/kvtier/kvtier/internal/check"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/peer/peertest"
)

// The source writes page bytes without an allocation.
func TestSendingPagesAllocatesNothing(t *testing.T) {
	if check.Race {
		t.Skip("meaningful only without the race detector")
	}

	page := make([]byte, 16<<10)
	var batch writeBatch
	request := &servedRequest{id: 7}
	var scratch [headerBytes]byte
	if n := testing.AllocsPerRun(100, func() {
		for !batch.full() {
			request.current = outgoingPage{index: 1, bytes: page, sum: 9}
			request.sending = true
			batch.addPageFragment(request)
		}

		copy(scratch[:], batch.headers[:])
		if err := batch.writeTo(io.Discard, nil); err != nil {
			t.Fatal(err)
		}

		batch.reset()
		if h, err := parseHeader(scratch[:]); err != nil || h.kind != framePage {
			t.Fatalf("first header: got %+v, %v; want a page frame", h, err)
		}
	}); n != 0 {
		t.Errorf("%v allocations for a batch of %d pages, want 0", n, maxBatchFrames)
	}
}

// Pages pass through no heap buffers, and allocations grow only slightly with the page count.
func TestFetchAllocations(t *testing.T) {
	if check.Race {
		t.Skip("meaningful only without the race detector")
	}

	const maxPages = 1024

	// newFetcher starts two nodes with pages of the given size. The function that it returns
	// fetches a number of pages and reports the average allocations per fetch.
	newFetcher := func(page int) func(pages int) float64 {
		source := &arenaSource{mem: make([]byte, page*8), pageBytes: page}
		for i := range 8 {
			fillPattern(source.mem[i*page:][:page], 1, hashOf(i), 0)
			source.checksums = append(source.checksums, paging.Checksum(source.mem[i*page:][:page]))
		}

		c := newCluster(t, nil)
		c.add(1, func(_ *peer.MuxConfig, cfg *Config) { cfg.Source = source })
		local := c.add(2, nil)
		sink := &arenaSink{mem: make([]byte, maxPages*page), pageBytes: page}
		holders := []ids.NodeID{{1}}
		return func(pages int) float64 {
			req := &FetchRequest{Namespace: ns, Sink: sink}
			for i := range pages {
				req.Pages = append(
					req.Pages,
					WantedPage{
						Hash:    hashOf(i % 8),
						Part:    i / 8 % paging.MaxParts,
						Bytes:   uint32(page),
						Holders: holders,
					},
				)
			}

			return testing.AllocsPerRun(5, func() {
				if err := local.Fetch(t.Context(), req); err != nil || sink.failed > 0 {
					t.Fatalf("Fetch: %v, with %d failed pages", err, sink.failed)
				}
			})
		}
	}

	// Compare two fetches of small pages, to separate the cost per page from the cost per call.
	fetchSmall := newFetcher(4 << 10)
	fetchLarge := newFetcher(256 << 10)
	allocsFor64 := fetchSmall(64)
	allocsFor512 := fetchSmall(512)
	if perPage := (allocsFor512 - allocsFor64) / (512 - 64); perPage > 4 {
		t.Errorf("%.1f allocations per additional page, want at most 4", perPage)
	}

	// Count bytes here, because the number of requests depends on how fast the pages arrive.
	fetchLarge(64) // allocates the connection buffers
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	fetchLarge(64)
	runtime.ReadMemStats(&after)
	if allocated := after.TotalAlloc - before.TotalAlloc; allocated > 16*256<<10 {
		t.Errorf("allocated %d bytes for six fetches of 64 pages of 256 KiB, want at most 4 MiB", allocated)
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
	tlsConfig := func(id ids.NodeID) *tls.Config {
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

	// Connect a TLS client and server, and count the writes below the server.
	serverEnd, clientEnd := net.Pipe()
	defer serverEnd.Close()
	defer clientEnd.Close()

	raw := &countingConn{Conn: serverEnd}
	server := tls.Server(&peer.CorkedConn{Conn: raw}, tlsConfig(ids.NodeID{1}))
	client := tls.Client(clientEnd, tlsConfig(ids.NodeID{1}))
	page := make([]byte, 16<<10)
	fillPattern(page, 1, hashOf(block0), 0)
	const pages = maxBatchFrames

	// The client reads the whole batch and verifies each frame.
	readErr := make(chan error, 1)
	go func() {
		got := make([]byte, pages*(headerBytes+len(page)))
		_, err := io.ReadFull(client, got)
		for i := 0; i < pages && err == nil; i++ {
			frame := got[i*(headerBytes+len(page)):]
			h, parseErr := parseHeader(frame)
			if parseErr != nil || h.index != uint32(i) ||
				paging.Checksum(frame[headerBytes:][:len(page)]) != paging.Checksum(page) {
				err = errors.Join(parseErr, errors.New("wrong frame"))
			}
		}
		readErr <- err
	}()

	if err := server.HandshakeContext(t.Context()); err != nil {
		t.Fatal(err)
	}

	var batch writeBatch
	fillBatch := func() {
		for i := range pages {
			s := &servedRequest{id: 7, current: outgoingPage{index: uint32(i), bytes: page, sum: 9}, sending: true}
			batch.addPageFragment(s)
		}
	}

	// CorkedConn merges the TLS records of a batch into a few writes.
	fillBatch()
	before := raw.writes.Load()
	if err := batch.writeTo(server, peer.CorkedConnOf(server)); err != nil {
		t.Fatal(err)
	}
	if err := <-readErr; err != nil {
		t.Fatal(err)
	}

	if n := raw.writes.Load() - before; n > 6 {
		t.Errorf("%d writes for a batch of %d pages, want at most 6", n, pages)
	}

	// A failed socket write is reported for the batch and for later writes.
	batch.reset()
	fillBatch()
	raw.fail.Store(true)
	if err := batch.writeTo(server, peer.CorkedConnOf(server)); !errors.Is(err, errInjected) {
		t.Errorf("batch on a failing socket: got %v, want the injected error", err)
	}
	if _, err := server.Write(page); !errors.Is(err, errInjected) {
		t.Errorf("write after the failure: got %v, want the injected error", err)
	}
}
