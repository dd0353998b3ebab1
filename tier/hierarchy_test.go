package tier_test

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests cover Fetch, Reserve and Commit on one node. A lease is a fetch result that has not
// been released, and so pins its pages. A row is one block of a request.

// pageBytes is the page size that most tests use.
const pageBytes = 16384

// maxLoadingPages is how many pages a fetch loads at once: just over a quarter of RAM.
const maxLoadingPages = 17

// runWithDisk runs a test in a synctest bubble (fake time) with 1 MiB of RAM, which holds ramPages
// pages, and a 4 MiB in-memory disk.
func runWithDisk(t *testing.T, test func(t *testing.T, cache *testCache, disk *tiertest.Faulty)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		disk := newFakeDisk(4 * mib)
		t.Cleanup(func() { disk.Close() })
		test(t, openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{}, disk), disk)
	})
}

// runWithoutDisk is like runWithDisk, but the Hierarchy has only RAM.
func runWithoutDisk(t *testing.T, test func(t *testing.T, cache *testCache)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(t, openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{})) })
}

// ramPages is how many pages of pageBytes fit in a 1 MiB arena.
const ramPages = 63

// putOnDiskOnly stores a chain and leaves it on disk only.
func (cache *testCache) putOnDiskOnly(hashes []paging.BlockHash) {
	cache.t.Helper()
	out := cache.putDurable(hashes)
	if !allOutcomesAre(out, paging.OutcomeCommitted) {
		cache.t.Fatalf("durable put: got %v, want all committed", out)
	}
	if _, err := cache.Demote(cache.nsID, hashes, paging.TierRAM); err != nil {
		cache.t.Fatal(err)
	}

	for _, hash := range hashes {
		if ram, disk := cache.inRAMAndOnDisk(hash); ram || !disk {
			cache.t.Fatalf("block %x: in RAM %v, on disk %v", blockNumber(hash), ram, disk)
		}
	}
}

// inRAMAndOnDisk reports whether a block is fully in RAM and fully on disk.
func (cache *testCache) inRAMAndOnDisk(hash paging.BlockHash) (inRAM, onDisk bool) {
	ram, disk := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hash})
	all := cache.ns.Layout.AllParts()
	return ram == all, disk == all
}

// timeoutContext returns a context that times out after d.
func timeoutContext(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

// Concurrent fetches of the same blocks read each page from disk only once.
func TestConcurrentFetchesShareALoad(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hashes := promptHashes(1, 4)
		cache.putOnDiskOnly(hashes)
		disk.SetLoad(func(context.Context, storage.Page) error { time.Sleep(time.Second); return nil })
		before := disk.Loads.Load()
		var wg sync.WaitGroup
		for range 16 {
			wg.Go(func() {
				pinned := cache.fetch(timeoutContext(t, 5*time.Second), tier.FetchRequest{Hashes: hashes})
				wantTiers := slices.Repeat([]paging.Tier{paging.TierNVMe}, 4)
				if pinned.UsableBlocks != 4 || !slices.Equal(pinned.Tiers, wantTiers) {
					t.Errorf("got %d usable blocks from %v, want 4 from NVMe", pinned.UsableBlocks, pinned.Tiers)
				}
				pinned.Release()
			})
		}

		wg.Wait()
		if got := disk.Loads.Load() - before; got != 4 {
			t.Errorf("got %d loads, want 4 (one per page)", got)
		}
	})
}

