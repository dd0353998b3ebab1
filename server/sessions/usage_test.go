package sessions

import (
	"context"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// In SessionUsage, an unresponsive owner does not delay the others. Its sessions are estimated from
// their length.
func TestUsageWithUnresponsiveOwner(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		caller := tc.Nodes[0]
		for i, m := range tc.Nodes {
			session := string(rune('a' + i))
			m.mustOpen(session, nil)
			m.writeAndAppend(session, 1+i, 0, 100)
		}

		all := []string{"t/a", "t/b", "t/c", "t/d", "t/missing"}
		tc.Eventually(10*time.Second, "the caller to see all sessions", func() bool {
			for _, fullName := range all[:4] {
				if caller.svc.records.get(fullName).GetChain().GetBlocks() != 100 {
					return false
				}
			}
			return true
		})

		unresponsive := tc.Nodes[1]
		tc.Net.SetCut(caller.Index, unresponsive.Index, true)
		tc.Net.SetCut(unresponsive.Index, caller.Index, true)
		ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
		defer cancel()

		got, err := caller.svc.SessionUsage(ctx, all)
		if err != nil || len(got) != 4 {
			t.Fatalf("SessionUsage returned %d sessions, %v; want 4", len(got), err)
		}

		for fullName, u := range got {
			wantKnown := fullName != "t/b" // its owner is unreachable
			if u.GetKnown() != wantKnown || len(u.GetTiers()) != 1 || u.GetTiers()[0].GetBytes() != 100*pageBytes {
				t.Errorf("usage of %s = %v, want 100 pages in one tier and Known = %v", fullName, u, wantKnown)
			}
		}
		tc.Net.Heal()
	})
}

// Chains counts the blocks that forks share once. If its context has ended, it falls back to an
// estimate that counts them once per session.
func TestChainsOfForks(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) {
		m := tc.Nodes[0]
		m.mustOpen("a", nil)
		m.writeAndAppend("a", chainA, 0, 100)
		tc.Eventually(10*time.Second, "the replica to reflect the session",
			func() bool { return m.svc.records.get("t/a").GetChain().GetBlocks() == 100 })
		m.mustOpen("b", nil)
		m.writeAndAppend("b", chainA, 0, 60)
		m.writeAndAppend("b", chainB, 60, 10)
		tc.Eventually(10*time.Second, "the replica to reflect the fork",
			func() bool { return m.svc.records.get("t/b").GetChain().GetBlocks() == 70 })
		cancelled, cancel := context.WithCancel(t.Context())
		cancel()
		checkTotalBlocks := func(ctx context.Context, want int64) {
			got, err := m.svc.Chains(ctx, []string{"t/a", "t/b", "t/missing"})
			if err != nil || got.Bytes().Sum() != want*pageBytes {
				t.Errorf("Chains = %v bytes, %v; want %d blocks", got.Bytes(), err, want)
			}
		}
		checkTotalBlocks(t.Context(), 110)
		checkTotalBlocks(cancelled, 170)
	})
}

// Migrations, takeovers and backup repairs do not reset a session's idle time.
func TestMigrationDoesNotResetIdleTime(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		nodeA := tc.Nodes[1]
		nodeB := tc.Nodes[2]
		nodeC := tc.Nodes[0]
		nodeA.mustOpen("s", nil)
		nodeA.writeAndAppend("s", chainA, 0, 40)
		used := time.Now()
		checkIdle := func(owner *testNode) {
			t.Helper()
			tc.awaitOwner("s", owner)
			tc.Eventually(time.Minute, "a backup to be recorded",
				func() bool { return len(owner.svc.records.get("t/s").GetBackup()) > 0 })
			got, want := owner.getSession("s").GetIdle().AsDuration(), time.Since(used)
			if (got - want).Abs() > time.Second {
				t.Errorf("idle for %v, want about %v", got, want)
			}
		}

		time.Sleep(time.Minute)
		nodeA.mustMigrate("s", nodeB)
		checkIdle(nodeB)
		nodeB.startMigration("s", nodeC, &kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: pageBytes})
		time.Sleep(2 * time.Second)
		nodeB.Crash()
		checkIdle(nodeC)
		nodeC.writeAndAppend("s", chainA, 40, 1)
		tc.Eventually(time.Second, "the append to reset the idle time",
			func() bool { return nodeC.getSession("s").GetIdle().AsDuration() < 2*time.Second })
	})
}
