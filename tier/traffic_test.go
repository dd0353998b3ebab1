package tier_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
	"github.com/kvtier/kvtier/tier/waittime"
)

// These tests cover Traffic, the per-model counters of hit and missed tokens and of waiting time.

// engineCalls makes the calls that an engine's adapter would make for one prompt.
type engineCalls struct {
	*testCache
	hashes []paging.BlockHash
}

// lookup looks up the whole prompt, with the options in req.
func (e engineCalls) lookup(req tier.FetchRequest) {
	e.t.Helper()
	req.Namespace, req.Hashes = e.nsID, e.hashes
	if _, err := e.Lookup(req); err != nil {
		e.t.Fatal(err)
	}
}

// read fetches and releases the given number of leading blocks, with the options in req.
func (e engineCalls) read(blocks int, req tier.FetchRequest) {
	e.t.Helper()
	req.Hashes = e.hashes[:blocks]
	e.fetch(e.t.Context(), req).Release()
}

// store writes blocks [from, to) of the prompt.
func (e engineCalls) store(from, to int) {
	e.put(e.hashes[from:to], from, allParts, tier.CommitOptions{})
}

// Each token of a prompt counts once as a hit or a miss, whichever calls the engine makes. The
// prompt has 10 blocks, of which the first 4 are stored.
func TestEachTokenCountsOnce(t *testing.T) {
	var prefix tier.FetchRequest
	set := tier.FetchRequest{Mode: tier.ModeSet}
	for _, test := range []struct {
		name         string
		calls        func(e engineCalls)
		hits, misses int64 // blocks
	}{
		{"fetch", func(e engineCalls) { e.read(10, prefix) }, 4, 6},
		{"the same prompt fetched twice", func(e engineCalls) { e.read(10, prefix); e.read(10, prefix) }, 8, 12},
		{"lookup, then fetch the hits", func(e engineCalls) { e.lookup(prefix); e.read(4, prefix) }, 4, 6},
		{"lookup, then fetch everything", func(e engineCalls) { e.lookup(prefix); e.read(10, prefix) }, 4, 6},
		{"lookup, then fetch a set", func(e engineCalls) { e.lookup(prefix); e.read(10, set) }, 4, 6},
		{"two lookups, then fetch the hits", func(e engineCalls) {
			e.lookup(prefix)
			e.lookup(prefix)
			e.read(4, prefix)
		}, 4, 6},
		{"the same prompt much later", func(e engineCalls) {
			e.lookup(prefix)
			time.Sleep(time.Minute)
			e.lookup(prefix)
		}, 0, 12},
		{"the same prompt after an eviction", func(e engineCalls) {
			e.lookup(prefix)
			e.store(4, 10)
			if _, err := e.Drop(e.nsID, e.hashes[4:]); err != nil {
				e.t.Fatal(err)
			}
			e.lookup(prefix)
		}, 0, 12},
		{"each rank reads its own part", func(e engineCalls) {
			for rank := range 2 {
				e.lookup(tier.FetchRequest{Parts: paging.PartsOf(rank)})
				e.read(4, tier.FetchRequest{Parts: paging.PartsOf(rank)})
			}
		}, 4, 6},
		{"a gap ends a prefix", func(e engineCalls) { e.store(5, 10); e.lookup(prefix); e.read(4, prefix) }, 4, 6},
		{"a gap in a set", func(e engineCalls) { e.store(5, 10); e.lookup(set); e.read(10, set) }, 9, 1},
		{"SkipHitStats", func(e engineCalls) {
			e.lookup(tier.FetchRequest{SkipHitStats: true})
			e.read(10, tier.FetchRequest{SkipHitStats: true})
		}, 0, 0},
		{"a handover of which only the start arrives", func(e engineCalls) {
			e.lookup(tier.FetchRequest{IsTransfer: true})
			e.read(4, tier.FetchRequest{IsTransfer: true})
			if got := e.Traffic()[0].TransferredTokens / int64(e.ns.Layout.BlockTokens); got != 4 {
				e.t.Errorf("%d blocks were transferred, want 4", got)
			}
			if got := e.Metrics().RAMHitBlocks; got != 0 {
				e.t.Errorf("RAM has %d hits, want none", got)
			}
		}, 0, 6},
		{"migration", func(e engineCalls) { e.read(10, tier.FetchRequest{Purpose: tier.PurposeMigration}) }, 0, 0},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ns := singlePartNamespace(pageBytes)
				ns.Layout.Parts = append(
					ns.Layout.Parts,
					paging.Part{Name: "second", PageBytes: pageBytes, BlocksPerPage: 1},
				)
				e := engineCalls{openCache(t, ns, 4*mib, tier.Config{}), promptHashes(1, 10)}
				e.store(0, 4)
				test.calls(e)

				got, tokens := e.Traffic()[0], int64(e.ns.Layout.BlockTokens)
				if got.Hits() != test.hits*tokens || got.Requested() != (test.hits+test.misses)*tokens {
					t.Errorf("%d of %d blocks hit, want %d of %d",
						got.Hits()/tokens, got.Requested()/tokens, test.hits, test.hits+test.misses)
				}

				// RecentMisses lists a miss if and only if the calls counted one.
				logged := e.RecentMisses(paging.Selection{{}}, 10)
				if len(logged) != min(int(test.misses), 1) || (len(logged) > 0 && logged[0].Position != 4) {
					t.Errorf("logged %+v; want block 4 if the calls count misses, and otherwise nothing", logged)
				}
			})
		})
	}
}

