package drain

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// canCommit reports whether a proposal succeeds within the timeout.
func (m *testNode) canCommit(timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return m.Cluster.Directory().Audit(ctx, "test", "probe", "", "") == nil
}

// stopDrained stops drained nodes at once and checks that the rest keep their quorum and leader.
func (tc *testCluster) stopDrained(nodes ...*testNode) {
	tc.T.Helper()
	otherNodes := tc.Running(nodes...)
	leader, _ := otherNodes[0].Cluster.Directory().Leader()
	for _, drained := range nodes {
		drained.Crash()
	}

	for _, m := range otherNodes {
		if !m.canCommit(time.Second) {
			tc.T.Errorf("node %d: cannot commit after the drained nodes stopped", m.Index)
		}
		if current, ok := m.Cluster.Directory().Leader(); !ok || current != leader {
			tc.T.Errorf("node %d: another node leads after drained nodes were stopped", m.Index)
		}
	}
}

// A drained leader transfers its vote and leadership, so stopping it causes no election.
func TestDrainedLeaderTransfersVote(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		drained := tc.Leader()
		if !drained.Cluster.Directory().Status().Voter {
			t.Fatal("the leader has no vote")
		}

		otherNodes := tc.Running(drained)
		otherNodes[0].waitForPlanState(otherNodes[0].startDrain(drained, nil), planDone)
		tc.Eventually(10*time.Second, "another node to take over the vote", func() bool {
			s := otherNodes[0].Cluster.Directory().Status()
			return s.Voters == 3 && !drained.Cluster.Directory().Status().Voter
		})

		tc.stopDrained(drained)
		drained.Start()
		tc.Eventually(20*time.Second, "the node to be reachable again",
			func() bool { return otherNodes[0].Cluster.Reachable(drained.ID) })
		time.Sleep(15 * time.Second)
		if s := drained.Cluster.Directory().Status(); s.Voter {
			t.Error("a drained node that is back has a vote again")
		}
	})
}

// Draining the only voter of two nodes makes the other the only voter.
func TestDrainOfTheOnlyVoter(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		drained := tc.Leader()
		otherNodes := tc.Running(drained)
		drained.createSession("a", 1, 40)
		drained.put(3, 100)
		otherNodes[0].waitForPlanState(otherNodes[0].startDrain(drained, nil), planDone)
		tc.stopDrained(drained)
		for c, n := range map[int]int{1: 40, 3: 100} {
			if got := otherNodes[0].fetch(c, n); got != n {
				t.Errorf("fetched %d of %d blocks of chain %d, want all", got, n, c)
			}
		}
	})
}

// Draining two of three voters leaves a single voter. They vote again after an undrain.
func TestDrainOfTwoVotersAtOnce(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Leader()
		other := tc.Running(drained)[0]
		survivor := tc.Running(drained, other)[0]
		firstPlan := survivor.startDrain(drained, nil)
		secondPlan := survivor.startDrain(other, nil)
		survivor.waitForPlanState(firstPlan, planDone)
		survivor.waitForPlanState(secondPlan, planDone)
		tc.stopDrained(drained, other)
		for _, m := range []*testNode{drained, other} {
			m.Start()
			if err := survivor.runner.Undrain(t.Context(), m.ID, "operator"); err != nil {
				t.Fatal(err)
			}
		}

		tc.Eventually(30*time.Second, "all three nodes to be voters",
			func() bool { return survivor.Cluster.Directory().Status().Voters == 3 })
	})
}

