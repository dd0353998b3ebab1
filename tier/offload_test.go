package tier_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests cover HBM-only blocks, whose RAM and disk copies have been evicted. Such blocks must
// stay readable, and are offloaded (copied back to RAM) when they have to reach a disk.

// readAsPeer reads and verifies blocks as a peer would, and returns the number of pages.
func (cache *testCache) readAsPeer(hashes []paging.BlockHash) (pages int) {
	cache.t.Helper()
	blocks := make([]paging.BlockParts, len(hashes))
	for i := range hashes {
		blocks[i] = paging.BlockParts{Hash: hashes[i], Parts: cache.ns.Layout.AllParts()}
	}

	reader, err := cache.OpenPeerReader(cache.nsID, blocks)
	if err != nil {
		cache.t.Fatal(err)
	}
	defer reader.Close()

	for i, hash := range hashes {
		for part, p := range cache.ns.Layout.Parts {
			b, _, needsLoad, reason := reader.Page(i, part)
			if needsLoad {
				b = make([]byte, p.PageBytes)
				if _, err := loadPage(cache.t.Context(), reader, i, part, b); err != nil {
					continue // the model test injects disk faults
				}
			} else if reason != paging.ReasonNone {
				continue
			}

			pages++
			if string(b) != string(cache.expectedPage(hash, part)) {
				cache.t.Fatalf("block %x part %d: wrong bytes", blockNumber(hash), part)
			}
		}
	}
	return pages
}

// HBM hits keep a block's RAM and disk copies from being evicted.
func TestHBMHitsRefreshLowerTiers(t *testing.T) {
	for _, lower := range []paging.Tier{paging.TierRAM, paging.TierNVMe} {
		t.Run(lower.String(), func(t *testing.T) {
			var disks []storage.Durable
			if lower == paging.TierNVMe {
				disks = append(disks, tiertest.NewMap(100*devicePageBytes))
			}
			test := func(t *testing.T, cache *testCache, _ *hbm.Arena) { checkHitsRefreshTier(t, cache, lower) }
			runWithDevice(t, tier.Config{}, test, disks...)
		})
	}
}

// checkHitsRefreshTier keeps hitting some blocks in HBM while other writes overflow the lower tier,
// and checks that the blocks keep their copies there.
func checkHitsRefreshTier(t *testing.T, cache *testCache, lower paging.Tier) {
	options := tier.CommitOptions{Durable: lower == paging.TierNVMe}
	hot := promptHashes(1, 8)
	cache.put(hot, 0, allParts, options)
	cache.fetchToHBM(hot).Release()
	if options.Durable {
		if _, err := cache.Demote(cache.nsID, hot, paging.TierRAM); err != nil {
			t.Fatal(err)
		}
	}

	for i := range 30 {
		time.Sleep(time.Second)
		pinned := cache.fetchToHBM(hot)
		cache.checkServedFrom(pinned, paging.TierHBM)
		pinned.Release()
		cache.put(promptHashesFrom(2, 10*i, 10), 10*i, allParts, options)
	}

	for i, hash := range hot {
		ram, disk := cache.inRAMAndOnDisk(hash)
		if ram != (lower == paging.TierRAM) || disk != (lower == paging.TierNVMe) {
			t.Errorf("block %d: in RAM %v, on disk %v, want it in %v", i, ram, disk, lower)
		}
	}
}

// HBM-only blocks appear in the change feed, and peers can read them without causing evictions.
func TestHBMOnlyBlocksAreServedToPeers(t *testing.T) {
	runWithDevice(t, tier.Config{TrackChanges: true}, func(t *testing.T, cache *testCache, _ *hbm.Arena) {
		hashes := promptHashes(1, 8)
		cache.putPrefix(hashes)
		pinned := cache.fetchToHBM(hashes)
		hbmOnly := []paging.BlockHash{cache.evictUntilHBMOnly(hashes)}
		id := paging.BlockID{Namespace: cache.nsID, Hash: hbmOnly[0]}
		reportedParts := func() (parts paging.PartSet) {
			t.Helper()
			changed, _, err := cache.Changes(t.Context(), nil)
			if err != nil {
				t.Fatal(err)
			}

			for _, b := range changed {
				if b.ID == id {
					return b.Parts
				}
			}
			t.Fatal("the block is missing from the change feed")
			return paging.PartSet{}
		}

		if parts := reportedParts(); parts != paging.PartsOf(0) {
			t.Errorf("the change feed reports parts %v, want part 0", parts)
		}

		// ScanBlocks, StoredParts and History all report the block as stored.
		listed := false
		cache.ScanBlocks(func(b tier.BlockState) {
			listed = listed || (b.ID == id && b.Parts == paging.PartsOf(0) && b.Disk.IsEmpty())
		})
		storedParts, tiers, err := cache.StoredParts(cache.nsID, hbmOnly, paging.PartSet{})
		if err != nil || !listed || storedParts[0] != paging.PartsOf(0) || tiers[0] != paging.TierHBM {
			t.Errorf("listed = %v, StoredParts = %v, %v, %v; want part 0 listed and in HBM",
				listed, storedParts[0], tiers[0], err)
		}

		history, _, err := cache.History(cache.nsID, hbmOnly)
		if err != nil || history[0].Block.Parts != paging.PartsOf(0) {
			t.Errorf("History = %+v, %v; want part 0 held", history, err)
		}

		// Serving the block copies it out of HBM without evicting anything.
		before := cache.Metrics()
		if cache.readAsPeer(hbmOnly) != 1 {
			t.Error("the block was not served to a peer")
		}
		if m := cache.Metrics(); m.OffloadedPages != before.OffloadedPages+1 ||
			m.EvictedBlocks != before.EvictedBlocks {
			t.Errorf("offloaded %d pages and evicted %d blocks, want 1 and 0",
				m.OffloadedPages-before.OffloadedPages, m.EvictedBlocks-before.EvictedBlocks)
		}

		// Once its only copy is reported corrupt, the block is no longer advertised or served.
		pinned.Damaged(slices.Index(hashes, hbmOnly[0]), 0)
		if parts := reportedParts(); !parts.IsEmpty() || cache.readAsPeer(hbmOnly) != 0 {
			t.Errorf("the change feed reports parts %v of a corrupt copy", parts)
		}
		pinned.Release()
	})
}

