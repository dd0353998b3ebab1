package transport

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// A budget serves requests in arrival order, and skips those that were cancelled or withdrawn.
func TestBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBudget(100)
		if err := b.acquire(t.Context(), 60); err != nil {
			t.Fatal(err)
		}

		var mu sync.Mutex
		var order []int64
		var wg sync.WaitGroup
		acquireAsync := func(ctx context.Context, n int64) {
			wg.Go(func() {
				if b.acquire(ctx, n) == nil {
					mu.Lock()
					order = append(order, n)
					mu.Unlock()
				}
			})
			synctest.Wait()
		}

		// With 60 of 100 bytes in use, queue five requests.
		abandoned, cancel := context.WithCancel(t.Context())
		acquireAsync(t.Context(), 80)
		acquireAsync(abandoned, 90)
		acquireAsync(t.Context(), 10) // fits, but must wait its turn
		notify := make(chan struct{}, 1)
		lastWaiter := b.enqueue(10, notify)
		withdrawn := b.enqueue(10, nil)
		if lastWaiter.isServed() {
			t.Error("a small request overtook earlier ones")
		}

		// Cancel two requests. Releasing the first 60 bytes then lets the other three through.
		b.cancelWaiter(withdrawn)
		cancel()
		synctest.Wait()
		b.release(60)
		synctest.Wait()
		bothAcquired := slices.Equal(order, []int64{80, 10}) || slices.Equal(order, []int64{10, 80})
		if !bothAcquired || !lastWaiter.isServed() || b.inUse() != 100 {
			t.Errorf("acquired %v with %d bytes in use, want 80 and 10 with 100 in use", order, b.inUse())
		}

		select {
		case <-notify:
		default:
			t.Error("the served waiter was not notified")
		}

		// Once everything is released, a request for the whole budget is served.
		b.cancelWaiter(lastWaiter)
		b.release(90)
		wg.Wait()
		if b.capToLimit(1000) != 100 || b.capToLimit(7) != 7 || !b.enqueue(100, nil).isServed() {
			t.Error("want requests capped at the limit, and a request for the whole budget served")
		}
	})
}

// The bytes in flight stay within the per-peer and total limits.
func TestInFlightIsBounded(t *testing.T) {
	c := newCluster(t, newFaultyNetwork())
	a, b := c.add(1, nil), c.add(2, nil)
	const pageBytes, perPeer, total = 64 << 10, 300 << 10, 500 << 10
	local := c.add(3, func(_ *peer.MuxConfig, cfg *Config) {
		cfg.PeerBytes = perPeer
		cfg.TotalBytes = total
	})

	var pages []WantedPage
	for i := range 60 {
		for _, n := range []*node{a, b} {
			n.src.put(hashOf(i), int(n.id[0]), pageBytes, i%7 == 0)
			pages = append(pages, wantedPage(i, int(n.id[0]), pageBytes, n))
		}
	}

	a.src.put(hashOf(block0), 9, 1<<20, inRAM) // larger than the limit
	sink := newSink(t, append(pages, wantedPage(block0, 9, 1<<20, a))...)

	// Sample the bytes in flight whenever a page finishes.
	var peak, peakPerPeer atomic.Int64
	sink.onDone = func(int, Result) {
		storeMax(&peak, local.Metrics().InFlightBytes)
		for _, p := range local.Peers() {
			storeMax(&peakPerPeer, p.InFlightBytes)
		}
	}

	mustFetch(t, local, sink)
	sink.checkAllPages()
	if peak.Load() > total || peakPerPeer.Load() > perPeer {
		t.Errorf("peak of %d bytes in flight, %d from one peer; want at most %d and %d",
			peak.Load(), peakPerPeer.Load(), total, perPeer)
	}

	if peak.Load() < perPeer {
		t.Errorf("only %d bytes were ever in flight, want at least %d", peak.Load(), perPeer)
	}
}

// storeMax raises a to n, if n is larger.
func storeMax(a *atomic.Int64, n int64) {
	for {
		old := a.Load()
		if n <= old || a.CompareAndSwap(old, n) {
			return
		}
	}
}