// When a fetch reaches its deadline, the blocks that are not loaded yet are misses. Loads that
// already started complete and are cached; queued loads free their slots.
func TestFetchDeadline(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hashes := promptHashes(1, 20)
		cache.putOnDiskOnly(hashes)
		disk.SetLoad(func(context.Context, storage.Page) error { time.Sleep(30 * time.Second); return nil })

		// Each load takes 30s, so the fetch returns empty at its 2s deadline.
		start := time.Now()
		pinned := cache.fetch(timeoutContext(t, 2*time.Second), tier.FetchRequest{Hashes: hashes})
		if d := time.Since(start); d != 2*time.Second || pinned.UsableBlocks != 0 {
			t.Errorf("got %d usable blocks after %v, want 0 after 2s", pinned.UsableBlocks, d)
		}

		want := []paging.MissRange{{Block: 0, Count: 20, Reason: paging.ReasonTimeout}}
		if !slices.Equal(pinned.Misses, want) {
			t.Errorf("misses %+v, want %+v", pinned.Misses, want)
		}

		pinned.Release()

		// The loads that had started are still running, and do not block other writes or fetches.
		if got, want := cache.Metrics().InFlightBytes, int64(maxLoadingPages*pageBytes); got != want {
			t.Errorf("%d bytes are in flight, want the in-flight limit of %d", got, want)
		}
		if out := cache.putPrefix(promptHashes(2, 5)); !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Errorf("put while the disk hangs = %v, want all committed", out)
		}
		if got := cache.fetchPrefixLen(promptHashes(2, 5)); got != 5 {
			t.Errorf("got %d other blocks while the disk hangs, want 5", got)
		}

		// Once those loads finish, their pages are in RAM.
		time.Sleep(40 * time.Second)
		pinned = cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, ResidentOnly: true})
		if pinned.UsableBlocks != maxLoadingPages {
			t.Errorf("%d blocks were cached, want %d", pinned.UsableBlocks, maxLoadingPages)
		}
		pinned.Release()
	})
}

// A fetch whose context has already ended still returns the blocks that are in RAM.
func TestExpiredFetchReturnsResidentBlocks(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 6)
		cache.putPrefix(hashes[:3])
		cache.putOnDiskOnly(promptHashesFrom(1, 3, 3))
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		pinned := cache.fetch(ctx, tier.FetchRequest{Hashes: hashes})
		wantMisses := []paging.MissRange{{Block: 3, Count: 3, Reason: paging.ReasonCancelled}}
		if pinned.UsableBlocks != 3 || !slices.Equal(pinned.Misses, wantMisses) {
			t.Errorf("got %d usable blocks and misses %+v, want 3 usable and 3 cancelled",
				pinned.UsableBlocks, pinned.Misses)
		}
		pinned.Release()
	})
}

// When leases fill RAM, a fetch misses within its timeout and a write fails immediately. The leased
// pages stay intact.
func TestRAMFullOfLeases(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		cache.putOnDiskOnly(promptHashes(9, 1))
		hashes := promptHashes(1, ramPages)
		out := cache.putDurable(hashes)
		if !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Fatalf("put = %v, want all committed", out)
		}

		// Lease every page in RAM. Neither a load from disk nor a write can now get a slot.
		leases := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes})
		pinned := cache.fetch(timeoutContext(t, time.Minute), tier.FetchRequest{Hashes: promptHashes(9, 1)})
		if pinned.UsableBlocks != 0 || pinned.Misses[0].Reason != paging.ReasonNoSpace {
			t.Errorf("got %d usable blocks and misses %+v, want 0 and ReasonNoSpace",
				pinned.UsableBlocks, pinned.Misses)
		}

		pinned.Release()
		start := time.Now()
		out = cache.putPrefix(promptHashes(2, 2))
		if out[0] != paging.OutcomeNoSpace || out[1] != paging.OutcomeNotReached {
			t.Errorf("put = %v, want OutcomeNoSpace and then OutcomeNotReached", out)
		}

		if d := time.Since(start); d != 0 {
			t.Errorf("returned after %v, want immediately", d)
		}

		cache.verifyPages(leases, hashes)
		if !leases.Release() {
			t.Error("a leased slot was reused")
		}
		if got := cache.fetchPrefixLen(promptHashes(9, 1)); got != 1 {
			t.Errorf("got %d usable blocks after the leases were released, want 1", got)
		}
	})
}

// A prefix larger than RAM is served from its head, even if its tail is resident.
func TestPrefixLongerThanRAM(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hashes := promptHashes(1, 100)
		cache.putOnDiskOnly(hashes[:50])
		out := cache.put(hashes[50:], 50, allParts, tier.CommitOptions{Durable: true})
		if !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Fatalf("put = %v, want all committed", out)
		}

		for range 2 {
			before := disk.Loads.Load()
			pinned := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: hashes})
			if pinned.UsableBlocks < ramPages-3 {
				t.Errorf("got %d usable blocks, want nearly the %d that fit in RAM; misses %+v",
					pinned.UsableBlocks, ramPages, pinned.Misses)
			}
			want := paging.MissRange{
				Block:  pinned.UsableBlocks,
				Count:  100 - pinned.UsableBlocks,
				Reason: paging.ReasonNoSpace,
			}
			if pinned.Misses[0] != want {
				t.Errorf("misses %+v, want %+v", pinned.Misses, want)
			}

			pinned.Release()
			if got := disk.Loads.Load() - before; got > int64(pinned.UsableBlocks) {
				t.Errorf("got %d loads for %d pages, want at most one per page", got, pinned.UsableBlocks)
			}
		}
	})
}

