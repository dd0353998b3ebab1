package tier_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/storage"
)

// These tests cover the admission and the order of loads, in fake time. A hit has hitBlocks blocks on two ranks, and
// the disk delivers one hit per second.
const (
	hitBlocks    = 32
	hitRanks     = 2
	hitPageBytes = 32 * kib
	hitBytes     = hitBlocks * hitRanks * hitPageBytes
)

func hitNamespace(tenant string) *paging.Namespace {
	ns := singlePartNamespace(hitPageBytes)
	ns.Tenant = tenant
	ns.Layout.Parts = slices.Repeat(ns.Layout.Parts, hitRanks)
	for i := range ns.Layout.Parts {
		ns.Layout.Parts[i].Name = fmt.Sprint("rank", i)
	}
	return ns
}

// withHitsOnDisk runs a test on a cache whose disk has the prompts 1 to hits.
func withHitsOnDisk(t *testing.T, hits int, ramBytes int64, test func(t *testing.T, cache *testCache)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		disk := limitReads(newFakeDisk(256*mib), hitBytes)
		cfg := tier.Config{Disks: []tier.Disk{{BudgetBytes: 256 * mib, ReadDepth: 1}}}
		cache := openCache(t, hitNamespace("a"), ramBytes, cfg, disk)
		cache.disk = disk
		for id := 1; id <= hits; id++ {
			cache.putAndDemote(promptHashes(id, hitBlocks))
		}
		cache.tickUntilEnd()
		test(t, cache)
	})
}

// dueIn returns the load of a prompt.
func dueIn(prompt int, d time.Duration) tier.Load {
	return tier.Load{ID: uint64(prompt), Due: time.Now().Add(d)}
}

// load reads a prompt as an engine does, chunk by chunk on each rank, and returns the blocks that all ranks got.
func (cache *testCache) load(prompt int, load tier.Load) int {
	var ranks sync.WaitGroup
	hashes, got := promptHashes(prompt, hitBlocks), make([]int, hitRanks)
	for rank := range got {
		ranks.Go(func() {
			for got[rank] < len(hashes) {
				chunk, _ := cache.timedFetch(5*time.Minute, tier.FetchRequest{
					Hashes: hashes[got[rank]:], FirstBlock: got[rank], Parts: paging.PartsOf(rank),
					Chunked: true, Load: load,
				})
				if chunk.UsableBlocks == 0 {
					return
				}
				got[rank] += chunk.UsableBlocks
			}
		})
	}
	ranks.Wait()
	return slices.Min(got)
}

// startLoads starts the loads of the prompts first to last, which are due in that order and must succeed.
func (cache *testCache) startLoads(first, last int, firstDue time.Duration) *sync.WaitGroup {
	var loads sync.WaitGroup
	for id := first; id <= last; id++ {
		loads.Go(func() {
			if got := cache.load(id, dueIn(id, firstDue+time.Duration(id))); got != hitBlocks {
				cache.t.Errorf("load %d got %d of %d blocks", id, got, hitBlocks)
			}
		})
		synctest.Wait()
	}
	return &loads
}

// hitsRead returns how much the disk has delivered, in hits.
func (cache *testCache) hitsRead() float64 { return float64(cache.Metrics().LoadedBytes) / hitBytes }

func (cache *testCache) admit(prompt int, load tier.Load, maxWait time.Duration) tier.LoadDecision {
	cache.t.Helper()
	if cache.write.Engine == 0 {
		cache.write.Engine = cache.AddEngine()
	}
	decision, err := cache.AdmitLoad(cache.t.Context(), tier.FetchRequest{
		Namespace: cache.nsID, Hashes: promptHashes(prompt, hitBlocks), Load: load, Engine: cache.write.Engine,
	}, maxWait)
	if err != nil {
		cache.t.Fatal(err)
	}
	return decision
}

// hitsUntil returns the forecast for a prompt in hits, rounded. It admits nothing.
func (cache *testCache) hitsUntil(prompt int, due time.Duration) int {
	load := tier.Load{ID: 1000, Due: time.Now().Add(due)}
	cache.EndLoad(cache.ns.Tenant, load.ID)
	return int(cache.admit(prompt, load, 0).Forecast.Round(time.Second).Seconds())
}

