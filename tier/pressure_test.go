package tier_test

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy"
	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
	"github.com/kvtier/kvtier/tier/writebudget"
)

// These tests measure hit rates while the cache is full. They write as engines do: a prompt is
// saved in steps of a few blocks, with a short timeout. They run in fake time, on in-memory disks
// whose speed can be limited.

const (
	kib = 1 << 10
	mib = 1 << 20
)

// throttle serves requests in order at a fixed rate, like a saturated disk.
type throttle struct {
	bytesPerSecond int64
	mu             sync.Mutex
	busyUntil      time.Time
}

// wait blocks until the pages would have been transferred, after all earlier requests.
func (th *throttle) wait(ctx context.Context, pages ...storage.Page) error {
	th.mu.Lock()
	delay := max(0, time.Until(th.busyUntil))
	for _, p := range pages {
		delay += time.Duration(p.Bytes) * time.Second / time.Duration(th.bytesPerSecond)
	}
	th.busyUntil = time.Now().Add(delay)
	th.mu.Unlock()

	select {
	case <-time.After(delay):
		return nil
	case <-ctx.Done():
		return paging.ErrExpired
	}
}

// newFakeDisk returns an in-memory disk of the given size into which tests can inject faults.
func newFakeDisk(bytes int64) *tiertest.Faulty {
	return &tiertest.Faulty{Durable: tiertest.NewMap(bytes)}
}

// limitWrites throttles the writes of d and returns d.
func limitWrites(d *tiertest.Faulty, bytesPerSecond int64) *tiertest.Faulty {
	th := &throttle{bytesPerSecond: bytesPerSecond}
	d.SetStore(func(ctx context.Context, pages []storage.Page) error { return th.wait(ctx, pages...) })
	return d
}

// limitReads throttles the reads of d and returns d.
func limitReads(d *tiertest.Faulty, bytesPerSecond int64) *tiertest.Faulty {
	th := &throttle{bytesPerSecond: bytesPerSecond}
	d.SetLoad(func(ctx context.Context, p storage.Page) error { return th.wait(ctx, p) })
	return d
}

// withNamespace returns a testCache for another namespace on the same Hierarchy.
func (cache *testCache) withNamespace(ns *paging.Namespace) *testCache {
	cache.t.Helper()
	other := *cache
	other.ns = ns

	var err error
	if other.nsID, err = cache.RegisterNamespace(ns); err != nil {
		cache.t.Fatal(err)
	}
	return &other
}

// saveInSteps writes hashes[first:] like an engine: step blocks at a time, with a 5 ms reserve
// timeout.
func (cache *testCache) saveInSteps(hashes []paging.BlockHash, first, step int) {
	cache.t.Helper()
	for ; first < len(hashes); first += step {
		blocks := hashes[first:min(first+step, len(hashes))]
		cache.putWithTimeout(5*time.Millisecond, blocks, first, allParts, tier.CommitOptions{})
		time.Sleep(10 * time.Millisecond)
	}
}

// servePrompt fetches a prompt's cached prefix, saves the remaining blocks step at a time, and
// returns the number of hits.
func (cache *testCache) servePrompt(hashes []paging.BlockHash, step int) int {
	cache.t.Helper()
	hits := cache.fetchPrefixLen(hashes)
	cache.saveInSteps(hashes, hits, step)
	return hits
}

// demoteFromRAM removes the blocks' RAM copies once they are on disk.
func (cache *testCache) demoteFromRAM(hashes []paging.BlockHash) {
	cache.t.Helper()
	if _, err := cache.Demote(cache.nsID, hashes, paging.TierRAM); err != nil {
		cache.t.Fatal(err)
	}
}

// putAndDemote stores blocks on disk only.
func (cache *testCache) putAndDemote(hashes []paging.BlockHash) {
	cache.t.Helper()
	out := cache.putDurable(hashes)
	if !allOutcomesAre(out, paging.OutcomeCommitted) {
		cache.t.Fatalf("durable commit: %v", out)
	}
	cache.demoteFromRAM(hashes)
}

