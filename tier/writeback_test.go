package tier_test

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests cover write-back, which flushes dirty blocks from RAM to disk, and eviction from the
// disk. A durable commit waits for its flush. A disk that rejects writes is bypassed until it
// recovers.

// countOnDisk returns how many of the blocks are fully on disk.
func (cache *testCache) countOnDisk(hashes []paging.BlockHash) (n int) {
	for _, hash := range hashes {
		if _, disk := cache.inRAMAndOnDisk(hash); disk {
			n++
		}
	}
	return n
}

// A block is flushed after FlushDelay on an idle disk, or immediately after a hit, at
// priority 50, or on request.
func TestWritebackTriggers(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		idle := promptHashes(1, 1)
		hit := promptHashes(2, 1)
		important := promptHashes(3, 1)
		durable := promptHashes(4, 1)
		cache.putPrefix(idle)
		cache.putPrefix(hit)
		cache.put(important, 0, allParts, tier.CommitOptions{Retention: &paging.Retention{Priority: 50}})
		cache.putDurable(durable)
		cache.fetchPrefixLen(hit)
		time.Sleep(time.Second)
		got := []int{
			cache.countOnDisk(idle),
			cache.countOnDisk(hit),
			cache.countOnDisk(important),
			cache.countOnDisk(durable),
		}
		if !slices.Equal(got, []int{0, 1, 1, 1}) {
			t.Errorf("blocks on disk after a second: got %v, want [0 1 1 1]", got)
		}

		time.Sleep(10 * time.Second)
		if cache.countOnDisk(idle) != 1 {
			t.Error("the idle block is not on disk after FlushDelay")
		}
		if got := disk.Stores.Load(); got > 6 { // two batches may be retried after the namespace is stored
			t.Errorf("got %d batches for 4 blocks, want at most 6", got)
		}
	})
}

// RequestFlush starts the write immediately and reports blocks once they are on disk.
func TestRequestFlush(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 3)
		cache.putPrefix(hashes[:2])

		// The first call only starts the writes. The second finds both stored blocks on disk.
		wants := [][]paging.PartSet{
			{{}, {}, {}},
			{paging.PartsOf(0), paging.PartsOf(0), {}},
		}
		for round, want := range wants {
			flushed, err := cache.Cluster().RequestFlush(cache.nsID, hashes)
			if err != nil || !slices.Equal(flushed, want) {
				t.Errorf("RequestFlush call %d = %v, %v; want %v", round, flushed, err, want)
			}
			time.Sleep(time.Second)
		}

		if _, err := cache.Cluster().RequestFlush(
			paging.NamespaceID{9},
			hashes,
		); !errors.Is(
			err,
			paging.ErrUnknownNamespace,
		) {
			t.Errorf("RequestFlush in an unknown namespace: got %v, want ErrUnknownNamespace", err)
		}
	})

	// Without a disk, a block in RAM is reported at once.
	cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{})
	cache.putPrefix(promptHashes(1, 1))
	flushed, err := cache.Cluster().RequestFlush(cache.nsID, promptHashes(1, 2))
	if err != nil || !slices.Equal(flushed, []paging.PartSet{paging.PartsOf(0), {}}) {
		t.Errorf("RequestFlush without a disk = %v, %v; want only the stored block", flushed, err)
	}
}

// Writing more than RAM holds is throttled to disk speed and loses nothing.
func TestWritePressure(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []storage.Page) error { time.Sleep(10 * time.Millisecond); return nil })
		hashes := promptHashes(1, 200)
		for i := 0; i < 200; i += 20 {
			out := cache.put(hashes[i:i+20], i, allParts, tier.CommitOptions{})
			if !allOutcomesAre(out, paging.OutcomeCommitted) {
				t.Fatalf("put of the blocks from %d has unexpected outcomes: %v", i, out)
			}
		}

		time.Sleep(time.Minute)
		if got := cache.countOnDisk(hashes); got != 200 {
			t.Errorf("%d of 200 blocks on disk", got)
		}
		if m := cache.Metrics(); m.EvictedLastCopies != 0 || m.FlushedBlocks != 200 || m.EvictedBlocks == 0 {
			t.Errorf("got %d blocks evicted, %d of them unflushed, and %d flushed; want some, 0 and 200",
				m.EvictedBlocks, m.EvictedLastCopies, m.FlushedBlocks)
		}
	})
}