func TestLoadsFinishInOrder(t *testing.T) {
	withHitsOnDisk(t, 6, 128*mib, func(t *testing.T, cache *testCache) {
		var loads sync.WaitGroup
		defer loads.Wait()
		for id := 6; id >= 1; id-- { // the last to arrive is due first
			loads.Go(func() {
				got := cache.load(id, dueIn(id, time.Duration(id)*time.Second))
				if read := cache.hitsRead(); got != hitBlocks || read > float64(id)+0.6 {
					t.Errorf("load %d got %d blocks after the disk had read %.1f hits", id, got, read)
				}
			})
			synctest.Wait()
		}
	})
}

func TestEngineCopiesWhileItsPrefetchReads(t *testing.T) {
	for name, test := range map[string]struct {
		prefetched tier.Load
		firstChunk int
	}{
		"the load's own prefetch": {tier.Load{ID: 1}, hitBlocks / 8},
		"another load's prefetch": {tier.Load{ID: 2, Due: time.Unix(1<<40, 0)}, hitBlocks},
	} {
		t.Run(name, func(t *testing.T) {
			withHitsOnDisk(t, 2, 128*mib, func(t *testing.T, cache *testCache) {
				prefetch, err := cache.Prefetch(tier.PrefetchRequest{
					Namespace: cache.nsID, Hashes: promptHashes(int(test.prefetched.ID), hitBlocks),
					Load: test.prefetched, Deadline: time.Now().Add(time.Minute),
				})
				if err != nil {
					t.Fatal(err)
				}
				defer prefetch.Cancel()

				load := tier.Load{ID: 1}
				request := tier.FetchRequest{Hashes: promptHashes(1, hitBlocks), Chunked: true, Load: load}
				if chunk, _ := cache.timedFetch(time.Minute, request); chunk.UsableBlocks != test.firstChunk {
					t.Errorf("the first chunk has %d blocks, want %d", chunk.UsableBlocks, test.firstChunk)
				}
				if got := cache.load(1, load); got != hitBlocks {
					t.Errorf("the load got %d of %d blocks", got, hitBlocks)
				}
			})
		})
	}
}

func TestFetchWithoutALoadKeepsItsTurns(t *testing.T) {
	withHitsOnDisk(t, 4, 128*mib, func(t *testing.T, cache *testCache) {
		defer cache.startLoads(1, 3, -time.Hour).Wait()
		cache.fetchPrefixLen(promptHashes(4, 2))
		if read := cache.hitsRead(); read > 2.2 {
			t.Errorf("the fetch waited for %.1f hits, want one round of turns", read)
		}
	})
}

func TestForecastCountsTheEarlierLoads(t *testing.T) {
	withHitsOnDisk(t, 6, 128*mib, func(t *testing.T, cache *testCache) {
		expect := func(what string, prompt int, due time.Duration, want int) {
			t.Helper()
			if got := cache.hitsUntil(prompt, due); got != want {
				t.Errorf("%s: the forecast is %d hits, want %d", what, got, want)
			}
		}

		expect("before the first read", 5, time.Hour, 0)
		cache.load(6, tier.Load{})
		expect("in RAM", 6, time.Hour, 0)
		expect("idle", 5, time.Hour, 1)

		// Nothing has been fetched yet, but each decision counts those before it.
		for id := 1; id <= 5; id++ {
			if got := cache.admit(id, dueIn(id, time.Minute), 3500*time.Millisecond); got.Declined != (id > 3) {
				t.Errorf("load %d of the burst: got %+v", id, got)
			}
		}
		expect("behind the burst", 5, time.Hour, 4)
		expect("before the burst", 5, 0, 1)
		expect("with the blocks of an earlier load", 2, time.Hour, 3)

		cache.load(1, dueIn(1, time.Minute))
		expect("after a load has been read", 5, time.Hour, 3)
		cache.EndLoad("another tenant", 3)
		cache.EndLoad(cache.ns.Tenant, 2)
		expect("after an abort", 5, time.Hour, 2)

		otherEngine := *cache
		otherEngine.write.Engine = cache.AddEngine()
		for _, want := range []int{2, 1} { // nothing reads for the remaining load
			if got := otherEngine.hitsUntil(5, time.Hour); got != want {
				t.Errorf("another engine's forecast is %d hits, want %d", got, want)
			}
			time.Sleep(3 * time.Second)
		}
		expect("behind the engine's own paused load", 5, time.Hour, 2)

		cache.RemoveEngine(cache.write.Engine)
		cache.Tick()
		expect("after the engine has gone", 5, time.Hour, 1)

		time.Sleep(2 * time.Minute)
		expect("after the rate has expired", 5, time.Hour, 0)
	})
}

