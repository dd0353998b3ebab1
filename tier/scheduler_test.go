package tier_test

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests cover how reads are scheduled on slow disks, and how several disks work together.
// They run in fake time on in-memory disks with limited speed, so the measured durations are exact.

// timedFetch runs a fetch and returns its released result and the fake time that it took.
func (k *kit) timedFetch(timeout time.Duration, req tier.FetchRequest) (*tier.PinnedPages, time.Duration) {
	k.t.Helper()
	ctx, cancel := context.WithTimeout(k.t.Context(), timeout)
	defer cancel()

	start := time.Now()
	pinned := k.fetch(ctx, req)
	pinned.Release()
	return pinned, time.Since(start)
}

// awaitPrefetch runs a prefetch to its end and returns the number of resident blocks.
func (k *kit) awaitPrefetch(req tier.PrefetchRequest) (rows int) {
	k.t.Helper()
	req.Namespace, req.Deadline = k.id, time.Now().Add(time.Hour)
	p, err := k.Prefetch(req)
	for done := false; err == nil && !done; {
		var ready []int
		ready, done, _, err = p.Next(k.t.Context())
		rows += len(ready)
	}
	if err != nil {
		k.t.Fatal(err)
	}
	return rows
}

// A short fetch is not queued behind all the reads of a long one.
func TestFetchesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := open(t, plain(256*kib), 64*mib, tier.Config{}, limitReads(newDisk(64*mib), 64*mib))
		long, short := chain(1, 0, 200), chain(2, 0, 8)
		k.putOnDisk(long)
		k.putOnDisk(short)
		_, alone := k.timedFetch(time.Minute, tier.FetchRequest{Hashes: short})
		k.demoteFromRAM(short)

		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { k.usablePrefix(long) })
		synctest.Wait()
		if got, took := k.timedFetch(time.Minute, tier.FetchRequest{Hashes: short}); got.Usable != 8 || took > 3*alone {
			t.Errorf("got %d blocks in %v, want 8 in at most 3 times the uncontended %v", got.Usable, took, alone)
		}
	})
}

// openWithSlowDisk stores the given number of 8 MiB prompts on a disk that needs 4 s to read each.
// It fetches one extra prompt so that the Hierarchy measures the disk's speed.
func openWithSlowDisk(t *testing.T, prompts int) (*kit, *tiertest.Faulty) {
	disk := limitReads(newDisk(128*mib), 2*mib)
	k := open(t, plain(128*kib), 64*mib, tier.Config{Disks: []tier.Disk{{BudgetBytes: 128 * mib, ReadDepth: 2}}}, disk)
	for i := range prompts + 1 {
		k.putOnDisk(chain(i, 0, 64))
	}
	k.usablePrefix(chain(prompts, 0, 64))
	return k, disk
}

// A fetch that cannot load everything before its deadline returns early with the blocks that it can
// load, and reports the rest as too slow.
func TestFetchLoadsWhatFitsItsDeadline(t *testing.T) {
	for _, mode := range []tier.Mode{tier.ModePrefix, tier.ModeSet} {
		synctest.Test(t, func(t *testing.T) {
			k, _ := openWithSlowDisk(t, 1)
			got, took := k.timedFetch(2*time.Second, tier.FetchRequest{Hashes: chain(0, 0, 64), Mode: mode})
			restTooSlow := len(got.Misses) == 1 && got.Misses[0].Reason == paging.ReasonTooSlow
			if got.Usable < 16 || took >= 2*time.Second || !restTooSlow {
				t.Errorf("mode %d: got %d blocks in %v and misses %v, want at least 16 within 2s and ReasonTooSlow", mode, got.Usable, took, got.Misses)
			}
		})
	}
}

// A fetch does not load blocks that the engine could compute faster than the disk can read them.
func TestFetchSkipsWhatIsFasterToCompute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k, disk := openWithSlowDisk(t, 4)
		fetch := func(prompt int, req tier.FetchRequest) (*tier.PinnedPages, time.Duration) {
			req.Hashes = chain(prompt, 0, 64)
			return k.timedFetch(time.Minute, req)
		}

		// An engine that prefills faster than the disk reads gets only the ten blocks in RAM. Slow
		// engines, migrations and prefetches read everything.
		k.usablePrefix(chain(0, 0, 10))
		got, took := fetch(0, tier.FetchRequest{PrefillRate: 10000})
		if got.Usable != 10 || took != 0 ||
			got.Misses[0] != (paging.MissRange{Block: 10, Count: 54, Reason: paging.ReasonTooSlow}) {
			t.Errorf("fast engine: got %d blocks in %v and misses %v, want 10 at once and ReasonTooSlow", got.Usable, took, got.Misses)
		}
		if got, _ := fetch(1, tier.FetchRequest{PrefillRate: 10}); got.Usable != 64 {
			t.Errorf("slow engine: got %d blocks, want 64", got.Usable)
		}
		if got, _ := fetch(2, tier.FetchRequest{PrefillRate: 10000, Migration: true}); got.Usable != 64 {
			t.Errorf("migration: got %d blocks, want 64", got.Usable)
		}
		if got := k.awaitPrefetch(tier.PrefetchRequest{Hashes: chain(3, 0, 64)}); got != 64 {
			t.Errorf("prefetch: got %d blocks, want 64", got)
		}

		// The first refused fetch probes the disk, and the next one finds it recovered.
		limitReads(disk, 1000*mib)
		fetch(0, tier.FetchRequest{PrefillRate: 10000})
		time.Sleep(time.Millisecond)
		if got, _ := fetch(0, tier.FetchRequest{PrefillRate: 10000}); got.Usable != 64 {
			t.Errorf("after recovery: got %d blocks, want 64; misses %v", got.Usable, got.Misses)
		}
	})
}