// A prefix larger than RAM is also served from its head if its tail is dirty. The tail is flushed
// before it is evicted.
func TestPrefixLongerThanRAMJustWritten(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 100)
		cache.putOnDiskOnly(hashes[:50])
		out := cache.put(hashes[50:], 50, allParts, tier.CommitOptions{})
		if !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Fatalf("put = %v, want all committed", out)
		}

		pinned := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: hashes})
		if pinned.UsableBlocks < ramPages-3 {
			t.Errorf("got %d usable blocks, want nearly the %d that fit in RAM; misses %+v",
				pinned.UsableBlocks, ramPages, pinned.Misses)
		}

		pinned.Release()
		if m := cache.Metrics(); m.EvictedLastCopies != 0 {
			t.Errorf("%d blocks were evicted before they were flushed, want 0", m.EvictedLastCopies)
		}
	})
}

// A prefix that fits is not shortened if flushing other blocks frees enough space.
func TestPrefixWaitsForWriteback(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 40)
		cache.putOnDiskOnly(hashes[:20])

		// Fill most of RAM with dirty blocks: another prompt, and the second half of this one.
		for _, write := range []struct {
			hashes []paging.BlockHash
			first  int
		}{{promptHashes(2, 35), 0}, {hashes[20:], 20}} {
			out := cache.put(write.hashes, write.first, allParts, tier.CommitOptions{})
			if !allOutcomesAre(out, paging.OutcomeCommitted) {
				t.Fatalf("put = %v, want all committed", out)
			}
		}

		pinned := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: hashes})
		if pinned.UsableBlocks != len(hashes) {
			t.Errorf("got %d usable blocks, want %d; misses %+v", pinned.UsableBlocks, len(hashes), pinned.Misses)
		}
		pinned.Release()
	})
}

// A failed disk read ends the prefix with the matching miss reason. The disk copy is dropped unless
// the error is transient.
func TestFailedLoads(t *testing.T) {
	for _, test := range []struct {
		err      error
		reason   paging.Reason
		copyKept bool
	}{
		{paging.ErrCorrupt, paging.ReasonCorrupt, false},
		{paging.ErrWrongPage, paging.ReasonWrongPage, false},
		{paging.ErrIO, paging.ReasonIO, false},
		{paging.ErrUnavailable, paging.ReasonIO, true},
	} {
		runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
			hashes := promptHashes(1, 10)
			cache.putOnDiskOnly(hashes)
			disk.SetLoad(func(_ context.Context, p storage.Page) error {
				if p.ID.Hash == hashes[6] {
					return test.err
				}
				return nil
			})

			pinned := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: hashes})
			if pinned.UsableBlocks != 6 ||
				pinned.Misses[0] != (paging.MissRange{Block: 6, Count: 1, Reason: test.reason}) {
				t.Errorf("%v: got %d usable blocks and misses %+v, want the prefix to end at block 6",
					test.err, pinned.UsableBlocks, pinned.Misses)
			}

			pinned.Release()

			// Once the disk works again, block 6 hits only if its copy was kept.
			disk.SetLoad(nil)
			want := 6
			if test.copyKept {
				want = 10
			}
			if got := cache.fetchPrefixLen(hashes); got != want {
				t.Errorf("%v: got %d usable blocks after the disk recovered, want %d", test.err, got, want)
			}

			m := cache.Metrics()
			failures := m.CorruptPages + m.WrongPages + m.LoadErrors
			copyDropped := m.DroppedCopies == 1
			if failures != 1 || copyDropped == test.copyKept {
				t.Errorf("%v: want one failed load, and a dropped copy unless it is transient; got %+v", test.err, m)
			}

			// The block can be written again only if its copy was dropped.
			out := cache.put(hashes[6:7], 6, allParts, tier.CommitOptions{})
			if (out[0] == paging.OutcomeCommitted) == test.copyKept {
				t.Errorf("%v: put = %v, want OutcomeCommitted only if the copy was dropped", test.err, out)
			}
		})
	}
}

