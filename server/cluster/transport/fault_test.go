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
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// These tests inject network and disk faults between a fetching node and its sources. Most run in
// fake time (synctest), so they can compare durations exactly.

var errInjectedDisconnect = errors.New("injected disconnect")

// startThreeNodes starts two sources, a and b, and a fetching node on an in-memory network. The
// sources generate different, equally valid bytes for the same page. configure may be nil.
func startThreeNodes(
	t *testing.T,
	configure func(*peer.MuxConfig, *Config),
) (network *faultyNetwork, a, b, local *node) {
	network = newFaultyNetwork()
	c := newCluster(t, network)
	return network, c.add(1, configure), c.add(2, configure), c.add(3, configure)
}

// When a connection breaks mid-page, the partial data is discarded and the whole page comes from
// the other source.
func TestDisconnectMidPage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, sourceA, sourceB, local := startThreeNodes(t, defaultTimeouts)
		const size = 3<<20 + 77
		for i := range 4 {
			sourceA.src.put(hashOf(i), part0, size, inRAM)
			sourceB.src.put(hashOf(i), part0, size, i%2 == 0 /* disk */)
		}

		// Break the connection to source A in a header, early in a page and late in a page.
		for _, offset := range []int64{
			welcomeBytes + 1, welcomeBytes + headerBytes + 100000, welcomeBytes + 1<<20 + headerBytes + 20, 3 << 20,
		} {
			network.onRead(func(address string, conn *faultyConn, _ []byte) error {
				if address == sourceA.address() && conn.kind == peer.Bulk && conn.bytesRead.Load() > offset {
					return errInjectedDisconnect
				}
				return nil
			})

			sink := newSink(t,
				wantedPage(block0, part0, size, sourceA, sourceB),
				wantedPage(block1, part0, size, sourceA, sourceB),
				wantedPage(block2, part0, size, sourceA),
				wantedPage(block3, part0, size, sourceB))
			mustFetch(t, local, sink)
			for _, i := range []int{0, 1, 3} {
				sink.checkPage(i)
			}

			// The page that only source A holds fails.
			if result := sink.result(2); !errors.Is(result.Err, paging.ErrUnavailable) {
				t.Errorf("disconnect at byte %d: page held only by the broken source: %v, want %v",
					offset, result.Err, paging.ErrUnavailable)
			}

			if local.Reachable(sourceA.id) {
				t.Errorf("disconnect at byte %d: the broken source is still healthy", offset)
			}

			// The source is used again once its connections work.
			network.onRead(nil)
			time.Sleep(10 * time.Second)
			if !local.Reachable(sourceA.id) {
				t.Errorf("disconnect at byte %d: the source did not recover", offset)
			}
		}
	})
}

// A page corrupted in flight is discarded, reported to its source and fetched from another.
func TestFlippedBit(t *testing.T) {
	network, sourceA, sourceB, local := startThreeNodes(t, nil)
	const size = 300001
	sourceA.src.put(hashOf(block0), part0, size, inRAM)
	sourceA.src.put(hashOf(block1), part0, size, inRAM)
	sourceB.src.put(hashOf(block1), part0, size, inRAM)
	if _, err := local.Monitor(t.Context(), sourceA.id); err != nil {
		t.Fatal(err) // corruption reports need a control connection
	}

	for _, offset := range []int64{headerBytes, 65535, 200000, headerBytes + size - 1} {
		// With a single source, the page fails and the source is notified.
		flipBitInNextPage(network, sourceA, offset)
		oneSource := newSink(t, wantedPage(block0, part0, size, sourceA))
		mustFetch(t, local, oneSource)
		if result := oneSource.result(0); !errors.Is(result.Err, paging.ErrCorrupt) {
			t.Errorf("bit of byte %d flipped: %v, want %v", offset, result.Err, paging.ErrCorrupt)
		}
		report := <-sourceA.src.corruptionReports
		if report.Hash != hashOf(block0) || report.Part != 0 || report.Namespace != ns {
			t.Errorf("the corruption report names %+v, want part 0 of block 0", report)
		}

		// With two sources, the second one supplies the page.
		flipBitInNextPage(network, sourceA, offset)
		twoSources := newSink(t, wantedPage(block1, part0, size, sourceA, sourceB))
		local.remote(sourceB.id).assignedBytes.Add(1 << 30) // make B look busy, so that A is tried first
		mustFetch(t, local, twoSources)
		local.remote(sourceB.id).assignedBytes.Add(-1 << 30)
		twoSources.checkPage(0)
		if result := twoSources.result(0); result.From != sourceB.id {
			t.Errorf("bit of byte %d flipped: the page came from %s, want source B", offset, result.From.Short())
		}
		<-sourceA.src.corruptionReports
	}

	if got := local.Metrics(); got.PagesCorrupt != 8 || got.PeerFailures != 0 {
		t.Errorf("%d corrupt copies counted, %d peer failures, want 8 and 0", got.PagesCorrupt, got.PeerFailures)
	}

	// A corrupt header closes the connection.
	flipBitInNextPage(network, sourceA, 20)
	twoSources := newSink(t, wantedPage(block1, part0, size, sourceA, sourceB))
	local.remote(sourceB.id).assignedBytes.Add(1 << 30)
	mustFetch(t, local, twoSources)
	local.remote(sourceB.id).assignedBytes.Add(-1 << 30)
	twoSources.checkPage(0)
	if got := local.Metrics().ProtocolViolations; got != 1 {
		t.Errorf("%d violations counted, want 1", got)
	}
}