// Without a replacement, a drained voter keeps its vote until it is removed, because two of three are
// still a quorum.
func TestDrainedVoterWithoutReplacement(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Leader()
		otherNodes := tc.Running(drained)
		otherNodes[0].waitForPlanState(otherNodes[0].startDrain(drained, nil), planDone)
		if s := otherNodes[0].Cluster.Directory().Status(); s.Voters != 3 {
			t.Errorf("got %d voters while the drained node still runs, want 3", s.Voters)
		}

		tc.stopDrained(drained)
		time.Sleep(time.Minute)
		if s := tc.Leader().Cluster.Directory().Status(); s.Voters != 3 {
			t.Errorf("got %d voters while the drained node is stopped, want 3", s.Voters)
		}

		if err := otherNodes[0].Cluster.RemoveNode(t.Context(), drained.ID, "operator"); err != nil {
			t.Fatal(err)
		}
		tc.Eventually(60*time.Second, "a single voter",
			func() bool { return tc.Leader().Cluster.Directory().Status().Voters == 1 })
	})
}

// With one voter down and one drained, the third must become the only voter.
func TestDrainWhileAnotherVoterIsDown(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		survivor, drained := tc.Leader(), tc.Follower()
		other := tc.Running(survivor, drained)[0]
		other.Crash()
		tc.Eventually(
			time.Minute,
			"the crashed node to be marked down",
			func() bool { return survivor.StateOf(other.ID) == nodeDown },
		)
		survivor.waitForPlanState(survivor.startDrain(drained, nil), planDone)
		tc.stopDrained(drained)
		for _, m := range []*testNode{drained, other} {
			m.Start()
		}

		if err := survivor.runner.Undrain(t.Context(), drained.ID, "operator"); err != nil {
			t.Fatal(err)
		}

		tc.Eventually(30*time.Second, "all three nodes to be voters",
			func() bool { return survivor.Cluster.Directory().Status().Voters == 3 })
	})
}

// A voter that loses large packets follows the log while its entries are small. The drain must not rely on it.
func TestDrainWhileAnotherVoterLosesLargePackets(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		leader, drained := tc.Leader(), tc.Follower()
		impaired := tc.Running(leader, drained)[0]
		tc.Net.DropLargePackets(impaired.Index)
		tc.Eventually(time.Minute, "the impaired node to be marked down",
			func() bool { return leader.StateOf(impaired.ID) == nodeDown })

		p := leader.waitForPlanState(leader.startDrain(drained, nil), planFailed)
		if !strings.Contains(p.GetReason(), "quorum") {
			t.Errorf("the reason does not mention the quorum: %q", p.GetReason())
		}

		tc.Net.Heal()
		leader.mustDrain(drained)
		tc.stopDrained(drained)
	})
}

// A voter that has only just died still looks healthy. The drain must not rely on it.
func TestDrainRightAfterAnotherVoterDies(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		survivor, drained := tc.Leader(), tc.Follower()
		id := survivor.startDrain(drained, nil)
		tc.Eventually(time.Minute, "the driver to start", func() bool {
			status, _ := survivor.runner.Status(t.Context(), id)
			return status.GetLive() != nil
		})
		tc.Running(survivor, drained)[0].Crash()
		survivor.waitForPlanState(id, planDone)
		tc.stopDrained(drained)
	})
}

// If the only other node cannot become a Raft voter, here because its log disk hangs, the drain
// fails. Blocks written while it waits for the vote to move are still copied.
func TestDrainOfAVoterThatIsNeeded(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		drained := tc.Leader()
		other := tc.Running(drained)[0]
		other.Raft.Hang(true)
		time.Sleep(5 * time.Second) // long enough for the leader to see that the node does not respond
		defer other.Raft.Hang(false)

		id := drained.startDrain(drained, nil)
		time.Sleep(retireVoterTimeout / 2)
		drained.write(9, 0, 50)
		p := drained.waitForPlanState(id, planFailed)
		took := time.Duration(p.GetEndedUnixMs()-p.GetStartedUnixMs()) * time.Millisecond
		if took < retireVoterTimeout || !strings.Contains(p.GetReason(), "quorum") {
			t.Errorf("the drain ended after %v: %q", took, p.GetReason())
		}

		if n := other.countHeld(9, 50); n != 50 {
			t.Errorf("only %d of 50 blocks written during the wait were copied", n)
		}
	})
}

