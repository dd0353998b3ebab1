package tier_test

import (
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests check that a full tier evicts little more than it needs to, even when it holds pages
// of two sizes and some blocks have only one of their pages.

// twoPageSizesNamespace is a layout with one large and one small page per block.
func twoPageSizesNamespace() *paging.Namespace {
	ns := tiertest.Namespace(1)
	large := ns.Layout.Parts[0]
	large.PageBytes = 64 << 10
	small := large
	small.Name = "short"
	small.PageBytes = 13_000
	ns.Layout.Parts = []paging.Part{large, small}
	return ns
}

// A full disk evicts about as much as is written. A partial block left by a crash must not cause a
// whole segment to be reclaimed.
func TestFullDiskEvictsOnlyWhatIsNeeded(t *testing.T) {
	testutil.SkipIfShort(t)
	const budget, chainBlocks = 16 << 20, 12
	for name, parts := range map[string]paging.PartSet{
		"whole blocks": {},
		"large pages":  paging.PartsOf(0),
		"small pages":  paging.PartsOf(1),
	} {
		t.Run(name, func(t *testing.T) {
			d, err := nvme.Open(t.Context(), nvme.Config{Dir: t.TempDir(), BudgetBytes: budget})
			if err != nil {
				t.Fatal(err)
			}

			t.Cleanup(func() { d.Close() })
			cache := openCache(t, twoPageSizesNamespace(), 2*mib, tier.Config{}, d)

			// Start with blocks that have only the given parts, as a crash could leave them.
			for i := range 4 {
				first := i * chainBlocks
				cache.put(promptHashesFrom(1, first, chainBlocks), first, parts, tier.CommitOptions{Durable: true})
			}

			// Write three times the disk's size in whole blocks of 80 KiB, counting the evictions.
			var hashes []paging.BlockHash
			for i := range 3 * budget / (80 << 10) / chainBlocks {
				before := cache.countOnDisk(hashes)
				next := promptHashes(2+i, chainBlocks)
				cache.putDurable(next)

				// Allow three evictions per new block, since concurrent batches may evict a little
				// too much. Reclaiming a whole segment would evict up to 64 blocks.
				evicted := before - cache.countOnDisk(hashes)
				if evicted > 3*chainBlocks || cache.countOnDisk(next) < chainBlocks {
					t.Errorf("evicted %d of %d blocks from disk for %d new ones, %d of them stored",
						evicted, before, chainBlocks, cache.countOnDisk(next))
				}
				hashes = append(hashes, next...)
			}

			if cache.Metrics().DiskEvictedBlocks == 0 {
				t.Error("the disk was never full")
			}
		})
	}
}

// Full RAM evicts about as much as is written, even if its oldest blocks have only small pages.
func TestFullRAMEvictsOnlyWhatIsNeeded(t *testing.T) {
	const budget, chainBlocks = 64 << 20, 12
	cache := openCache(t, twoPageSizesNamespace(), budget, tier.Config{})
	for i := range 8 {
		first := i * chainBlocks
		cache.put(promptHashesFrom(1, first, chainBlocks), first, paging.PartsOf(1), tier.CommitOptions{})
	}

	countInRAM := func(hashes []paging.BlockHash) (n int) {
		for _, hash := range hashes {
			if ram, _ := cache.inRAMAndOnDisk(hash); ram {
				n++
			}
		}
		return n
	}

	// Write twice the size of RAM in whole blocks of 80 KiB, counting the evictions.
	var hashes []paging.BlockHash
	for i := range 2 * budget / (80 << 10) / chainBlocks {
		before := countInRAM(hashes)
		next := promptHashes(2+i, chainBlocks)
		cache.putPrefix(next)
		if evicted := before - countInRAM(hashes); evicted > chainBlocks+1 || countInRAM(next) < chainBlocks {
			t.Errorf("evicted %d of %d blocks from RAM for %d new ones, %d of them stored",
				evicted, before, chainBlocks, countInRAM(next))
		}
		hashes = append(hashes, next...)
	}

	if cache.Metrics().EvictedBlocks == 0 {
		t.Error("RAM was never full")
	}
}
