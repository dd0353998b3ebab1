package tier_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests cover reads between nodes. The peer is a second Hierarchy in the same process, which
// a fake transport reads through a PeerReader.

// fakePeer implements tier.Peers by reading directly from a second Hierarchy.
type fakePeer struct {
	*testCache
	fetchedPages atomic.Int64
	askedBlocks  atomic.Int64 // in offers of the kinds OfferSave and OfferHit
	// beforeRead, if set, runs before each page is copied. An error fails that page.
	beforeRead func(ctx context.Context, p tier.RemotePage) error
	// beforeLocate, if set, runs before each lookup.
	beforeLocate func()
	// fromStore makes it appear that the object store has delivered the pages in place of the peer.
	fromStore atomic.Bool
}

// Locate implements tier.Peers.
func (peer *fakePeer) Locate(ns paging.NamespaceID, hashes []paging.BlockHash, remoteParts []paging.PartSet) {
	if peer.beforeLocate != nil {
		peer.beforeLocate()
	}
	held, _, err := peer.StoredParts(ns, hashes, paging.PartSet{})
	if err == nil {
		copy(remoteParts, held)
	}
}

// HasUnreachableHolder implements tier.Peers.
func (peer *fakePeer) HasUnreachableHolder(paging.NamespaceID, paging.BlockHash) bool { return false }

// Forecast implements tier.Peers.
func (*fakePeer) Forecast(context.Context, paging.NamespaceID, []paging.BlockHash, time.Time) tier.PeerForecast {
	return tier.PeerForecast{}
}

// AskToKeep implements tier.Peers.
func (peer *fakePeer) AskToKeep(_ context.Context, o tier.Offer) (hashes []paging.BlockHash) {
	if o.Kind == tier.OfferSave || o.Kind == tier.OfferHit {
		peer.askedBlocks.Add(int64(len(o.Blocks)))
	}
	if o.Kind == tier.OfferHit {
		_ = peer.Cluster().RecordHits(&o)
		return nil
	}
	kept, _ := peer.Cluster().PromiseToKeep(&o, false /* winsTie */)
	for i := range kept {
		if kept[i] {
			hashes = append(hashes, o.Blocks[i].Hash)
		}
	}
	return hashes
}

// FetchRemote implements tier.Peers.
func (peer *fakePeer) FetchRemote(
	ctx context.Context,
	ns paging.NamespaceID,
	pages []tier.RemotePage,
	done func(int, uint64, error),
) {
	for i, p := range pages {
		sum, err := peer.copyPage(ctx, ns, p)
		pages[i].LastUsed = uint32(time.Now().Unix())
		pages[i].FromStore = peer.fromStore.Load()
		peer.fetchedPages.Add(1)
		done(i, sum, err)
	}
}

// copyPage reads one page from the peer's RAM or disk into p.Dst and returns its checksum.
func (peer *fakePeer) copyPage(ctx context.Context, ns paging.NamespaceID, p tier.RemotePage) (uint64, error) {
	if peer.beforeRead != nil {
		if err := peer.beforeRead(ctx, p); err != nil {
			return 0, err
		}
	}

	reader, err := peer.OpenPeerReader(ns, []paging.BlockParts{{Hash: p.Hash, Parts: paging.PartsOf(p.Part)}})
	if err != nil {
		return 0, err
	}
	defer reader.Close()

	b, sum, needsLoad, reason := reader.Page(0, p.Part)
	switch {
	case needsLoad:
		return loadPage(ctx, reader, 0, p.Part, p.Dst)
	case reason != paging.ReasonNone:
		return 0, paging.ErrNotFound
	}
	copy(p.Dst, b)
	return sum, nil
}

// loadPage loads one page of a reader into dst and returns its checksum.
func loadPage(ctx context.Context, reader *tier.PeerReader, block, part int, dst []byte) (uint64, error) {
	var page []byte
	var checksum uint64
	result := make(chan error, 1)
	reader.Load("peer", []tier.PeerPage{{Block: block, Part: part}}, func(_ int, data []byte, sum uint64, err error) {
		page, checksum = data, sum
		result <- err
	})

	select {
	case err := <-result:
		if err == nil {
			copy(dst, page)
			reader.Release(1)
		}
		return checksum, err
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

// runWithPeer runs a test in fake time with two nodes, each configured as in runWithDisk. On a
// local miss, cache fetches from peer.
func runWithPeer(t *testing.T, test func(t *testing.T, cache *testCache, peer *fakePeer)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		openNode := func(cfg tier.Config) *testCache {
			disk := newFakeDisk(4 * mib)
			t.Cleanup(func() { disk.Close() })
			cache := openCache(t, singlePartNamespace(pageBytes), mib, cfg, disk)
			cache.disk = disk
			return cache
		}
		peer := &fakePeer{testCache: openNode(tier.Config{})}
		test(t, openNode(tier.Config{Peers: peer, TrackChanges: true}), peer)
	})
}

