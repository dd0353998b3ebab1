package tier_test

import (
	"context"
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

const (
	normalDiskSpeed = 256 * mib
	engineTimeout   = 2 * time.Second
)

// runWithDisks runs a test in fake time on a node with equally fast disks, and calls Tick meanwhile.
func runWithDisks(t *testing.T, count int, test func(t *testing.T, cache *testCache, disks []*tiertest.Faulty)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		var disks []*tiertest.Faulty
		var drivers []storage.Durable
		for range count {
			// Pages go to the least busy disk. If writes took no time, goroutine scheduling would place them.
			disk := limitWrites(limitReads(newFakeDisk(64*mib), normalDiskSpeed), normalDiskSpeed)
			t.Cleanup(func() { disk.Close() })
			disks, drivers = append(disks, disk), append(drivers, disk)
		}

		cache := openCache(t, singlePartNamespace(pageBytes), 16*mib, tier.Config{}, drivers...)
		cache.tickUntilEnd()
		test(t, cache, disks)
	})
}

// tickUntilEnd calls Tick in the background until the test ends.
func (cache *testCache) tickUntilEnd() {
	var ticks sync.WaitGroup
	ticks.Go(func() {
		for cache.t.Context().Err() == nil {
			cache.Tick()
			time.Sleep(250 * time.Millisecond)
		}
	})
	cache.t.Cleanup(ticks.Wait)
}

// fetchWithin fetches a prompt as an engine would, and returns the hits and the reason of the first miss.
func (cache *testCache) fetchWithin(hashes []paging.BlockHash) (hits int, reason paging.Reason) {
	ctx, cancel := context.WithTimeout(cache.t.Context(), engineTimeout)
	defer cancel()

	pinned := cache.fetch(ctx, tier.FetchRequest{Hashes: hashes})
	defer pinned.Release()
	if len(pinned.Misses) > 0 {
		reason = pinned.Misses[0].Reason
	}
	return pinned.UsableBlocks, reason
}

// serveFor plays an engine that fetches eight prompts in turn, and stores the blocks that a lookup does
// not find. Nothing stays in RAM. It returns the hit rate of the last round.
func (cache *testCache) serveFor(d time.Duration) (hitRate float64) {
	const prompts, blocks = 8, 128
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second) {
		hitRate = 0
		for id := range prompts {
			hashes := promptHashes(id, blocks)
			hits, _ := cache.fetchWithin(hashes)
			hitRate += float64(hits) / (prompts * blocks)

			found, err := cache.Lookup(tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes})
			if err != nil {
				cache.t.Fatal(err)
			}
			if first := found.UsableBlocks; first < blocks {
				cache.put(hashes[first:], first, allParts, tier.CommitOptions{Durable: true})
			}
			if _, err := cache.Demote(cache.nsID, hashes, paging.TierRAM); err != nil {
				cache.t.Fatal(err)
			}
		}
	}
	return hitRate
}

// slowDisks returns the numbers of the disks that are reported as too slow.
func (cache *testCache) slowDisks() (slow []int) {
	for i, d := range cache.Disks() {
		if d.SpeedProblem != "" {
			slow = append(slow, i)
		}
	}
	return slow
}

func TestSlowDiskIsNoWorseThanADeadOne(t *testing.T) {
	slowDown := func(d *tiertest.Faulty) func() {
		limitReads(d, 128*kib)
		return func() {}
	}
	hang := func(d *tiertest.Faulty) func() {
		_, resume := hangReads(d)
		return sync.OnceFunc(resume)
	}
	for name, inject := range map[string]func(*tiertest.Faulty) (resume func()){"slow": slowDown, "hung": hang} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runWithDisks(t, 4, func(t *testing.T, cache *testCache, disks []*tiertest.Faulty) {
				untouched := promptHashes(100, 128)
				cache.putOnDiskOnly(untouched)
				if rate := cache.serveFor(3 * time.Second); rate != 1 || cache.slowDisks() != nil {
					t.Fatalf("without a fault: hit rate %.2f, slow disks %v", rate, cache.slowDisks())
				}

				resume := inject(disks[1])
				defer resume()
				if rate := cache.serveFor(20 * time.Second); rate != 1 || !slices.Equal(cache.slowDisks(), []int{1}) {
					t.Errorf("with the fault: hit rate %.2f, slow disks %v; want 1 and disk 1", rate, cache.slowDisks())
				}
				if _, reason := cache.fetchWithin(untouched); reason != paging.ReasonTooSlow {
					t.Errorf("a block on the slow disk misses as %v, want too slow", reason)
				}

				// The disk returns with the pages that were not written again, and gets new ones.
				resume()
				limitReads(disks[1], normalDiskSpeed)
				time.Sleep(20 * time.Second)
				stores := disks[1].Stores.Load()
				cache.putOnDiskOnly(promptHashes(101, 128))
				hits, _ := cache.fetchWithin(untouched)
				if hits != len(untouched) || cache.slowDisks() != nil || disks[1].Stores.Load() == stores {
					t.Errorf("after the repair: %d hits, slow disks %v, %d stores",
						hits, cache.slowDisks(), disks[1].Stores.Load()-stores)
				}
			})
		})
	}
}