// When RAM is full of dirty blocks, Reserve waits for write-back for half of its timeout and then
// drops a dirty block.
func TestReserveWritebackWaitHonoursDeadline(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []storage.Page) error { time.Sleep(time.Minute); return nil })
		cache.putPrefix(promptHashes(1, ramPages))
		start := time.Now()
		reservation, out, _, err := cache.Reserve(timeoutContext(t, time.Second),
			tier.ReserveRequest{
				Namespace: cache.nsID,
				Hashes:    promptHashes(2, 1),
				Deadline:  time.Now().Add(time.Minute),
			})
		if err != nil || out[0] != paging.OutcomeReserved || time.Since(start) != time.Second/2 {
			t.Fatalf("Reserve = %v, %v after %v; want OutcomeReserved after 500ms", out, err, time.Since(start))
		}
		reservation.Abort()
		if got := cache.Metrics().DroppedWritebacks; got != 1 {
			t.Errorf("%d dropped write-backs, want 1", got)
		}
	})
}

// A bypassed disk has no room, but it is not full, and its pages are still read.
func TestBypassedDiskKeepsItsBlocks(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		plain := promptHashes(2, 2)
		cache.putAndDemote(plain)

		disk.SetStore(func(context.Context, []storage.Page) error { return paging.ErrUnavailable })
		disk.SetUsage(func(u storage.Usage) storage.Usage { u.State = storage.Bypass; return u })
		cache.put(promptHashes(3, 1), 0, allParts, tier.CommitOptions{Durable: true}) // finds the fault
		time.Sleep(30 * time.Second)
		cache.Tick()

		admitted, _, err := cache.Cluster().AdmitDrain(cache.drainOfferOf(2, 0, 0))
		cache.noError(err)
		if isKept := cache.isOnDisk(plain); admitted != 0 || !isKept {
			t.Errorf("admitted %d blocks of a drain, want 0; the stored ones were kept: %v", admitted, isKept)
		}
	})
}

// A disk that rejects writes is bypassed without failing requests, and is used again once it
// recovers.
func TestBypass(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []storage.Page) error { return paging.ErrUnavailable })
		disk.SetUsage(func(u storage.Usage) storage.Usage { u.State = storage.Bypass; return u })
		hashes := promptHashes(1, 200)
		for i := 0; i < 200; i += 20 {
			out := cache.put(hashes[i:i+20], i, allParts, tier.CommitOptions{Durable: i == 100})
			want := paging.OutcomeCommitted
			if i == 100 { // the only durable commit
				want = paging.OutcomeNotDurable
			}
			if !allOutcomesAre(out, want) {
				t.Fatalf("put of the blocks from %d has unexpected outcomes: %v", i, out)
			}
		}

		m := cache.Metrics()
		if !m.Bypassed || m.EvictedLastCopies < 200-ramPages || m.NotDurableBlocks != 20 {
			t.Errorf("bypassed %v, %d evicted without a copy, %d not durable; want true, most and 20",
				m.Bypassed, m.EvictedLastCopies, m.NotDurableBlocks)
		}

		disk.SetStore(nil)
		disk.SetUsage(nil)
		time.Sleep(30 * time.Second)
		if m := cache.Metrics(); m.Bypassed || m.DirtyBytes != 0 || m.FlushedBlocks < ramPages-3 {
			t.Errorf("after recovery: bypassed %v, %d bytes dirty, %d blocks stored; want all of RAM flushed",
				m.Bypassed, m.DirtyBytes, m.FlushedBlocks)
		}
	})
}

