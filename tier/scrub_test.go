package tier_test

import (
	"context"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// scrub verifies the whole cache, one block per call of Scrub. It returns the number of pages
// checked and the damaged ones. With repair, those are dropped.
func (cache *testCache) scrub(t *testing.T, repair bool) (pages int64, damaged []tier.DamagedPage) {
	t.Helper()
	req := tier.ScrubRequest{MaxBytes: 1, Repair: repair}
	for {
		result, err := cache.Scrub(t.Context(), req)
		if err != nil || result.Pages > 2 {
			t.Fatalf("Scrub = %+v, %v; want the pages of at most one block", result, err)
		}

		pages += result.Pages
		damaged = append(damaged, result.Damaged...)
		if req.Cursor = result.Next; req.Cursor == 0 {
			return pages, damaged
		}
	}
}

// Scrub finds corrupt pages in RAM and on disk, and drops them only if asked to repair.
func TestScrubDropsDamagedPagesOnlyOnRequest(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		onDisk, inRAM := promptHashes(1, 4), promptHashes(2, 1)
		cache.putOnDiskOnly(onDisk)
		cache.putPrefix(inRAM)
		if pages, damaged := cache.scrub(t, false /* repair */); pages != 5 || len(damaged) != 0 {
			t.Fatalf("intact cache: got %d pages and damage %+v, want 5 and none", pages, damaged)
		}

		// Corrupt one page on disk and one in RAM. Every scrub reports both until one repairs them.
		disk.SetLoad(func(_ context.Context, p storage.Page) error {
			if p.ID.Hash == onDisk[2] {
				return paging.ErrCorrupt
			}
			return nil
		})
		cache.CorruptInRAM(paging.BlockID{Namespace: cache.nsID, Hash: inRAM[0]})

		for _, repair := range []bool{false, false, true} {
			pages, damaged := cache.scrub(t, repair)
			if pages != 5 || len(damaged) != 2 || damaged[0].Block.Hash != onDisk[2] ||
				damaged[0].Dropped != repair || damaged[1].Dropped != repair {
				t.Fatalf("repair = %v: got %d pages and damage %+v, want 5 with 2 damaged", repair, pages, damaged)
			}
		}

		if pages, damaged := cache.scrub(t, false /* repair */); pages != 3 || len(damaged) != 0 {
			t.Errorf("after the repair: got %d pages and damage %+v, want 3 and none", pages, damaged)
		}
		if ram, _ := cache.inRAMAndOnDisk(onDisk[0]); ram {
			t.Error("the scrub loaded a block into RAM")
		}
	})
}