// An HBM-only part counts towards completing a block.
func TestHBMOnlyPartCompletesBlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(
			t,
			testNamespaces()["ranks"],
			1<<20,
			tier.Config{Devices: []storage.Device{openDevice(t, deviceBudget)}},
		)
		hashes := promptHashes(1, 8)

		// Store part 0 of each block, and leave it in HBM only.
		cache.put(hashes, 0, paging.PartsOf(0), tier.CommitOptions{})
		pinned := cache.fetch(t.Context(),
			tier.FetchRequest{Hashes: hashes, Parts: paging.PartsOf(0), Target: paging.TierHBM})
		cache.putPrefix(promptHashes(99, 70)) // fill RAM with other blocks
		if ram, _ := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hashes[7]}); !ram.IsEmpty() {
			t.Fatal("the part was not evicted from RAM")
		}

		pinned.Release()

		// Writing the other part completes the blocks, so they outlive the timeout for missing
		// parts.
		cache.putPrefix(hashes)
		time.Sleep(2 * time.Minute)
		cache.Tick()
		if got := cache.fetchPrefixLen(hashes); got != 8 {
			t.Errorf("got %d usable blocks after the timeout, want 8", got)
		}
	})
}

// openWithHBMOnlyBlocks returns a cache in which the given blocks are only in HBM. It makes the
// disk reject writes until they have been evicted from RAM.
func openWithHBMOnlyBlocks(t *testing.T, hashes []paging.BlockHash) (*testCache, *tiertest.Map) {
	t.Helper()
	disk := tiertest.NewMap(16 * mib)
	faulty := &tiertest.Faulty{Durable: disk}
	faulty.SetStore(func(context.Context, []storage.Page) error { return paging.ErrUnavailable })
	faulty.SetUsage(func(u storage.Usage) storage.Usage { u.State = storage.Bypass; return u })
	cache := openCache(
		t,
		singlePartNamespace(devicePageBytes),
		deviceTestRAMBytes,
		tier.Config{Devices: []storage.Device{openDevice(t, deviceBudget)}},
		faulty,
	)
	cache.putPrefix(hashes)
	cache.fetchToHBM(hashes).Release()
	inRAM := func(hash paging.BlockHash) bool { ram, _ := cache.inRAMAndOnDisk(hash); return ram }
	for c := 100; slices.ContainsFunc(hashes, inRAM); c++ {
		cache.putDurable(promptHashes(c, 70)) // fill RAM with other blocks
	}

	for _, hash := range hashes {
		_, onDisk := cache.inRAMAndOnDisk(hash)
		if onDisk || cache.OnDevice(0, paging.BlockID{Namespace: cache.nsID, Hash: hash}).IsEmpty() {
			t.Fatalf("block %x is not on the device only", blockNumber(hash))
		}
	}

	faulty.SetStore(nil)
	faulty.SetUsage(nil)
	time.Sleep(time.Second)
	return cache, disk
}

// Close flushes HBM-only blocks even when RAM is full of dirty ones.
func TestCloseFlushesHBMOnlyBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hashes := promptHashes(1, 20)
		cache, disk := openWithHBMOnlyBlocks(t, hashes)
		if err := cache.Close(timeoutContext(t, time.Minute)); err != nil {
			t.Fatal(err)
		}
		restarted := openCache(t, singlePartNamespace(devicePageBytes), mib, tier.Config{}, disk.Reopen())
		if got := restarted.fetchPrefixLen(hashes); got != len(hashes) {
			t.Errorf("got %d usable blocks after the restart, want %d", got, len(hashes))
		}
	})
}

// RequestFlush covers HBM-only blocks.
func TestRequestFlushOfHBMOnlyBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hashes := promptHashes(1, 20)
		cache, _ := openWithHBMOnlyBlocks(t, hashes)

		// Poll, as a drain does: the blocks must first be offloaded and then written.
		flushedBlocks := 0
		for range 10 {
			parts, err := cache.Cluster().RequestFlush(cache.nsID, hashes)
			if err != nil {
				t.Fatal(err)
			}
			flushedBlocks = 0
			for _, p := range parts {
				flushedBlocks += p.Len()
			}
			synctest.Wait()
		}

		if flushedBlocks != len(hashes) {
			t.Errorf("%d of %d blocks are on disk", flushedBlocks, len(hashes))
		}
	})
}
