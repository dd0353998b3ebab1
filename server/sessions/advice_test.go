package sessions

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A dry run estimates the copy time on an unused link, respects rate limits and compares copying
// with recomputation. A throttled migration does not lower later estimates.
func TestDryRunEstimate(t *testing.T) {
	t.Parallel()
	const prefill = 20_000 // tokens per second
	withCluster(t, 3, func(tc *testCluster) {
		tc.configure = func(c *Config) { c.PrefillRate = func(paging.NamespaceID) float64 { return prefill } }
	}, func(t *testing.T, tc *testCluster) {
		a, b := tc.Nodes[0], tc.Nodes[1]
		const n = 500
		a.mustOpen("s", nil)
		a.writeAndAppend("s", chainA, 0, n)
		for _, x := range [][2]int{{0, 1}, {1, 0}} {
			tc.Net.SetDelay(x[0], x[1], time.Millisecond)
		}

		dryRun := func(limit uint64) *kvtierv1.MigrationPlan {
			t.Helper()
			_, plan, err := tc.Nodes[2].migrate("s", b, func(r *kvtierv1.MigrateSessionRequest) {
				r.DryRun = true
				r.MaxBytesPerSecond = limit
			})
			if err != nil {
				t.Fatal(err)
			}
			return plan
		}

		recompute := time.Duration(n*tc.Namespace.Layout.BlockTokens) * time.Second / prefill
		first := dryRun(0)
		if first.GetCopyTime().AsDuration() <= 0 || first.GetCopyTime().AsDuration() > time.Second ||
			first.GetRecomputeTime().AsDuration() != recompute ||
			first.GetRecomputeIsCheaper() {
			t.Errorf("before anything was copied: %v", first)
		}

		const slow = 100 * pageBytes // five seconds
		if p := dryRun(slow); p.GetCopyTime().AsDuration() != n/100*time.Second || !p.GetRecomputeIsCheaper() {
			t.Errorf("with a limit: %v", p)
		}
		if got := b.Tiers.Metrics(); got.RemotePages != 0 || got.MigratedBlocks != 0 {
			t.Errorf("a dry run copied %d pages", got.RemotePages)
		}

		p, _, err := a.migrate("s", b, func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = slow })
		if err != nil || p.GetState() != "done" {
			t.Fatalf("migrate = %v, %v; want state done", p, err)
		}

		tc.awaitOwner("s", b)
		if _, err := b.Tiers.Drop(tc.NamespaceID, chain(chainA, 0, n)); err != nil {
			t.Fatal(err)
		}

		b.mustMigrate("s", a)
		tc.awaitOwner("s", a)
		again := dryRun(0)
		if again.GetMissingBlocks() != n || again.GetCopyTime().AsDuration() > time.Second ||
			again.GetRecomputeIsCheaper() {
			t.Errorf("after a throttled migration: %v", again)
		}
	})
}
