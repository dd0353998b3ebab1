package shm

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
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
	if writer.Slots() != 511 {
		t.Errorf("got %d slots, want 511", writer.Slots())
	}

	// Four writers race to advance the last usable slot while the other mapping watches it.
	var writers sync.WaitGroup
	for worker := range 4 {
		writers.Go(func() {
			for v := range uint64(1000) {
				writer.Advance(510, 4*v+uint64(worker))
			}
		})
	}

	last := uint64(0)
	for last < 3999 {
		v := reader.Load(510)
		if v < last {
			t.Fatalf("slot fell from %d to %d", last, v)
		}
		last = v
	}

	writers.Wait()
	reader.Advance(510, 7)
	if v := writer.Load(510); v != 3999 || writer.Load(509) != 0 {
		t.Errorf("slots 509 and 510 are %d and %d, want 0 and 3999", writer.Load(509), v)
	}
	if err := errors.Join(other.Close(), m.Close()); err != nil {
		t.Error(err)
	}
}

func TestFenceIsAwaited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := FencesOf(make([]byte, 64))
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()

		start := time.Now()
		if err := f.Await(ctx, 1, 0); err != nil || time.Since(start) != 0 {
			t.Errorf("Await of a reached fence = %v after %v, want nil at once", err, time.Since(start))
		}

		time.AfterFunc(time.Second, func() { f.Advance(1, 4) })
		time.AfterFunc(2*time.Second, func() { f.Advance(1, 6) })
		err := f.Await(ctx, 1, 5)
		if err != nil || time.Since(start) < 2*time.Second || time.Since(start) > 2*time.Second+maxFencePoll {
			t.Errorf("Await = %v after %v, want nil after 2s", err, time.Since(start))
		}

		if err := f.Await(ctx, 1, 7); !errors.Is(err, paging.ErrExpired) || time.Since(start) != 10*time.Second {
			t.Errorf(
				"Await of a fence that is never reached = %v after %v, want ErrExpired after 10s",
				err,
				time.Since(start),
			)
		}
	})
}