// Adding a disk, however slow, does not lower the RAM hit rate. A disk that cannot keep up loses
// write-backs instead, and is reported as lagging.
func TestDiskNeverLowersTheRAMHitRate(t *testing.T) {
	workloads := map[string]func(cache *testCache){
		"prompts reused soon": func(cache *testCache) {
			for i := range 120 {
				cache.saveInSteps(promptHashes(i, 16), 0, 8)
				cache.fetchPrefixLen(promptHashes(max(0, i-8), 16))
			}
		},
		"hot set next to one-time writes": func(cache *testCache) {
			for i := range 240 {
				cache.saveInSteps(promptHashes(100+i, 8), 0, 8)
				cache.servePrompt(promptHashes(i%16, 16), 16)
			}
		},
	}

	for name, workload := range workloads {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				runWorkload := func(disks ...storage.Durable) tier.Metrics {
					cache := openCache(t, singlePartNamespace(4*kib), 3*mib, tier.Config{}, disks...)
					workload(cache)
					return cache.Metrics()
				}

				want := runWorkload().RAMHitBlocks
				for rate, keepsUp := range map[int64]bool{8 * kib: false, 256 * kib: false, 64 * mib: true} {
					m := runWorkload(limitWrites(newFakeDisk(16*mib), rate))
					if m.RAMHitBlocks < want*95/100 || want == 0 {
						t.Errorf("disk at %d B/s: got %d RAM hits, want 95%% of the %d without a disk",
							rate, m.RAMHitBlocks, want)
					}
					if (m.DroppedWritebacks == 0) != keepsUp || m.WritebackLagging == keepsUp {
						t.Errorf("disk at %d B/s: %d dropped write-backs, lagging %v; want both only if it is slow",
							rate, m.DroppedWritebacks, m.WritebackLagging)
					}
				}
			})
		})
	}
}

// A fetch from disk succeeds while RAM is full of dirty blocks, by waiting for write-back instead
// of dropping them.
func TestStoredPrefixIsServedWhileRAMIsDirty(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4*kib), 3*mib, tier.Config{}, limitWrites(newFakeDisk(16*mib), mib))
		prompt := promptHashes(0, 256)
		cache.putPrefix(prompt)
		cache.putPrefix(promptHashes(1, 640))
		got := cache.fetchPrefixLen(prompt)
		if m := cache.Metrics(); got != 256 || m.DiskHitBlocks == 0 || m.DroppedWritebacks > 0 {
			t.Errorf("got %d blocks, %d from disk, and %d dropped write-backs; want 256, some and 0",
				got, m.DiskHitBlocks, m.DroppedWritebacks)
		}
	})
}

// openTwoModels opens one cache and returns a testCache for each of two models with different page
// sizes.
func openTwoModels(t *testing.T, ramBytes int64, firstPageBytes, secondPageBytes uint64) []*testCache {
	cache := openCache(t, singlePartNamespace(firstPageBytes), ramBytes, tier.Config{})
	other := singlePartNamespace(secondPageBytes)
	other.Layout.Model = "other"
	return []*testCache{cache, cache.withNamespace(other)}
}

// When two models with different page sizes share RAM, making room for one size does not evict hot
// prompts.
func TestHotPromptsSurviveMixedPageSizes(t *testing.T) {
	for _, sizes := range [][2]uint64{{16 * kib, 20 * kib}, {4 * kib, 64 * kib}} {
		synctest.Test(t, func(t *testing.T) {
			models := openTwoModels(t, 12*mib, sizes[0], sizes[1])
			rng := rand.New(rand.NewPCG(1, 1))
			var hits, blocks int

			// 70% of requests repeat one of six hot prompts. Hits are counted after 200 warm-up
			// requests.
			for i := range 500 {
				model, prompt := rng.IntN(2), rng.IntN(6)
				hot := rng.Float64() < 0.7
				if !hot {
					prompt = 100 + i
				}

				hashes := promptHashes(prompt, int(320*kib/sizes[model]))
				if got := models[model].servePrompt(hashes, len(hashes)); hot && i > 200 {
					hits += got
					blocks += len(hashes)
				}
			}
			if hits < blocks*97/100 {
				t.Errorf("pages of %v bytes: got %d hits of %d, want at least 97%%", sizes, hits, blocks)
			}
		})
	}
}

// chatTrace returns the first 3,000 requests of the generated chat workload.
func chatTrace() sim.Trace {
	trace := sim.Chat().Generate(1 /* seed */, sim.PublicBlockTokens)
	trace.Requests = trace.Requests[:3000]
	return trace
}

// hashesOf converts the block IDs of a trace request to block hashes.
func hashesOf(r sim.Request) (hashes []paging.BlockHash) {
	for _, id := range r.Blocks {
		hashes = append(hashes, promptHashesFrom(0, int(id), 1)...)
	}
	return hashes
}

