package tier_test

import (
	"context"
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

// These tests cover how reads are scheduled on slow disks, and how several disks work together.
// They run in fake time on in-memory disks with limited speed, so the measured durations are exact.

// timedFetch runs a fetch and returns its released result and the fake time that it took.
func (cache *testCache) timedFetch(timeout time.Duration, req tier.FetchRequest) (*tier.PinnedPages, time.Duration) {
	cache.t.Helper()
	ctx, cancel := context.WithTimeout(cache.t.Context(), timeout)
	defer cancel()

	start := time.Now()
	pinned := cache.fetch(ctx, req)
	pinned.Release()
	return pinned, time.Since(start)
}

// A short fetch is not queued behind all the reads of a long one.
func TestFetchesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := limitReads(newFakeDisk(64*mib), 64*mib)
		cache := openCache(t, singlePartNamespace(256*kib), 64*mib, tier.Config{}, disk)
		long, short := promptHashes(1, 200), promptHashes(2, 8)
		cache.putAndDemote(long)
		cache.putAndDemote(short)
		_, uncontended := cache.timedFetch(time.Minute, tier.FetchRequest{Hashes: short})
		cache.demoteFromRAM(short)

		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { cache.fetchPrefixLen(long) })
		synctest.Wait()
		got, took := cache.timedFetch(time.Minute, tier.FetchRequest{Hashes: short})
		if got.UsableBlocks != 8 || took > 3*uncontended {
			t.Errorf("got %d blocks in %v, want 8 in at most 3 times the uncontended %v",
				got.UsableBlocks, took, uncontended)
		}
	})
}

// openWithSlowDisk stores the given number of 8 MiB prompts on a disk that needs 4 s to read each.
// It fetches one extra prompt so that the Hierarchy measures the disk's speed.
func openWithSlowDisk(t *testing.T, prompts int) (*testCache, *tiertest.Faulty) {
	disk := limitReads(newFakeDisk(128*mib), 2*mib)

	// Concurrent batches would interleave at random, which changes the measured speed from run to run.
	cfg := tier.Config{Disks: []tier.Disk{{BudgetBytes: 128 * mib, ReadDepth: 1}}}
	cache := openCache(t, singlePartNamespace(128*kib), 64*mib, cfg, disk)
	for i := range prompts + 1 {
		cache.putAndDemote(promptHashes(i, 64))
	}
	cache.fetchPrefixLen(promptHashes(prompts, 64))
	return cache, disk
}

// A fetch that cannot load everything uses all of its time, and returns the leading blocks that have arrived.
func TestFetchReturnsWhatHasArrivedByItsDeadline(t *testing.T) {
	for _, mode := range []tier.Mode{tier.ModePrefix, tier.ModeSet} {
		synctest.Test(t, func(t *testing.T) {
			cache, _ := openWithSlowDisk(t, 1)
			got, took := cache.timedFetch(2*time.Second, tier.FetchRequest{Hashes: promptHashes(0, 64), Mode: mode})
			rest := paging.MissRange{
				Block:  got.UsableBlocks,
				Count:  64 - got.UsableBlocks,
				Reason: paging.ReasonTimeout,
			}
			if got.UsableBlocks < 24 || took != 2*time.Second || !slices.Equal(got.Misses, []paging.MissRange{rest}) {
				t.Errorf(
					"mode %d: got %d blocks in %v and misses %v, want at least 24 in 2s and a timeout for the rest",
					mode,
					got.UsableBlocks,
					took,
					got.Misses,
				)
			}
		})
	}
}

// A throttled disk serves a burst at full speed after every pause. It must still be known as slow.
func TestBurstDoesNotHideASlowDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rounds = 10
		cache, disk := openWithSlowDisk(t, rounds)
		var burstPages atomic.Int32
		limit := &throttle{bytesPerSecond: 2 * mib}
		disk.SetLoad(func(ctx context.Context, p storage.Page) error {
			if burstPages.Add(-1) >= 0 {
				return nil
			}
			return limit.wait(ctx, p)
		})

		for round := range rounds {
			time.Sleep(3 * time.Second)
			burstPages.Store(2)
			req := tier.FetchRequest{Namespace: cache.nsID, Hashes: promptHashes(round, 64), Load: dueIn(1+round, 0)}
			if decision, err := cache.AdmitLoad(t.Context(), req, time.Second); err != nil || !decision.Declined {
				t.Errorf("round %d: got %+v and the error %v, want the load declined", round, decision, err)
			}
		}
	})
}

// A load that waits, for the disk or for RAM, does as much work per second whatever its length.
func TestWaitingCostsTheSameAtAnyLength(t *testing.T) {
	work := func(blocks int, ramIsFull bool) (cost int) {
		synctest.Test(t, func(t *testing.T) {
			disk := newFakeDisk(64 * mib)
			cache := openCache(t, singlePartNamespace(4*kib), int64(blocks)*6*kib, tier.Config{}, disk)
			cache.putAndDemote(promptHashes(1, blocks))
			if ramIsFull {
				cache.putAndDemote(promptHashes(2, blocks))
				defer cache.fetch(t.Context(), tier.FetchRequest{Hashes: promptHashes(2, blocks)}).Release()
			}
			limitReads(disk, 128*kib)

			var load sync.WaitGroup
			defer load.Wait()
			load.Go(func() { cache.timedFetch(time.Hour, tier.FetchRequest{Hashes: promptHashes(1, blocks)}) })
			time.Sleep(10 * time.Second)
			before := cache.LockCost()
			time.Sleep(5 * time.Second)
			cost = cache.LockCost() - before
			_ = cache.Close(timeoutContext(t, time.Second)) // a lease may be open
		})
		return cost
	}

	for _, ramIsFull := range []bool{false, true} {
		if short, long := work(800, ramIsFull), work(4000, ramIsFull); short == 0 || long > 2*short {
			t.Errorf("full RAM %v: 800 blocks cost %d, and 4,000 cost %d", ramIsFull, short, long)
		}
	}
}