// Committing a row again reports whether the bytes match, and keeps the first version.
func TestCommitTwice(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		hashes := promptHashes(1, 2)
		reservation, _, _, err := cache.Reserve(t.Context(),
			tier.ReserveRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(time.Minute)})
		if err != nil {
			t.Fatal(err)
		}

		rows := []tier.CommitRow{cache.commitRow(reservation, 0, hashes[0], paging.PartsOf(0))}
		commit := func(rows []tier.CommitRow) paging.Outcome {
			out, err := reservation.Commit(t.Context(), rows, tier.CommitOptions{})
			if err != nil {
				t.Fatal(err)
			}
			return out[0]
		}

		// Commit row 0 three times: twice with the same bytes, then with different ones.
		differentBytes := []tier.CommitRow{{Row: 0, Src: [][]byte{make([]byte, pageBytes)}}}
		wants := []paging.Outcome{paging.OutcomeCommitted, paging.OutcomeDuplicate, paging.OutcomeDuplicateDivergent}
		for i, want := range wants {
			if got := commit([][]tier.CommitRow{rows, rows, differentBytes}[i]); got != want {
				t.Errorf("commit %d: got %v, want %v", i, got, want)
			}
		}

		if got := cache.fetchPrefixLen(hashes); got != 1 { // the first commit's bytes are kept
			t.Errorf("got %d usable blocks, want 1", got)
		}

		// A second reservation finds block 0 stored and block 1 still reserved.
		_, out, wait, err := cache.Reserve(t.Context(), tier.ReserveRequest{
			Namespace: cache.nsID,
			Hashes:    append(promptHashes(1, 2), hashes...),
			Deadline:  time.Now().Add(time.Second),
		})
		want := slices.Repeat([]paging.Outcome{paging.OutcomeExists, paging.OutcomeInFlight}, 2)
		if err != nil || !slices.Equal(out, want) || wait != time.Minute {
			t.Errorf("second Reserve = %v, %v, %v; want Exists and InFlight with a retry in a minute", out, wait, err)
		}

		_, err = reservation.Commit(
			t.Context(),
			[]tier.CommitRow{{Row: 1, Src: [][]byte{make([]byte, 3)}}},
			tier.CommitOptions{},
		)
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("Commit of a page of the wrong length: got %v, want ErrInvalid", err)
		}

		// Abort is idempotent and makes block 1 writable again.
		reservation.Abort()
		reservation.Abort()
		out = cache.put([]paging.BlockHash{hashes[1], hashes[1]}, 1, allParts, tier.CommitOptions{})
		if !slices.Equal(out, []paging.Outcome{paging.OutcomeCommitted, paging.OutcomeRepeated}) {
			t.Errorf("put after the abort = %v, want OutcomeCommitted and OutcomeRepeated", out)
		}
	})
}

// At its deadline, a reservation frees its slots and rejects commits, even without a Tick.
func TestReservationExpires(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		hashes := promptHashes(1, ramPages)
		reserve := func() (*tier.Reservation, []paging.Outcome) {
			reservation, out, _, err := cache.Reserve(t.Context(),
				tier.ReserveRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(time.Minute)})
			if err != nil {
				t.Fatal(err)
			}
			return reservation, out
		}

		first, out := reserve()
		if !allOutcomesAre(out, paging.OutcomeReserved) {
			t.Fatalf("Reserve = %v, want all reserved", out)
		}
		if out := cache.putPrefix(promptHashes(2, 1)); out[0] != paging.OutcomeNoSpace {
			t.Errorf("put with all RAM reserved = %v, want OutcomeNoSpace", out)
		}

		// After the deadline, other writers get the space and the blocks, and the first writer's
		// commit fails.
		lateRow := cache.commitRow(first, 0, hashes[0], paging.PartsOf(0))
		time.Sleep(time.Minute)
		if out := cache.putPrefix(promptHashes(2, 1)); out[0] != paging.OutcomeCommitted {
			t.Errorf("put after the deadline = %v, want OutcomeCommitted", out)
		}

		second, out := reserve()
		if out[0] != paging.OutcomeReserved {
			t.Errorf("Reserve of the same blocks after the deadline = %v, want OutcomeReserved", out[:2])
		}
		out, err := first.Commit(t.Context(), []tier.CommitRow{lateRow}, tier.CommitOptions{})
		if err != nil || out[0] != paging.OutcomeExpired {
			t.Errorf("late Commit = %v, %v; want OutcomeExpired", out, err)
		}

		second.Abort()
		if m := cache.Metrics(); m.InFlightBytes != 0 || m.ExpiredReservations != 1 {
			t.Errorf("got %d bytes in flight and %d expired reservations, want 0 and 1",
				m.InFlightBytes, m.ExpiredReservations)
		}
	})
}

