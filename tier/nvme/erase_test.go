package nvme

import (
	"slices"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

func TestEraseVisitsOnlyWhatWasFreed(t *testing.T) {
	const zoneBytes = zoneUnits * paging.UnitBytes
	f := &faults{}
	cfg := memConfig(vfs.NewMem(), f)
	cfg.BudgetBytes, cfg.SegmentBytes, cfg.PreallocateBytes = zoneBytes+1<<20, zoneBytes+1<<20, zoneBytes+1<<20
	tr := mustOpen(t, cfg)
	var refs []storage.Ref
	for n := range uint64(3) {
		_, r := mustStore(t, tr, n, paging.UnitBytes)
		refs = append(refs, r)
	}

	// erase returns the offsets that it has tried to zero.
	erase := func(fault error) (offsets []int64) {
		t.Helper()
		f.set(func(f *faults) {
			f.beforeWrite = func(_ string, offset int64) error {
				offsets = append(offsets, offset)
				return fault
			}
		})
		if err := tr.Erase(t.Context()); (err != nil) != (fault != nil) {
			t.Fatalf("Erase = %v, want %v", err, fault)
		}
		return offsets
	}

	if first, second := erase(nil), erase(nil); slices.Max(first) < zoneBytes || len(second) != 0 {
		t.Errorf("zeroed %v and then %v, want all zones and then nothing", first, second)
	}
	tr.Free(refs[1])
	if got := erase(nil); !slices.Contains(got, paging.UnitBytes) || slices.Max(got) >= zoneBytes {
		t.Errorf("zeroed %v, want the freed slot and only its zone", got)
	}

	// A failed erase is repeated, and covers a slot that is out of service.
	tr.Free(refs[0])
	erase(syscall.EIO)
	tr.mu.Lock()
	tr.alloc.allocAt(refs[0], paging.UnitBytes, badSlotOwner)
	tr.badSlots = append(tr.badSlots, refs[0])
	tr.mu.Unlock()
	if got := erase(nil); !slices.Contains(got, 0) || !slices.Contains(got, paging.UnitBytes) {
		t.Errorf("zeroed %v, want the first two slots", got)
	}
}
