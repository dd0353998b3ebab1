package transport

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// Pages of many sizes arrive intact, from RAM and from disk.
func TestPagesArrive(t *testing.T) {
	forEachNetwork(t, func(t *testing.T, c *cluster) {
		source, receiver := c.add(1, nil), c.add(2, nil)
		var pages []WantedPage
		for i, bytes := range []int{1, 4096, 65535, 65536, 65537, 256 << 10, 1<<20 + 1, 9 << 20} {
			for part := range 3 {
				if bytes > 8<<20 && part > 0 {
					continue
				}
				source.src.put(hashOf(i), part, bytes+part, part == 1 /* disk */)
				pages = append(pages, wantedPage(i, part, bytes+part, source))
			}
		}

		sink := newSink(t, pages...)
		mustFetch(t, receiver, sink)
		sink.checkAllPages()

		// Both sides update their metrics asynchronously.
		testutil.Eventually(t, "the in-flight bytes to drop to 0",
			func() bool { return receiver.Metrics().InFlightBytes == 0 })
		testutil.Eventually(t, "the source to unpin its pages",
			func() bool { stats := source.Metrics(); return stats.PinnedBytes == 0 && stats.BacklogBytes == 0 })
		received, sent := receiver.Metrics(), source.Metrics()
		if received.PagesReceived != int64(len(pages)) || sent.PagesLoaded != 7 ||
			sent.BytesSent != received.BytesReceived {
			t.Errorf("receiver %+v, source %+v; want every page received, 7 loaded and equal byte counts",
				received, sent)
		}
	})
}

// Three nodes fetch from each other with small budgets, which exercises queueing, interleaving and
// failover.
func TestConcurrentFetches(t *testing.T) {
	forEachNetwork(t, func(t *testing.T, c *cluster) {
		smallBudgets := func(_ *peer.MuxConfig, cfg *Config) {
			cfg.PeerBytes = 512 << 10
			cfg.TotalBytes = 768 << 10
			cfg.ServeBytes = 512 << 10
			cfg.BulkConns = 2
		}

		nodes := []*node{c.add(1, smallBudgets), c.add(2, smallBudgets), c.add(3, smallBudgets)}
		const blocks = 40
		for i := range blocks {
			for k, n := range nodes {
				if (i+k)%3 != 0 { // each page is stored on two of the three nodes
					n.src.put(hashOf(i), part0, 20000+100*i, i%4 == 0)
					n.src.put(hashOf(i), part1, 90000, i%5 == 0)
				}
			}
		}

		// Each node runs six concurrent fetches of 20 random blocks.
		var wg sync.WaitGroup
		for k, n := range nodes {
			for round := range 6 {
				wg.Go(func() {
					r := rand.New(rand.NewPCG(uint64(k), uint64(round)))
					var pages []WantedPage
					for _, i := range r.Perm(blocks)[:20] {
						pages = append(pages, wantedPage(i, part0, 20000+100*i, nodes...),
							wantedPage(i, part1, 90000, nodes...))
					}

					sink := newSink(t, pages...)
					if err := n.Fetch(t.Context(), sink.req); err != nil {
						t.Error(err)
						return
					}

					for i := range pages {
						if r := sink.result(i); r.Err != nil {
							// Fetch ignores the local copy, but one remote source is enough.
							t.Errorf("node %d, page %d: %v", k, i, r.Err)
						}
						sink.checkPage(i)
					}
				})
			}
		}

		wg.Wait()
		for _, n := range nodes {
			testutil.Eventually(t, "the in-flight bytes to drop to 0",
				func() bool { return n.Metrics().InFlightBytes == 0 })
			if m := n.Metrics(); m.PeerFailures != 0 || m.PagesCorrupt != 0 {
				t.Errorf("node %s: got %+v, want no peer failures or corrupt pages", n.id.Short(), m)
			}
			testutil.Eventually(t, "the source to unpin its pages", func() bool { return n.Metrics().PinnedBytes == 0 })
		}
	})
}