// A failed flush is retried.
func TestStoreErrors(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []storage.Page) error { return paging.ErrIO })
		out := cache.putDurable(promptHashes(1, 3))
		if !allOutcomesAre(out, paging.OutcomeNotDurable) {
			t.Errorf("durable put on a failing disk = %v, want OutcomeNotDurable", out)
		}

		time.Sleep(30 * time.Second)
		if got := disk.Stores.Load(); got > 400 {
			t.Errorf("got %d write attempts in 30 s, want at most 400", got)
		}

		disk.SetStore(nil)
		time.Sleep(30 * time.Second)
		if got := cache.countOnDisk(promptHashes(1, 3)); got != 3 {
			t.Errorf("got %d blocks on disk after it recovered, want 3", got)
		}
	})
}

// Write-back must back off from a disk that reports Ready but rejects every write.
func TestWritebackBacksOffFromRejectingDisk(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []storage.Page) error {
			if disk.Stores.Load() > 400 {
				return nil // break out of a busy loop
			}
			return paging.ErrUnavailable
		})

		hashes := promptHashes(1, ramPages)
		cache.putPrefix(hashes)
		time.Sleep(30 * time.Second)
		if got := disk.Stores.Load(); got > 400 {
			t.Errorf("got %d write attempts in 30 s, want at most 400", got)
		}

		disk.SetStore(nil)
		time.Sleep(30 * time.Second)
		if got := cache.countOnDisk(hashes); got != ramPages {
			t.Errorf("%d of %d blocks on disk after it recovered", got, ramPages)
		}
	})
}

// Disk eviction follows the disk's own policy and leaves RAM copies alone.
func TestDiskEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := newFakeDisk(100 * pageBytes)
		defer disk.Close()

		cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{}, disk)
		cache.putOnDiskOnly(promptHashes(1, 40))
		leased := cache.fetch(t.Context(), tier.FetchRequest{Hashes: promptHashes(1, 10)})
		for c := 2; c < 6; c++ {
			cache.putOnDiskOnly(promptHashes(c, 40))
		}

		if m := cache.Metrics(); m.DiskBytes > 100*pageBytes || m.DiskEvictedBlocks < 60 {
			t.Errorf("got %d bytes on disk and %d blocks evicted, want at most 100 pages and at least 60",
				m.DiskBytes, m.DiskEvictedBlocks)
		}
		if got := cache.countOnDisk(promptHashes(5, 40)); got != 40 {
			t.Errorf("%d of the newest 40 blocks are on disk", got)
		}
		if got := cache.countOnDisk(promptHashesFrom(1, 10, 30)); got != 0 {
			t.Errorf("%d of the oldest 30 blocks are on disk, want 0", got)
		}

		cache.verifyPages(leased, promptHashes(1, 10))
		leased.Release()
		if got := cache.fetchPrefixLen(promptHashes(1, 40)); got != 10 {
			t.Errorf("got %d usable blocks, want the 10 that were leased in RAM", got)
		}
	})
}

// A block evicted from disk is not flushed again unless it gets a hit.
func TestDiskEvictedBlocksAreDiscardable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := newFakeDisk(10 * pageBytes)
		defer disk.Close()

		cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{}, disk)
		cache.putDurable(promptHashes(1, 10))
		cache.putDurable(promptHashes(2, 10))
		time.Sleep(time.Minute)
		older, newer := cache.countOnDisk(promptHashes(1, 10)), cache.countOnDisk(promptHashes(2, 10))
		if older > 2 || older+newer != 10 {
			t.Fatalf("%d and %d blocks on disk, want about 0 and 10", older, newer)
		}

		// Hits on the first chain bring it back to disk.
		stored := cache.Metrics().FlushedBlocks
		for range 2 {
			cache.fetchPrefixLen(promptHashes(1, 10))
		}

		time.Sleep(time.Minute)
		if got := cache.Metrics().FlushedBlocks - stored; got < 8 || cache.countOnDisk(promptHashes(1, 10)) < 8 {
			t.Errorf("%d of the 10 reused blocks were flushed again, want at least 8", got)
		}

		// The blocks that the first chain displaced from disk leave RAM without being flushed again.
		cache.putPrefix(promptHashes(3, ramPages-3))
		if m := cache.Metrics(); m.EvictedLastCopies == 0 {
			t.Errorf("no block was evicted without a disk copy: %+v", m)
		}
	})
}

