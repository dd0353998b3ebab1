package nvme

import (
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvtier/kvtier/paging"
)

func TestEraseCoversSlotsThatAreOutOfService(t *testing.T) {
	f := &faults{}
	tr := mustOpen(t, memConfig(vfs.NewMem(), f))
	_, stored := mustStore(t, tr, 0, paging.UnitBytes)
	tr.mu.Lock()
	tr.alloc.allocAt(stored+1, paging.UnitBytes, badSlotOwner)
	tr.badSlots = append(tr.badSlots, stored+1)
	tr.mu.Unlock()

	var offsets []int64
	f.set(func(f *faults) {
		f.beforeWrite = func(_ string, offset int64) error {
			offsets = append(offsets, offset)
			return nil
		}
	})
	if err := tr.Erase(t.Context()); err != nil || !slices.Contains(offsets, paging.UnitBytes) {
		t.Errorf("Erase = %v after zeroing at %v, want the second slot among them", err, offsets)
	}
}