func TestDeclinedLoadsMeasureTheirSource(t *testing.T) {
	withHitsOnDisk(t, 2, 128*mib, func(t *testing.T, cache *testCache) {
		limitReads(cache.disk, hitBytes/4)
		cache.load(2, tier.Load{})
		isDeclined := func() bool {
			time.Sleep(20 * time.Second)
			cache.demoteFromRAM(promptHashes(1, hitBlocks))
			return cache.admit(1, dueIn(1, 0), 2*time.Second).Declined
		}

		// The rate would expire after three rounds.
		for round := range 6 {
			if !isDeclined() {
				t.Fatalf("round %d: a load from the slow disk was admitted", round)
			}
		}
		if read := cache.hitsRead(); read > 1.6 {
			t.Errorf("the declined loads read %.1f hits", read-1)
		}

		limitReads(cache.disk, 4*hitBytes)
		isDeclined()
		if isDeclined() {
			t.Error("the second load after the disk's recovery was declined")
		}
	})
}

func TestFirstLargeHitTriesTheDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const bytes = hitBlocks * 2 * mib
		disk := newFakeDisk(2 * bytes)
		cache := openCache(t, singlePartNamespace(2*mib), 2*bytes, tier.Config{}, disk)
		cache.putAndDemote(promptHashes(1, hitBlocks))

		for _, seconds := range []int64{1, 16} { // that the disk needs for the hit
			limitReads(disk, bytes/seconds)
			before := disk.Loads.Load()
			got := cache.admit(1, dueIn(1, 0), 2*time.Second)
			if pages := disk.Loads.Load() - before; got.Declined != (seconds > 2) || pages > 3 {
				t.Errorf("with a load of %d s: got %+v after reading %d pages", seconds, got, pages)
			}
			time.Sleep(2 * time.Minute)
			cache.demoteFromRAM(promptHashes(1, hitBlocks))
		}
	})
}

func TestFailedTrialDecidesTheRestOfABurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const hits, bytes = 3, hitBlocks * 2 * mib
		disk := newFakeDisk(2 * hits * bytes)
		cache := openCache(t, singlePartNamespace(2*mib), 2*bytes, tier.Config{}, disk)
		for id := 1; id <= hits; id++ {
			cache.putAndDemote(promptHashes(id, hitBlocks))
		}

		limitReads(disk, bytes/16)
		for id := 1; id < hits; id++ {
			if got := cache.admit(id, dueIn(id, 0), 2*time.Second); !got.Declined {
				t.Errorf("hit %d: got %+v, want it declined", id, got)
			}
		}

		limitReads(disk, bytes)
		time.Sleep(2 * time.Minute) // the trial's reads are samples of the rate too
		if got := cache.admit(hits, dueIn(hits, 0), 2*time.Second); got.Declined {
			t.Errorf("after the disk's recovery: got %+v", got)
		}
	})
}

func TestLightTrafficDoesNotKeepAStaleRate(t *testing.T) {
	withHitsOnDisk(t, 2, 128*mib, func(t *testing.T, cache *testCache) {
		limitReads(cache.disk, hitBytes/8)
		cache.load(2, tier.Load{})

		limitReads(cache.disk, 4*hitBytes)
		for range 15 {
			time.Sleep(4 * time.Second)
			cache.demoteFromRAM(promptHashes(2, 2))
			cache.fetchPrefixLen(promptHashes(2, 2))
		}
		if hits := cache.hitsUntil(1, 0); hits != 0 {
			t.Errorf("a minute after the disk's recovery, the forecast is %d hits", hits)
		}
	})
}

