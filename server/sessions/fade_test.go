package sessions

import (
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// What a session said of its blocks holds as long as it does, where it is: they are ordinary ones later, if nothing reads
// them, whichever node is asked to close it.
func TestPrioritiesEndWithTheirSession(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		kept := func(m *machine, priority int, fades bool) func() bool {
			return func() bool {
				all, err := m.Tiers.Blocks(tier.BlockQuery{Limit: 100})
				if err != nil || len(all) != 10 {
					t.Fatalf("%d blocks: %v", len(all), err)
				}
				for _, x := range all {
					if x.Priority != priority || (x.Retained > 0) != fades || x.Retained > fadeWithin {
						return false
					}
				}
				return true
			}
		}
		a.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) { r.Retention = &kvtierv1.Retention{Priority: 70} })
		a.grow("s", 1, 0, 10)
		w.Eventually(time.Second, "blocks with the priority of their session", kept(a, 70, false))
		a.mustMove("s", b)
		w.Eventually(5*time.Second, "the same at the new owner", kept(b, 70, false))
		w.Eventually(5*time.Second, "an end of it at the old one", kept(a, 70, true))
		w.Nodes[2].closeSession("s")
		w.Eventually(time.Second, "an end of it at the last owner", kept(b, 70, true))

		b.mustOpen("other", func(r *kvtierv1.OpenSessionRequest) { r.Retention = &kvtierv1.Retention{Priority: 60} })
		b.grow("other", 1, 0, 10)
		w.Eventually(time.Second, "a priority again", kept(b, 60, false))
		if _, err := b.m.Retain(t.Context(), &kvtierv1.RetainSessionRequest{Session: "other", Tenant: "t", Retention: &kvtierv1.Retention{}}); err != nil {
			t.Fatal(err)
		}
		w.Eventually(time.Second, "none, as its session says", kept(b, 0, false))
	})
}
