package sessions

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A dry run estimates the copy time even on a link that has carried no pages yet, respects rate
// limits and compares copying with recomputation. A throttled migration does not lower later
// estimates.
func TestDryRunEstimate(t *testing.T) {
	t.Parallel()
	const prefillRate = 20_000 // tokens per second
	withCluster(t, 3, func(tc *testCluster) {
		tc.configure = func(c *Config) { c.PrefillRate = func(paging.NamespaceID) float64 { return prefillRate } }
	}, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		const n = 500
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, n)
		for _, link := range [][2]int{{0, 1}, {1, 0}} {
			tc.Net.SetDelay(link[0], link[1], time.Millisecond)
		}

		dryRun := func(limit uint64) *kvtierv1.MigrationPlan {
			t.Helper()
			_, plan, err := tc.Nodes[2].migrate("s", target, func(r *kvtierv1.MigrateSessionRequest) {
				r.DryRun = true
				r.MaxBytesPerSecond = limit
			})
			if err != nil {
				t.Fatal(err)
			}
			return plan
		}

		recompute := time.Duration(n*tc.Namespace.Layout.BlockTokens) * time.Second / prefillRate
		unlimited := dryRun(0)
		if unlimited.GetCopyTime().AsDuration() <= 0 || unlimited.GetCopyTime().AsDuration() > time.Second ||
			unlimited.GetRecomputeTime().AsDuration() != recompute ||
			unlimited.GetRecomputeIsCheaper() {
			t.Errorf(
				"first dry run: got %v, want a copy time of at most 1 s that is cheaper than recomputing",
				unlimited,
			)
		}

		const slowRate = 100 * pageBytes // bytes per second, so the copy takes five seconds
		if p := dryRun(slowRate); p.GetCopyTime().AsDuration() != n/100*time.Second || !p.GetRecomputeIsCheaper() {
			t.Errorf("dry run with a rate limit: got %v, want a copy time of 5 s and advice to recompute", p)
		}
		if got := target.Tiers.Metrics(); got.RemotePages != 0 || got.MigratedBlocks != 0 {
			t.Errorf("a dry run copied %d pages", got.RemotePages)
		}

		// Migrate slowly, then empty the target and move the session back, so that the last dry run
		// has the same work as the first.
		p, _, err := source.migrate(
			"s",
			target,
			func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = slowRate },
		)
		if err != nil || p.GetState() != "done" {
			t.Fatalf("migrate = %v, %v; want state done", p, err)
		}

		tc.awaitOwner("s", target)
		if _, err := target.Tiers.Drop(tc.NamespaceID, chain(chainA, 0, n)); err != nil {
			t.Fatal(err)
		}

		target.mustMigrate("s", source)
		tc.awaitOwner("s", source)
		again := dryRun(0)
		if again.GetMissingBlocks() != n || again.GetCopyTime().AsDuration() > time.Second ||
			again.GetRecomputeIsCheaper() {
			t.Errorf("dry run after a throttled migration: got %v, want the estimate of the first dry run", again)
		}
	})
}
