package transport

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/peer"
)

var errCutHere = errors.New("cut")

// inMemory starts two sources and a fetching node. The sources generate different, equally valid
// bytes for the same page.
func inMemory(t *testing.T, change func(*peer.MuxConfig, *Config)) (m *faultyNetwork, a, b, local *node) {
	m = newFaultyNetwork()
	c := newCluster(t, m)
	return m, c.add(1, change), c.add(2, change), c.add(3, change)
}

// When a connection breaks mid-page, the partial data is discarded and the whole page comes from
// the other source.
func TestCutMidPage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, a, b, local := inMemory(t, defaultTimeouts)
		const size = 3<<20 + 77
		for i := range 4 {
			a.src.put(hashOf(i), 0, size, false)
			b.src.put(hashOf(i), 0, size, i%2 == 0)
		}

		for _, offset := range []int64{
			welcomeBytes + 1, welcomeBytes + headerBytes + 100000, welcomeBytes + 1<<20 + headerBytes + 20, 3 << 20,
		} {
			m.onRead(func(address string, k *tap, _ []byte) error {
				if address == a.address() && k.kind == peer.Bulk && k.read.Load() > offset {
					return errCutHere
				}
				return nil
			})

			sink := newSink(t, want(0, 0, size, a, b), want(1, 0, size, a, b), want(2, 0, size, a), want(3, 0, size, b))
			fetch(t, local, sink)
			for _, i := range []int{0, 1, 3} {
				sink.checkPage(i)
			}

			if r := sink.result(2); !errors.Is(r.Err, paging.ErrUnavailable) {
				t.Errorf("cut at %d: page held only by the broken source: %v, want %v",
					offset, r.Err, paging.ErrUnavailable)
			}

			if local.Reachable(a.id) {
				t.Errorf("cut at %d: the broken source is still healthy", offset)
			}

			m.onRead(nil)
			time.Sleep(10 * time.Second)
			if !local.Reachable(a.id) {
				t.Errorf("cut at %d: the source did not recover", offset)
			}
		}
	})
}

// A page corrupted in flight is discarded, reported to its source and fetched from another.
func TestFlippedBit(t *testing.T) {
	m, a, b, local := inMemory(t, nil)
	const size = 300001
	a.src.put(hashOf(0), 0, size, false)
	a.src.put(hashOf(1), 0, size, false)
	b.src.put(hashOf(1), 0, size, false)
	if _, err := local.Monitor(t.Context(), a.id); err != nil {
		t.Fatal(err) // corruption reports need a control connection
	}

	for _, offset := range []int64{headerBytes, 65535, 200000, headerBytes + size - 1} {
		flip(m, a, offset)
		oneSource := newSink(t, want(0, 0, size, a))
		fetch(t, local, oneSource)
		if r := oneSource.result(0); !errors.Is(r.Err, paging.ErrCorrupt) {
			t.Errorf("bit of byte %d flipped: %v, want %v", offset, r.Err, paging.ErrCorrupt)
		}
		if p := <-a.src.corruptionReports; p.Hash != hashOf(0) || p.Part != 0 || p.Namespace != ns {
			t.Errorf("corruption report names %+v", p)
		}

		flip(m, a, offset)
		twoSources := newSink(t, want(1, 0, size, a, b))
		local.remote(b.id).assigned.Add(1 << 30) // so that the other is chosen first
		fetch(t, local, twoSources)
		local.remote(b.id).assigned.Add(-1 << 30)
		twoSources.checkPage(0)
		if r := twoSources.result(0); r.From != b.id {
			t.Errorf("bit of byte %d flipped: the page came from %s", offset, r.From.Short())
		}
		<-a.src.corruptionReports
	}

	if got := local.Metrics(); got.PagesCorrupt != 8 || got.PeerFailures != 0 {
		t.Errorf("%d corrupt copies counted, %d peer failures, want 8 and 0", got.PagesCorrupt, got.PeerFailures)
	}

	// A corrupt header closes the connection.
	flip(m, a, 20)
	twoSources := newSink(t, want(1, 0, size, a, b))
	local.remote(b.id).assigned.Add(1 << 30)
	fetch(t, local, twoSources)
	local.remote(b.id).assigned.Add(-1 << 30)
	twoSources.checkPage(0)
	if got := local.Metrics().Violations; got != 1 {
		t.Errorf("%d violations counted, want 1", got)
	}
}

