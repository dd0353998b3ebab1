package tier

import "testing"

// The history keeps the latest removals, and never copies them, because it grows under the lock.
func TestHistoryGrowsInPlaceAndWraps(t *testing.T) {
	var h history
	h.append(0, RemovalEvicted)
	first := h.entries.At(1)

	const overwritten = 3
	for key := uint64(1); key < historySize+overwritten; key++ {
		h.append(key, RemovalEvicted)
	}

	if h.entries.Len() != historySize || first.key != historySize {
		t.Errorf("got %d entries, with key %d in the first; want %d for both", h.entries.Len(), first.key, historySize)
	}
	if oldest := h.entries.At(overwritten + 1).key; oldest != overwritten {
		t.Errorf("the oldest entry has key %d, want %d", oldest, overwritten)
	}
}