// flipBitInNextPage corrupts one bit at the given offset of the next page frame from n.
func flipBitInNextPage(network *faultyNetwork, n *node, offset int64) {
	var mu sync.Mutex      // there are several connections
	var target *faultyConn // the connection that carries the frame
	var frameStart int64   // offset of the frame in that connection
	flipped := false
	network.onRead(func(address string, conn *faultyConn, b []byte) error {
		mu.Lock()
		defer mu.Unlock()

		if address != n.address() || conn.kind != peer.Bulk || flipped {
			return nil
		}

		readStart := conn.bytesRead.Load() - int64(len(b))
		if target == nil && len(b) == headerBytes && b[0] == byte(framePage) { // a header has its own read
			target = conn
			frameStart = readStart
		}
		if off := frameStart + offset - readStart; target == conn && off >= 0 && off < int64(len(b)) {
			b[off] ^= 4
			flipped = true
		}
		return nil
	})
}

// A page that changes while it is being sent fails its checksum.
func TestPageChangesDuringSend(t *testing.T) {
	network, sourceA, sourceB, local := startThreeNodes(t, nil)
	const size = 5 << 20
	page := sourceA.src.put(hashOf(block0), part0, size, inRAM)
	sourceB.src.put(hashOf(block0), part0, size, inRAM)

	// Overwrite source A's copy once 2 MiB of it have been received.
	var changed atomic.Bool
	network.onRead(func(address string, conn *faultyConn, _ []byte) error {
		isBulkFromA := address == sourceA.address() && conn.kind == peer.Bulk
		if isBulkFromA && conn.bytesRead.Load() > 2<<20 && !changed.Swap(true) {
			fillPattern(page.bytes, 77, hashOf(block0), 0) // no race: the pipe copies in this goroutine
		}
		return nil
	})

	oneSource := newSink(t, wantedPage(block0, part0, size, sourceA))
	mustFetch(t, local, oneSource)
	if result := oneSource.result(0); !errors.Is(result.Err, paging.ErrCorrupt) {
		t.Errorf("page result: got %v, want %v", result.Err, paging.ErrCorrupt)
	}

	// With a second source, the fetch succeeds.
	twoSources := newSink(t, wantedPage(block0, part0, size, sourceA, sourceB))
	mustFetch(t, local, twoSources)
	twoSources.checkPage(0)
}

// dialRawBulk opens a bulk connection that the test drives directly.
func dialRawBulk(t *testing.T, from *node, to *node) *peer.Conn {
	t.Helper()
	conn, err := from.mux.DialKind(t.Context(), to.id, peer.Bulk)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { closeQuietly(conn) })
	return conn
}

// sendRequest writes a page request with the given ID to a raw bulk connection.
func sendRequest(t *testing.T, conn *peer.Conn, id uint64, r *PageRequest) {
	t.Helper()
	frame := appendFrame(nil, header{kind: frameRequest, request: id}, r.encode(time.Minute))
	if _, err := conn.Write(frame); err != nil {
		t.Fatal(err)
	}
}