// The real cache gets nearly as many hits as a simulation of its eviction policy. In the cases with
// disks, the disks provide the capacity and RAM is a quarter of their size.
func TestHitRateMatchesTheSimulator(t *testing.T) {
	if testutil.Short() {
		t.Skip("replays 70,000 blocks or more per case")
	}

	agents := sim.Agent().Generate(1 /* seed */, sim.PublicBlockTokens)
	agents.Requests = agents.Requests[:1500]
	for _, c := range testutil.StudyCases([]struct {
		name        string
		trace       sim.Trace
		capacity    int64 // blocks
		disks, step int
	}{
		{"chat on disks", chatTrace(), 8000, 4, 8},
		{"chat in RAM", chatTrace(), 8000, 0, 4},
		{"agents in RAM", agents, 2000, 0, 16},
		{"agents on disks", agents, 4000, 4, 16},
	}) {
		t.Run(c.name, func(t *testing.T) {
			want, err := sim.Replay(policy.Default, c.capacity, c.trace)
			if err != nil {
				t.Fatal(err)
			}

			synctest.Test(t, func(t *testing.T) {
				ramBytes := c.capacity * 4 * kib
				var disks []storage.Durable
				for range c.disks {
					disks = append(disks, limitWrites(newFakeDisk(c.capacity*4*kib/int64(c.disks)), 256*mib))
					ramBytes = c.capacity * kib
				}

				cache := openCache(t, singlePartNamespace(4*kib), ramBytes, tier.Config{}, disks...)
				var hits int64
				for _, r := range c.trace.Requests {
					hits += int64(cache.servePrompt(hashesOf(r), c.step))
				}
				t.Logf("%.3f of the simulator's hits", float64(hits)/float64(want.Hits))
				if hits < want.Hits*97/100 {
					t.Errorf("got %d hits, want at least 97%% of the simulator's %d", hits, want.Hits)
				}
			})
		})
	}
}

// On chat traffic, two models with different page sizes get nearly as many hits as two with the
// same size.
func TestTraceHitRateWithMixedPageSizes(t *testing.T) {
	if testutil.Short() {
		t.Skip("copies several GiB")
	}

	trace := chatTrace()
	synctest.Test(t, func(t *testing.T) {
		countHits := func(first, second uint64) (hits int) {
			models := openTwoModels(t, 8000*36*kib, first, second)
			for _, r := range trace.Requests {
				conversation := r.Blocks[min(1, len(r.Blocks)-1)]
				hits += models[conversation%2].servePrompt(hashesOf(r), 1000)
			}
			return hits
		}

		sameSizeHits, mixedSizeHits := countHits(36*kib, 36*kib), countHits(32*kib, 40*kib)
		t.Logf("%d hits with two page sizes, %d with one", mixedSizeHits, sameSizeHits)
		if mixedSizeHits < sameSizeHits*97/100 {
			t.Errorf("got %d hits with two page sizes, want at least 97%% of %d", mixedSizeHits, sameSizeHits)
		}
	})
}

// slidingWindowNamespace returns a layout with a 4 KiB full-attention page and a 20 KiB
// sliding-window page per block. Only the last 8 blocks of a prefix need their window pages.
func slidingWindowNamespace() *paging.Namespace {
	ns := tiertest.Namespace(1)
	ns.Layout.Parts = []paging.Part{
		{Name: "full", PageBytes: 4 * kib, BlocksPerPage: 1},
		{Name: "window", PageBytes: 20 * kib, BlocksPerPage: 1, LastBlocks: 8},
	}
	return ns
}

// Conversations hit on every turn because window pages that are no longer needed are evicted first.
// The conversations need 10 MiB of cache, but would need 50 MiB with all their window pages.
func TestSlidingWindowConversationsHit(t *testing.T) {
	for _, c := range []struct {
		ram, disk int64
		step      int
	}{
		{ram: 20 * mib, step: 256},
		{ram: 20 * mib, step: 16},
		{ram: 20 * mib, step: 1},
		{ram: 8 * mib, disk: 20 * mib, step: 16},
	} {
		synctest.Test(t, func(t *testing.T) {
			var disks []storage.Durable
			if c.disk > 0 {
				disks = append(disks, newFakeDisk(c.disk))
			}

			cache := openCache(t, slidingWindowNamespace(), c.ram, tier.Config{}, disks...)
			for turn := range 4 {
				for i := range 8 {
					hashes := promptHashes(i, 250+4*turn)
					if got := cache.servePrompt(hashes, c.step); turn > 0 && got != len(hashes)-4 {
						t.Fatalf("%+v: turn %d of conversation %d has %d hits, want %d", c, turn, i, got, len(hashes)-4)
					}
				}
			}
		})
	}
}

