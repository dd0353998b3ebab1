package tier_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// putAfter stores blocks that continue parent. first is the position that the writer claims.
func (cache *testCache) putAfter(parent paging.BlockHash, hashes []paging.BlockHash, first int) {
	cache.t.Helper()
	reservation, out, _, err := cache.Reserve(cache.t.Context(), tier.ReserveRequest{
		Namespace: cache.nsID, Hashes: hashes, FirstBlock: first, Parent: parent, Deadline: time.Now().Add(time.Minute),
	})
	if err != nil {
		cache.t.Fatal(err)
	}
	if reservation == nil {
		return
	}
	defer reservation.Abort()

	var rows []tier.CommitRow
	for i, outcome := range out {
		if outcome == paging.OutcomeReserved {
			rows = append(rows, cache.commitRow(reservation, i, hashes[i], cache.ns.Layout.AllParts()))
		}
	}
	if _, err := reservation.Commit(cache.t.Context(), rows, tier.CommitOptions{}); err != nil {
		cache.t.Fatal(err)
	}
}

// putStep stores the 16 blocks of a prompt from index first on, and names their parent.
func (cache *testCache) putStep(hashes []paging.BlockHash, first int) {
	cache.t.Helper()
	cache.putAfter(paging.ParentOf(paging.BlockHash{}, hashes, first), hashes[first:first+16], first)
}

// usableAndKept returns the length of a prompt's stored prefix, and how many of its blocks are stored.
func (cache *testCache) usableAndKept(hashes []paging.BlockHash) (usable, kept int) {
	cache.t.Helper()
	prefix, err := cache.Lookup(tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes})
	if err != nil {
		cache.t.Fatal(err)
	}
	isMissing := func(t paging.Tier) bool { return t == paging.TierNone }
	return prefix.UsableBlocks, len(slices.DeleteFunc(prefix.Tiers, isMissing))
}

// checkShortenedFromEnd stores other prompts until one is gone, and checks that it never has a gap.
func (cache *testCache) checkShortenedFromEnd(hashes []paging.BlockHash) {
	cache.t.Helper()
	sawPart := false
	for other := range 400 {
		usable, kept := cache.usableAndKept(hashes)
		if usable != kept {
			cache.t.Fatalf("%d of the %d remaining blocks are usable", usable, kept)
		}
		sawPart = sawPart || (kept > 0 && kept < len(hashes))
		if kept == 0 && sawPart {
			return
		}
		cache.saveInSteps(promptHashes(1000+other, 8), 0, 8)
		cache.fetchPrefixLen(promptHashes(1000+other, 8)) // so that it can displace a reused prompt
	}
	cache.t.Fatal("the prompt was not evicted gradually")
}

// restart closes the cache and opens another on the same disk, with what the policies have learned.
func (cache *testCache) restart(ramBytes int64, disk *tiertest.Map) *testCache {
	cache.t.Helper()
	if err := cache.Close(context.Background()); err != nil {
		cache.t.Fatal(err)
	}
	disk.Close()
	return openCache(cache.t, cache.ns, ramBytes, tier.Config{Learned: cache.Learned()}, disk.Reopen())
}

func TestPromptIsEvictedFromItsEnd(t *testing.T) {
	prompt := promptHashes(1, 128)
	inSteps := func(order ...int) func(*testCache) {
		return func(cache *testCache) {
			for _, step := range order {
				cache.putStep(prompt, 16*step)
			}
		}
	}

	for name, write := range map[string]func(*testCache){
		"in order":  inSteps(0, 1, 2, 3, 4, 5, 6, 7),
		"backwards": inSteps(7, 6, 5, 4, 3, 2, 1, 0),
		"shuffled":  inSteps(2, 5, 0, 7, 3, 1, 6, 4),
		"without positions": func(cache *testCache) {
			for first := 0; first < len(prompt); first += 16 {
				cache.putAfter(paging.ParentOf(paging.BlockHash{}, prompt, first), prompt[first:first+16], 0)
			}
		},
		"without parents, after a lookup": func(cache *testCache) { cache.servePrompt(prompt, 16) },
		"without parents, before a fetch": func(cache *testCache) {
			cache.saveInSteps(prompt, 0, 16)
			cache.fetchPrefixLen(prompt)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{})
				write(cache)
				cache.checkShortenedFromEnd(prompt)
			})
		})
	}
}

func TestPromptLargerThanTheCacheKeepsItsHead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{})
		prompt := promptHashes(1, 1024)
		for first := 0; first < len(prompt); first += 16 {
			cache.putStep(prompt, first)
		}
		if usable, _ := cache.usableAndKept(prompt); usable < 256-2*16 {
			t.Errorf("%d usable blocks in a cache of 256", usable)
		}
	})
}