// The head of a chain is evicted last.
func TestTailsAreEvictedFirst(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		cache.putPrefix(promptHashes(1, 40))
		cache.putPrefix(promptHashes(2, 30))
		got := cache.fetchPrefixLen(promptHashes(1, 40))
		if want := ramPages - 30; got < want-2 || got > want {
			t.Errorf("got %d usable blocks of the first chain, want about its first %d", got, want)
		}
	})
}

// If Close has time for only one round of writes, it flushes the most recently used blocks.
func TestCloseWritesTheHottestFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pageBytes, blocksPerRound = 16 << 10, 80 // two batches of 1/64 of RAM
		m := tiertest.NewMap(64 * mib)
		disk := &tiertest.Faulty{Durable: m}
		arena := openRAM(t, 40*mib, ram.Config{})
		cache := &testCache{t: t, ns: singlePartNamespace(pageBytes), ram: arena}
		cache.start(tier.Config{Arena: arena, FlushDelay: time.Hour}, disk)
		cache.putAndDemote(promptHashes(2, 1)) // the first batch also has to store the namespace

		// Write 240 dirty blocks, of which the last 40 are the most recent. Each batch will take a
		// second, and Close has 1.5.
		hashes := promptHashes(1, 240)
		for i := range 6 {
			cache.putPrefix(hashes[40*i : 40*i+40])
			time.Sleep(2 * time.Second)
		}

		disk.SetStore(func(_ context.Context, pages []storage.Page) error {
			time.Sleep(time.Second)
			return nil
		})

		ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
		defer cancel()

		start := time.Now()
		if err := cache.Close(ctx); err != nil {
			t.Errorf("close: %v", err)
		}
		if d := time.Since(start); d > 4*time.Second {
			t.Errorf("Close returned after %v, want at most 4s", d)
		}
		_, err := cache.Fetch(t.Context(), tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes})
		if !errors.Is(err, paging.ErrClosed) {
			t.Errorf("Fetch after Close: got %v, want ErrClosed", err)
		}

		if got := cache.countOnDisk(hashes[200:]); got != 40 {
			t.Errorf("%d of the 40 hottest blocks are on disk", got)
		}
		if got := cache.countOnDisk(hashes); got != blocksPerRound {
			t.Errorf("%d blocks on disk, want those of one round, %d", got, blocksPerRound)
		}
	})
}

// After a restart, blocks are served from disk and keep their eviction order.
func TestRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(100 * pageBytes)
		arena := openRAM(t, mib, ram.Config{})
		cache := &testCache{t: t, ns: singlePartNamespace(pageBytes), ram: arena}
		cache.start(tier.Config{Arena: arena}, disk)

		// Store four chains of 20 blocks, oldest first, and restart.
		for c := range 3 {
			cache.putPrefix(promptHashes(c, 20))
			time.Sleep(20 * time.Second)
		}

		cache.putPrefix(promptHashes(3, 20))
		if err := cache.Close(timeoutContext(t, time.Minute)); err != nil {
			t.Fatal(err)
		}

		disk.Close()
		disk = disk.Reopen()
		defer disk.Close()

		cache.ram = openRAM(t, mib, ram.Config{})
		cache.start(tier.Config{Arena: cache.ram}, disk)
		if metrics := cache.Metrics(); metrics.Blocks != 80 || metrics.DiskBytes != 80*pageBytes {
			t.Fatalf("recovered %d blocks and %d bytes, want 80 blocks", metrics.Blocks, metrics.DiskBytes)
		}
		if got := cache.fetchPrefixLen(promptHashes(3, 20)); got != 20 {
			t.Errorf("got %d usable blocks after the restart, want 20", got)
		}

		// Forty more blocks overflow the 100-block disk and evict the oldest chain.
		cache.putOnDiskOnly(promptHashes(4, 40))
		for c, want := range []int{0, 20, 20, 20, 40} {
			if got := cache.countOnDisk(promptHashes(c, 40)); got != want {
				t.Errorf("chain %d: %d blocks on disk, want %d", c, got, want)
			}
		}
	})
}