// A peer that stops reading is disconnected at the write deadline and its pages are unpinned. Other
// peers are unaffected.
func TestSlowReaderIsDisconnected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, a, b, local := startThreeNodes(t, func(_ *peer.MuxConfig, c *Config) { c.IOTimeout = 5 * time.Second })
		a.src.put(hashOf(block0), part0, 1<<20, inRAM)
		a.src.put(hashOf(block1), part0, 1<<20, onDisk)

		// Node b requests two pages and does not read the response.
		slowConn := dialRawBulk(t, b, a)
		request := requestOf(pageSpec{block: 0, part: 0, bytes: 1 << 20}, pageSpec{block: 1, part: 0, bytes: 1 << 20})
		sendRequest(t, slowConn, 1, request)
		synctest.Wait()
		if a.src.pins.Load() != 1 {
			t.Fatal("the source has no pins")
		}

		start := time.Now()
		sink := newSink(t, wantedPage(block0, part0, 1<<20, a), wantedPage(block1, part0, 1<<20, a))
		mustFetch(t, local, sink)
		sink.checkAllPages()
		if took := time.Since(start); took != 0 {
			t.Errorf("another node waited %v for the slow one", took)
		}

		// Read slowly: less than 1 MiB in 5 s.
		bytesRead := 0
		for {
			time.Sleep(time.Second)
			n, err := slowConn.Read(make([]byte, 1000))
			bytesRead += n
			if err != nil {
				break
			}
		}

		if took := time.Since(start); took > 6*time.Second || bytesRead > 6000 {
			t.Errorf("disconnected after %v and %d bytes, want at most 6s and 6000 bytes", took, bytesRead)
		}

		synctest.Wait()
		if got := a.Metrics(); a.src.pins.Load() != 0 || got.PinnedBytes != 0 || got.BacklogBytes != 0 ||
			got.Timeouts != 1 {
			t.Errorf("after the disconnect: %d pins, %+v; want no pins, no backlog and 1 timeout",
				a.src.pins.Load(), got)
		}
	})
}

// After a fetch is cancelled mid-page, its slot is never written, the source unpins the page, and
// the connection stays usable.
func TestCancel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, a, _, local := startThreeNodes(t, func(_ *peer.MuxConfig, c *Config) { c.BulkConns = 1 })
		const size = 4 << 20
		a.src.put(hashOf(block0), part0, size, inRAM)
		a.src.put(hashOf(block1), part0, 70000, inRAM)

		// Block the reader in the middle of the page, and cancel the fetch a second later.
		ctx, cancel := context.WithCancel(t.Context())
		resumeRead := make(chan struct{})
		var once sync.Once
		network.onRead(func(address string, conn *faultyConn, _ []byte) error {
			if address == a.address() && conn.kind == peer.Bulk && conn.bytesRead.Load() > 1<<20+300000 {
				once.Do(func() {
					time.AfterFunc(time.Second, func() { cancel() })
					<-resumeRead
				})
			}
			return nil
		})

		sink := newSink(t, wantedPage(block0, part0, size, a))
		var wg sync.WaitGroup
		wg.Go(func() { _ = local.Fetch(ctx, sink.req) })
		time.Sleep(2 * time.Second)

		// The reader is blocked inside a read into the slot, so Fetch must wait.
		sink.mu.Lock()
		finishedEarly := sink.done[0] != nil
		sink.mu.Unlock()

		if finishedEarly {
			t.Error("the page failed while its slot was being written")
		}

		close(resumeRead)
		wg.Wait()
		if r := sink.result(0); !errors.Is(r.Err, context.Canceled) {
			t.Errorf("page result: got %v, want %v", r.Err, context.Canceled)
		}

		// Overwrite the slot, to detect any later write by the transport.
		slot := sink.slots[0]
		for i := range slot {
			slot[i] = 0xee
		}

		synctest.Wait()
		if !bytes.Equal(slot, bytes.Repeat([]byte{0xee}, size)) {
			t.Error("the slot was written after Done")
		}
		if got := local.Metrics(); a.src.pins.Load() != 0 || got.InFlightBytes != 0 {
			t.Errorf("after the cancellation: %d pins and %d bytes in flight, want none",
				a.src.pins.Load(), got.InFlightBytes)
		}

		// The same connection serves the next fetch.
		nextSink := newSink(t, wantedPage(block1, part0, 70000, a))
		mustFetch(t, local, nextSink)
		nextSink.checkAllPages()
		if dials := network.dialCount(a.address()); dials > 2 { // one bulk, one control
			t.Errorf("%d dials: the cancellation closed a connection", dials)
		}
	})
}