// A fetch combines local blocks with blocks from a peer's RAM and disk, and caches the latter.
func TestFetchFromAnotherNode(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		// Blocks 0-1 are local, 2-3 are in the peer's RAM, 4-5 are on its disk, and 6-7 are
		// missing.
		hashes := promptHashes(1, 8)
		cache.putPrefix(hashes[:2])
		peer.put(hashes[2:4], 2, allParts, tier.CommitOptions{})
		peer.putOnDiskOnly(hashes[4:6])

		p, err := cache.Lookup(tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes})
		wantTiers := []paging.Tier{
			paging.TierRAM, paging.TierRAM,
			paging.TierRemote, paging.TierRemote, paging.TierRemote, paging.TierRemote,
			paging.TierNone, paging.TierNone,
		}
		if err != nil || p.UsableBlocks != 6 || !slices.Equal(p.Tiers, wantTiers) {
			t.Fatalf("Lookup = %+v, %v; want 6 usable blocks and tiers %v", p, err, wantTiers)
		}

		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes})
		if pinned.UsableBlocks != 6 || !slices.Equal(pinned.Tiers, wantTiers[:6]) {
			t.Fatalf("got %d usable blocks from %v, want 2 from RAM and 4 from the peer",
				pinned.UsableBlocks, pinned.Tiers)
		}

		pinned.Release()
		if ram, _ := peer.inRAMAndOnDisk(hashes[4]); ram {
			t.Error("serving a peer loaded the page into the source's RAM")
		}

		// The fetched pages are now cached locally.
		pinned = cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes[:6], ResidentOnly: true})
		if pinned.UsableBlocks != 6 || peer.fetchedPages.Load() != 4 {
			t.Errorf("second fetch: got %d usable blocks and %d peer reads in total, want 6 and 4",
				pinned.UsableBlocks, peer.fetchedPages.Load())
		}

		pinned.Release()
		m := cache.Metrics()
		remoteCounted := m.RemoteHitBlocks == 4 && m.RemotePages == 4 && m.RemoteBytes == 4*pageBytes
		hitsAndMisses := m.RAMHitBlocks + m.DiskHitBlocks + m.RemoteHitBlocks + m.MissedBlocks
		if !remoteCounted || m.RequestedBlocks != hitsAndMisses {
			t.Errorf("want 4 remote hits, and hits and misses that add up; got %+v", m)
		}
		if s := peer.Metrics(); s.ServedPages != 4 || s.PinnedSets != 0 {
			t.Errorf("the peer served %d pages and has %d pinned sets, want 4 and 0", s.ServedPages, s.PinnedSets)
		}
	})
}

// A fetch of resident pages only does not read from peers.
func TestLocalFetchSkipsPeers(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 2)
		peer.putPrefix(hashes)
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, ResidentOnly: true})
		pinned.Release()
		if reads := peer.fetchedPages.Load(); pinned.UsableBlocks != 0 || reads != 0 {
			t.Errorf("got %d usable blocks and %d peer reads, want 0 of each", pinned.UsableBlocks, reads)
		}
	})
}

// A failed peer read ends the prefix with the matching miss reason. Later pages that did arrive are
// still cached.
func TestRemoteMissReasons(t *testing.T) {
	for want, err := range map[paging.Reason]error{
		paging.ReasonNotFound:    paging.ErrNotFound,
		paging.ReasonCorrupt:     paging.ErrCorrupt,
		paging.ReasonUnreachable: paging.ErrUnavailable,
		paging.ReasonIO:          paging.ErrIO,
		paging.ReasonStopping:    paging.ErrClosed,
	} {
		runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
			hashes := promptHashes(1, 4)
			peer.putPrefix(hashes)
			peer.beforeRead = func(_ context.Context, p tier.RemotePage) error {
				if p.Hash == hashes[2] {
					return err
				}
				return nil
			}

			pinned := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: hashes})
			pinned.Release()
			missReported := len(pinned.Misses) > 0 && pinned.Misses[0].Block == 2 && pinned.Misses[0].Reason == want
			if pinned.UsableBlocks != 2 || !missReported {
				t.Errorf("%v: got %d usable blocks and misses %v, want 2 and %v",
					err, pinned.UsableBlocks, pinned.Misses, want)
			}
			synctest.Wait()
			if inRAM, _ := cache.inRAMAndOnDisk(hashes[3]); !inRAM {
				t.Errorf("%v: the received page was not cached", err)
			}
		})
	}
}