// Two writers can each store one part of a block. If the second part never arrives, the block is
// dropped after a minute.
func TestIncompleteBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, testNamespaces()["ranks"], mib, tier.Config{})

		// commit writes one part of a block, and declares that both parts are expected.
		commit := func(hash paging.BlockHash, part int) paging.Outcome {
			parts := paging.PartsOf(part)
			reservation, out, _, err := cache.Reserve(t.Context(), tier.ReserveRequest{
				Namespace:     cache.nsID,
				Hashes:        []paging.BlockHash{hash},
				Parts:         parts,
				ExpectedParts: paging.PartsOf(0, 1),
				Deadline:      time.Now().Add(time.Minute),
			})
			if err != nil || reservation == nil {
				t.Fatalf("reserve part %d: %v, %v", part, out, err)
			}
			defer reservation.Abort()

			got, err := reservation.Commit(
				t.Context(),
				[]tier.CommitRow{cache.commitRow(reservation, 0, hash, parts)},
				tier.CommitOptions{},
			)
			if err != nil {
				t.Fatal(err)
			}
			return got[0]
		}

		// Both blocks get part 0, but only the first gets part 1.
		hashes := promptHashes(1, 2)
		commit(hashes[0], 0)
		commit(hashes[1], 0)
		time.Sleep(30 * time.Second)
		commit(hashes[0], 1)
		cache.Tick()
		if got := cache.fetchPrefixLen(hashes); got != 1 {
			t.Errorf("got %d usable blocks after completing the first block, want 1", got)
		}

		// Part 0 of the incomplete block is readable until the timeout drops the block.
		got := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, Parts: paging.PartsOf(0)})
		if got.UsableBlocks != 2 {
			t.Errorf("got %d usable blocks for part 0 alone, want 2", got.UsableBlocks)
		} else {
			time.Sleep(31 * time.Second)
			cache.Tick()
			cache.Tick()                   // the second Tick must not count the block again
			cache.verifyPages(got, hashes) // dropped, but leased
			got.Release()
		}

		if m := cache.Metrics(); m.IncompleteBlocks != 1 || m.Blocks != 1 || m.PartialBlocks != 0 {
			t.Errorf("got %d incomplete blocks dropped and %d blocks left, want 1 of each",
				m.IncompleteBlocks, m.Blocks)
		}
	})
}

// Drop hides blocks at once, but a leased block keeps its slot until the lease is released.
func TestDrop(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 3)
		cache.putDurable(hashes)
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes[:1]})
		out, err := cache.Drop(cache.nsID, promptHashes(1, 4))
		want := []paging.ItemOutcome{paging.ItemDeferred, paging.ItemAccepted, paging.ItemAccepted, paging.ItemMissing}
		if err != nil || !slices.Equal(out, want) {
			t.Errorf("Drop = %v, %v; want %v", out, err, want)
		}

		if got := cache.fetchPrefixLen(hashes); got != 0 {
			t.Errorf("got %d usable blocks after the drop, want 0", got)
		}
		if out := cache.putPrefix(hashes); !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Errorf("rewriting a dropped block that is still leased: got %v, want all committed", out)
		}

		cache.verifyPages(pinned, hashes)
		if !pinned.Release() {
			t.Error("the leased slot was reused")
		}
		if m := cache.Metrics(); m.Blocks != 3 {
			t.Errorf("got %d blocks, want 3", m.Blocks)
		}
	})
}