// Hits are counted by source tier. While a 1 s peer read and a 3 s disk read overlap, the time is
// charged to the network, and only the remainder to the disk.
func TestHitsAndWaitsByStage(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 3)
		cache.put(hashes[:1], 0, allParts, tier.CommitOptions{})
		cache.putOnDiskOnly(hashes[1:2])
		peer.put(hashes[2:], 2, allParts, tier.CommitOptions{})
		cache.disk.SetLoad(func(context.Context, storage.Page) error { time.Sleep(3 * time.Second); return nil })
		peer.beforeRead = func(context.Context, tier.RemotePage) error { time.Sleep(time.Second); return nil }
		cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes}).Release()

		got, tokens := cache.Traffic()[0], int64(cache.ns.Layout.BlockTokens)
		if want := [...]int64{
			paging.TierRAM: tokens, paging.TierNVMe: tokens, paging.TierRemote: tokens,
		}; got.HitTokens != want {
			t.Errorf("hit tokens by tier: %v, want %v", got.HitTokens, want)
		}
		want := waittime.Times{waittime.StageNetwork: time.Second, waittime.StageDisk: 2 * time.Second}
		if got.ReadWait != want {
			t.Errorf("waited %v, want %v", got.ReadWait, want)
		}
	})
}

// If the readers outnumber the disk's read depth by one, the extra reader's wait for its turn counts
// as queue time.
func TestWaitingBehindOtherReadsIsQueueTime(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		const readers = tier.DefaultReadDepth + 1
		hashes := promptHashes(1, readers)
		cache.putOnDiskOnly(hashes)
		disk.SetLoad(func(context.Context, storage.Page) error { time.Sleep(time.Second); return nil })
		for i := range readers {
			go func() { cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes[i : i+1]}).Release() }()
		}
		time.Sleep(time.Minute)

		want := waittime.Times{waittime.StageDisk: readers * time.Second, waittime.StageQueue: time.Second}
		if got := cache.Traffic()[0].ReadWait; got != want {
			t.Errorf("waited %v, want %v", got, want)
		}
	})
}

// A tenant's models beyond MaxModelsPerTenant share one set of counters. Other tenants are not
// affected.
func TestModelsAreLimitedPerTenant(t *testing.T) {
	cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{})
	lookUpModel := func(tenant, model string) {
		ns := singlePartNamespace(pageBytes)
		ns.Tenant, ns.Layout.Model = tenant, model
		id, err := cache.RegisterNamespace(ns)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := cache.Lookup(tier.FetchRequest{Namespace: id, Hashes: promptHashes(1, 1)}); err != nil {
			t.Fatal(err)
		}
	}
	for i := range 100 {
		lookUpModel("hostile", fmt.Sprint("model-", i))
	}
	lookUpModel("polite", "llama")

	all := cache.Traffic()
	if len(all) != tier.MaxModelsPerTenant+2 || all[len(all)-1].Model != "llama" {
		t.Fatalf("got %d models ending in %q, want MaxModelsPerTenant+2 ending in llama",
			len(all), all[len(all)-1].Model)
	}
	if other := all[0]; other.Model != tier.OtherModels || other.MissedBlocks != 100-tier.MaxModelsPerTenant {
		t.Errorf("%q has %d missed blocks, want OtherModels with one for each model over the limit",
			other.Model, other.MissedBlocks)
	}
}

// ModelName keeps ordinary names. It makes others printable and short, and appends a hash to keep
// them distinct.
func TestModelName(t *testing.T) {
	for model, want := range map[string]string{
		"org/Llama 3 é":                 "org/Llama 3 é",
		"a\xff\n\x1b[2J":                "a\uFFFD\uFFFD\uFFFD[2J#64ec0f07",
		"(other)":                       "(other)#fea5267d",
		strings.Repeat("é", 200) + "/x": "..." + strings.Repeat("é", 94) + "/x#41d2eb98",
		strings.Repeat("é", 201) + "/x": "..." + strings.Repeat("é", 94) + "/x#3021cbf5",
	} {
		if got := tier.ModelName(model); got != want {
			t.Errorf("ModelName(%q) = %q, want %q", model, got, want)
		}
	}
}