// A corrupt disk copy is dropped and the block is read from a peer.
func TestCorruptDiskCopyIsReplacedFromPeer(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 3)
		cache.putOnDiskOnly(hashes)
		peer.putPrefix(hashes)
		cache.disk.SetLoad(func(_ context.Context, p storage.Page) error {
			if p.ID.Hash == hashes[1] {
				return paging.ErrCorrupt
			}
			return nil
		})

		pinned := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: hashes})
		pinned.Release()
		if pinned.UsableBlocks != 3 ||
			!slices.Equal(pinned.Tiers, []paging.Tier{paging.TierNVMe, paging.TierRemote, paging.TierNVMe}) {
			t.Fatalf("got %d usable blocks from %v, want 3 with the second from the peer; misses %v",
				pinned.UsableBlocks, pinned.Tiers, pinned.Misses)
		}
		if m := cache.Metrics(); m.CorruptPages != 1 || m.DroppedCopies != 1 {
			t.Errorf("got %d corrupt pages and %d dropped copies, want 1 of each", m.CorruptPages, m.DroppedCopies)
		}
	})
}

// If the disk is unavailable, the block is read from a peer.
func TestDeadDiskIsReplacedByAnotherNode(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 3)
		cache.putOnDiskOnly(hashes)
		peer.putPrefix(hashes)
		cache.disk.SetLoad(func(context.Context, storage.Page) error { return paging.ErrUnavailable })
		pinned := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: hashes})
		pinned.Release()
		if pinned.UsableBlocks != 3 {
			t.Fatalf("got %d usable blocks, want 3; misses %v", pinned.UsableBlocks, pinned.Misses)
		}

		time.Sleep(2 * tier.DefaultFlushDelay)
		if _, onDisk := cache.inRAMAndOnDisk(hashes[0]); !onDisk || cache.Metrics().FlushedBlocks != 6 {
			t.Error("the unreadable disk copies were not replaced")
		}
	})
}

// If the fetch that started a peer read gives up, a waiting fetch takes over.
func TestWaiterTakesOverRemoteLoad(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 2)
		peer.putPrefix(hashes)

		// The first fetch's two page reads hang until it times out. Later reads succeed.
		peer.beforeRead = func(ctx context.Context, _ tier.RemotePage) error {
			if deadline, _ := ctx.Deadline(); time.Until(deadline) > time.Second {
				return nil
			}
			<-ctx.Done()
			return ctx.Err()
		}

		var wg sync.WaitGroup
		wg.Go(func() {
			pinned := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: hashes})
			defer pinned.Release()
			if pinned.UsableBlocks != 0 || pinned.Misses[0].Reason != paging.ReasonTimeout {
				t.Errorf("first fetch: got %d usable blocks and misses %v, want 0 and ReasonTimeout",
					pinned.UsableBlocks, pinned.Misses)
			}
		})

		synctest.Wait()
		wg.Go(func() {
			pinned := cache.fetch(timeoutContext(t, time.Minute), tier.FetchRequest{Hashes: hashes})
			defer pinned.Release()
			if pinned.UsableBlocks != 2 {
				t.Errorf("waiting fetch: got %d usable blocks, want 2; misses %v", pinned.UsableBlocks, pinned.Misses)
			}
		})
		wg.Wait()
	})
}

// Concurrent fetches of the same blocks read each page from the peer only once.
func TestConcurrentFetchesShareRemoteLoad(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 4)
		peer.putPrefix(hashes)
		peer.beforeRead = func(context.Context, tier.RemotePage) error { time.Sleep(time.Millisecond); return nil }
		var wg sync.WaitGroup
		for range 8 {
			wg.Go(func() {
				pinned := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: hashes})
				defer pinned.Release()
				if pinned.UsableBlocks != 4 {
					t.Errorf("got %d usable blocks, want 4; misses %v", pinned.UsableBlocks, pinned.Misses)
				}
			})
		}

		wg.Wait()
		if n := peer.fetchedPages.Load(); n != 4 {
			t.Errorf("%d pages read from the peer, want 4", n)
		}
	})
}