func TestDeclinedLoadKeepsItsResidentBlocks(t *testing.T) {
	withHitsOnDisk(t, 2, 128*mib, func(t *testing.T, cache *testCache) {
		hashes := promptHashes(1, hitBlocks)
		limitReads(cache.disk, hitBytes/8)
		cache.load(2, tier.Load{})

		cache.fetchPrefixLen(hashes[:4])
		if got := cache.admit(1, dueIn(1, 0), time.Second); !got.Declined || got.Blocks != 4 {
			t.Errorf("with 4 blocks in RAM: got %+v", got)
		}
	})
}

func TestEndedLoadFreesItsPlace(t *testing.T) {
	withHitsOnDisk(t, 3, 128*mib, func(t *testing.T, cache *testCache) {
		loads := cache.startLoads(1, 1, 0)
		cache.EndLoad(cache.ns.Tenant, 3) // before its fetches arrive
		for id := 2; id <= 3; id++ {
			loads.Go(func() { cache.load(id, dueIn(id, time.Minute)) })
		}
		synctest.Wait()
		cache.EndLoad(cache.ns.Tenant, 2)

		loads.Wait()
		if read := cache.hitsRead(); read != 1 {
			t.Errorf("the disk read %.2f hits, want only the one that was not ended", read)
		}
	})
}

// The queue is twice as large as the RAM, and lasts for much longer than any timeout.
func TestWaitingLoadsLeaveRoomForSaves(t *testing.T) {
	withHitsOnDisk(t, 16, 16*mib, func(t *testing.T, cache *testCache) {
		limitReads(cache.disk, hitBytes/4)
		defer cache.startLoads(1, 16, 0).Wait()
		for range 60 {
			if held := cache.Metrics().InFlightBytes; held > 6*mib {
				t.Fatalf("the waiting loads hold %d of %d bytes", held, 16*mib)
			}
			time.Sleep(time.Second)
		}
	})
}

func TestStalledLoadsDelayNoOtherSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const stalled = 16
		peer := &fakePeer{testCache: openCache(t, hitNamespace("a"), 64*mib, tier.Config{})}
		cache := openCache(t, hitNamespace("a"), 16*mib, tier.Config{Peers: peer}, newFakeDisk(128*mib))
		for id := 1; id <= stalled; id++ {
			peer.putPrefix(promptHashes(id, hitBlocks))
		}
		cache.putAndDemote(promptHashes(100, hitBlocks))

		resumed := make(chan struct{})
		peer.beforeRead = func(context.Context, tier.RemotePage) error {
			<-resumed
			return nil
		}
		defer cache.startLoads(1, stalled, 0).Wait()
		defer close(resumed)

		onDisk := cache.startLoads(100, 100, time.Hour)
		t.Cleanup(onDisk.Wait)
		if read := cache.hitsRead(); read != 1 {
			t.Errorf("the idle disk has read %.2f of the hit", read)
		}
	})
}

func TestHungReadsFailALoad(t *testing.T) {
	for name, hangs := range map[string]func(storage.Page) bool{
		"disk":   func(storage.Page) bool { return true },
		"sector": func(p storage.Page) bool { return p.Bytes == hitPageBytes }, // the probes succeed
	} {
		t.Run(name, func(t *testing.T) {
			withHitsOnDisk(t, 1, 128*mib, func(t *testing.T, cache *testCache) {
				resumed := make(chan struct{})
				defer close(resumed)
				cache.disk.SetLoad(func(_ context.Context, p storage.Page) error {
					if hangs(p) {
						<-resumed
					}
					return nil
				})

				req := tier.FetchRequest{Hashes: promptHashes(1, 4), Load: dueIn(1, 0)}
				if got, _ := cache.timedFetch(12*time.Second, req); got.Misses[0].Reason != paging.ReasonTooSlow {
					t.Errorf("got misses %v, want ReasonTooSlow before the deadline", got.Misses)
				}
			})
		})
	}
}

