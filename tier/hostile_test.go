package tier_test

import (
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// These tests bound what a hostile tenant can cost with several calls. FuzzServices covers single ones.

// endlessWindows returns a namespace with full attention, and the given number of the longest windows.
func endlessWindows(windows int) *paging.Namespace {
	ns := singlePartNamespace(4 * kib)
	for i := range windows {
		part := paging.Part{Name: fmt.Sprint("w", i), PageBytes: 4 * kib, BlocksPerPage: 1, LastBlocks: math.MaxUint32}
		ns.Layout.Parts = append(ns.Layout.Parts, part)
	}
	return ns
}

func TestLongWindowsHaveBoundedCost(t *testing.T) {
	const blocks = 2048
	cache := openCache(t, endlessWindows(1), 48*mib, tier.Config{})
	chain := promptHashes(1, blocks)
	cache.putPrefix(chain)
	for i := 1; i < blocks; i++ {
		cache.write.Parent = chain[i-1]
		cache.put(promptHashesFrom(2, i, 1), i, paging.PartsOf(0), tier.CommitOptions{})
	}
	cache.write.Parent = paging.BlockHash{}

	before := cache.LockCost()
	cache.putPrefix(chain)
	if cost := cache.LockCost() - before; cost > 20*blocks {
		t.Fatalf("offering %d blocks with a fork at each has cost %d", blocks, cost)
	}

	for i := range 600 {
		cache.putPrefix(chain[:blocks-i%16])
	}
	if entries := cache.Bookkeeping(); entries > 1<<20 {
		t.Errorf("the tracker remembers %d blocks", entries)
	}
}

func TestRepeatedHashesShareOneLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := newFakeDisk(64 * mib)
		cache := openCache(t, singlePartNamespace(4*kib), 8*mib, tier.Config{}, disk)
		block := promptHashes(1, 1)
		cache.putAndDemote(block)
		disk.SetLoad(func(context.Context, storage.Page) error {
			time.Sleep(time.Millisecond)
			return nil
		})

		var load sync.WaitGroup
		defer load.Wait()
		load.Go(func() {
			if got := cache.fetchPrefixLen(slices.Repeat(block, 500)); got != 500 {
				t.Errorf("%d of 500 rows have hit", got)
			}
		})
		synctest.Wait()
		if rows := cache.Waiters(cache.nsID, block[0]); rows > 2 {
			t.Errorf("%d rows of one fetch wait for one transfer", rows)
		}
	})
}

// The memory of one layout's records becomes available to others, even if scattered blocks remain.
func TestIndexShrinksAroundRemainingBlocks(t *testing.T) {
	cache := openCache(t, endlessWindows(paging.MaxParts-1), 8*mib, tier.Config{}, newFakeDisk(64*mib))
	hashes := promptHashes(1, 1000)
	cache.put(hashes, 0, paging.PartsOf(0), tier.CommitOptions{Durable: true})
	full := cache.Metrics().IndexBytes

	var remaining []paging.BlockHash
	for group := range slices.Chunk(hashes, 10) {
		remaining = append(remaining, group[0])
		if _, err := cache.Drop(cache.nsID, group[1:]); err != nil {
			t.Fatal(err)
		}
	}
	cache.Tick()
	if left := cache.Metrics().IndexBytes; left > full/4 {
		t.Errorf("a tenth of the blocks take %d of %d bytes", left, full)
	}

	for _, source := range []paging.Tier{paging.TierRAM, paging.TierNVMe} {
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: remaining, Parts: paging.PartsOf(0)})
		if want := slices.Repeat([]paging.Tier{source}, len(remaining)); !slices.Equal(pinned.Tiers, want) {
			t.Errorf("the remaining blocks came from %v, want %v", pinned.Tiers, source)
		}
		pinned.Release()
		if _, err := cache.Demote(cache.nsID, remaining, paging.TierRAM); err != nil {
			t.Fatal(err)
		}
	}
}