// Prompts share their first 50 blocks. The second request shows the cache where the shared prefix
// ends, so it keeps those window pages and every later request hits.
func TestSlidingWindowSharedPrefixHits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, slidingWindowNamespace(), 8*mib, tier.Config{})
		for i := range 10 {
			prompt := append(promptHashes(0, 50), promptHashesFrom(1+i, 50, 100)...)
			if got := cache.servePrompt(prompt, 16); i >= 2 && got != 50 {
				t.Errorf("request %d has %d hits, want 50", i, got)
			}
			cache.servePrompt(append(prompt, promptHashesFrom(1+i, 150, 250)...), 16)
		}
	})
}

// Blocks that are written once and never read cannot use up a disk's daily write budget. Reused
// blocks, high-priority blocks and durable commits get the rest.
func TestWriteBudgetGoesToValuableBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const budget = mib
		disks := []tier.Disk{{BudgetBytes: 16 * mib, WriteBudget: writebudget.New(budget)}}
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{Disks: disks}, newFakeDisk(16*mib))
		cache.saveInSteps(promptHashes(1, 1000), 0, 16)

		reused, highPriority := promptHashes(2, 64), promptHashes(3, 64)
		cache.saveInSteps(reused, 0, 16)
		cache.fetchPrefixLen(reused)
		cache.put(highPriority, 0, allParts, tier.CommitOptions{Retention: &paging.Retention{Priority: 10}})
		synctest.Wait()
		if cache.countOnDisk(reused) != 64 || cache.countOnDisk(highPriority) != 64 {
			t.Errorf("%d reused and %d important blocks on disk, want 64",
				cache.countOnDisk(reused), cache.countOnDisk(highPriority))
		}

		// A durable commit uses the rest of the budget, and its outcomes show which blocks were
		// refused.
		durable := promptHashes(4, 150)
		for i, outcome := range cache.putDurable(durable) {
			if onDisk := cache.countOnDisk(durable[i:i+1]) == 1; onDisk != (outcome == paging.OutcomeCommitted) {
				t.Fatalf("block %d: %v, on disk: %v", i, outcome, onDisk)
			}
		}
		m := cache.Metrics()
		if m.FlushedBytes != budget || m.NotDurableBlocks == 0 || m.DroppedWritebacks == 0 || !m.WriteBudgetExhausted {
			t.Errorf("want the whole budget spent and later writes refused; got %+v", m)
		}
	})
}

// At MaxIndexBytes, new blocks evict cold ones even though the disk has space.
func TestIndexMemoryIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := tier.Config{MaxIndexBytes: 500 * (tier.IndexBytesPerBlock(1) + 100), ExtraBytesPerBlock: 100}
		cache := openCache(t, singlePartNamespace(4*kib), mib, cfg, newFakeDisk(16*mib))
		for i := range 100 {
			cache.saveInSteps(promptHashes(1+i, 16), 0, 16)
			if got := cache.servePrompt(promptHashes(0, 16), 16); i > 0 && got != 16 {
				t.Fatalf("the hot prompt has %d hits, want 16", got)
			}
		}
		m := cache.Metrics()
		newest := promptHashes(100, 16)
		if m.Blocks != 500 || m.IndexEvictedBlocks == 0 || cache.fetchPrefixLen(newest) != 16 {
			t.Errorf("got %d blocks and %d index evictions, want 500 that include the newest prompt",
				m.Blocks, m.IndexEvictedBlocks)
		}
	})
}

// A prompt that was written in steps is evicted from its tail, so that its remaining blocks are
// still a usable prefix.
func TestPromptWrittenInStepsIsEvictedFromItsTail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{})
		cache.servePrompt(promptHashes(1, 200), 8)
		cache.servePrompt(promptHashes(2, 155), 8)
		if got := cache.fetchPrefixLen(promptHashes(1, 200)); got < 99 {
			t.Errorf("got %d usable blocks, want at least 99 of the 100 that remain", got)
		}
	})
}