// Each way in which a page can fail maps to a reason, a sentinel error and a counter.
func TestPageFailureReasons(t *testing.T) {
	nodes := newCluster(t, newFaultyNetwork())
	sourceA := nodes.add(1, nil)
	sourceB := nodes.add(2, nil)
	local := nodes.add(3, nil)
	sourceA.src.put(hashOf(block0), part0, 4096, inRAM)
	sourceA.src.put(hashOf(block1), part0, 4096, onDisk)
	sourceB.src.put(hashOf(block2), part0, 4096, inRAM)
	sourceA.src.beforeLoad = func(context.Context, *storedPage) error {
		return fmt.Errorf("bad sector: %w", paging.ErrIO)
	}
	noHolder := wantedPage(10, part0, 4096)
	unknownHolder := wantedPage(11, part0, 4096)
	unknownHolder.Holders = []ids.NodeID{{99}}
	ownedLocally := wantedPage(12, part0, 4096, local)
	sink := newSink(
		t,
		wantedPage(5, part0, 4096, sourceA),      // not stored
		wantedPage(block0, part0, 4097, sourceA), // wrong size
		wantedPage(block1, part0, 4096, sourceA), // disk error
		wantedPage(block2, part0, 4096, sourceA, sourceB), // only at the second source
		noHolder,
		unknownHolder,
		ownedLocally,
		wantedPage(13, part0, 4096, sourceA), // the sink has no slot for it
	)
	const noSlotIndex = 7 // the last page of the request
	sink.slotError = func(i int) error {
		if i == noSlotIndex {
			return fmt.Errorf("full: %w", paging.ErrNoSpace)
		}
		return nil
	}

	mustFetch(t, local, sink)

	// The expected results, in the order of the request.
	for i, want := range []struct {
		reason   paging.Reason
		sentinel error
		from     *node
	}{
		{paging.ReasonNotFound, paging.ErrNotFound, sourceA},
		{ReasonMismatch, paging.ErrUnknownNamespace, sourceA},
		{paging.ReasonIO, paging.ErrIO, sourceA},
		{paging.ReasonNone, nil, sourceB}, // not at source A, but at source B
		{paging.ReasonUnreachable, paging.ErrUnavailable, nil},
		{paging.ReasonUnreachable, paging.ErrUnavailable, nil},
		{paging.ReasonUnreachable, paging.ErrUnavailable, nil},
		{paging.ReasonNoSpace, paging.ErrNoSpace, nil},
	} {
		result := sink.result(i)
		if want.reason == paging.ReasonNone {
			sink.checkPage(i)
			continue
		}

		var pageErr *PageError
		if !errors.As(result.Err, &pageErr) || pageErr.Reason != want.reason || !errors.Is(result.Err, want.sentinel) {
			t.Errorf("page %d: %v, want %v", i, result.Err, want.reason)
		}
		if want.from != nil && pageErr.From != want.from.id {
			t.Errorf("page %d: from %s, want %s", i, pageErr.From.Short(), want.from.id.Short())
		}
	}

	// A namespace that the source does not know fails too.
	other := newSink(t, wantedPage(block0, part0, 4096, sourceA))
	other.req.Namespace = paging.NamespaceID{9}
	mustFetch(t, local, other)
	if result := other.result(0); !errors.Is(result.Err, paging.ErrUnknownNamespace) {
		t.Errorf("unknown namespace: got %v, want ErrUnknownNamespace", result.Err)
	}

	// Each failure is counted under its reason.
	failed := local.Metrics().PagesFailed
	if failed["not_found"] != 1 || failed["unreachable"] != 3 || failed["mismatch"] != 2 || failed["no_space"] != 1 ||
		failed["io_error"] != 1 {
		t.Errorf("unexpected failure counts by reason: %v", failed)
	}

	// A source that is shutting down fails only the pages that no other source has.
	sourceA.src.beforeOpen = func() error { return fmt.Errorf("stopping: %w", paging.ErrClosed) }
	stopping := newSink(t, wantedPage(block0, part0, 4096, sourceA), wantedPage(block2, part0, 4096, sourceA, sourceB))
	mustFetch(t, local, stopping)
	if result := stopping.result(0); !errors.Is(result.Err, paging.ErrClosed) {
		t.Errorf("source shutting down: got %v, want ErrClosed", result.Err)
	}
	stopping.checkPage(1)
}

