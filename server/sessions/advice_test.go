package sessions

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A dry run tells how long a move would take before anything was ever copied to the node,
// within the limits that hold for it, and which is sooner, copying or computing again. A
// move that was held back by its limit is not taken for a slow link afterwards.
func TestAdviceBeforeAMove(t *testing.T) {
	const prefill = 20_000 // tokens a second
	inWorld(t, 3, func(w *world) {
		w.change = func(c *Config) { c.PrefillRate = func(paging.NamespaceID) float64 { return prefill } }
	}, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		const n = 500
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, n)
		for _, x := range [][2]int{{0, 1}, {1, 0}} {
			w.Net.SetDelay(x[0], x[1], time.Millisecond)
		}
		ask := func(limit uint64) *kvtierv1.MovePlan {
			t.Helper()
			_, plan, err := w.Nodes[2].move("s", b, func(r *kvtierv1.MigrateSessionRequest) { r.DryRun, r.MaxBytesPerSecond = true, limit })
			if err != nil {
				t.Fatal(err)
			}
			return plan
		}
		recompute := time.Duration(n*w.Namespace.Layout.BlockTokens) * time.Second / prefill
		first := ask(0)
		if first.GetCopyTime().AsDuration() <= 0 || first.GetCopyTime().AsDuration() > time.Second || first.GetRecomputeTime().AsDuration() != recompute || first.GetRecomputeIsCheaper() {
			t.Errorf("before anything was copied: %v", first)
		}
		const slow = 100 * pageBytes // five seconds
		if p := ask(slow); p.GetCopyTime().AsDuration() != n/100*time.Second || !p.GetRecomputeIsCheaper() {
			t.Errorf("with a limit: %v", p)
		}
		if got := b.Tiers.Metrics(); got.RemotePages != 0 || got.MigratedBlocks != 0 {
			t.Errorf("a dry run copied %d pages", got.RemotePages)
		}
		p, _, err := a.move("s", b, func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = slow })
		if err != nil || p.GetState() != "done" {
			t.Fatalf("%v, %v", p, err)
		}
		w.owner("s", b)
		if _, err := b.Tiers.Drop(w.NamespaceID, chain(1, 0, n)); err != nil {
			t.Fatal(err)
		}
		b.mustMove("s", a)
		w.owner("s", a)
		if again := ask(0); again.GetLackingBlocks() != n || again.GetCopyTime().AsDuration() > time.Second || again.GetRecomputeIsCheaper() {
			t.Errorf("after a move that was held back by its limit: %v", again)
		}
	})
}
