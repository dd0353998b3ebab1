package shm

import (
	"errors"
	"sync"
	"testing"
)

// Two mappings share their slots, and values never decrease.
func TestFencesOfTwoMappings(t *testing.T) {
	m, err := CreateFences("kvtier-test-fences")
	if err != nil {
		t.Fatal(err)
	}

	other, err := MapReadWrite(m.FD(), FenceBytes)
	if err != nil {
		t.Fatal(err)
	}

	writer := FencesOf(m.Bytes())
	reader := FencesOf(other.Bytes())
	if writer.Slots() != 512 {
		t.Errorf("got %d slots, want 512", writer.Slots())
	}

	// Four writers race to advance the last usable slot while the other mapping watches it.
	var writers sync.WaitGroup
	for worker := range 4 {
		writers.Go(func() {
			for v := range uint64(1000) {
				writer.Advance(511, 4*v+uint64(worker))
			}
		})
	}

	last := uint64(0)
	for last < 3999 {
		v := reader.Load(511)
		if v < last {
			t.Fatalf("slot fell from %d to %d", last, v)
		}
		last = v
	}

	writers.Wait()
	reader.Advance(511, 7)
	if v := writer.Load(511); v != 3999 || writer.Load(510) != 0 {
		t.Errorf("slots 510 and 511 are %d and %d, want 0 and 3999", writer.Load(510), v)
	}
	if err := errors.Join(other.Close(), m.Close()); err != nil {
		t.Error(err)
	}
}