// flip corrupts one bit at the given offset of the next page frame from n.
func flip(m *faultyNetwork, n *node, offset int64) {
	var mu sync.Mutex // there are several connections
	var target *tap   // the connection that carries the frame
	var base int64
	done := false
	m.onRead(func(address string, k *tap, b []byte) error {
		mu.Lock()
		defer mu.Unlock()

		if address != n.address() || k.kind != peer.Bulk || done {
			return nil
		}

		begin := k.read.Load() - int64(len(b))
		if target == nil && len(b) == headerBytes && b[0] == byte(framePage) { // headers are read by themselves
			target = k
			base = begin
		}
		if off := base + offset - begin; target == k && off >= 0 && off < int64(len(b)) {
			b[off] ^= 4
			done = true
		}
		return nil
	})
}

// TestSourceChanges changes a page while it is being sent.
func TestSourceChanges(t *testing.T) {
	m, a, b, local := inMemory(t, nil)
	const size = 5 << 20
	page := a.src.put(hashOf(0), 0, size, false)
	b.src.put(hashOf(0), 0, size, false)
	var changed atomic.Bool
	m.onRead(func(address string, k *tap, _ []byte) error {
		if address == a.address() && k.kind == peer.Bulk && k.read.Load() > 2<<20 && !changed.Swap(true) {
			pattern(page.bytes, 77, hashOf(0), 0) // a pipe copies in the reader's goroutine, this one
		}
		return nil
	})

	oneSource := newSink(t, want(0, 0, size, a))
	fetch(t, local, oneSource)
	if r := oneSource.result(0); !errors.Is(r.Err, paging.ErrCorrupt) {
		t.Errorf("%v, want %v", r.Err, paging.ErrCorrupt)
	}

	twoSources := newSink(t, want(0, 0, size, a, b))
	fetch(t, local, twoSources)
	twoSources.checkPage(0)
}

// rawBulk opens a bulk connection that the test drives directly.
func rawBulk(t *testing.T, from *node, to *node) *peer.Conn {
	t.Helper()
	l, err := from.mux.DialKind(t.Context(), to.id, peer.Bulk)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { closeQuietly(l) })
	return l
}

func sendRequest(t *testing.T, l *peer.Conn, id uint64, r *PageRequest) {
	t.Helper()
	if _, err := l.Write(appendFrame(nil, header{kind: frameRequest, request: id}, r.encode(time.Minute))); err != nil {
		t.Fatal(err)
	}
}

// A peer that stops reading is disconnected at the write deadline and its pages are unpinned. Other
// peers are unaffected.
func TestSlowReaderIsDisconnected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, a, b, local := inMemory(t, func(_ *peer.MuxConfig, c *Config) { c.IOTimeout = 5 * time.Second })
		a.src.put(hashOf(0), 0, 1<<20, false)
		a.src.put(hashOf(1), 0, 1<<20, true)
		slow := rawBulk(t, b, a)
		sendRequest(t, slow, 1, requestOf([3]int{0, 0, 1 << 20}, [3]int{1, 0, 1 << 20}))
		synctest.Wait()
		if a.src.pins.Load() != 1 {
			t.Fatal("the source has no pins")
		}

		start := time.Now()
		sink := newSink(t, want(0, 0, 1<<20, a), want(1, 0, 1<<20, a))
		fetch(t, local, sink)
		sink.checkAllPages()
		if took := time.Since(start); took != 0 {
			t.Errorf("another node waited %v for the slow one", took)
		}

		// Read slowly: less than 1 MiB in 5 s.
		bytesRead := 0
		for {
			time.Sleep(time.Second)
			n, err := slow.Read(make([]byte, 1000))
			bytesRead += n
			if err != nil {
				break
			}
		}

		if took := time.Since(start); took > 6*time.Second || bytesRead > 6000 {
			t.Errorf("cut after %v and %d bytes", took, bytesRead)
		}

		synctest.Wait()
		if got := a.Metrics(); a.src.pins.Load() != 0 || got.PinnedBytes != 0 || got.BacklogBytes != 0 ||
			got.Timeouts != 1 {
			t.Errorf("%d pins, %+v", a.src.pins.Load(), got)
		}
	})
}