// If the disk has no record of a namespace, as after a bypass, the namespace is persisted with its
// first block.
func TestNamespaceWhileBypassed(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		if err := disk.DropNamespace(cache.nsID, 0)(); err != nil {
			t.Fatal(err)
		}
		out := cache.putDurable(promptHashes(1, 2))
		if !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Errorf("durable put = %v, want all committed", out)
		}
	})
}

// Under memory pressure, dirty blocks are flushed before they are evicted, even if FlushDelay has
// not passed.
func TestDirtyBlocksAreFlushedBeforeEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(4 * mib)
		defer disk.Close()

		cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{FlushDelay: time.Hour}, disk)
		old := promptHashes(1, 5)
		cache.putPrefix(old)
		for c := 2; c < 10; c++ {
			out := cache.putDurable(promptHashes(c, 20))
			if !allOutcomesAre(out, paging.OutcomeCommitted) {
				t.Fatalf("durable put of prompt %d = %v, want all committed", c, out)
			}
		}

		if m := cache.Metrics(); m.EvictedLastCopies != 0 || m.EvictedBlocks == 0 {
			t.Errorf("%d blocks evicted, %d of them without a copy", m.EvictedBlocks, m.EvictedLastCopies)
		}
		if got := cache.fetchPrefixLen(old); got != 5 {
			t.Errorf("%d of 5 dirty blocks are left", got)
		}
	})
}

// A hit in RAM also counts in the disk's eviction policy, so the disk keeps the block.
func TestHitsInRAMCountOnDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(100 * pageBytes)
		defer disk.Close()

		cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{DiskPolicy: "lru"}, disk)
		hot := promptHashes(1, 10)
		cache.putDurable(hot)
		cache.putOnDiskOnly(promptHashes(2, 40))
		cache.fetchPrefixLen(hot)
		if _, err := cache.Demote(cache.nsID, hot, paging.TierRAM); err != nil {
			t.Fatal(err)
		}

		cache.putOnDiskOnly(promptHashes(3, 40))
		cache.putOnDiskOnly(promptHashes(4, 40))
		hotOnDisk, coldOnDisk := cache.countOnDisk(hot), cache.countOnDisk(promptHashes(2, 40))
		if hotOnDisk != 10 || coldOnDisk != 10 {
			t.Errorf("the disk kept %d of 10 hot blocks and %d of 40 cold ones, want 10 of each", hotOnDisk, coldOnDisk)
		}
	})
}

// A durable commit returns immediately if its block is dropped or exceeds the disk quota.
func TestDurableCommitFailsFast(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []storage.Page) error { time.Sleep(time.Minute); return nil })
		cache.put(promptHashes(1, 1), 0, allParts, tier.CommitOptions{Retention: &paging.Retention{Priority: 50}})
		synctest.Wait() // keep the disk busy
		hashes := promptHashes(2, 1)
		start := time.Now()
		outcomes := make(chan []paging.Outcome)
		go func() { outcomes <- cache.putDurable(hashes) }()
		synctest.Wait()
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes})
		defer pinned.Release()

		if _, err := cache.Drop(cache.nsID, hashes); err != nil {
			t.Fatal(err)
		}
		if out := <-outcomes; out[0] != paging.OutcomeNotDurable || time.Since(start) > 0 {
			t.Errorf("put of a dropped block = %v after %v, want OutcomeNotDurable at once", out, time.Since(start))
		}
	})

	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(4 * mib)
		defer disk.Close()

		ns := singlePartNamespace(pageBytes)
		cache := openCache(t, ns, mib,
			tier.Config{Quotas: map[string]tier.Quota{ns.Tenant: {DiskBytes: pageBytes / 2}}}, disk)
		start := time.Now()
		out := cache.putDurable(promptHashes(1, 1))
		if out[0] != paging.OutcomeNotDurable || time.Since(start) > 0 {
			t.Errorf("put over the quota = %v after %v, want OutcomeNotDurable at once", out, time.Since(start))
		}
	})
}