// A drain that is only waiting for the vote names that cause at its deadline.
func TestDeadlineWhileAVoteIsNeeded(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		drained := tc.Leader()
		other := tc.Running(drained)[0]
		other.Raft.Hang(true)
		time.Sleep(5 * time.Second)
		defer other.Raft.Hang(false)

		p := drained.waitForPlanState(
			drained.startDrain(drained, &kvtierv1.PlanOptions{DeadlineMs: 12_000}),
			planFailed,
		)
		if !strings.Contains(p.GetReason(), "quorum") {
			t.Errorf("the drain ended with %q, want a quorum warning", p.GetReason())
		}
	})
}

// The vote still moves if the other node recovers during or after the final copy.
func TestVoteTransferIsRetried(t *testing.T) {
	t.Parallel()
	for _, partitioned := range []bool{false, true} {
		withCluster(t, 2, func(t *testing.T, tc *testCluster) {
			drained := tc.Leader()
			other := tc.Running(drained)[0]
			other.Raft.Hang(true)
			defer other.Raft.Hang(false)

			time.Sleep(5 * time.Second)
			id := drained.startDrain(drained, &kvtierv1.PlanOptions{NodeBytesPerSecond: 16 << 10})
			time.Sleep(retireVoterTimeout - time.Second)
			drained.write(1, 0, 40) // copying these takes 10 s
			tc.Net.Isolate(drained.Index, len(tc.Nodes), partitioned)
			time.Sleep(4 * time.Second)
			tc.Net.Heal()
			if partitioned {
				time.Sleep(retireVoterTimeout)
			}

			other.Raft.Hang(false)
			if p := other.waitForPlanState(id, planDone); p.GetReason() != "" {
				t.Errorf("partitioned %v: the drain ended with %q", partitioned, p.GetReason())
			}

			tc.stopDrained(drained)
			if n := other.countHeld(1, 40); n != 40 {
				t.Errorf("partitioned %v: %d of 40 blocks were copied", partitioned, n)
			}
		})
	}
}

func TestLeaderDiesWhileADrainedNodeRestarts(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		leader, drained := tc.Leader(), tc.Follower()
		leader.mustDrain(drained)
		drained.Terminate()
		time.Sleep(time.Minute)

		leader.Crash()
		drained.Start()
		if !drained.canCommit(time.Minute) {
			t.Error("two of three nodes are running, but have no quorum")
		}
	})
}

// This is the loop of the upgrade runbook, with no pause between the nodes.
func TestRollingRestartWithDrainsKeepsTheVoters(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		for _, m := range tc.Nodes {
			operator := tc.Running(m)[0]
			operator.mustDrain(m)
			m.Terminate()
			time.Sleep(15 * time.Second) // long enough for the leader to give up on a voter
			if s := operator.Cluster.Directory().Status(); s.Voters != 3 {
				t.Fatalf("got %d voters while node %d restarts, want 3", s.Voters, m.Index)
			}

			m.Start()
			tc.Eventually(time.Minute, "the node to catch up", m.Cluster.CaughtUp)
			if err := operator.runner.Undrain(t.Context(), m.ID, "operator"); err != nil {
				t.Fatal(err)
			}
		}
	})
}

func TestScalingInKeepsTheQuorumWithoutRemovals(t *testing.T) {
	t.Parallel()
	for _, size := range []int{3, 7} {
		t.Run(fmt.Sprint(size, " nodes"), func(t *testing.T) {
			withCluster(t, size, func(t *testing.T, tc *testCluster) {
				last := tc.Nodes[size-1]
				for _, m := range tc.Running(last) {
					last.mustDrain(m)
					m.Terminate()
					if !last.canCommit(time.Minute) {
						t.Fatalf("no quorum after node %d has stopped", m.Index)
					}
				}
			})
		})
	}
}