func TestEquallySlowDisksStayInUse(t *testing.T) {
	t.Parallel()
	runWithDisks(t, 4, func(t *testing.T, cache *testCache, disks []*tiertest.Faulty) {
		cache.serveFor(3 * time.Second)

		// Placement varies from run to run, so any one disk must be able to serve a whole prompt in time.
		for _, d := range disks {
			limitReads(d, 2*mib)
		}
		for range 5 {
			if rate := cache.serveFor(time.Second); rate != 1 || cache.slowDisks() != nil {
				t.Fatalf("hit rate %.2f, slow disks %v; want 1 and none", rate, cache.slowDisks())
			}
		}
	})
}

// Pages that an engine has changed in RAM fail their checksums when they are read back from a healthy disk.
func TestCorruptPagesDoNotExcludeTheirDisk(t *testing.T) {
	t.Parallel()
	runWithDisks(t, 4, func(t *testing.T, cache *testCache, disks []*tiertest.Faulty) {
		const bytesPerSecond = 4 * pageBytes // only reads that take long count against a disk
		for _, d := range disks[1:] {
			limitReads(d, bytesPerSecond)
		}
		equallyFast := &throttle{bytesPerSecond: bytesPerSecond}
		disks[0].SetLoad(func(ctx context.Context, p storage.Page) error {
			if err := equallyFast.wait(ctx, p); err != nil || p.Checksum == 0 { // a probe has no checksum
				return err
			}
			return paging.ErrCorrupt
		})

		for prompt := range 200 {
			cache.putOnDiskOnly(promptHashes(prompt, 1))
			if cache.fetchWithin(promptHashes(prompt, 1)); cache.slowDisks() != nil {
				t.Fatalf("slow disks %v, want none", cache.slowDisks())
			}
		}
	})
}

// The only disk hangs under one fetch. It must be reported, later fetches must not wait for it, and the
// hung reads must neither keep an engine from storing those blocks nor change them when they end.
func TestHungDiskIsReported(t *testing.T) {
	t.Parallel()
	runWithDisks(t, 1, func(t *testing.T, cache *testCache, disks []*tiertest.Faulty) {
		hashes := promptHashes(1, 4)
		cache.putOnDiskOnly(hashes)
		_, resume := hangReads(disks[0])
		resume = sync.OnceFunc(resume)
		defer resume()

		cache.fetchWithin(hashes)
		time.Sleep(4 * time.Second)
		if _, reason := cache.fetchWithin(hashes); reason != paging.ReasonTooSlow || cache.slowDisks() == nil {
			t.Fatalf("got %v and slow disks %v, want too slow and disk 0", reason, cache.slowDisks())
		}

		// The engine computes other bytes for the first block, and leases them.
		recomputed := cache.expectedPage(hashes[0], 0)
		recomputed[100] ^= 1
		reservation, outcomes, _, err := cache.Reserve(t.Context(),
			tier.ReserveRequest{Namespace: cache.nsID, Hashes: hashes[:1], Deadline: time.Now().Add(time.Minute)})
		if err != nil || reservation == nil {
			t.Fatalf("Reserve: got %v, %v; want a reservation", outcomes, err)
		}
		defer reservation.Abort()
		if _, err := reservation.Commit(
			t.Context(),
			[]tier.CommitRow{{Src: [][]byte{recomputed}}},
			tier.CommitOptions{},
		); err != nil {
			t.Fatal(err)
		}
		leased, err := cache.Fetch(t.Context(), tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes[:1]})
		if err != nil || leased.UsableBlocks != 1 {
			t.Fatalf("Fetch: %v", err)
		}
		defer leased.Release()

		// A leased page is not written again, although its disk is still excluded.
		if out := cache.putPrefix(hashes[:1]); !allOutcomesAre(out, paging.OutcomeExists) {
			t.Errorf("put of a leased block: got %v, want exists", out)
		}

		resume()
		time.Sleep(time.Second)
		if !slices.Equal(leased.Page(0, 0), recomputed) || cache.slowDisks() != nil {
			t.Errorf("the leased page has changed, or disks %v are still slow", cache.slowDisks())
		}
	})
}

func TestOneHungReadDoesNotExcludeItsDisk(t *testing.T) {
	t.Parallel()
	runWithDisks(t, 2, func(t *testing.T, cache *testCache, disks []*tiertest.Faulty) {
		hashes := promptHashes(1, 1)
		cache.putOnDiskOnly(hashes)
		resumed := make(chan struct{})
		defer time.Sleep(time.Second)
		defer close(resumed)
		for _, d := range disks {
			d.SetLoad(func(_ context.Context, p storage.Page) error {
				if p.ID.Hash == hashes[0] {
					<-resumed
				}
				return nil
			})
		}

		cache.fetchWithin(hashes)
		for range 100 {
			if time.Sleep(250 * time.Millisecond); cache.slowDisks() != nil {
				t.Fatal("a disk with one bad sector is reported as slow")
			}
		}
	})
}

// The only disk has no equals and is never excluded for being slow.
func TestOverdueDiskPagesComeFromAPeer(t *testing.T) {
	t.Parallel()
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 16)
		cache.putOnDiskOnly(hashes)
		peer.putPrefix(hashes)
		limitReads(cache.disk, 16*kib)

		if hits, reason := cache.fetchWithin(hashes); hits != len(hashes) {
			t.Errorf("got %d hits and then %v, want %d", hits, reason, len(hashes))
		}
		time.Sleep(time.Minute) // the abandoned reads return their slots
	})
}
