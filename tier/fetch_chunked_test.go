package tier_test

import (
	"bytes"
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests fetch a prefix from disk to HBM that is larger than RAM. Pages pass through RAM on
// the way, so the fetch has to load them in chunks and release each chunk's RAM.

// runWithLongPrefix runs f in fake time with a prompt of 150 blocks on disk, RAM for 63 blocks, and
// HBM for the given number of pages.
func runWithLongPrefix(
	t *testing.T,
	hbmPages int64,
	f func(t *testing.T, cache *testCache, disk *tiertest.Faulty, hashes []paging.BlockHash),
) {
	synctest.Test(t, func(t *testing.T) {
		disk := newFakeDisk(8 * mib)
		t.Cleanup(func() { disk.Close() })
		device := openDevice(t, 2*hbmPages*devicePageBytes)
		cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{Devices: []storage.Device{device}}, disk)
		hashes := promptHashes(1, 150)
		for first := 0; first < len(hashes); first += 30 {
			cache.putAndDemoteAt(hashes[first:first+30], first)
		}
		f(t, cache, disk, hashes)
		synctest.Wait()
	})
}

// putAndDemoteAt stores blocks durably from chain position first on, and removes them from RAM.
func (cache *testCache) putAndDemoteAt(hashes []paging.BlockHash, first int) {
	cache.t.Helper()
	out := cache.put(hashes, first, allParts, tier.CommitOptions{Durable: true})
	if !allOutcomesAre(out, paging.OutcomeCommitted) {
		cache.t.Fatalf("durable put: got %v, want all committed", out)
	}
	if out, err := cache.Demote(cache.nsID, hashes, paging.TierRAM); err != nil || len(out) != len(hashes) {
		cache.t.Fatalf("demote: %v, %v", out, err)
	}
}

// A chunked fetch returns the whole prefix, counts as one fetch, and leaves no RAM pinned.
func TestChunkedFetch(t *testing.T) {
	runWithLongPrefix(t, 200, func(t *testing.T, cache *testCache, _ *tiertest.Faulty, hashes []paging.BlockHash) {
		before := cache.Metrics()
		pinned := cache.fetchToHBM(hashes)
		if pinned.UsableBlocks != len(hashes) || len(pinned.Tiers) != len(hashes) || len(pinned.Misses) != 0 {
			t.Fatalf("got %d usable blocks, want %d; misses %v", pinned.UsableBlocks, len(hashes), pinned.Misses)
		}

		cache.checkServedFrom(pinned, paging.TierNVMe)
		for row, hash := range hashes {
			if !bytes.Equal(pinned.Page(row, 0), cache.expectedPage(hash, 0)) {
				t.Fatalf("row %d has wrong bytes", row)
			}
		}

		m := cache.Metrics()
		countedOnce := m.PinnedSets == before.PinnedSets+1 && m.Fetches == before.Fetches+1
		allFromDisk := m.RequestedBlocks == before.RequestedBlocks+150 && m.DiskHitBlocks == before.DiskHitBlocks+150
		if !countedOnce || !allFromDisk || m.LeasedBytes != 0 {
			t.Errorf(
				"%d pinned sets, %d fetches, %d requested, %d from disk, %d bytes of RAM leased; "+
					"want 1, 1, 150, 150 and 0",
				m.PinnedSets-before.PinnedSets,
				m.Fetches-before.Fetches,
				m.RequestedBlocks-before.RequestedBlocks,
				m.DiskHitBlocks-before.DiskHitBlocks,
				m.LeasedBytes,
			)
		}

		again := cache.fetchToHBM(hashes) // resident now, so not chunked
		cache.checkServedFrom(again, paging.TierHBM)
		if !pinned.Release() || !again.Release() || cache.Metrics().PinnedSets != before.PinnedSets {
			t.Errorf("got %d pinned sets after the release, want none from these fetches", cache.Metrics().PinnedSets)
		}
	})
}

// A chunked fetch ends early if HBM is full, a block is missing or the caller cancels. It then
// returns the blocks before that point, and counts each requested block once.
func TestChunkedFetchEndsEarly(t *testing.T) {
	runWithLongPrefix(t, 100, func(t *testing.T, cache *testCache, _ *tiertest.Faulty, hashes []paging.BlockHash) {
		before := cache.Metrics()
		pinned := cache.fetchToHBM(hashes)
		if pinned.UsableBlocks < 90 || pinned.UsableBlocks > 100 || pinned.Misses[0].Reason != paging.ReasonNoSpace {
			t.Errorf("HBM for 100 pages: got %d usable blocks and misses %v, want 90 to 100 and ReasonNoSpace",
				pinned.UsableBlocks, pinned.Misses)
		}
		cache.checkRowCounts(pinned, before)
		pinned.Release()
	})

	runWithLongPrefix(t, 200, func(t *testing.T, cache *testCache, disk *tiertest.Faulty, hashes []paging.BlockHash) {
		if out, err := cache.Drop(cache.nsID, hashes[70:71]); err != nil || out[0] != paging.ItemAccepted {
			t.Fatalf("Drop = %v, %v; want ItemAccepted", out, err)
		}
		before := cache.Metrics()
		pinned := cache.fetchToHBM(hashes)
		if pinned.UsableBlocks != 70 || pinned.Misses[0].Reason != paging.ReasonNotFound {
			t.Errorf("block 70 dropped: got %d usable blocks and misses %v, want 70 and ReasonNotFound",
				pinned.UsableBlocks, pinned.Misses)
		}
		cache.checkRowCounts(pinned, before)
		pinned.Release()
	})

	runWithLongPrefix(t, 200, func(t *testing.T, cache *testCache, _ *tiertest.Faulty, hashes []paging.BlockHash) {
		before := cache.Metrics()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		cancel()
		pinned := cache.fetch(ctx, tier.FetchRequest{Hashes: hashes, Target: paging.TierHBM})
		if pinned.UsableBlocks != 0 || pinned.Misses[0].Reason != paging.ReasonCancelled {
			t.Errorf("cancelled fetch: got %d usable blocks and misses %v, want 0 and ReasonCancelled",
				pinned.UsableBlocks, pinned.Misses)
		}
		cache.checkRowCounts(pinned, before)
		pinned.Release()
	})
}

// checkRowCounts checks that each of the 150 requested blocks is counted exactly once, as a hit or
// a miss.
func (cache *testCache) checkRowCounts(pinned *tier.PinnedPages, before tier.Metrics) {
	cache.t.Helper()
	end := pinned.UsableBlocks
	for _, miss := range pinned.Misses {
		if miss.Block != end {
			cache.t.Errorf("got misses %v, want contiguous ranges from block %d on", pinned.Misses, pinned.UsableBlocks)
		}
		end += miss.Count
	}

	m := cache.Metrics()
	requested, missed := m.RequestedBlocks-before.RequestedBlocks, m.MissedBlocks-before.MissedBlocks
	if end != 150 || requested != 150 || missed != int64(150-pinned.UsableBlocks) {
		cache.t.Errorf("misses end at %d, with %d blocks requested and %d missed; want all 150 counted once",
			end, requested, missed)
	}
}