// Cancellation does not wait for a source that went silent mid-page.
func TestCancelWithSilentSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, a, _, local := startThreeNodes(t, nil)
		a.src.put(hashOf(block0), part0, 4<<20, inRAM)
		network.onRead(func(address string, conn *faultyConn, _ []byte) error {
			if conn.kind == peer.Bulk && conn.bytesRead.Load() > 1<<20+300000 {
				conn.blackHoled.Store(true)
			}
			return nil
		})

		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()

		start := time.Now()
		sink := newSink(t, wantedPage(block0, part0, 4<<20, a))
		if err := local.Fetch(ctx, sink.req); err != nil {
			t.Fatal(err)
		}
		if took := time.Since(start); took != 3*time.Second {
			t.Errorf("returned after %v, want 3s", took)
		}

		if r := sink.result(0); !errors.Is(r.Err, paging.ErrExpired) {
			t.Errorf("page result: got %v, want %v", r.Err, paging.ErrExpired)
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
		_, a, _, local := startThreeNodes(t, defaultTimeouts)
		a.src.put(hashOf(block0), part0, 70000, onDisk)
		a.src.beforeLoad = func(context.Context, *storedPage) error { time.Sleep(20 * time.Second); return nil }
		sink := newSink(t, wantedPage(block0, part0, 70000, a))
		mustFetch(t, local, sink)
		sink.checkAllPages()
		if got := local.Metrics(); got.PeerFailures != 0 {
			t.Errorf("got %d peer failures, want 0", got.PeerFailures)
		}
	})
}

// A request that waits a long time for admission still gets heartbeats, despite frequent wake-ups.
func TestBusySourceIsNotAStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, a, _, local := startThreeNodes(t, defaultTimeouts)
		a.src.put(hashOf(block0), part0, 70000, inRAM)

		// Occupy the source's whole budget for ten seconds, while other fetches keep timing out.
		wholeBudget := a.serveBudget.limit
		if err := a.serveBudget.acquire(t.Context(), wholeBudget); err != nil {
			t.Fatal(err)
		}

		go func() {
			for range 100 { // ten seconds
				ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
				if err := local.Fetch(ctx, newSink(t, wantedPage(block1, part0, 70000, a)).req); err != nil {
					t.Error(err)
				}
				cancel()
			}
			a.serveBudget.release(wholeBudget)
		}()

		sink := newSink(t, wantedPage(block0, part0, 70000, a))
		mustFetch(t, local, sink)
		sink.checkAllPages()
		if got := local.Metrics(); got.PeerFailures != 0 {
			t.Errorf("got %d peer failures, want 0", got.PeerFailures)
		}
	})
}

// A source that silently stops sending mid-page is replaced within two seconds, skipped while it
// stays silent, and used again once it recovers.
func TestBlackHole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, sourceA, sourceB, local := startThreeNodes(t, defaultTimeouts)
		for i := range 10 {
			sourceA.src.put(hashOf(i), part0, 2<<20, inRAM)
			sourceB.src.put(hashOf(i), part0, 2<<20, inRAM)
		}

		network.onRead(func(address string, conn *faultyConn, _ []byte) error {
			// Source A goes silent after it has sent 3 MiB on a connection.
			if address == sourceA.address() && conn.kind == peer.Bulk && conn.bytesRead.Load() > 3<<20 {
				conn.blackHoled.Store(true)
			}
			return nil
		})

		start := time.Now()
		var pages []WantedPage
		for i := range 10 {
			pages = append(pages, wantedPage(i, part0, 2<<20, sourceA, sourceB))
		}

		sink := newSink(t, pages...)
		mustFetch(t, local, sink)
		sink.checkAllPages()
		if took := time.Since(start); took == 0 || took > 2*time.Second {
			t.Errorf("the fetch took %v, want one stall of at most 2s", took)
		}

		// The pages were moved as overdue, before the silence counted as a failure.
		time.Sleep(2 * time.Second)
		if local.Reachable(sourceA.id) || !local.Reachable(sourceB.id) {
			t.Error("want only the broken source to be unhealthy")
		}

		// Later fetches do not wait for the silent source, and probes back off.
		before := network.dialCount(sourceA.address())
		start = time.Now()
		for range 60 {
			sink := newSink(t,
				wantedPage(block0, part0, 2<<20, sourceA, sourceB),
				wantedPage(block1, part0, 2<<20, sourceA))
			mustFetch(t, local, sink)
			sink.checkPage(0)
			if result := sink.result(1); !errors.Is(result.Err, paging.ErrUnavailable) {
				t.Errorf("page result: got %v, want %v", result.Err, paging.ErrUnavailable)
			}
			time.Sleep(time.Second)
		}

		if took := time.Since(start); took != time.Minute {
			t.Errorf("60 fetches waited %v in total, want no waiting", took-time.Minute)
		}
		if probes := network.dialCount(sourceA.address()) - before; probes > 25 || probes < 5 {
			t.Errorf("%d probes in a minute, want 5 to 25", probes)
		}

		// Once traffic flows again, the source serves pages again.
		network.onRead(nil)
		network.blackHole(sourceA.address()).Store(false)
		time.Sleep(10 * time.Second)
		if !local.Reachable(sourceA.id) {
			t.Error("the source did not recover")
		}

		recovered := newSink(t, wantedPage(5, part0, 2<<20, sourceA))
		mustFetch(t, local, recovered)
		recovered.checkAllPages()
	})
}