// A local write and a peer read of the same block exclude each other.
func TestWriteAndRemoteLoadOfSameBlock(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 2)
		peer.putPrefix(hashes)
		reservation, out, _, err := cache.Reserve(t.Context(), tier.ReserveRequest{
			Namespace: cache.nsID, Hashes: hashes[:1], Local: true, Deadline: time.Now().Add(time.Minute),
		})
		if err != nil || out[0] != paging.OutcomeReserved {
			t.Fatalf("Reserve = %v, %v; want OutcomeReserved", out, err)
		}

		// While the block is reserved, a fetch does not read it from the peer.
		pinned := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: hashes[:1]})
		pinned.Release()
		if pinned.UsableBlocks != 0 || pinned.Misses[0].Reason != paging.ReasonInFlight {
			t.Errorf("got %d usable blocks and misses %v, want 0 and ReasonInFlight",
				pinned.UsableBlocks, pinned.Misses)
		}

		reservation.Abort()

		// While a peer read is in progress, the blocks cannot be reserved.
		gate := make(chan struct{})
		peer.beforeRead = func(context.Context, tier.RemotePage) error { <-gate; return nil }
		var wg sync.WaitGroup
		wg.Go(func() { cache.fetchPrefixLen(hashes) })
		synctest.Wait()
		save := tier.ReserveRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(time.Minute)}
		save.Local = true // or the node would leave the blocks to the peer
		_, out, retry, err := cache.Reserve(t.Context(), save)
		if err != nil || !allOutcomesAre(out, paging.OutcomeInFlight) || retry <= 0 {
			t.Errorf("Reserve during a peer read = %v, %v, %v; want OutcomeInFlight and a retry delay", out, retry, err)
		}

		close(gate)
		wg.Wait()
		if got := cache.putPrefix(hashes); !allOutcomesAre(got, paging.OutcomeExists) {
			t.Errorf("put after the peer read = %v, want OutcomeExists", got)
		}
	})
}

func TestPrefetchFromAnotherNode(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 4)
		peer.putPrefix(hashes)
		p, err := cache.Prefetch(
			tier.PrefetchRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(time.Minute)},
		)
		if err != nil || p.AdmittedBlocks != 4 {
			t.Fatalf("Prefetch = %+v, %v; want 4 admitted blocks", p, err)
		}
		defer p.Cancel()

		for done := false; !done; {
			var reason paging.Reason
			_, done, reason, err = p.Next(timeoutContext(t, time.Second))
			if err != nil || reason != paging.ReasonNone {
				t.Fatalf("Next: got reason %v and error %v, want neither", reason, err)
			}
		}

		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, ResidentOnly: true})
		pinned.Release()
		if pinned.UsableBlocks != 4 {
			t.Errorf("got %d resident blocks, want 4", pinned.UsableBlocks)
		}
	})
}

// Close ends prefetches that wait for other nodes.
func TestCloseEndsPrefetchesFromOtherNodes(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 4)
		peer.putPrefix(hashes)
		peer.beforeRead = func(ctx context.Context, _ tier.RemotePage) error { <-ctx.Done(); return ctx.Err() }
		_, err := cache.Prefetch(tier.PrefetchRequest{
			Namespace: cache.nsID,
			Hashes:    hashes,
			Deadline:  time.Now().Add(time.Hour),
		})
		if err != nil {
			t.Fatal(err)
		}

		start := time.Now()
		if err := cache.Close(timeoutContext(t, time.Minute)); err != nil {
			t.Error(err)
		}
		if took := time.Since(start); took > time.Second {
			t.Errorf("Close took %v of fake time, want at most 1s", took)
		}
	})
}

