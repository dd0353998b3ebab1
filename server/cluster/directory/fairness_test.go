package directory

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/internal/fairslots"
)

// A tenant that floods the gate never delays another, and may run fewer proposals at once
// while they compete.
func TestProposalGate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &fairslots.Pool{Slots: maxTenantProposals, ContendedSlots: contendedLimitOnNode}

		// flood makes many proposals that take a second each, and returns how many start at once.
		flood := func(whileFlooding func()) int64 {
			var started atomic.Int64
			var calls sync.WaitGroup
			ctx, cancel := context.WithTimeout(t.Context(), time.Second/2)
			defer cancel()
			for range 2 * maxProposals {
				calls.Go(func() {
					leave, err := enterGate(ctx, g, "hostile")
					if err == nil {
						started.Add(1)
						time.Sleep(time.Second)
						leave()
					} else if !errors.Is(err, paging.ErrUnavailable) {
						t.Error(err)
					}
				})
			}
			synctest.Wait()
			whileFlooding()
			calls.Wait()
			return started.Load()
		}
		checkOtherTenantNotDelayed := func() {
			start := time.Now()
			leave, err := enterGate(t.Context(), g, "other")
			if err != nil || time.Since(start) > 0 {
				t.Fatalf("the other tenant waited %v: %v", time.Since(start), err)
			}
			leave()
		}

		// The first flood starts before the other tenant appears, so only the second is throttled.
		if got := flood(checkOtherTenantNotDelayed); got != maxTenantProposals {
			t.Errorf("a sole tenant had %d proposals in flight, want %d", got, maxTenantProposals)
		}
		if got := flood(checkOtherTenantNotDelayed); got != contendedLimitOnNode {
			t.Errorf("a competing tenant had %d proposals in flight, want %d", got, contendedLimitOnNode)
		}
		time.Sleep(2 * fairslots.IdleTimeout)
		if got := flood(func() {}); got != maxTenantProposals {
			t.Errorf("after the other tenant left: %d proposals in flight, want %d", got, maxTenantProposals)
		}
	})
}