// Engines write window pages and recurrent states only for some blocks. The others must not time out.
func TestBlockWithoutWindowPagesIsComplete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, testNamespaces()["hybrid"], mib, tier.Config{})
		hashes, full := promptHashes(1, 1), paging.PartsOf(0)
		reservation, _, _, err := cache.Reserve(t.Context(), tier.ReserveRequest{
			Namespace:     cache.nsID,
			Hashes:        hashes,
			Parts:         full,
			ExpectedParts: paging.PartsOf(0, 1, 2),
			Deadline:      time.Now().Add(time.Minute),
		})
		if err != nil {
			t.Fatal(err)
		}

		rows := []tier.CommitRow{cache.commitRow(reservation, 0, hashes[0], full)}
		if _, err := reservation.Commit(t.Context(), rows, tier.CommitOptions{}); err != nil {
			t.Fatal(err)
		}
		reservation.Abort()

		time.Sleep(2 * time.Minute)
		cache.Tick()
		if m := cache.Metrics(); m.IncompleteBlocks != 0 || m.Blocks != 1 {
			t.Errorf("got %d incomplete blocks dropped and %d left, want 0 and 1", m.IncompleteBlocks, m.Blocks)
		}
	})
}

// Demote never discards the only copy of a page, even in an incomplete block.
func TestDemoteOfIncompleteBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(4 * mib)
		defer disk.Close()

		cache := openCache(t, testNamespaces()["ranks"], mib, tier.Config{}, disk)
		hashes := promptHashes(1, 1)
		reservation, _, _, err := cache.Reserve(t.Context(), tier.ReserveRequest{
			Namespace:     cache.nsID,
			Hashes:        hashes,
			Parts:         paging.PartsOf(0),
			ExpectedParts: paging.PartsOf(0, 1),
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
		out, err := cache.Demote(cache.nsID, hashes, paging.TierRAM)
		requireItemOutcomes(t, out, err, paging.ItemDeferred)
		synctest.Wait()
		inRAM, onDisk := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hashes[0]})
		if !inRAM.IsEmpty() || onDisk != paging.PartsOf(0) {
			t.Errorf("got parts %v in RAM and %v on disk, want part 0 on disk only", inRAM, onDisk)
		}
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, Parts: paging.PartsOf(0)})
		if pinned.UsableBlocks != 1 {
			t.Errorf("got %d usable blocks, want 1", pinned.UsableBlocks)
		} else {
			pinned.Release()
		}
	})
}

// One TP rank's parts survive while another TP rank is still writing, even if RAM is full and write-back
// lags.
func TestTPRanksThatWriteMoreThanRAMHolds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := newFakeDisk(4 * mib)
		defer disk.Close()

		disk.SetStore(func(context.Context, []storage.Page) error { time.Sleep(time.Second); return nil })
		cache := openCache(t, testNamespaces()["ranks"], mib, tier.Config{}, disk)
		hashes := promptHashes(1, ramPages+20)
		for rank := range 2 {
			parts := paging.PartsOf(rank)
			reservation, _, _, err := cache.Reserve(t.Context(), tier.ReserveRequest{
				Namespace:     cache.nsID,
				Hashes:        hashes,
				Parts:         parts,
				ExpectedParts: paging.PartsOf(0, 1),
				Deadline:      time.Now().Add(time.Minute),
			})
			if err != nil {
				t.Fatal(err)
			}

			var rows []tier.CommitRow
			for i := range hashes {
				rows = append(rows, cache.commitRow(reservation, i, hashes[i], parts))
			}

			out, err := reservation.Commit(t.Context(), rows, tier.CommitOptions{})
			if err != nil || !allOutcomesAre(out, paging.OutcomeCommitted) {
				t.Fatalf("Commit of rank %d = %v, %v; want all committed", rank, out, err)
			}
			reservation.Abort()
		}

		p, err := cache.Lookup(tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes})
		if err != nil || p.UsableBlocks != len(hashes) {
			t.Errorf("%d of %d blocks that both ranks stored are usable, %v", p.UsableBlocks, len(hashes), err)
		}
	})
}