// A source under heavy load stays within its pin limit.
func TestServingIsBounded(t *testing.T) {
	nodes := newCluster(t, newFaultyNetwork())
	const pageBytes, serveBytes = 64 << 10, 200 << 10
	source := nodes.add(1, func(_ *peer.MuxConfig, cfg *Config) {
		cfg.ServeBytes = serveBytes
	})

	// Sample the source's usage during every disk read.
	var peakPinned atomic.Int64
	source.src.beforeLoad = func(context.Context, *storedPage) error {
		runtime.Gosched()
		storeMax(&peakPinned, source.Metrics().PinnedBytes)
		return nil
	}

	var pages []WantedPage
	for i := range 40 {
		source.src.put(hashOf(i), part0, pageBytes-1, i%2 == 0) // every other page is on disk
		pages = append(pages, wantedPage(i, part0, pageBytes-1, source))
	}

	var wg sync.WaitGroup

	// Three nodes fetch all pages at once.
	for id := range byte(3) {
		fetcher := nodes.add(10+id, func(_ *peer.MuxConfig, cfg *Config) { cfg.PeerBytes = 2 * pageBytes })
		wg.Go(func() {
			sink := newSink(t, pages...)
			mustFetch(t, fetcher, sink)
			sink.checkAllPages()
		})
	}

	wg.Wait()
	if peakPinned.Load() > serveBytes {
		t.Errorf("%d bytes pinned, want at most %d", peakPinned.Load(), serveBytes)
	}

	// An oversized page is still served.
	source.src.put(hashOf(99), part0, 1<<20, onDisk) // larger than both limits
	sink := newSink(t, wantedPage(99, part0, 1<<20, source), wantedPage(block1, part0, pageBytes-1, source))
	mustFetch(t, nodes.add(20, nil), sink)
	sink.checkAllPages()
	testutil.Eventually(t, "the source to unpin its pages",
		func() bool { stats := source.Metrics(); return stats.PinnedBytes == 0 && stats.BacklogBytes == 0 })
}

// A large page is not starved by small requests that arrive after it.
func TestServingInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const smallBytes, largeBytes = 64 << 10, 1 << 20
		limitServing := func(_ *peer.MuxConfig, cfg *Config) { cfg.ServeBytes = largeBytes }
		_, source, other, local := startThreeNodes(t, limitServing)
		source.src.put(hashOf(block0), part0, largeBytes, inRAM)
		source.src.put(hashOf(block1), part0, smallBytes, onDisk)
		loads := make(chan struct{})
		source.src.beforeLoad = func(ctx context.Context, _ *storedPage) error { <-loads; return nil }
		source.src.put(hashOf(block2), part0, smallBytes, inRAM)
		first := newSink(
			t,
			wantedPage(block1, part0, smallBytes, source),
			wantedPage(block2, part0, smallBytes, source),
		)
		large := newSink(t, wantedPage(block0, part0, largeBytes, source))
		lastSink := newSink(t, wantedPage(block1, part0, smallBytes, source))

		// Start three fetches in turn. The first pins a page and blocks in a disk read, the large page
		// needs the whole budget, and the last would fit but must wait behind it.
		var order []string
		var mu sync.Mutex
		var calls sync.WaitGroup
		for _, call := range []struct {
			name string
			from *node
			sink *testSink
		}{{"small", other, first}, {"large", local, large}, {"small again", other, lastSink}} {
			call.sink.onDone = func(int, Result) {
				mu.Lock()
				defer mu.Unlock()
				order = slices.Compact(append(order, call.name))
			}
			calls.Go(func() { mustFetch(t, call.from, call.sink) })
			synctest.Wait()
		}

		if got := source.src.opened.Load(); got != 1 {
			t.Errorf("%d requests were admitted, want 1", got)
		}

		// Let both disk reads finish.
		for range 2 {
			loads <- struct{}{}
		}

		calls.Wait()
		if !slices.Equal(order, []string{"small", "large", "small again"}) {
			t.Errorf("got serving order %v, want the arrival order", order)
		}

		for _, sink := range []*testSink{first, large, lastSink} {
			sink.checkAllPages()
		}
	})
}

