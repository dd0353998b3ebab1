package tier_test

import (
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// In these tests RAM holds 63 blocks.

var lowValue = paging.Retention{LowValue: true}

// priorities returns the priorities of the stored blocks among hashes.
func (cache *testCache) priorities(hashes []paging.BlockHash) (priorities []int) {
	for _, hash := range hashes {
		id := paging.BlockID{Namespace: cache.nsID, Hash: hash}
		if info, _, err := cache.Block(cache.t.Context(), id, false /* verify */); err == nil {
			priorities = append(priorities, info.Priority)
		}
	}
	return priorities
}

// retain calls Retain, which must succeed.
func (cache *testCache) retain(hashes []paging.BlockHash, r paging.Retention, mode tier.RetainMode) {
	cache.t.Helper()
	if _, err := cache.Retain(cache.nsID, hashes, r, mode); err != nil {
		cache.t.Fatal(err)
	}
}

func TestLowValueBlocksReplaceOnlyEachOther(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		ordinary := promptHashes(0, 48)
		cache.putDurable(ordinary)
		stores := disk.Stores.Load()

		for id := 1; id <= 100; id++ {
			if out := cache.put(
				promptHashes(id, 8),
				0,
				allParts,
				tier.CommitOptions{Retention: &lowValue},
			); !allOutcomesAre(
				out,
				paging.OutcomeCommitted,
			) {
				t.Fatalf("prompt %d: %v", id, out)
			}
			time.Sleep(time.Second)
		}

		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: ordinary, ResidentOnly: true})
		defer pinned.Release()
		if written := disk.Stores.Load() - stores; pinned.UsableBlocks != len(ordinary) || written != 0 {
			t.Errorf(
				"%d ordinary blocks are in RAM after %d writes to disk, want 48 and 0",
				pinned.UsableBlocks,
				written,
			)
		}
	})
}

// Only RetainReplace can weaken a retention that it has not set.
func TestRetainModes(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		hashes := promptHashes(1, 4)
		cache.putPrefix(hashes)
		cache.retain(hashes[0:1], paging.Retention{Priority: 80, TTL: time.Hour}, tier.RetainReplace)
		cache.retain(hashes[1:2], paging.Retention{Priority: 1}, tier.RetainReplace)
		cache.retain(hashes[2:3], paging.Retention{Priority: 1, TTL: time.Hour}, tier.RetainReplace)

		check := func(when string, want ...int) {
			t.Helper()
			if got := cache.priorities(hashes); !slices.Equal(got, want) {
				t.Errorf("%s: priorities %v, want %v", when, got, want)
			}
		}
		cache.retain(hashes, lowValue, tier.RetainReplace)
		check("after lowering", 80, 1, 1, -1)
		cache.retain(hashes, paging.Retention{Priority: 1, TTL: time.Minute}, tier.RetainRaise)
		check("after raising", 80, 1, 1, 1)
		time.Sleep(2 * time.Minute)
		check("after the shorter TTL", 80, 1, 1, 0)
		cache.retain(hashes, paging.Retention{Priority: 1}, tier.RetainRelease)
		check("after the release", 80, 1, 0, 0)
	})
}

// lowerChain calls LowerChain, which must succeed.
func (cache *testCache) lowerChain(hashes []paging.BlockHash) int {
	cache.t.Helper()
	lowered, err := cache.LowerChain(cache.nsID, hashes)
	if err != nil {
		cache.t.Fatal(err)
	}
	return lowered
}

func TestChainWhoseTailWasStoredTwiceIsNotShared(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		chain := promptHashes(1, 16)
		cache.putPrefix(chain)
		if _, err := cache.Drop(cache.nsID, chain[12:]); err != nil {
			t.Fatal(err)
		}
		cache.putPrefix(chain)

		if lowered := cache.lowerChain(chain); lowered != len(chain) {
			t.Errorf("lowered %d of %d blocks", lowered, len(chain))
		}
	})
}