// A prompt whose end is pinned can only be cut in the middle.
func TestTailBehindAGapGoesBeforeTheHead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{})
		prompt := promptHashes(1, 256)
		cache.putAfter(paging.BlockHash{}, prompt, 0)
		end, err := cache.Fetch(t.Context(), tier.FetchRequest{
			Namespace: cache.nsID, Hashes: prompt[240:], FirstBlock: 240, Mode: tier.ModeSet,
		})
		if err != nil {
			t.Fatal(err)
		}
		cache.putAfter(paging.BlockHash{}, promptHashes(2, 8), 0)
		end.Release()
		head, _ := cache.usableAndKept(prompt)

		cache.putAfter(paging.BlockHash{}, promptHashes(3, 8), 0)
		if usable, _ := cache.usableAndKept(prompt); usable != head {
			t.Errorf("%d usable blocks, want %d", usable, head)
		}
	})
}

func TestDiskKeepsTheHeadOfAPromptThatContinuesInRAM(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(64 * 4 * kib)
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{}, disk)
		prompt := promptHashes(1, 32)
		cache.putDurable(prompt)
		cache.demoteFromRAM(prompt[:16])

		for other := range 32 {
			cache.putAndDemote(promptHashes(2+other, 8))
		}
		if usable, kept := cache.usableAndKept(prompt); usable != 32 {
			t.Errorf("%d of %d remaining blocks are usable, want all of 32", usable, kept)
		}
	})
}

// The tail was written later than the head, so the order of last use alone would evict the head first.
func TestParentsSurviveARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(2 * mib)
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{}, disk)
		prompt := promptHashes(1, 128)
		for first := 0; first < len(prompt); first += 16 {
			cache.putStep(prompt, first)
			time.Sleep(time.Minute)
		}

		cache.restart(mib, disk).checkShortenedFromEnd(prompt)
	})
}

func TestParentsSurviveAnEvictionWhileADiskLoads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ns, prompt := singlePartNamespace(4*kib), promptHashes(1, 64)
		first, second := tiertest.NewMap(2*mib), tiertest.NewMap(2*mib)
		cache := openCache(t, ns, mib, tier.Config{}, first, second)
		for i := range prompt {
			cache.putDurable(prompt[:i+1])
		}
		if err := cache.Close(t.Context()); err != nil {
			t.Fatal(err)
		}

		cfg := tier.Config{Disks: slices.Repeat([]tier.Disk{{BudgetBytes: 2 * mib}}, 2)}
		cache = openCache(t, ns, mib, cfg, first.Reopen())
		cache.RestoreOrder()
		if err := cache.AttachDisk(t.Context(), 1, second.Reopen(), nil); err != nil {
			t.Fatal(err)
		}
		parents, err := cache.Cluster().Parents(cache.nsID, prompt)
		if err != nil || !slices.Equal(parents[1:], prompt[:len(prompt)-1]) {
			t.Errorf("some blocks have lost their parents: %v", err)
		}
	})
}

// pausingDisk calls between after each page that it recovers.
type pausingDisk struct {
	storage.Durable
	between func()
}

func (d pausingDisk) Recover(
	ctx context.Context,
	keep func(storage.Record) (uint32, bool),
	progress func(done, total int64),
) error {
	return d.Durable.Recover(ctx, func(rec storage.Record) (uint32, bool) {
		defer d.between()
		return keep(rec)
	}, progress)
}

func TestEvictionsWalkTheIndexOnceWhileADiskLoads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ns, prompt := singlePartNamespace(4*kib), promptHashes(1, 64)
		first, second := tiertest.NewMap(2*mib), tiertest.NewMap(2*mib)
		cache := openCache(t, ns, mib, tier.Config{}, first, second)
		for i := range prompt {
			cache.putDurable(prompt[:i+1])
		}
		if err := cache.Close(t.Context()); err != nil {
			t.Fatal(err)
		}

		cfg := tier.Config{Disks: slices.Repeat([]tier.Disk{{BudgetBytes: 2 * mib}}, 2)}
		cache = openCache(t, ns, mib, cfg, first.Reopen())
		walks := 0
		evict := func() {
			before := cache.LockCost()
			cache.RestoreOrder()
			if cache.LockCost() > before {
				walks++
			}
		}
		if err := cache.AttachDisk(t.Context(), 1, pausingDisk{second.Reopen(), evict}, nil); err != nil || walks != 1 {
			t.Errorf("%d walks, want 1: %v", walks, err)
		}
	})
}