// A set-mode fetch of more blocks than RAM holds returns as many as fit.
func TestSetLongerThanRAM(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 100)
		cache.putOnDiskOnly(hashes[:50])
		cache.putOnDiskOnly(promptHashesFrom(1, 50, 50))

		// Request one unknown block, followed by the 100 stored ones.
		pinned := cache.fetch(timeoutContext(t, time.Second),
			tier.FetchRequest{Hashes: append([]paging.BlockHash{{1}}, hashes...), Mode: tier.ModeSet})
		if pinned.UsableBlocks < ramPages-3 || pinned.UsableBlocks > ramPages || len(pinned.Tiers) != 101 {
			t.Errorf("got %d usable blocks, want nearly %d; got %d rows, want 101",
				pinned.UsableBlocks, ramPages, len(pinned.Tiers))
		}

		if pinned.Misses[0] != (paging.MissRange{Block: 0, Count: 1, Reason: paging.ReasonNotFound}) ||
			pinned.Misses[1].Reason != paging.ReasonNoSpace {
			t.Errorf("got misses %+v, want ReasonNotFound for row 0 and then ReasonNoSpace", pinned.Misses)
		}
		pinned.Release()
	})
}

// Hung reads must not block other reads.
func TestHungReadsDoNotBlockOthers(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hung := promptHashes(1, 20)
		healthy := promptHashes(2, 1)
		cache.putOnDiskOnly(hung)
		cache.putOnDiskOnly(healthy)

		// Only reads of the first prompt hang.
		diskRecovered := make(chan struct{})
		disk.SetLoad(func(_ context.Context, p storage.Page) error {
			if blockNumber(p.ID.Hash)>>32 != blockNumber(hung[0])>>32 {
				return nil
			}
			<-diskRecovered
			return nil
		})

		countUsable := func(hashes []paging.BlockHash) int {
			pinned := cache.fetch(timeoutContext(t, 2*time.Second), tier.FetchRequest{Hashes: hashes})
			defer pinned.Release()
			return pinned.UsableBlocks
		}

		if n := countUsable(hung); n != 0 {
			t.Errorf("got %d usable blocks although their reads hang, want 0", n)
		}

		time.Sleep(time.Minute)
		if n := countUsable(healthy); n != 1 {
			t.Error("a healthy block was not loaded while other reads hang")
		}

		close(diskRecovered)
		if n := countUsable(hung); n != len(hung) {
			t.Errorf("read %d of %d blocks after the disk recovered", n, len(hung))
		}
	})
}

// abortingReader aborts its reservation and then fails.
type abortingReader struct{ reservation **tier.Reservation }

func (r abortingReader) ReadAt([]byte, int64) (int, error) {
	(*r.reservation).Abort()
	return 0, errors.New("injected failure")
}

// If a reservation is aborted while Commit is copying a row, and the copy then fails, the row's
// slots are still freed.
func TestReservationEndsWhileARowFails(t *testing.T) {
	cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{})
	reservation, _, _, err := cache.Reserve(t.Context(),
		tier.ReserveRequest{Namespace: cache.nsID, Hashes: promptHashes(1, 2), Deadline: time.Now().Add(time.Minute)})
	if err != nil {
		t.Fatal(err)
	}

	out, err := reservation.Commit(
		t.Context(),
		[]tier.CommitRow{{Row: 0, From: []io.ReaderAt{abortingReader{&reservation}}}},
		tier.CommitOptions{},
	)
	if err != nil || out[0] != paging.OutcomeNotReached {
		t.Errorf("Commit = %v, %v; want OutcomeNotReached", out, err)
	}

	if n := cache.ram.Usage().Pages; n != 0 {
		t.Errorf("%d slots are still reserved", n)
	}
	if out := cache.putPrefix(promptHashes(1, 2)); !allOutcomesAre(out, paging.OutcomeCommitted) {
		t.Errorf("rewriting the blocks: got %v, want all committed", out)
	}
}

// The cost of a Fetch must not depend on its position in the chain.
func TestFetchAtLargePosition(t *testing.T) {
	ns := singlePartNamespace(4096)
	ns.Layout.Parts = append(ns.Layout.Parts,
		paging.Part{Name: "window", PageBytes: 4096, BlocksPerPage: 1, LastBlocks: 2})
	cache := openCache(t, ns, mib, tier.Config{})
	hashes := promptHashes(1, 4)
	first := 1<<30 - 4
	if out := cache.put(hashes, first, allParts, tier.CommitOptions{}); !allOutcomesAre(out, paging.OutcomeCommitted) {
		t.Fatalf("put = %v, want all committed", out)
	}

	// Work proportional to the position would take seconds per call and time the test out.
	for range 10_000 {
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, FirstBlock: first})
		if pinned.UsableBlocks != 4 {
			t.Fatalf("got %d of 4 blocks", pinned.UsableBlocks)
		}
		pinned.Release()
	}
}