// Close keeps flushing after one failed write.
func TestCloseAfterAFailedStore(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hashes := promptHashes(1, 20)
		cache.putPrefix(hashes)
		var tries atomic.Int64
		disk.SetStore(func(context.Context, []storage.Page) error {
			if tries.Add(1) == 1 {
				return paging.ErrIO
			}
			return nil
		})

		if err := cache.Close(timeoutContext(t, time.Minute)); err != nil {
			t.Fatal(err)
		}
		if got := cache.countOnDisk(hashes); got != len(hashes) {
			t.Errorf("%d of %d blocks on disk", got, len(hashes))
		}
	})
}

// A hung write puts the disk in bypass and keeps only its own blocks in RAM, so later writes
// succeed.
func TestHungWriteBypassesDisk(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hang := make(chan struct{})
		defer close(hang)

		disk.SetStore(func(context.Context, []storage.Page) error {
			return paging.WithPendingIO(paging.ErrUnavailable, hang)
		})
		disk.SetUsage(func(u storage.Usage) storage.Usage { u.State = storage.Bypass; return u })
		hashes := promptHashes(1, 200)
		for i := 0; i < 200; i += 20 {
			out := cache.put(hashes[i:i+20], i, allParts, tier.CommitOptions{Durable: i == 0})
			want := paging.OutcomeCommitted
			if i == 0 { // the only durable commit
				want = paging.OutcomeNotDurable
			}
			if !allOutcomesAre(out, want) {
				t.Fatalf("put of the blocks from %d has unexpected outcomes: %v", i, out)
			}
		}

		if m := cache.Metrics(); !m.Bypassed || m.Bypasses > 2 {
			t.Errorf("got bypassed = %v after %d rejected batches, want true after at most 2", m.Bypassed, m.Bypasses)
		}
	})
}

// A durable duplicate commit waits for the pending flush.
func TestDurableDuplicateWaits(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 1)
		reservation, _, _, err := cache.Reserve(t.Context(),
			tier.ReserveRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(time.Minute)})
		if err != nil {
			t.Fatal(err)
		}
		defer reservation.Abort()

		rows := []tier.CommitRow{cache.commitRow(reservation, 0, hashes[0], cache.ns.Layout.AllParts())}
		for _, c := range []struct {
			durable bool
			want    paging.Outcome
		}{{false, paging.OutcomeCommitted}, {true, paging.OutcomeDuplicate}} {
			out, err := reservation.Commit(t.Context(), rows, tier.CommitOptions{Durable: c.durable})
			if err != nil || out[0] != c.want {
				t.Fatalf("Commit with Durable = %v: got %v, %v; want %v", c.durable, out, err, c.want)
			}
		}

		if _, disk := cache.inRAMAndOnDisk(hashes[0]); !disk {
			t.Error("the block is not on disk")
		}
	})
}