// After a fetch is cancelled mid-page, its slot is never written, the source unpins the page, and
// the connection stays usable.
func TestCancel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, a, _, local := inMemory(t, func(_ *peer.MuxConfig, c *Config) { c.BulkConns = 1 })
		const size = 4 << 20
		a.src.put(hashOf(0), 0, size, false)
		a.src.put(hashOf(1), 0, 70000, false)
		ctx, cancel := context.WithCancel(t.Context())
		hold := make(chan struct{})
		var once sync.Once
		m.onRead(func(address string, k *tap, _ []byte) error {
			if address == a.address() && k.kind == peer.Bulk && k.read.Load() > 1<<20+300000 {
				once.Do(func() {
					time.AfterFunc(time.Second, func() { cancel() })
					<-hold
				})
			}
			return nil
		})

		sink := newSink(t, want(0, 0, size, a))
		var wg sync.WaitGroup
		wg.Go(func() { _ = local.Fetch(ctx, sink.req) })
		time.Sleep(2 * time.Second)

		// The reader is blocked inside a read into the slot, so Fetch must wait.
		sink.mu.Lock()
		early := sink.done[0] != nil
		sink.mu.Unlock()

		if early {
			t.Error("the page failed while its slot was being written")
		}

		close(hold)
		wg.Wait()
		if r := sink.result(0); !errors.Is(r.Err, context.Canceled) {
			t.Errorf("%v, want %v", r.Err, context.Canceled)
		}

		slot := sink.slots[0]
		for i := range slot {
			slot[i] = 0xee
		}

		synctest.Wait()
		if !bytes.Equal(slot, bytes.Repeat([]byte{0xee}, size)) {
			t.Error("the slot was written after Done")
		}
		if got := local.Metrics(); a.src.pins.Load() != 0 || got.InFlightBytes != 0 {
			t.Errorf("%d pins, %d bytes in flight", a.src.pins.Load(), got.InFlightBytes)
		}

		again := newSink(t, want(1, 0, 70000, a))
		fetch(t, local, again)
		again.checkAllPages()
		if dials := m.dialed(a.address()); dials > 2 { // one bulk, one control
			t.Errorf("%d dials: the cancellation closed a connection", dials)
		}
	})
}

// Cancellation does not wait for a source that went silent mid-page.
func TestCancelWithSilentSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, a, _, local := inMemory(t, nil)
		a.src.put(hashOf(0), 0, 4<<20, false)
		m.onRead(func(address string, k *tap, _ []byte) error {
			if k.kind == peer.Bulk && k.read.Load() > 1<<20+300000 {
				k.hole.Store(true)
			}
			return nil
		})

		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()

		start := time.Now()
		sink := newSink(t, want(0, 0, 4<<20, a))
		if err := local.Fetch(ctx, sink.req); err != nil {
			t.Fatal(err)
		}
		if took := time.Since(start); took != 3*time.Second {
			t.Errorf("returned after %v, want 3s", took)
		}

		if r := sink.result(0); !errors.Is(r.Err, paging.ErrExpired) {
			t.Errorf("%v, want %v", r.Err, paging.ErrExpired)
		}
	})
}

// defaultTimeouts selects the production timeouts.
func defaultTimeouts(_ *peer.MuxConfig, c *Config) {
	c.StallTimeout = 0
	c.IOTimeout = 0
}

// Heartbeats keep a source with a slow disk healthy.
func TestSlowDiskIsNotAStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, a, _, local := inMemory(t, defaultTimeouts)
		a.src.put(hashOf(0), 0, 70000, true)
		a.src.load = func(context.Context, *storedPage) error { time.Sleep(20 * time.Second); return nil }
		sink := newSink(t, want(0, 0, 70000, a))
		fetch(t, local, sink)
		sink.checkAllPages()
		if got := local.Metrics(); got.PeerFailures != 0 {
			t.Errorf("%d peer failures", got.PeerFailures)
		}
	})
}

// A request that waits a long time for admission still gets heartbeats, despite frequent wake-ups.
func TestBusySourceIsNotAStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, a, _, local := inMemory(t, defaultTimeouts)
		a.src.put(hashOf(0), 0, 70000, false)
		all := a.serving.limit
		if err := a.serving.acquire(t.Context(), all); err != nil {
			t.Fatal(err)
		}

		go func() {
			for range 100 { // ten seconds
				ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
				if err := local.Fetch(ctx, newSink(t, want(1, 0, 70000, a)).req); err != nil {
					t.Error(err)
				}
				cancel()
			}
			a.serving.release(all)
		}()

		sink := newSink(t, want(0, 0, 70000, a))
		fetch(t, local, sink)
		sink.checkAllPages()
		if got := local.Metrics(); got.PeerFailures != 0 {
			t.Errorf("%d peer failures", got.PeerFailures)
		}
	})
}