// The disk passes its probes, so it stays in use, but reads of pages hang until they occupy all of its depth. No load
// waits for its distant deadline, whether it reads a prefix or a set.
func TestNoLoadWaitsForADiskWithManyHungReads(t *testing.T) {
	const loads = 80 // more than a lane replaces
	for _, mode := range []tier.Mode{tier.ModePrefix, tier.ModeSet} {
		withHitsOnDisk(t, 1, 128*mib, func(t *testing.T, cache *testCache) {
			resumed := make(chan struct{})
			defer close(resumed)
			cache.disk.SetLoad(func(_ context.Context, p storage.Page) error {
				if p.Bytes == hitPageBytes {
					<-resumed
				}
				return nil
			})

			isTimeout := func(m paging.MissRange) bool { return m.Reason == paging.ReasonTimeout }
			for id := 1; id <= loads; id++ {
				req := tier.FetchRequest{Hashes: promptHashes(1, hitBlocks), Mode: mode, Load: dueIn(id, 0)}
				if got, _ := cache.timedFetch(30*time.Second, req); slices.ContainsFunc(got.Misses, isTimeout) {
					t.Errorf("mode %d: load %d has waited until its deadline: %v", mode, id, got.Misses)
					return
				}
			}
		})
	}
}

// A load of a set does not wait for a failing source once for every round of reads. A block that is merely gone
// costs no wait, so the load continues behind it.
func TestLoadOfASetEndsAtAFailingSource(t *testing.T) {
	const blocks, firstFailing = 200, 10
	for name, test := range map[string]struct {
		err  error
		load tier.Load
		want int
	}{
		"a silent peer":   {paging.ErrUnavailable, tier.Load{ID: 1}, firstFailing},
		"a missing block": {paging.ErrNotFound, tier.Load{ID: 1}, blocks - 1},
		"no load":         {paging.ErrUnavailable, tier.Load{}, blocks - 1},
	} {
		withBorrower(t, tier.Config{}, true, func(t *testing.T, cache *testCache, peer *fakePeer) {
			hashes := promptHashes(1, blocks)
			peer.putPrefix(hashes)
			peer.beforeRead = func(_ context.Context, p tier.RemotePage) error {
				time.Sleep(time.Millisecond)
				if p.Hash == hashes[firstFailing] {
					return test.err
				}
				return nil
			}

			req := tier.FetchRequest{Hashes: hashes, Mode: tier.ModeSet, Load: test.load}
			got, _ := cache.timedFetch(time.Minute, req)
			time.Sleep(time.Second) // the running reads end
			if got.UsableBlocks != test.want {
				t.Errorf("%s: got %d blocks and the misses %v, want %d", name, got.UsableBlocks, got.Misses, test.want)
			}
		})
	}
}

func TestLoadDoesNotWaitForLeasesUntilItsDeadline(t *testing.T) {
	withHitsOnDisk(t, 2, 4*mib, func(t *testing.T, cache *testCache) {
		defer cache.fetch(t.Context(), tier.FetchRequest{Hashes: promptHashes(1, hitBlocks)}).Release()

		var load sync.WaitGroup
		defer load.Wait()
		load.Go(func() {
			cache.timedFetch(5*time.Minute, tier.FetchRequest{Hashes: promptHashes(2, hitBlocks), Load: dueIn(2, 0)})
		})
		time.Sleep(10 * time.Second)
		if cache.hitsRead() == 1 {
			t.Error("the load is still waiting for room")
		}
	})
}