// A failure is detected even without active fetches.
func TestSilentPeerIsNoticed(t *testing.T) {
	for _, failure := range []string{"black hole", "closed"} {
		t.Run(failure, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				network, a, _, local := startThreeNodes(t, defaultTimeouts)
				a.src.put(hashOf(block0), part0, 70000, inRAM)
				sink := newSink(t, wantedPage(block0, part0, 70000, a))
				mustFetch(t, local, sink)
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
					network.blackHole(a.address()).Store(true)
				}

				time.Sleep(2 * time.Second)
				if local.Reachable(a.id) {
					t.Error("the peer is still healthy after 2 s")
				}
				if p := local.Peers(); len(p) != 1 || !p[0].Unhealthy || p[0].Failures == 0 ||
					local.Metrics().UnhealthyPeers != 1 {
					t.Errorf("got peers %+v, want one unhealthy peer with a failure", p)
				}
			})
		})
	}
}

// A source that answers pings but not requests causes at most one stall every five seconds.
func TestSourceAnswersOnlyPings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, a, _, local := startThreeNodes(t, defaultTimeouts)
		a.src.put(hashOf(block0), part0, 70000, inRAM)
		network.onRead(func(address string, conn *faultyConn, b []byte) error {
			conn.dropInput = conn.kind == peer.Bulk // as on a path that drops large packets
			return nil
		})

		// Fetch repeatedly for a minute, and count the fetches that had to wait.
		var stalls, calls int
		for start := time.Now(); time.Since(start) < time.Minute; calls++ {
			start := time.Now()
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			sink := newSink(t, wantedPage(block0, part0, 70000, a))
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
			t.Errorf("%d of %d fetches stalled, want at most 18 of at least 200", stalls, calls)
		}
	})
}

// New requests do not extend the deadline of a silent connection.
func TestNewRequestsDoNotExtendStallDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, a, _, local := startThreeNodes(t, defaultTimeouts)
		for i := range 60 {
			a.src.put(hashOf(i), part0, 70000, inRAM)
		}

		network.onRead(func(address string, conn *faultyConn, b []byte) error {
			conn.dropInput = conn.kind == peer.Bulk
			return nil
		})

		// Start a new fetch every 100 ms. Each must give up on the connection within 3 s.
		var calls sync.WaitGroup
		for i := range 60 {
			calls.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()
				start := time.Now()
				err := local.Fetch(ctx, newSink(t, wantedPage(i, part0, 70000, a)).req)
				if err != nil || time.Since(start) > 3*time.Second {
					t.Errorf("Fetch returned %v after %v, want nil within 3s", err, time.Since(start))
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
		_, a, _, local := startThreeNodes(t, defaultTimeouts)
		a.src.put(hashOf(block0), part0, 70000, inRAM)
		for range 2 {
			sink := newSink(t, wantedPage(block0, part0, 70000, a))
			mustFetch(t, local, sink)
			sink.checkAllPages()
			time.Sleep(2 * time.Minute)
			synctest.Wait()
			if got := a.mux.Metrics().Conns; got != 1 { // the control connection stays
				t.Errorf("%d connections are open, want only the control connection", got)
			}

			// After peerIdleTimeout, the peer is forgotten and the control connection closes too.
			time.Sleep(10 * time.Minute)
			if peers := local.Peers(); len(peers) != 0 || a.mux.Metrics().Conns != 0 {
				t.Errorf("an unused peer was not forgotten: %+v", peers)
			}
		}

		if got := local.Metrics().PeerFailures; got != 0 {
			t.Errorf("got %d peer failures, want 0", got)
		}
	})
}