// TestFetchIsValidated checks that malformed requests and configurations fail with ErrInvalid.
func TestFetchIsValidated(t *testing.T) {
	c := newCluster(t, newFaultyNetwork())
	n := c.add(1, nil)
	for what, r := range map[string]*FetchRequest{
		"no sink":        {Pages: []WantedPage{wantedPage(block0, part0, 1)}},
		"part 256":       newSink(t, wantedPage(block0, 256, 1)).req,
		"empty page":     newSink(t, wantedPage(block0, part0, 0)).req,
		"oversized page": newSink(t, wantedPage(block0, part0, paging.MaxPageBytes+1)).req,
		"too many pages": newSink(t, make([]WantedPage, maxFetchPages+1)...).req,
	} {
		if err := n.Fetch(t.Context(), r); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: %v, want %v", what, err, paging.ErrInvalid)
		}
	}

	if err := n.Fetch(t.Context(), newSink(t).req); err != nil {
		t.Errorf("no pages: got %v, want success", err)
	}
	if _, err := Open(Config{PeerBytes: -1}); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("open: %v, want %v", err, paging.ErrInvalid)
	}
}

// Two sources that hold the same pages share the work.
func TestFetchSpreadsOverSources(t *testing.T) {
	c := newCluster(t, newFaultyNetwork())
	a := c.add(1, nil)
	b := c.add(2, nil)
	local := c.add(3, nil)
	var pages []WantedPage
	for i := range 64 {
		a.src.put(hashOf(i), part0, 64<<10, inRAM)
		b.src.put(hashOf(i), part0, 64<<10, inRAM)
		pages = append(pages, wantedPage(i, part0, 64<<10, a, b))
	}

	sink := newSink(t, pages...)
	mustFetch(t, local, sink)
	sink.checkAllPages()
	for _, n := range []*node{a, b} {
		testutil.Eventually(t, "the source to unpin its pages", func() bool { return n.Metrics().PinnedBytes == 0 })
		if sent := n.Metrics().PagesSent; sent < 16 {
			t.Errorf("node %s sent %d of 64 pages, want at least 16", n.id.Short(), sent)
		}
	}
}

// Concurrent fetches of one page each receive it into their own slot, or each get the disk's error.
func TestConcurrentFetchesOfOnePage(t *testing.T) {
	c := newCluster(t, newFaultyNetwork())
	a := c.add(1, nil)
	local := c.add(2, nil)
	a.src.put(hashOf(block0), part0, 300000, onDisk)
	page := wantedPage(block0, part0, 300000, a)

	var wg sync.WaitGroup
	for range 5 {
		wg.Go(func() {
			sink := newSink(t, page, page)
			mustFetch(t, local, sink)
			sink.checkAllPages()
		})
	}
	wg.Wait()

	a.src.beforeLoad = func(context.Context, *storedPage) error { return paging.ErrIO }
	sink := newSink(t, page, page)
	mustFetch(t, local, sink)
	for i := range 2 {
		if r := sink.result(i); !errors.Is(r.Err, paging.ErrIO) {
			t.Errorf("page %d: %v, want %v", i, r.Err, paging.ErrIO)
		}
	}
}

// Close fails running and later calls.
func TestClosedTransport(t *testing.T) {
	forEachNetwork(t, func(t *testing.T, c *cluster) {
		a := c.add(1, nil)
		local := c.add(2, nil)
		a.src.put(hashOf(block0), part0, 300000, onDisk)
		a.src.beforeLoad = func(ctx context.Context, _ *storedPage) error { <-ctx.Done(); return ctx.Err() }
		sink := newSink(t, wantedPage(block0, part0, 300000, a))
		var wg sync.WaitGroup
		wg.Go(func() { mustFetch(t, local, sink) })
		testutil.Eventually(t, "the request", func() bool { return a.src.opened.Load() == 1 })
		for range 2 {
			if err := local.Close(); err != nil {
				t.Fatal(err)
			}
		}

		wg.Wait()
		if r := sink.result(0); !errors.Is(r.Err, paging.ErrClosed) {
			t.Errorf("running fetch: %v, want %v", r.Err, paging.ErrClosed)
		}
		if err := local.Fetch(t.Context(), sink.req); !errors.Is(err, paging.ErrClosed) {
			t.Errorf("fetch after Close: %v, want %v", err, paging.ErrClosed)
		}
		if err := local.callPeer(t.Context(), a); !errors.Is(err, paging.ErrClosed) {
			t.Errorf("call after Close: %v, want %v", err, paging.ErrClosed)
		}
		testutil.Eventually(t, "the source to unpin its pages", func() bool { return a.src.pins.Load() == 0 })
	})
}
