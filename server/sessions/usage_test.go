package sessions

import (
	"context"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// In SessionUsage, an unresponsive owner does not delay the others. Its sessions are omitted.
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
		if err != nil || len(got) != 3 || got["t/b"] != nil {
			t.Fatalf("SessionUsage = %v, %v; want a, c and d", got, err)
		}

		for fullName, u := range got {
			if len(u.GetTiers()) != 1 || u.GetTiers()[0].GetBytes() != 100*pageBytes {
				t.Errorf("usage of %s = %v, want 100 pages in one tier", fullName, u)
			}
		}
		tc.Net.Heal()
	})
}

// Chains counts the blocks that forks share once. It assumes nothing about sessions that it had no time for.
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
		checkTotalBlocks(cancelled, 0)
	})
}

// Sizing skips the tail that no node stores, and still counts every block before it.
func TestUsageOfPartlyEvictedSessions(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		owner, peer := tc.Nodes[0], tc.Nodes[1]
		const length = 5*probeStrideBlocks + 7
		for i, test := range []struct{ local, spilled, wantLookups int }{
			{0, 0, probeStrideBlocks},
			{1, 0, probeStrideBlocks},
			{probeStrideBlocks, 0, 2 * probeStrideBlocks},
			{10, 2 * probeStrideBlocks, 3 * probeStrideBlocks},
			{0, length, length},
		} {
			name, hashes := string(rune('a'+i)), chain(10+i, 0, length)
			owner.mustOpen(name, nil)
			if _, err := owner.append(name, 0, hashes); err != nil {
				t.Fatal(err)
			}
			if test.local > 0 {
				owner.writePages(hashes[:test.local], 0)
			}
			if test.spilled > 0 {
				peer.writePages(hashes[test.local:][:test.spilled], test.local)
			}
			time.Sleep(5 * time.Second) // for the claims

			u := owner.svc.localUsage("t/" + name)
			wantAbsent, wantSpilled := uint64(length-test.local), uint64(test.spilled*pageBytes)
			if u.GetAbsentBlocks() != wantAbsent || u.GetSpilledBytes() != wantSpilled {
				t.Errorf("%+v: usage = %v", test, u)
			}
			family, _ := owner.svc.family(owner.svc.records.get("t/" + name))
			if got := len(owner.svc.storedPrefix(family, hashes)); got != test.wantLookups {
				t.Errorf("%+v: %d blocks are looked up", test, got)
			}
		}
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