// An idle connection that breaks on reuse is retried without blaming the peer. A new connection
// that breaks is a peer failure.
func TestStaleConnectionIsRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, a, _, local := startThreeNodes(t, defaultTimeouts)
		a.src.put(hashOf(block0), part0, 70000, inRAM)
		fetchPage := func() Result {
			sink := newSink(t, wantedPage(block0, part0, 70000, a))
			mustFetch(t, local, sink)
			return sink.result(0)
		}

		if r := fetchPage(); r.Err != nil {
			t.Fatal(r.Err)
		}
		synctest.Wait() // until the connection is idle

		// Break each pooled connection on its next write.
		var mu sync.Mutex
		disconnects, seen := 0, map[*faultyConn]bool{}
		network.onWrite(func(conn *faultyConn) bool {
			mu.Lock()
			defer mu.Unlock()
			disconnect := conn.kind == peer.Bulk && !seen[conn] &&
				conn.bytesRead.Load() > welcomeBytes // it was used before
			seen[conn] = true
			if disconnect {
				disconnects++
			}
			return disconnect
		})

		if r := fetchPage(); r.Err != nil || disconnects != 1 || local.Metrics().PeerFailures != 0 ||
			!local.Reachable(a.id) {
			t.Errorf("got %v after %d broken connections and %d peer failures, want success, 1 and 0",
				r.Err, disconnects, local.Metrics().PeerFailures)
		}

		// Now break new connections too.
		network.onWrite(func(conn *faultyConn) bool { return conn.kind == peer.Bulk })
		if r := fetchPage(); !errors.Is(r.Err, paging.ErrUnavailable) || local.Metrics().PeerFailures != 1 {
			t.Errorf("with every connection broken: got %v and %d peer failures, want ErrUnavailable and 1",
				r.Err, local.Metrics().PeerFailures)
		}
	})
}

// A restarted source is found at its new address.
func TestSourceRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, newFaultyNetwork())
		a := c.add(1, defaultTimeouts)
		local := c.add(3, defaultTimeouts)
		a.src.put(hashOf(block0), part0, 70000, inRAM)
		sink := newSink(t, wantedPage(block0, part0, 70000, a))
		mustFetch(t, local, sink)
		sink.checkAllPages()
		if err := errors.Join(a.Close(), a.mux.Close()); err != nil {
			t.Fatal(err)
		}

		restarted := c.add(1, func(mux *peer.MuxConfig, cfg *Config) {
			defaultTimeouts(mux, cfg)
			mux.Listen = "10.0.0.77:7441"
		})
		restarted.src.put(hashOf(block0), part0, 70000, inRAM)
		time.Sleep(2 * time.Second)
		sink = newSink(t, wantedPage(block0, part0, 70000, restarted))
		mustFetch(t, local, sink)
		sink.checkAllPages()
	})
}

// Pages move from an overdue source to another, including those that wait for the first one's budget. A
// page that the other source lacks returns to the first.
func TestOverduePagesMove(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const blocks, pageBytes = 32, 64 << 10
		_, slow, fast, local := startThreeNodes(
			t,
			func(_ *peer.MuxConfig, cfg *Config) { cfg.PeerBytes = 4 * pageBytes },
		)
		slow.src.beforeLoad = func(ctx context.Context, _ *storedPage) error {
			select {
			case <-time.After(time.Second):
			case <-ctx.Done():
			}
			return ctx.Err()
		}

		var pages []WantedPage
		for i := range blocks {
			slow.src.put(hashOf(i), part0, pageBytes, onDisk)
			if i > 0 {
				fast.src.put(hashOf(i), part0, pageBytes, inRAM)
			}
			pages = append(pages, wantedPage(i, part0, pageBytes, slow, fast))
		}

		sink := newSink(t, pages...)
		mustFetch(t, local, sink)
		sink.checkAllPages()
		if got := fast.Metrics().PagesSent; got != blocks-1 {
			t.Errorf("the fast source sent %d pages, want %d", got, blocks-1)
		}

		synctest.Wait()
		if held := local.Metrics().InFlightBytes; held != 0 {
			t.Errorf("%d bytes of the budget are still held", held)
		}
	})
}