// Writes and reads of one prompt are spread over all disks.
func TestDisksShareTheLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// timeWithDisks measures writing and reading 16 MiB with count disks. Four disks must be 3.5
		// times as fast as one.
		timeWithDisks := func(count int) (write, read time.Duration) {
			var disks []storage.Durable
			for range count {
				disks = append(disks, limitReads(limitWrites(newFakeDisk(32*mib), 8*mib), 8*mib))
			}

			cache := openCache(t, singlePartNamespace(32*kib), 32*mib, tier.Config{}, disks...)
			start := time.Now()
			cache.putAndDemote(promptHashes(1, 512))
			write = time.Since(start)
			_, read = cache.timedFetch(time.Minute, tier.FetchRequest{Hashes: promptHashes(1, 512)})
			return write, read
		}

		write1, read1 := timeWithDisks(1)
		write4, read4 := timeWithDisks(4)
		if write4 > write1*10/35 || read4 > read1*10/35 {
			t.Errorf("four disks write in %v and read in %v; one takes %v and %v", write4, read4, write1, read1)
		}
	})
}

// When one disk fails, writes move to the other, and only the failed disk's pages are lost.
func TestFailedDiskCostsOnlyItsOwnPages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		failing, healthy := newFakeDisk(8*mib), newFakeDisk(8*mib)
		cache := openCache(t, singlePartNamespace(4*kib), 4*mib, tier.Config{}, failing, healthy)
		before := promptHashes(1, 256)
		cache.putAndDemote(before)
		lostPages := int(failing.Usage().Pages)

		// Durable commits move to the other disk.
		failing.SetStore(func(context.Context, []storage.Page) error { return paging.ErrIO })
		cache.putAndDemote(promptHashes(2, 256))

		cache.DetachDisk(0)
		got, _ := cache.timedFetch(time.Minute, tier.FetchRequest{Hashes: before, Mode: tier.ModeSet})
		if lostPages == 0 || got.UsableBlocks != 256-lostPages || cache.fetchPrefixLen(promptHashes(2, 256)) != 256 {
			t.Errorf("%d of 256 blocks are left after losing %d", got.UsableBlocks, lostPages)
		}
	})
}

// After a restart, the cache serves requests before its disk is attached. Blocks that are dropped
// in that time do not reappear from the disk.
func TestServesWhileTheIndexLoads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(8 * mib)
		old := promptHashes(1, 8)
		before := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{}, disk)
		before.putAndDemote(old)
		if err := before.Close(t.Context()); err != nil {
			t.Fatal(err)
		}

		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{Disks: []tier.Disk{{BudgetBytes: 8 * mib}}})
		cache.saveInSteps(old[:2], 0, 2)
		if _, err := cache.Drop(cache.nsID, old[7:]); err != nil || cache.fetchPrefixLen(old) != 2 {
			t.Fatalf("got %d hits before the disk is attached, want 2; error: %v", cache.fetchPrefixLen(old), err)
		}

		// A durable commit waits for the disk.
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { cache.putAndDemote(promptHashes(2, 4)) })
		time.Sleep(time.Second)
		if err := cache.AttachDisk(t.Context(), 0, disk.Reopen(), nil); err != nil {
			t.Fatal(err)
		}
		if got := cache.fetchPrefixLen(old); got != 7 {
			t.Errorf("%d hits, want all but the dropped block", got)
		}
	})
}

// A disk that rejects every write for lack of space does not cause evictions from the other disks.
func TestDiskWithoutSpaceDoesNotEmptyTheOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		full := newFakeDisk(8 * mib)
		full.SetStore(func(context.Context, []storage.Page) error { return paging.ErrNoSpace })
		cache := openCache(t, singlePartNamespace(4*kib), 4*mib, tier.Config{}, full, newFakeDisk(8*mib))
		for i := range 4 {
			cache.putAndDemote(promptHashes(i, 100))
			time.Sleep(time.Second)
		}
		if m := cache.Metrics(); m.DiskBlocks != 400 || m.DiskFullBatches == 0 {
			t.Errorf("got %d blocks on disk and %d refused batches, want 400 and some", m.DiskBlocks, m.DiskFullBatches)
		}
	})
}

// A Drop is remembered only for the disks that were detached at the time. Blocks that are written
// to another disk afterwards survive when that disk is reattached.
func TestDropOnlyAppliesToDisksThatWereAbsent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(mib)
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{}, disk, newFakeDisk(mib))
		cache.DetachDisk(1)
		hashes := promptHashes(1, 4)
		if _, err := cache.Drop(cache.nsID, hashes); err != nil {
			t.Fatal(err)
		}

		cache.putAndDemote(hashes)
		cache.DetachDisk(0)
		if err := cache.AttachDisk(t.Context(), 0, disk.Reopen(), nil); err != nil ||
			cache.fetchPrefixLen(hashes) != 4 {
			t.Errorf("got %d blocks after reattaching the disk, want 4; error: %v", cache.fetchPrefixLen(hashes), err)
		}
	})
}