// After writes, peer reads, drops and evictions, replaying the change feed yields exactly the
// blocks that the node stores.
func TestChangeFeedConverges(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		reported := map[paging.BlockHash]paging.PartSet{}

		// applyChanges applies all pending changes to reported.
		applyChanges := func() {
			synctest.Wait()
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			defer cancel()

			for {
				changed, missed, err := cache.Changes(ctx, nil)
				if errors.Is(err, context.DeadlineExceeded) {
					return
				}
				if err != nil || missed {
					t.Fatalf("Changes: got missed = %v and error %v, want neither", missed, err)
				}
				for _, block := range changed {
					reported[block.ID.Hash] = block.Parts
				}
			}
		}

		for round := range 40 {
			cache.putPrefix(promptHashes(round, 20))
			peer.putPrefix(promptHashes(1000+round, 4))
			cache.fetchPrefixLen(promptHashes(1000+round, 4))
			if round%5 == 0 {
				if _, err := cache.Drop(cache.nsID, promptHashesFrom(round, 10, 5)); err != nil {
					t.Fatal(err)
				}
			}
			applyChanges()
		}

		stored := map[paging.BlockHash]paging.PartSet{}
		cache.ScanBlocks(func(block tier.BlockState) { stored[block.ID.Hash] = block.Parts })
		for hash, parts := range reported {
			if parts != stored[hash] {
				t.Errorf("block %x: reported %v, holds %v", blockNumber(hash), parts, stored[hash])
			}
		}

		if len(stored) == 0 || len(stored) >= len(reported) {
			t.Errorf("%d blocks stored, %d reported: nothing was evicted", len(stored), len(reported))
		}

		// History distinguishes a dropped block, an evicted block and one that was never stored.
		history, complete, err := cache.History(cache.nsID,
			[]paging.BlockHash{promptHashesFrom(0, 12, 1)[0], promptHashes(0, 1)[0], promptHashes(9999, 1)[0]})
		if err != nil || !complete || history[0].Reason != tier.RemovalDropped ||
			history[1].Reason != tier.RemovalEvicted ||
			history[2].Reason != tier.RemovalUnknown {
			t.Errorf("History = %v, %v; want dropped, evicted and unknown", history, err)
		}
	})
}

// A PeerReader returns pages in RAM directly, loads those on disk on request, and reports missing
// ones.
func TestPeerReader(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 3)
		cache.putPrefix(hashes[:1])
		cache.putOnDiskOnly(hashes[1:2])
		firstPart := paging.PartsOf(0)
		reader, err := cache.OpenPeerReader(cache.nsID, []paging.BlockParts{
			{Hash: hashes[0], Parts: firstPart},
			{Hash: hashes[1], Parts: firstPart},
			{Hash: hashes[2], Parts: firstPart},
		})
		if err != nil {
			t.Fatal(err)
		}

		b, sum, needsLoad, reason := reader.Page(0, 0)
		if needsLoad || reason != paging.ReasonNone || paging.Checksum(b) != sum ||
			string(b) != string(cache.expectedPage(hashes[0], 0)) {
			t.Error("the page in RAM is not served correctly")
		}

		_, _, needsLoad, reason = reader.Page(1, 0)
		if !needsLoad || reason != paging.ReasonNone {
			t.Errorf("Page on disk: got load = %v and reason %v, want true and none", needsLoad, reason)
		}

		dst := make([]byte, pageBytes)
		sum, err = loadPage(t.Context(), reader, 1, 0, dst)
		if err != nil || paging.Checksum(dst) != sum || string(dst) != string(cache.expectedPage(hashes[1], 0)) {
			t.Errorf("Load returned an error or wrong bytes; error: %v", err)
		}

		_, _, _, reason = reader.Page(2, 0)
		if reason != paging.ReasonNotFound {
			t.Errorf("missing page: got %v, want ReasonNotFound", reason)
		}

		reader.Close()
		reader.Close()
		_, err = cache.OpenPeerReader(paging.NamespaceID{1}, []paging.BlockParts{{}})
		if !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("unknown namespace: got %v, want ErrUnknownNamespace", err)
		}

		if _, err := cache.OpenPeerReader(cache.nsID, nil); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("empty block list: got %v, want ErrInvalid", err)
		}
	})
}