// A short prompt ends at a position where a step of a long prompt begins. When the long prompt
// continues, the short one must keep its window pages.
func TestSlidingWindowPromptsWrittenInTurn(t *testing.T) {
	for _, fetchFirst := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			cache := openCache(t, slidingWindowNamespace(), 12*mib, tier.Config{})
			for i := range 8 {
				long, short := promptHashes(100+i, 120), promptHashes(i, 32)
				if fetchFirst {
					cache.fetchPrefixLen(long)
					cache.fetchPrefixLen(short)
				}
				cache.saveInSteps(short, 0, 32)

				// The first call also names blocks that the next one writes, as when staging memory is full.
				cache.putPrefix(long[:40])
				for first := 32; first < len(long); first += 22 {
					cache.write.Parent = long[first-1]
					cache.put(long[first:first+22], first, allParts, tier.CommitOptions{})
				}
				cache.write.Parent = paging.BlockHash{}
			}
			for i := range 8 {
				if got := cache.fetchPrefixLen(promptHashes(i, 32)); got != 32 {
					t.Errorf("fetch first %v: prompt %d has %d hits, want 32", fetchFirst, i, got)
				}
			}
		})
	}
}

// A block that is larger than the write budget does not hold up smaller blocks behind it.
func TestRefusedDurableCommitDoesNotBlockOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disks := []tier.Disk{{BudgetBytes: mib, WriteBudget: writebudget.New(32 * kib)}}
		cache := openCache(t, singlePartNamespace(64*kib), mib, tier.Config{Disks: disks}, newFakeDisk(mib))
		out := cache.putDurable(promptHashes(1, 1))
		if out[0] != paging.OutcomeNotDurable {
			t.Errorf("put of a block larger than the budget = %v, want OutcomeNotDurable", out)
		}
		cache.withNamespace(singlePartNamespace(4 * kib)).putAndDemote(promptHashes(2, 1))
	})
}

// After a restart with a smaller index limit, recovery keeps high-priority blocks and the heads of
// chains.
func TestSmallerIndexKeepsPrioritiesAndHeads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(8 * mib)
		before := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{}, disk)
		highPriority, long := promptHashes(1, 10), promptHashes(2, 400)
		before.put(highPriority, 0, allParts, tier.CommitOptions{Retention: &paging.Retention{Priority: 100}})
		for first := 0; first < len(long); first += 100 {
			time.Sleep(time.Second)
			before.put(long[first:first+100], first, allParts, tier.CommitOptions{Durable: true})
		}
		if err := before.Close(t.Context()); err != nil {
			t.Fatal(err)
		}

		cfg := tier.Config{MaxIndexBytes: 200 * tier.IndexBytesPerBlock(1)}
		cache := openCache(t, singlePartNamespace(4*kib), mib, cfg, disk.Reopen())
		if cache.fetchPrefixLen(highPriority) != 10 || cache.fetchPrefixLen(long) < 50 {
			t.Errorf("%d important blocks and %d of the long prompt are usable, want 10 and at least 50",
				cache.fetchPrefixLen(highPriority), cache.fetchPrefixLen(long))
		}
	})
}

// Full disks do not take blocks that they would evict next. That holds for all TP ranks' parts, but not for a
// durable commit.
func TestFullDisksSkipTheirNextVictims(t *testing.T) {
	for name, c := range map[string]struct{ diskBytes, quota int64 }{
		"full disk":  {diskBytes: 4 * mib},
		"full quota": {diskBytes: 16 * mib, quota: 4 * mib},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ns := singlePartNamespace(4 * kib)
				ns.Layout.Parts = append(
					ns.Layout.Parts,
					paging.Part{Name: "rank1", PageBytes: 4 * kib, BlocksPerPage: 1},
				)
				cfg := tier.Config{Quotas: map[string]tier.Quota{ns.Tenant: {DiskBytes: c.quota}}}
				cache := openCache(t, ns, 4*mib, cfg, newFakeDisk(c.diskBytes))
				important := tier.CommitOptions{Durable: true, Retention: &paging.Retention{Priority: 10}}
				for i := range 8 {
					cache.put(promptHashes(1+i, 64), 0, allParts, important)
				}

				// Each TP rank writes its own part.
				prompt := promptHashes(0, 48)
				for first := 0; first < len(prompt); first += 16 {
					for part := range 2 {
						cache.put(prompt[first:first+16], first, paging.PartsOf(part), tier.CommitOptions{})
						time.Sleep(time.Second)
					}
				}
				if m := cache.Metrics(); m.FlushedBlocks != 512 || m.SkippedWritebacks != 48 ||
					m.DroppedWritebacks > 0 {
					t.Errorf("%d blocks were written, %d skipped and %d dropped; want 512, 48 and 0",
						m.FlushedBlocks, m.SkippedWritebacks, m.DroppedWritebacks)
				}

				cache.putDurable(prompt)
				if got := cache.countOnDisk(prompt); got != 48 {
					t.Errorf("a durable commit wrote %d blocks, want 48", got)
				}
			})
		})
	}
}