func TestDueTimesTakeNoBandwidthFromOtherTenants(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		arena, err := ram.Open(t.Context(),
			ram.Config{BudgetBytes: 64 * mib, ExtentBytes: 16 * mib, StagingBytes: -1, MaxPageBytes: hitPageBytes})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { arena.Close() })

		victim := &testCache{t: t, ns: hitNamespace("a"), ram: arena}
		cfg := tier.Config{Arena: arena, Disks: []tier.Disk{{BudgetBytes: 64 * mib, ReadDepth: 1}}}
		victim.start(cfg, limitReads(newFakeDisk(64*mib), hitBytes))
		hostile := victim.withNamespace(hitNamespace("b"))
		for id := 1; id <= 6; id++ {
			hostile.putAndDemote(promptHashes(id, hitBlocks))
		}
		victim.putAndDemote(promptHashes(1, hitBlocks))
		victim.putAndDemote(promptHashes(2, hitBlocks))

		defer hostile.startLoads(1, 6, -time.Hour).Wait()
		victim.startLoads(1, 1, time.Hour).Wait()
		if read := victim.hitsRead(); read > 2.3 {
			t.Errorf("the disk read %.1f hits for one of the victim's, want 2", read)
		}
		if hits := victim.hitsUntil(2, time.Hour); hits != 2 {
			t.Errorf("the victim's forecast is %d hits, want 2 for its half of the disk", hits)
		}
	})
}

// One engine has a queue of almost four minutes. Another sends hits faster than the disk reads them, each more urgent
// than the last, and due as early as an engine may make it.
func TestUrgentHitsTimeOutNoAdmittedLoad(t *testing.T) {
	const batchHits, urgentHits, hitTime, engineTimeout = 27, 45, 8 * time.Second, 8 * time.Minute
	synctest.Test(t, func(t *testing.T) {
		disk := limitReads(newFakeDisk(256*mib), hitBytes/8)
		cfg := tier.Config{Disks: []tier.Disk{{BudgetBytes: 256 * mib, ReadDepth: 1}}}
		batch := openCache(t, hitNamespace("a"), 256*mib, cfg, disk)
		for id := 0; id <= batchHits+urgentHits; id++ {
			batch.putAndDemote(promptHashes(id, hitBlocks))
		}
		batch.tickUntilEnd()
		batch.load(0, tier.Load{}) // measures the disk
		urgent := *batch
		urgent.write.Engine = batch.AddEngine()

		var loads sync.WaitGroup
		admitAndLoad := func(engine *testCache, id int, load tier.Load) (isAdmitted bool) {
			if engine.admit(id, load, engineTimeout/2).Declined {
				return false
			}
			loads.Go(func() {
				got, _ := engine.timedFetch(
					engineTimeout,
					tier.FetchRequest{Hashes: promptHashes(id, hitBlocks), Load: load},
				)
				if got.UsableBlocks != hitBlocks {
					t.Errorf("admitted load %d got %d of %d blocks", id, got.UsableBlocks, hitBlocks)
				}
			})
			return true
		}

		for id := 1; id <= batchHits; id++ {
			if !admitAndLoad(batch, id, dueIn(id, hitTime+time.Duration(id))) {
				t.Errorf("load %d of the batch was declined", id)
			}
		}

		admitted, due := 0, time.Now()
		for id := batchHits + 1; id <= batchHits+urgentHits; id++ {
			time.Sleep(time.Second / 2)
			due = due.Add(-time.Millisecond)
			if admitAndLoad(&urgent, id, tier.Load{ID: uint64(id), Due: due}) {
				admitted++
			}
		}
		loads.Wait()
		if admitted < 5 {
			t.Errorf("%d urgent hits were admitted, although the batch leaves time for more", admitted)
		}
	})
}

// An urgent hit is declined for the sake of an old load, although the disk has no rate and so no forecast.
func TestLoadIsDeclinedWithoutAForecast(t *testing.T) {
	withHitsOnDisk(t, 2, 128*mib, func(t *testing.T, cache *testCache) {
		cache.admit(1, dueIn(1, time.Hour), 0)
		urgent := *cache
		urgent.write.Engine = cache.AddEngine()
		time.Sleep(7 * time.Minute)
		defer cache.startLoads(1, 1, time.Hour).Wait()

		if got := urgent.admit(2, dueIn(2, 0), time.Minute); !got.Declined || got.Forecast != 0 {
			t.Errorf("got %+v, want a declined load without a forecast", got)
		}
	})
}
