package fairslots

import (
	"context"
	"maps"
	"sync"
	"testing"
	"testing/synctest"
)

func TestShares(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		overcommit bool
		late       string // asks for 8 slots after tenant "hog" has
		released   int    // by the hog
		want       map[string]int
	}{
		"a sole tenant borrows every slot": {false, "hog", 0, map[string]int{"hog": 4}},
		"freed slots even out":             {false, "a", 4, map[string]int{"hog": 2, "a": 2}},
		"freed slots go to the operator":   {false, Operator, 4, map[string]int{"hog": 0, Operator: 4}},
		"a tenant does not wait":           {true, "a", 0, map[string]int{"hog": 4, "a": 2}},
		"the operator does not wait":       {true, Operator, 0, map[string]int{"hog": 4, Operator: 4}},
		"the pool returns to its size":     {true, "a", 2, map[string]int{"hog": 2, "a": 2}},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := &Pool{Slots: 4, Overcommit: tc.overcommit}
			ctx, cancel := context.WithCancel(t.Context())
			finishOne := make(chan struct{})
			var work sync.WaitGroup
			for _, owner := range []string{"hog", tc.late} {
				for range 8 {
					work.Go(func() {
						release, err := p.Acquire(ctx, owner)
						if err != nil {
							return
						}
						defer release()
						if owner != "hog" {
							<-ctx.Done()
							return
						}
						select {
						case <-finishOne:
						case <-ctx.Done():
						}
					})
				}
				synctest.Wait()
			}
			for range tc.released {
				finishOne <- struct{}{}
				synctest.Wait()
			}

			got := map[string]int{}
			for name, o := range p.owners {
				got[name] = o.held
			}
			cancel()
			work.Wait()
			if !maps.Equal(got, tc.want) || p.Held() != 0 || len(p.owners) != 0 {
				t.Errorf("%s: got %v and %d slots left over, want %v and none", name, got, p.Held(), tc.want)
			}
		})
	}
}