// A source silently stops sending mid-page.
func TestBlackHole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, a, b, local := inMemory(t, defaultTimeouts)
		for i := range 10 {
			a.src.put(hashOf(i), 0, 2<<20, false)
			b.src.put(hashOf(i), 0, 2<<20, false)
		}

		m.onRead(func(address string, k *tap, _ []byte) error {
			if address == a.address() && k.kind == peer.Bulk && k.read.Load() > 3<<20 {
				k.hole.Store(true)
			}
			return nil
		})

		start := time.Now()
		var pages []WantedPage
		for i := range 10 {
			pages = append(pages, want(i, 0, 2<<20, a, b))
		}

		sink := newSink(t, pages...)
		fetch(t, local, sink)
		sink.checkAllPages()
		if took := time.Since(start); took == 0 || took > 2*time.Second {
			t.Errorf("the pages took %v", took)
		}
		if local.Reachable(a.id) || !local.Reachable(b.id) {
			t.Error("want only the broken source to be unhealthy")
		}

		// Later fetches do not wait for it, and probes back off.
		before := m.dialed(a.address())
		start = time.Now()
		for range 60 {
			sink := newSink(t, want(0, 0, 2<<20, a, b), want(1, 0, 2<<20, a))
			fetch(t, local, sink)
			sink.checkPage(0)
			if r := sink.result(1); !errors.Is(r.Err, paging.ErrUnavailable) {
				t.Errorf("%v, want %v", r.Err, paging.ErrUnavailable)
			}
			time.Sleep(time.Second)
		}

		if took := time.Since(start); took != time.Minute {
			t.Errorf("60 calls waited %v in all", took-time.Minute)
		}
		if probes := m.dialed(a.address()) - before; probes > 25 || probes < 5 {
			t.Errorf("%d probes in a minute", probes)
		}

		m.onRead(nil)
		m.hole(a.address()).Store(false)
		time.Sleep(10 * time.Second)
		if !local.Reachable(a.id) {
			t.Error("the source did not recover")
		}

		recovered := newSink(t, want(5, 0, 2<<20, a))
		fetch(t, local, recovered)
		recovered.checkAllPages()
	})
}

// A failure is detected even without active fetches.
func TestSilentPeerIsNoticed(t *testing.T) {
	for _, failure := range []string{"black hole", "closed"} {
		t.Run(failure, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				m, a, _, local := inMemory(t, defaultTimeouts)
				a.src.put(hashOf(0), 0, 70000, false)
				sink := newSink(t, want(0, 0, 70000, a))
				fetch(t, local, sink)
				sink.checkAllPages()
				time.Sleep(10 * time.Second)
				if !local.Reachable(a.id) {
					t.Fatal("an idle peer was marked unhealthy")
				}

				if failure == "closed" {
					if err := errors.Join(a.Close(), a.mux.Close()); err != nil {
						t.Fatal(err)
					}
				} else {
					m.hole(a.address()).Store(true)
				}

				time.Sleep(2 * time.Second)
				if local.Reachable(a.id) {
					t.Error("the peer is still healthy after 2 s")
				}
				if p := local.Peers(); len(p) != 1 || !p[0].Unhealthy || p[0].Failures == 0 ||
					local.Metrics().UnhealthyPeers != 1 {
					t.Errorf("peers: %+v", p)
				}
			})
		})
	}
}

// A source that answers pings but not requests causes at most one stall every five seconds.
func TestSourceAnswersOnlyPings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, a, _, local := inMemory(t, defaultTimeouts)
		a.src.put(hashOf(0), 0, 70000, false)
		m.onRead(func(address string, k *tap, b []byte) error {
			k.dropInput = k.kind == peer.Bulk // large packets do not pass
			return nil
		})

		var stalls, calls int
		for start := time.Now(); time.Since(start) < time.Minute; calls++ {
			start := time.Now()
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			sink := newSink(t, want(0, 0, 70000, a))
			if err := local.Fetch(ctx, sink.req); err != nil {
				t.Fatal(err)
			}
			cancel()
			if time.Since(start) > 0 {
				stalls++
			}
			time.Sleep(100 * time.Millisecond)
		}

		if stalls > 18 || calls < 200 {
			t.Errorf("%d of %d calls stalled", stalls, calls)
		}
	})
}