// Disk pages are not evicted while a peer reads them.
func TestServedPagesStayOnDisk(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 8)
		cache.putOnDiskOnly(hashes)
		firstPart := paging.PartsOf(0)
		var blocks []paging.BlockParts
		for _, hash := range hashes {
			blocks = append(blocks, paging.BlockParts{Hash: hash, Parts: firstPart})
		}

		reader, err := cache.OpenPeerReader(cache.nsID, blocks)
		if err != nil {
			t.Fatal(err)
		}

		for c := range 40 { // more than the disk holds
			cache.putDurable(promptHashes(100+c, 16))
		}

		if cache.Metrics().DiskEvictedBlocks == 0 {
			t.Fatal("nothing was evicted from disk")
		}

		dst := make([]byte, pageBytes)
		for i, hash := range hashes {
			_, err := loadPage(t.Context(), reader, i, 0, dst)
			if err != nil || string(dst) != string(cache.expectedPage(hash, 0)) {
				t.Errorf("Load of block %d returned an error or wrong bytes; error: %v", i, err)
			}
		}

		reader.Close()
		for c := range 40 {
			cache.putDurable(promptHashes(200+c, 16))
			cache.fetchPrefixLen(promptHashes(200+c, 16)) // only reused blocks displace one that a peer has read
		}

		if _, onDisk := cache.inRAMAndOnDisk(hashes[0]); onDisk {
			t.Error("the block was not evicted after the reader closed")
		}
	})
}

// Serving disk pages to peers evicts nothing from RAM.
func TestServingPeersEvictsNothing(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 40)
		cache.putOnDiskOnly(hashes)
		hot := promptHashes(2, ramPages)
		cache.putPrefix(hot)

		// Record which blocks fill RAM, serve the disk blocks, and compare.
		var before []bool
		for _, hotHash := range hot {
			inRAM, _ := cache.inRAMAndOnDisk(hotHash)
			before = append(before, inRAM)
		}

		if !slices.Contains(before, true) {
			t.Fatal("RAM is empty")
		}

		var blocks []paging.BlockParts
		for _, hash := range hashes {
			blocks = append(blocks, paging.BlockParts{Hash: hash, Parts: paging.PartsOf(0)})
		}

		reader, err := cache.OpenPeerReader(cache.nsID, blocks)
		if err != nil {
			t.Fatal(err)
		}

		dst := make([]byte, pageBytes)
		for i := range hashes {
			if _, err := loadPage(t.Context(), reader, i, 0, dst); err != nil {
				t.Errorf("block %d: %v", i, err)
			}
		}

		reader.Close()
		for i, hotHash := range hot {
			if inRAM, _ := cache.inRAMAndOnDisk(hotHash); inRAM != before[i] {
				t.Errorf("block %d was in RAM: %v, now %v", i, before[i], inRAM)
			}
		}

		for i, hash := range hashes {
			if inRAM, _ := cache.inRAMAndOnDisk(hash); inRAM {
				t.Errorf("served block %d is in RAM", i)
			}
		}
	})
}

// A holder would evict the window pages of a shorter prompt as spare.
func TestSaveWithWindowsDoesNotRelyOnAPeer(t *testing.T) {
	for want, ns := range map[paging.Outcome]*paging.Namespace{
		paging.OutcomeExists:    testNamespaces()["ranks"],
		paging.OutcomeCommitted: slidingWindowNamespace(),
	} {
		synctest.Test(t, func(t *testing.T) {
			peer := &fakePeer{testCache: openCache(t, ns, 4*mib, tier.Config{})}
			cache := openCache(t, ns, 4*mib, tier.Config{Peers: peer})
			peer.putPrefix(promptHashes(1, 8))
			if got := cache.putPrefix(promptHashes(1, 2)); got[0] != want || got[1] != want {
				t.Errorf("got %v, want %v", got, want)
			}
		})
	}
}

// A part read from a peer completes the block.
func TestMissingPartFromAnotherNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		peer := &fakePeer{testCache: openCache(t, testNamespaces()["ranks"], mib, tier.Config{})}
		cache := openCache(t, testNamespaces()["ranks"], mib, tier.Config{Peers: peer})
		hashes := promptHashes(1, 1)
		peer.putPrefix(hashes)

		// Write part 0 locally, and declare that part 1 is expected too. The fetch gets it from the
		// peer.
		reservation, _, _, err := cache.Reserve(t.Context(), tier.ReserveRequest{
			Namespace:     cache.nsID,
			Hashes:        hashes,
			Parts:         paging.PartsOf(0),
			ExpectedParts: paging.PartsOf(0, 1),
			Local:         true,
			Deadline:      time.Now().Add(time.Minute),
		})
		if err != nil {
			t.Fatal(err)
		}

		_, err = reservation.Commit(
			t.Context(),
			[]tier.CommitRow{cache.commitRow(reservation, 0, hashes[0], paging.PartsOf(0))},
			tier.CommitOptions{},
		)
		if err != nil {
			t.Fatal(err)
		}

		reservation.Abort()
		if got := cache.fetchPrefixLen(hashes); got != 1 {
			t.Fatalf("got %d usable blocks, want 1", got)
		}

		time.Sleep(2 * time.Minute)
		cache.Tick()
		if ram, _ := cache.inRAMAndOnDisk(hashes[0]); !ram {
			t.Error("the complete block was dropped as incomplete")
		}
	})
}

