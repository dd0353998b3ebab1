package tier_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func (cache *testCache) must(err error) {
	cache.t.Helper()
	if err != nil {
		cache.t.Fatal(err)
	}
}

// mark marks blocks for the engine that writes.
func (cache *testCache) mark(hashes []paging.BlockHash) {
	cache.t.Helper()
	cache.must(cache.MarkHeld(cache.write.Engine, cache.nsID, hashes))
}

// touch reports a hit in the cache of an unknown engine.
func (cache *testCache) touch(hashes []paging.BlockHash) {
	cache.t.Helper()
	cache.must(cache.Touch(tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes}))
}

// putPiece stores the blocks of a chain from first on, and names their parent.
func (cache *testCache) putPiece(hashes []paging.BlockHash, first int) {
	cache.t.Helper()
	cache.write.Parent = paging.ParentOf(paging.BlockHash{}, hashes, first)
	cache.put(hashes[first:], first, allParts, tier.CommitOptions{})
	cache.write.Parent = paging.BlockHash{}
}

// countInRAM returns how many of the blocks are in RAM. Unlike a lookup, it has no effects.
func (cache *testCache) countInRAM(hashes []paging.BlockHash) (count int) {
	for _, hash := range hashes {
		if inRAM, _ := cache.inRAMAndOnDisk(hash); inRAM {
			count++
		}
	}
	return count
}

func (cache *testCache) evictionsFromRAM(reason string) int {
	return int(cache.Metrics().Evictions[tier.TierLabel{Tier: paging.TierRAM, Label: reason}])
}

func TestMarksAreIgnoredIfPagesGoToADisk(t *testing.T) {
	ramOnly := func(c *testCache) { c.setLimits(tier.Quota{RAMOnly: true}) }
	withDisk := func(c *testCache) { c.setLimits(tier.Quota{}) }
	detachDisk := func(c *testCache) { c.DetachDisk(0) }
	old, held := promptHashes(1, 16), promptHashes(2, 16)
	mark := func(c *testCache) { c.mark(held) }

	for name, tc := range map[string]struct {
		isRAMOnly bool // at first
		events    []func(*testCache)
		isMarked  bool
	}{
		"disk":                    {false, []func(*testCache){mark}, false},
		"failed disk":             {false, []func(*testCache){detachDisk, mark}, false},
		"RAM-only":                {true, []func(*testCache){mark}, true},
		"RAM-only after a reload": {true, []func(*testCache){mark, ramOnly}, true},
		"no longer RAM-only":      {true, []func(*testCache){mark, withDisk}, false},
		"RAM-only again":          {true, []func(*testCache){mark, withDisk, ramOnly}, false},
		"marked again":            {true, []func(*testCache){withDisk, mark, ramOnly, mark}, true},
	} {
		t.Run(name, func(t *testing.T) {
			runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
				cache.setLimits(tier.Quota{RAMOnly: tc.isRAMOnly})
				cache.write.Engine = cache.AddEngine()
				cache.putPrefix(old)
				cache.putPrefix(held)
				time.Sleep(time.Minute) // for write-back
				for _, event := range tc.events {
					event(cache)
				}

				want := 0
				if tc.isMarked {
					want = 10
				}
				cache.putPrefix(promptHashes(3, ramPages-len(old)-len(held)+10))
				if got := cache.evictionsFromRAM("engine_held"); got != want {
					t.Errorf("%d blocks were evicted for their marks, want %d", got, want)
				}
			})
		})
	}
}

func TestReloadKeepsTheMarksOfOtherTenants(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ns := singlePartNamespace(64 * kib)
		cache := &testCache{t: t, ns: ns, ram: openSharedRAM(t, ns.Tenant, "other")}
		cache.start(tier.Config{Arena: cache.ram}, tiertest.NewMap(4*mib))
		quotas := map[string]tier.Quota{cache.ns.Tenant: {RAMOnly: true}, "other": {RAMOnly: true}}
		cache.must(cache.SetQuotas(quotas))

		held := promptHashes(1, 4)
		for _, c := range []*testCache{cache.asTenant("other"), cache} {
			c.write.Engine = c.AddEngine()
			c.putPrefix(held)
			c.mark(held)
		}
		cache.must(cache.SetQuotas(map[string]tier.Quota{cache.ns.Tenant: {RAMOnly: true}, "other": {}}))

		for id := range 20 {
			cache.putPrefix(promptHashes(2+id, 16))
		}
		if got := cache.evictionsFromRAM("engine_held"); got != len(held) {
			t.Errorf("%d blocks were evicted for their marks, want %d", got, len(held))
		}
	})
}