// New requests do not extend the deadline of a silent connection.
func TestManyWaitForASilentConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, a, _, local := inMemory(t, defaultTimeouts)
		for i := range 60 {
			a.src.put(hashOf(i), 0, 70000, false)
		}

		m.onRead(func(address string, k *tap, b []byte) error {
			k.dropInput = k.kind == peer.Bulk
			return nil
		})

		var calls sync.WaitGroup
		for i := range 60 {
			calls.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()
				start := time.Now()
				err := local.Fetch(ctx, newSink(t, want(i, 0, 70000, a)).req)
				if err != nil ||
					time.Since(start) > 3*time.Second {
					t.Errorf("%v after %v", err, time.Since(start))
				}
			})
			time.Sleep(100 * time.Millisecond)
		}
		calls.Wait()
	})
}

// Idle connections are closed and redialed on demand.
func TestIdleConnectionsClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, a, _, local := inMemory(t, defaultTimeouts)
		a.src.put(hashOf(0), 0, 70000, false)
		for range 2 {
			sink := newSink(t, want(0, 0, 70000, a))
			fetch(t, local, sink)
			sink.checkAllPages()
			time.Sleep(2 * time.Minute)
			synctest.Wait()
			if got := a.mux.Metrics().Conns; got != 1 { // the control connection stays
				t.Errorf("%d connections are open", got)
			}

			time.Sleep(10 * time.Minute)
			if peers := local.Peers(); len(peers) != 0 || a.mux.Metrics().Conns != 0 {
				t.Errorf("an unused peer was not forgotten: %+v", peers)
			}
		}

		if got := local.Metrics().PeerFailures; got != 0 {
			t.Errorf("%d peer failures", got)
		}
	})
}

// An idle connection that breaks on reuse is retried without blaming the peer. A new connection
// that breaks is a peer failure.
func TestStaleConnectionIsRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, a, _, local := inMemory(t, defaultTimeouts)
		a.src.put(hashOf(0), 0, 70000, false)
		fetchPage := func() Result {
			sink := newSink(t, want(0, 0, 70000, a))
			fetch(t, local, sink)
			return sink.result(0)
		}

		for range 2 { // each connection
			if r := fetchPage(); r.Err != nil {
				t.Fatal(r.Err)
			}
			synctest.Wait() // until the connection is idle
		}

		var mu sync.Mutex
		cuts, known := 0, map[*tap]bool{}
		m.onWrite(func(k *tap) bool {
			mu.Lock()
			defer mu.Unlock()
			cut := k.kind == peer.Bulk && !known[k] && k.read.Load() > welcomeBytes // it was used before
			known[k] = true
			if cut {
				cuts++
			}
			return cut
		})

		if r := fetchPage(); r.Err != nil || cuts != 2 || local.Metrics().PeerFailures != 0 || !local.Reachable(a.id) {
			t.Errorf("%v after %d connections ended, %d peer failures", r.Err, cuts, local.Metrics().PeerFailures)
		}

		m.onWrite(func(k *tap) bool { return k.kind == peer.Bulk })
		if r := fetchPage(); !errors.Is(r.Err, paging.ErrUnavailable) || local.Metrics().PeerFailures != 1 {
			t.Errorf("%v when every connection breaks, %d peer failures", r.Err, local.Metrics().PeerFailures)
		}
	})
}

// A restarted source is found at its new address.
func TestSourceRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, newFaultyNetwork())
		a := c.add(1, defaultTimeouts)
		local := c.add(3, defaultTimeouts)
		a.src.put(hashOf(0), 0, 70000, false)
		sink := newSink(t, want(0, 0, 70000, a))
		fetch(t, local, sink)
		sink.checkAllPages()
		if err := errors.Join(a.Close(), a.mux.Close()); err != nil {
			t.Fatal(err)
		}

		restarted := c.add(1, func(m *peer.MuxConfig, cfg *Config) {
			defaultTimeouts(m, cfg)
			m.Listen = "10.0.0.77:7441"
		})
		restarted.src.put(hashOf(0), 0, 70000, false)
		time.Sleep(2 * time.Second)
		sink = newSink(t, want(0, 0, 70000, restarted))
		fetch(t, local, sink)
		sink.checkAllPages()
	})
}