// A durable Reserve only reports Exists once the block is on disk.
func TestDurableReserveFlushesExistingBlocks(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hashes := promptHashes(1, 4)
		cache.putPrefix(hashes[:3])
		reserve := func() []paging.Outcome {
			t.Helper()
			reservation, out, _, err := cache.Reserve(
				timeoutContext(t, time.Second),
				tier.ReserveRequest{
					Namespace: cache.nsID,
					Hashes:    hashes,
					Deadline:  time.Now().Add(time.Minute),
					Durable:   true,
				},
			)
			if err != nil {
				t.Fatal(err)
			}
			reservation.Abort()
			return out
		}

		disk.SetStore(func(context.Context, []storage.Page) error { return paging.ErrNoSpace })
		if out := reserve(); !allOutcomesAre(out[:3], paging.OutcomeNotDurable) || out[3] != paging.OutcomeReserved {
			t.Errorf("Reserve on a disk that rejects writes = %v, want 3 not durable and 1 reserved", out)
		}

		disk.SetStore(nil)
		out := reserve()
		wantOutcomes := allOutcomesAre(out[:3], paging.OutcomeExists) && out[3] == paging.OutcomeReserved
		if !wantOutcomes || cache.countOnDisk(hashes) != 3 {
			t.Errorf("durable Reserve = %v with %d blocks on disk, want 3 existing and on disk",
				out, cache.countOnDisk(hashes))
		}
	})
}

// A block that a caller needs on disk is not evicted before it is written.
func TestDurableWaitPreventsEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := newFakeDisk(4 * mib)
		defer disk.Close()

		cache := openCache(t, testNamespaces()["ranks"], mib, tier.Config{}, disk)
		hash := promptHashes(1, 1)
		busy := promptHashes(2, 1)
		reserve := func(hashes []paging.BlockHash, parts paging.PartSet, durable bool) []paging.Outcome {
			reservation, out, _, err := cache.Reserve(timeoutContext(t, 20*time.Second), tier.ReserveRequest{
				Namespace: cache.nsID,
				Hashes:    hashes,
				Parts:     parts,
				Deadline:  time.Now().Add(time.Minute),
				Durable:   durable,
			})
			if err != nil {
				t.Error(err)
			}
			if reservation != nil {
				t.Cleanup(reservation.Abort)
			}
			return out
		}

		// Store part 0 of a block while flushes fail, so that it is only in RAM.
		disk.SetStore(func(context.Context, []storage.Page) error { return paging.ErrNoSpace })
		cache.put(hash, 0, paging.PartsOf(0), tier.CommitOptions{Durable: true})

		// Occupy the disk with another block, so that the durable Reserve below has to wait.
		disk.SetStore(func(context.Context, []storage.Page) error { time.Sleep(time.Second); return nil })
		go cache.put(busy, 0, paging.PartsOf(0), tier.CommitOptions{Durable: true})
		synctest.Wait()
		reserve(hash, paging.PartsOf(1), false /* durable */)
		start := time.Now()
		go func() {
			out := reserve(hash, paging.PartsOf(0), true /* durable */)
			if out[0] != paging.OutcomeExists || time.Since(start) > 2*time.Second {
				t.Errorf("durable Reserve = %v after %v, want OutcomeExists within 2s", out, time.Since(start))
			}
		}()

		synctest.Wait()

		// Demand more than all of RAM while that call is waiting.
		reserve(promptHashes(3, 2*ramPages), paging.PartsOf(0), false /* durable */)
		if _, onDisk := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hash[0]}); onDisk.IsEmpty() {
			t.Fatal("the block is not on disk")
		}
		time.Sleep(30 * time.Second)
	})
}

func TestFinalFlushBeginsBeforeClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(64 * mib)
		cache := openCache(t, singlePartNamespace(4096), 8*mib, tier.Config{FlushDelay: time.Hour}, disk)
		hashes := promptHashes(1, 100)
		cache.putPrefix(hashes)
		synctest.Wait()
		before := cache.countOnDisk(hashes)

		cache.BeginFinalFlush()
		synctest.Wait()
		if after := cache.countOnDisk(hashes); before != 0 || after != len(hashes) {
			t.Errorf("%d blocks were on disk before and %d after, want 0 and %d", before, after, len(hashes))
		}
	})
}