// An engine evicts a prompt from its end, so the node gets the end first and lacks its parent for a while.
func TestEvictedMarkedParentOrphansNoChild(t *testing.T) {
	for name, isChildStored := range map[string]bool{"stored before": true, "saved later": false} {
		t.Run(name, func(t *testing.T) {
			runWithoutDisk(t, func(t *testing.T, cache *testCache) {
				hashes := promptHashes(1, 16)
				cache.write.Engine = cache.AddEngine()
				cache.putPrefix(promptHashes(2, ramPages-len(hashes)))
				cache.putPrefix(hashes)
				marked := hashes
				if isChildStored {
					marked = hashes[:8]
				}
				cache.mark(marked)
				cache.putPrefix(promptHashes(3, len(marked)))

				// The miss is explained like any other eviction.
				records, _, err := cache.History(cache.nsID, hashes[:1])
				cache.must(err)
				cache.lookupPrefixLen(marked)
				newTokens := cache.Traffic()[0].NewTokens
				if records[0].Reason != tier.RemovalEvicted || newTokens > 0 {
					t.Errorf("the head was %v, and %d of the missed tokens are new", records[0].Reason, newTokens)
				}

				if !isChildStored {
					cache.putPiece(hashes, 8)
				}
				cache.putPrefix(promptHashes(4, 8))
				cache.putPrefix(hashes[:8])
				if got := cache.lookupPrefixLen(hashes); got != len(hashes) {
					t.Errorf("%d blocks are usable, want %d", got, len(hashes))
				}
			})
		})
	}
}

// The saves that make room for a hit must not evict it, even if it is the oldest prompt and too large to pin.
func TestPrefetchRefreshesAHitForAnExclusiveEngine(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		hit := promptHashes(1, 30)
		cache.write.Engine = cache.AddEngine()
		cache.mark(promptHashes(9, 1))
		cache.putPrefix(hit)
		cache.putPrefix(promptHashes(2, 30))

		p, err := cache.Prefetch(tier.PrefetchRequest{
			Namespace: cache.nsID, Hashes: hit, Deadline: time.Now().Add(time.Minute),
		})
		cache.must(err)
		defer p.Cancel()

		cache.putPrefix(promptHashes(3, 30))
		if got := cache.lookupPrefixLen(hit); got != len(hit) {
			t.Errorf("%d blocks are left, want %d", got, len(hit))
		}
	})
}

// Prompts that take turns and do not fit get no hit if they are evicted by last use. The default policy gets some.
func TestEvictionByLastUseIsLimitedToTheTenantOfAnExclusiveEngine(t *testing.T) {
	for name, tc := range map[string]struct {
		tenant          string
		engines, remove int
		wantHits        bool
	}{
		"attached":     {"", 1, 0, false},
		"one is left":  {"", 2, 1, false},
		"gone":         {"", 2, 2, true},
		"other tenant": {"other", 1, 0, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{})
				exclusive := cache
				if tc.tenant != "" {
					exclusive = cache.asTenant(tc.tenant)
				}
				for i := range tc.engines {
					engine := cache.AddEngine()
					cache.must(cache.MarkHeld(engine, exclusive.nsID, promptHashes(1, 1)))
					if i < tc.remove {
						cache.RemoveEngine(engine)
					}
				}

				hits := 0
				for request := range 600 {
					hashes := promptHashes(request%40, 8)
					usable := cache.fetchPrefixLen(hashes)
					hits += usable
					if usable < len(hashes) {
						cache.putPiece(hashes, usable)
					}
				}
				if (hits > 0) != tc.wantHits {
					t.Errorf("%d blocks have hit", hits)
				}
			})
		})
	}
}

func TestMarkedBlocksAreNotOfferedToPeers(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		cache.write.Engine = cache.AddEngine()
		for id := range ramPages / 7 {
			cache.putPrefix(promptHashes(id, 7))
			time.Sleep(time.Second)
			cache.mark(promptHashes(id, 7))
		}

		cold, _ := cache.Cluster().ColdBlocks()
		victims, _ := cache.Cluster().TakeVictims(1<<30, anyTenant)
		if offers := slices.Concat(cold, victims); len(offers) > 0 {
			t.Errorf("got %d offers", len(offers))
		}

		cache.RemoveEngine(cache.write.Engine)
		if victims, _ = cache.Cluster().TakeVictims(1<<30, anyTenant); len(victims) == 0 {
			t.Error("nothing is spilled after the engine has gone")
		}
	})
}
