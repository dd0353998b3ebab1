package plans

import (
	"context"
	"strings"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// commits reports whether a proposal succeeds within the timeout.
func (m *testNode) commits(within time.Duration) bool {
	ctx, cancel := context.WithTimeout(context.Background(), within)
	defer cancel()
	return m.Cluster.Directory().Audit(ctx, "test", "looked", "", "") == nil
}

// stopDrained stops drained nodes at once and checks that the rest keep their quorum and leader.
func (tc *testCluster) stopDrained(nodes ...*testNode) {
	tc.T.Helper()
	rest := tc.Running(nodes...)
	leader, _ := rest[0].Cluster.Directory().Leader()
	for _, x := range nodes {
		x.Crash()
	}

	for _, m := range rest {
		if !m.commits(time.Second) {
			tc.T.Errorf("node %d: cannot commit after the drained nodes stopped", m.Index)
		}
		if current, ok := m.Cluster.Directory().Leader(); !ok || current != leader {
			tc.T.Errorf("node %d: another node leads after drained nodes were stopped", m.Index)
		}
	}
}

// A drained leader hands over its vote and leadership, so stopping it causes no election.
func TestDrainedLeaderHandsOverVote(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		x := tc.Leader()
		if !x.Cluster.Directory().Status().Voter {
			t.Fatal("the leader has no vote")
		}

		rest := tc.Running(x)
		rest[0].mustEnd(rest[0].drain(x, nil), done)
		tc.Eventually(10*time.Second, "another node has its vote", func() bool {
			s := rest[0].Cluster.Directory().Status()
			return s.Voters == 3 && !x.Cluster.Directory().Status().Voter
		})

		tc.stopDrained(x)
		x.Start()
		tc.Eventually(20*time.Second, "the node is seen again", func() bool { return rest[0].Cluster.Reachable(x.ID) })
		time.Sleep(15 * time.Second)
		if s := x.Cluster.Directory().Status(); s.Voter {
			t.Error("a drained node that is back has a vote again")
		}
	})
}

// Draining the only voter of two nodes makes the other the only voter.
func TestDrainOfTheOnlyVoter(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		x := tc.Leader()
		rest := tc.Running(x)
		x.session("a", 1, 40)
		x.put(3, 100)
		rest[0].mustEnd(rest[0].drain(x, nil), done)
		tc.stopDrained(x)
		for c, n := range map[int]int{1: 40, 3: 100} {
			if got := rest[0].fetch(c, n); got != n {
				t.Errorf("%d of %d blocks of chain %d", got, n, c)
			}
		}
	})
}

// Draining two of three voters leaves a single voter. They vote again after an undrain.
func TestDrainOfTwoVotersAtOnce(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Leader()
		y := tc.Running(x)[0]
		last := tc.Running(x, y)[0]
		one := last.drain(x, nil)
		two := last.drain(y, nil)
		last.mustEnd(one, done)
		last.mustEnd(two, done)
		tc.stopDrained(x, y)
		for _, m := range []*testNode{x, y} {
			m.Start()
			if err := last.runner.Undrain(t.Context(), m.ID, "operator"); err != nil {
				t.Fatal(err)
			}
		}

		tc.Eventually(30*time.Second, "all three vote",
			func() bool { return last.Cluster.Directory().Status().Voters == 3 })
	})
}

// Without a replacement, a drained voter keeps its vote until it stops, because two of three are
// still a quorum.
func TestDrainedVoterWithoutReplacement(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Leader()
		rest := tc.Running(x)
		rest[0].mustEnd(rest[0].drain(x, nil), done)
		if s := rest[0].Cluster.Directory().Status(); s.Voters != 3 {
			t.Errorf("%d voters while all run", s.Voters)
		}

		tc.stopDrained(x)
		tc.Eventually(60*time.Second, "a single voter",
			func() bool { return tc.Leader().Cluster.Directory().Status().Voters == 1 })
	})
}

// With one voter down and one drained, the third must become the only voter.
func TestDrainWhileAnotherVoterIsDown(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		last, x := tc.Leader(), tc.Follower()
		y := tc.Running(last, x)[0]
		y.Crash()
		tc.Eventually(time.Minute, "a node is down", func() bool { return last.StateOf(y.ID) == nodeDown })
		last.mustEnd(last.drain(x, nil), done)
		tc.stopDrained(x)
		for _, m := range []*testNode{x, y} {
			m.Start()
		}

		if err := last.runner.Undrain(t.Context(), x.ID, "operator"); err != nil {
			t.Fatal(err)
		}

		tc.Eventually(30*time.Second, "all three vote",
			func() bool { return last.Cluster.Directory().Status().Voters == 3 })
	})
}

// If the only other node cannot become a voter, the drain ends with a quorum warning.
func TestDrainOfAVoterThatIsNeeded(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		x := tc.Leader()
		y := tc.Running(x)[0]
		y.Raft.Hang(true)
		time.Sleep(5 * time.Second) // it does not answer the leader
		defer y.Raft.Hang(false)

		id := x.drain(x, nil)
		time.Sleep(retireVoterTimeout / 2)
		x.write(9, 0, 50)
		p := x.mustEnd(id, done)
		took := time.Duration(p.GetEndedUnixMs()-p.GetStartedUnixMs()) * time.Millisecond
		if took < retireVoterTimeout ||
			!strings.Contains(p.GetReason(), "quorum") {
			t.Errorf("the drain ended after %v: %q", took, p.GetReason())
		}

		if n := y.countHeld(9, 50); n != 50 {
			t.Errorf("only %d of 50 blocks written during the wait were copied", n)
		}
	})
}

// A drain that is only waiting for the vote does not fail at its deadline.
func TestDeadlineWhileAVoteIsNeeded(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		x := tc.Leader()
		y := tc.Running(x)[0]
		y.Raft.Hang(true)
		time.Sleep(5 * time.Second)
		defer y.Raft.Hang(false)

		p := x.mustEnd(x.drain(x, &kvtierv1.PlanOptions{DeadlineMs: 12_000}), done)
		if !strings.Contains(p.GetReason(), "quorum") {
			t.Errorf("the drain ended with %q", p.GetReason())
		}
	})
}

// The vote still moves if the other node recovers during or after the final copy.
func TestVoteTransferIsRetried(t *testing.T) {
	t.Parallel()
	for _, cut := range []bool{false, true} {
		withCluster(t, 2, func(t *testing.T, tc *testCluster) {
			x := tc.Leader()
			y := tc.Running(x)[0]
			y.Raft.Hang(true)
			defer y.Raft.Hang(false)

			time.Sleep(5 * time.Second)
			id := x.drain(x, &kvtierv1.PlanOptions{NodeBytesPerSecond: 16 << 10})
			time.Sleep(retireVoterTimeout - time.Second)
			x.write(1, 0, 40) // takes 10 s
			tc.Net.Isolate(x.Index, 2, cut)
			time.Sleep(4 * time.Second)
			tc.Net.Heal()
			if cut {
				time.Sleep(retireVoterTimeout)
			}

			y.Raft.Hang(false)
			if p := y.mustEnd(id, done); p.GetReason() != "" {
				t.Errorf("cut %v: the drain ended with %q", cut, p.GetReason())
			}

			tc.stopDrained(x)
			if n := y.countHeld(1, 40); n != 40 {
				t.Errorf("cut %v: %d of 40 blocks were copied", cut, n)
			}
		})
	}
}