// A fetch that waits for both a peer and the disk keeps its disk load when another fetch that
// shares the load times out.
func TestDiskLoadsSurviveDuringRemoteLoad(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		busy := promptHashes(2, 8)
		hashes := promptHashes(1, 2)
		cache.putOnDiskOnly(busy)
		cache.putOnDiskOnly(hashes[:1])
		peer.put(hashes[1:], 1, allParts, tier.CommitOptions{})
		peer.beforeRead = func(context.Context, tier.RemotePage) error {
			time.Sleep(100 * time.Millisecond)
			return nil
		}
		cache.disk.SetLoad(func(context.Context, storage.Page) error { time.Sleep(time.Second); return nil })
		var wg sync.WaitGroup
		defer wg.Wait()

		// fetch starts a background fetch that expects want usable blocks, and lets it run until it
		// blocks.
		fetch := func(hashes []paging.BlockHash, timeout time.Duration, want int) {
			wg.Go(func() {
				pinned := cache.fetch(timeoutContext(t, timeout), tier.FetchRequest{Hashes: hashes})
				defer pinned.Release()
				if pinned.UsableBlocks != want {
					t.Errorf("got %d usable blocks, want %d; misses %v", pinned.UsableBlocks, want, pinned.Misses)
				}
			})
			synctest.Wait()
		}

		fetch(busy, time.Minute, 8)               // keep the disk busy
		fetch(hashes, time.Minute, 2)             // block 0 from disk and block 1 from the peer
		fetch(hashes[:1], 10*time.Millisecond, 0) // shares the disk load, then times out
	})
}

// hookedPeer is a fakePeer that calls onLocate at the start of each Locate.
type hookedPeer struct {
	*fakePeer
	onLocate func()
}

func (f *hookedPeer) Locate(ns paging.NamespaceID, hashes []paging.BlockHash, remoteParts []paging.PartSet) {
	if f.onLocate != nil {
		f.onLocate()
	}
	f.fakePeer.Locate(ns, hashes, remoteParts)
}

// A block that is removed during Locate must not be requested from a peer that lacks it.
func TestBlockRemovedDuringLocate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		remote := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{})
		peer := &hookedPeer{fakePeer: &fakePeer{testCache: remote}}
		cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{Peers: peer})
		hashes := promptHashes(1, 3)
		cache.putPrefix(hashes[:2])
		peer.onLocate = func() {
			if _, err := cache.Drop(cache.nsID, hashes[1:2]); err != nil {
				t.Error(err)
			}
		}

		if got := cache.fetchPrefixLen(hashes); got != 1 || peer.fetchedPages.Load() != 0 {
			t.Errorf("got %d usable blocks and %d peer reads, want 1 and 0", got, peer.fetchedPages.Load())
		}
	})
}

// A read from a peer is due with the earliest load that waits for it, but only until that load's pages have arrived.
func TestSharedReadInheritsItsDueTime(t *testing.T) {
	withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 8)
		peer.putPrefix(hashes)

		start := time.Now()
		var dueIn []time.Duration
		peer.beforeRead = func(_ context.Context, page tier.RemotePage) error {
			time.Sleep(time.Second)
			dueIn = append(dueIn, page.Due.Get().Sub(start)/time.Minute)
			return nil
		}
		load := func(id uint64, blocks int, due time.Duration) {
			req := tier.FetchRequest{Hashes: hashes[:blocks], Load: tier.Load{ID: id, Due: start.Add(due)}}
			cache.fetch(t.Context(), req).Release()
		}

		var loads sync.WaitGroup
		loads.Go(func() { load(1, 8, 5*time.Minute) })
		time.Sleep(1500 * time.Millisecond)
		loads.Go(func() { load(2, 8, 9*time.Minute) })
		load(3, 4, time.Minute)
		loads.Wait()
		if want := []time.Duration{5, 1, 1, 1, 5, 5, 5, 5}; !slices.Equal(dueIn, want) {
			t.Errorf("the pages were due in %d minutes, want %d", dueIn, want)
		}
	})
}