// A drain sends blocks in any order, and in several calls.
func TestParentsSurviveATransfer(t *testing.T) {
	runWithPeer(t, func(t *testing.T, cache *testCache, peer *fakePeer) {
		prompt := promptHashes(1, 12)
		peer.putPrefix(prompt)
		for batch := range slices.Chunk(rand.New(rand.NewPCG(1, 1)).Perm(len(prompt)), 3) {
			req := tier.FetchRequest{Mode: tier.ModeSet, Purpose: tier.PurposeRefetch}
			for _, i := range batch {
				req.Hashes = append(req.Hashes, prompt[i])
				req.Positions = append(req.Positions, uint32(i))
				req.Parents = append(req.Parents, paging.ParentOf(paging.BlockHash{}, prompt, i))
			}
			cache.fetch(t.Context(), req).Release()
		}

		parents, err := cache.Cluster().Parents(cache.nsID, prompt)
		if err != nil || !slices.Equal(parents[1:], prompt[:len(prompt)-1]) {
			t.Errorf("got parents %x and error %v, want each block's predecessor", parents, err)
		}
	})
}

// Cycles, unknown parents and parents in another namespace neither fail a write nor pin a block.
func TestFalseParentsAreHarmless(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{})
		otherModel := singlePartNamespace(4 * kib)
		otherModel.Salt = []byte("other")
		other := cache.withNamespace(otherModel)
		foreign := promptHashes(2, 1)
		other.putPrefix(foreign)

		blocks := promptHashes(1, 6)
		cache.putAfter(blocks[1], blocks[0:1], 2)
		cache.putAfter(blocks[0], blocks[1:2], 1)
		cache.putAfter(blocks[2], blocks[2:3], 0)
		cache.putAfter(blocks[4], blocks[3:5], 1)
		cache.putAfter(foreign[0], blocks[5:6], 1)
		if _, kept := cache.usableAndKept(blocks); kept != len(blocks) {
			t.Fatalf("stored %d of %d blocks", kept, len(blocks))
		}
		if parents, _ := cache.Cluster().Parents(cache.nsID, blocks[5:]); parents[0] != (paging.BlockHash{}) {
			t.Error("a block is linked to one of another namespace")
		}

		for i := range 64 {
			cache.putPrefix(promptHashes(10+i, 8))
		}
		if _, kept := cache.usableAndKept(blocks); kept != 0 {
			t.Errorf("%d blocks have outlived twice the cache's size", kept)
		}
	})
}

// Hot prompts fill a fifth of the cache. They are idle while a batch job stores 1.8 times its size.
func TestBatchJobDoesNotDisplaceHotPrompts(t *testing.T) {
	for _, c := range []struct {
		restart bool
		passes  int // requests per document; the policy must first learn that a second is the last
		percent int
	}{{false, 1, 95}, {true, 1, 95}, {false, 2, 75}, {true, 2, 75}} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				disk := tiertest.NewMap(6 * mib)
				cache := openCache(t, singlePartNamespace(4*kib), 2*mib, tier.Config{}, disk)
				rng := rand.New(rand.NewPCG(1, 1))
				for request := range 600 {
					prompt := rng.IntN(20)
					if rng.Float64() > 0.8 {
						prompt = 100 + request
					}
					cache.servePrompt(promptHashes(prompt, 16), 16)
				}

				if c.restart {
					cache = cache.restart(2*mib, disk)
				}
				for document := range 170 {
					for range c.passes {
						cache.servePrompt(promptHashes(1000+document, 16), 16)
					}
				}

				hits := 0
				for prompt := range 20 {
					hits += cache.lookupPrefixLen(promptHashes(prompt, 16))
				}
				if hits < 20*16*c.percent/100 {
					t.Errorf("%d of %d hot blocks are left", hits, 20*16)
				}
			})
		})
	}
}

// A prefix that the engine keeps finding in its own cache stays, although it is never fetched.
func TestEngineHitsRefreshBlocks(t *testing.T) {
	prefix := promptHashes(1, 32)
	for name, c := range map[string]struct {
		report func(*testCache)
		want   int
	}{
		"not reported": {func(*testCache) {}, 0},
		"touched":      {func(cache *testCache) { cache.touch(prefix) }, len(prefix)},
		"offered":      {func(cache *testCache) { cache.putPrefix(prefix) }, len(prefix)},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{})
				cache.putPrefix(prefix)
				for i := range 20 {
					c.report(cache)
					cache.putPrefix(promptHashes(10+i, 32))
				}
				if got := cache.lookupPrefixLen(prefix); got != c.want {
					t.Errorf("%d blocks are left, want %d", got, c.want)
				}
			})
		})
	}
}

// The TP ranks of an engine read one request's blocks in any order, and together make one use.
func TestTPRanksCountAsOneUse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, slidingWindowNamespace(), mib, tier.Config{})
		hashes := promptHashes(1, 1)
		cache.putPrefix(hashes)
		for request, order := range [][]int{{0, 1}, {1, 0}, {1, 1, 0}, {1}} {
			time.Sleep(time.Minute)
			for _, part := range order {
				cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, Parts: paging.PartsOf(part)}).Release()
			}
			if hits := cache.Hits(cache.nsID, hashes[0]); hits != request+1 {
				t.Errorf("%d hits after %d requests", hits, request+1)
			}
		}
	})
}
