package tier_test

import (
	"context"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// scrub checks the whole hierarchy one block at a time.
func (k *kit) scrub(t *testing.T, repair bool) (pages int64, damaged []tier.DamagedPage) {
	t.Helper()
	req := tier.ScrubRequest{MaxBytes: 1, Repair: repair}
	for {
		result, err := k.Scrub(t.Context(), req)
		if err != nil || result.Pages > 2 {
			t.Fatalf("scrub: %+v, %v", result, err)
		}

		pages += result.Pages
		damaged = append(damaged, result.Damaged...)
		if req.Cursor = result.Next; req.Cursor == 0 {
			return pages, damaged
		}
	}
}

func TestScrubDropsDamagedPagesOnlyOnRequest(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		onDisk, inRAM := chain(1, 0, 4), chain(2, 0, 1)
		k.toDisk(onDisk)
		k.putPrefix(inRAM)
		if pages, damaged := k.scrub(t, false); pages != 5 || len(damaged) != 0 {
			t.Fatalf("an intact cache has %d pages, of which %+v are damaged", pages, damaged)
		}

		disk.SetLoad(func(_ context.Context, p tier.Page) error {
			if p.ID.Hash == onDisk[2] {
				return paging.ErrCorrupt
			}
			return nil
		})
		k.CorruptInRAM(paging.BlockID{Namespace: k.id, Hash: inRAM[0]})

		for _, repair := range []bool{false, false, true} {
			pages, damaged := k.scrub(t, repair)
			if pages != 5 || len(damaged) != 2 || damaged[0].Block.Hash != onDisk[2] ||
				damaged[0].Dropped != repair || damaged[1].Dropped != repair {
				t.Fatalf("with repair=%v, got %d pages, of which %+v are damaged", repair, pages, damaged)
			}
		}

		if pages, damaged := k.scrub(t, false); pages != 3 || len(damaged) != 0 {
			t.Errorf("after the repair, got %d pages, of which %+v are damaged", pages, damaged)
		}
		if ram, _ := k.residency(onDisk[0]); ram {
			t.Error("the scrub loaded a block into RAM")
		}
	})
}