// Requests that wait for a hung disk must not keep others from being served from RAM.
func TestHungDiskDoesNotHoldTheServeBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pageBytes = 1 << 20
		_, source, other, local := startThreeNodes(
			t,
			func(_ *peer.MuxConfig, cfg *Config) { cfg.ServeBytes = pageBytes },
		)
		source.src.put(hashOf(block0), part0, pageBytes, onDisk)
		source.src.put(hashOf(block1), part0, pageBytes, inRAM)
		resumed := make(chan struct{})
		source.src.beforeLoad = func(context.Context, *storedPage) error { <-resumed; return nil }

		var calls sync.WaitGroup
		for block, from := range []*node{other, local} {
			calls.Go(func() { mustFetch(t, from, newSink(t, wantedPage(block, part0, pageBytes, source))) })
			synctest.Wait()
		}
		if got := local.Metrics().PagesReceived; got != 1 {
			t.Errorf("%d pages arrived from RAM while the disk hangs, want 1", got)
		}
		close(resumed)
		calls.Wait()
	})
}

// A peer that exceeds the limit of open requests is disconnected.
func TestTooManyRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, a, b, _ := startThreeNodes(t, nil)
		a.src.put(hashOf(block0), part0, 4096, onDisk)
		a.src.beforeLoad = func(ctx context.Context, _ *storedPage) error { <-ctx.Done(); return ctx.Err() }
		conn := dialRawBulk(t, b, a)
		for i := range maxOpenRequests {
			sendRequest(t, conn, uint64(i), requestOf(pageSpec{block: 0, part: 0, bytes: 4096}))
		}

		synctest.Wait()
		if got := a.Metrics(); got.ProtocolViolations != 0 || got.BacklogBytes != maxOpenRequests*4096 {
			t.Fatalf("at the limit: %d violations and %d bytes of backlog, want every request accepted",
				got.ProtocolViolations, got.BacklogBytes)
		}

		sendRequest(t, conn, maxOpenRequests, requestOf(pageSpec{block: 0, part: 0, bytes: 4096}))
		synctest.Wait()
		if got := a.Metrics(); got.ProtocolViolations != 1 || got.BacklogBytes != 0 || a.src.pins.Load() != 0 {
			t.Errorf("over the limit: %d violations, %d bytes of backlog and %d pins, want 1, 0 and 0",
				got.ProtocolViolations, got.BacklogBytes, a.src.pins.Load())
		}
	})
}

// Concurrent fetches can outnumber a connection's request limit.
func TestManySmallRequests(t *testing.T) {
	c := newCluster(t, newFaultyNetwork())
	a := c.add(1, nil)
	local := c.add(2, nil)
	var wg sync.WaitGroup
	for i := range 3 * maxOpenRequests {
		a.src.put(hashOf(i), part0, 100+i, i%3 == 0)
		wg.Go(func() {
			sink := newSink(t, wantedPage(i, part0, 100+i, a))
			mustFetch(t, local, sink)
			sink.checkAllPages()
		})
	}

	wg.Wait()
	if got := a.Metrics(); got.ProtocolViolations != 0 || local.Metrics().PeerFailures != 0 {
		t.Errorf("got %d violations and %d peer failures, want none",
			got.ProtocolViolations, local.Metrics().PeerFailures)
	}
}

// A full outbox rejects frames without blocking.
func TestFullOutbox(t *testing.T) {
	o := newOutbox(connWithInput(nil), time.Second) // no writer is running
	payload := make([]byte, maxOutboxBytes/4)
	var err error
	for n := 0; n < 10 && err == nil; n++ {
		err = o.send(header{kind: frameRequest}, payload)
	}

	if !errors.Is(err, paging.ErrUnavailable) || len(o.buf) > maxOutboxBytes {
		t.Errorf("got %v with %d bytes queued, want %v", err, len(o.buf), paging.ErrUnavailable)
	}

	o.close()
	if err := o.run(); err != nil {
		t.Error(err)
	}
	if err := o.send(header{kind: framePing}, nil); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("send after close: got %v, want ErrUnavailable", err)
	}
}