// Writes and reads of one prompt are spread over all disks.
func TestDisksShareTheLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// run times writing and reading 16 MiB with count disks. Four must be 3.5 times as fast as
		// one.
		run := func(count int) (write, read time.Duration) {
			var disks []tier.Durable
			for range count {
				disks = append(disks, limitReads(limitWrites(newDisk(32*mib), 8*mib), 8*mib))
			}

			k := open(t, plain(32*kib), 32*mib, tier.Config{}, disks...)
			start := time.Now()
			k.putOnDisk(chain(1, 0, 512))
			write = time.Since(start)
			_, read = k.timedFetch(time.Minute, tier.FetchRequest{Hashes: chain(1, 0, 512)})
			return write, read
		}

		write1, read1 := run(1)
		write4, read4 := run(4)
		if write4 > write1*10/35 || read4 > read1*10/35 {
			t.Errorf("four disks write in %v and read in %v; one takes %v and %v", write4, read4, write1, read1)
		}
	})
}

// When one disk fails, writes move to the other, and only the failed disk's pages are lost.
func TestFailedDiskCostsOnlyItsOwnPages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bad, good := newDisk(8*mib), newDisk(8*mib)
		k := open(t, plain(4*kib), 4*mib, tier.Config{}, bad, good)
		before := chain(1, 0, 256)
		k.putOnDisk(before)
		lost := int(bad.Usage().Pages)

		// Durable commits move to the other disk.
		bad.SetStore(func(context.Context, []tier.Page) error { return paging.ErrIO })
		k.putOnDisk(chain(2, 0, 256))

		k.DetachDisk(0)
		got, _ := k.timedFetch(time.Minute, tier.FetchRequest{Hashes: before, Mode: tier.ModeSet})
		if lost == 0 || got.Usable != 256-lost || k.usablePrefix(chain(2, 0, 256)) != 256 {
			t.Errorf("%d of 256 blocks are left after losing %d", got.Usable, lost)
		}
	})
}

// After a restart, the cache serves requests before its disk is attached. Blocks that are dropped
// in that time do not reappear from the disk.
func TestServesWhileTheIndexLoads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(paging.TierNVMe, 8*mib)
		old := chain(1, 0, 8)
		before := open(t, plain(4*kib), mib, tier.Config{}, disk)
		before.putOnDisk(old)
		if err := before.Close(t.Context()); err != nil {
			t.Fatal(err)
		}

		k := open(t, plain(4*kib), mib, tier.Config{Disks: []tier.Disk{{BudgetBytes: 8 * mib}}})
		k.saveInSteps(old[:2], 0, 2)
		if _, err := k.Drop(k.id, old[7:]); err != nil || k.usablePrefix(old) != 2 {
			t.Fatalf("got %d hits before the disk is attached, want 2; error: %v", k.usablePrefix(old), err)
		}

		// A durable commit waits for the disk.
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { k.putOnDisk(chain(2, 0, 4)) })
		time.Sleep(time.Second)
		if err := k.AttachDisk(t.Context(), 0, disk.Reopen(), nil); err != nil {
			t.Fatal(err)
		}
		if got := k.usablePrefix(old); got != 7 {
			t.Errorf("%d hits, want all but the dropped block", got)
		}
	})
}

// A disk that rejects every write for lack of space does not cause evictions from the other disks.
func TestDiskWithoutSpaceDoesNotEmptyTheOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		full := newDisk(8 * mib)
		full.SetStore(func(context.Context, []tier.Page) error { return paging.ErrNoSpace })
		k := open(t, plain(4*kib), 4*mib, tier.Config{}, full, newDisk(8*mib))
		for i := range 4 {
			k.putOnDisk(chain(i, 0, 100))
			time.Sleep(time.Second)
		}
		if m := k.Metrics(); m.DiskBlocks != 400 || m.DiskFullBatches == 0 {
			t.Errorf("got %d blocks on disk and %d refused batches, want 400 and some", m.DiskBlocks, m.DiskFullBatches)
		}
	})
}

// A Drop is remembered only for the disks that were detached at the time. Blocks that are written
// to another disk afterwards survive when that disk is reattached.
func TestDropOnlyAppliesToDisksThatWereAbsent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(paging.TierNVMe, mib)
		k := open(t, plain(4*kib), mib, tier.Config{}, disk, newDisk(mib))
		k.DetachDisk(1)
		hashes := chain(1, 0, 4)
		if _, err := k.Drop(k.id, hashes); err != nil {
			t.Fatal(err)
		}

		k.putOnDisk(hashes)
		k.DetachDisk(0)
		if err := k.AttachDisk(t.Context(), 0, disk.Reopen(), nil); err != nil || k.usablePrefix(hashes) != 4 {
			t.Errorf("got %d blocks after reattaching the disk, want 4; error: %v", k.usablePrefix(hashes), err)
		}
	})
}