// openWithDiskBlocks opens a cache whose RAM holds 63 blocks, with a disk of diskBlocks unless that is 0.
func openWithDiskBlocks(t *testing.T, diskBlocks int64) *testCache {
	t.Helper()
	if diskBlocks == 0 {
		return openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{})
	}
	disk := &tiertest.Faulty{Durable: tiertest.NewMap(diskBlocks * pageBytes)}
	cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{}, disk)
	cache.disk = disk
	return cache
}

// A miss is new or evicted, also if the engine reports it only after storing the block.
func TestMissesAreNewOrEvicted(t *testing.T) {
	t.Parallel()
	for _, diskBlocks := range []int64{0, 100} {
		synctest.Test(t, func(t *testing.T) {
			cache := openWithDiskBlocks(t, diskBlocks)
			const prompts, turns, turnBlocks = 20, 5, 4
			for turn := range turns {
				for id := range prompts {
					req := tier.FetchRequest{Namespace: cache.nsID, Hashes: promptHashes(id, (turn+1)*turnBlocks)}
					isReportedLate := id%2 == 0
					req.SkipHitStats = isReportedLate
					seen, _ := cache.Lookup(req)
					cache.putPrefix(req.Hashes)
					if req.SkipHitStats = false; isReportedLate {
						cache.RecordLookup(req, seen)
					}
					time.Sleep(time.Minute)
				}
			}

			got, want := cache.Traffic()[0], prompts*turns*turnBlocks*int64(cache.ns.Layout.BlockTokens)
			isClose := got.NewTokens >= want*95/100 && got.NewTokens <= want*105/100
			if !isClose || got.EvictedTokens < want/2 || got.NewTokens+got.EvictedTokens != got.Requested() {
				t.Errorf("disk of %d blocks: of %d missed tokens, %d are new and %d evicted; want %d new",
					diskBlocks, got.Requested(), got.NewTokens, got.EvictedTokens, want)
			}
			t.Logf("%d new tokens counted, of %d; %d evicted", got.NewTokens, want, got.EvictedTokens)
		})
	}
}

// A block that has moved from RAM to a disk is not evicted. If it is dropped there, neither are the blocks behind it.
func TestDroppedBlockIsNotCalledEvicted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		e := engineCalls{openWithDiskBlocks(t, 1000), promptHashes(0, 8)}
		e.putDurable(e.hashes)
		for id := 1; e.countInRAM(e.hashes) > 0; id++ {
			e.putDurable(promptHashes(id, 8))
		}
		_, err := e.Drop(e.nsID, e.hashes[2:3])
		e.must(err)

		e.lookup(tier.FetchRequest{})
		if got := e.Traffic()[0]; got.EvictedTokens != 0 || got.NewTokens != got.Requested() {
			t.Errorf(
				"of %d missed tokens, %d are evicted and %d unexplained",
				got.Requested(),
				got.EvictedTokens,
				got.NewTokens,
			)
		}
	})
}

// A prefetched block counts for the disk once, also if another rank reads it first.
func TestPrefetchedHitsCountForTheirSource(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		e := engineCalls{openWithDiskBlocks(t, 100), promptHashes(0, 4)}
		e.putAndDemote(e.hashes)
		e.prefetchAll(e.hashes)
		e.read(4, tier.FetchRequest{SkipHitStats: true})
		e.read(4, tier.FetchRequest{})
		e.read(3, tier.FetchRequest{})

		got, tokens := e.Traffic()[0].HitTokens, int64(e.ns.Layout.BlockTokens)
		if got[paging.TierNVMe] != 4*tokens || got[paging.TierRAM] != 3*tokens {
			t.Errorf("hit tokens by tier are %v, want 4 blocks from the disk and 3 from RAM", got)
		}
	})
}

// Stored blocks miss with ReasonPartMissing for several causes, of which only one is the fault of a rank.
func TestOnlyAMissingRankCountsAsIncomplete(t *testing.T) {
	twoRanks, windowed := singlePartNamespace(pageBytes), slidingWindowNamespace()
	twoRanks.Layout.Parts = append(twoRanks.Layout.Parts,
		paging.Part{Name: "second", PageBytes: pageBytes, BlocksPerPage: 1})

	for name, test := range map[string]struct {
		ns          *paging.Namespace
		firstStored int
		parts       paging.PartSet
		want        int64 // blocks
	}{
		"one of two ranks": {twoRanks, 0, paging.PartsOf(0), 10},
		"behind a gap":     {twoRanks, 1, paging.PartsOf(0), 0},
		"no window":        {windowed, 0, windowed.Layout.AllParts().Minus(windowed.Layout.TrailingParts()), 0},
	} {
		e := engineCalls{openCache(t, test.ns, 16*mib, tier.Config{}), promptHashes(1, 10)}
		e.put(e.hashes[test.firstStored:], test.firstStored, test.parts, tier.CommitOptions{})
		e.lookup(tier.FetchRequest{})
		if got := e.Traffic()[0].IncompleteTokens / int64(e.ns.Layout.BlockTokens); got != test.want {
			t.Errorf("%s: %d blocks are incomplete, want %d", name, got, test.want)
		}
	}
}
