package directory

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// A cluster of two nodes has one voter. When a third node joins, all three become voters.
func TestVotersGrowWithTheCluster(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 2)
		testutil.EventuallyWithin(t, 10*time.Second, "a second replica",
			func() bool { return tc.node(statetest.NodeID(1)).Status().Replicas == 2 })
		tc.awaitVoters(t, 1)
		id := tc.add(t)
		tc.awaitVoters(t, 3)
		if r := tc.propose(t, id, statetest.Join(id, 1, "third"), time.Second); r != dirstate.OK {
			t.Fatalf("got result %v, want OK", r)
		}
		tc.awaitSameState(t, 5*time.Second)
	})
}

// Nodes that gossip sees but Raft cannot reach are not promoted.
func TestUnreachableReplicasGetNoVote(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		first := statetest.NodeID(1)
		tc.mu.Lock()
		tc.raftBlocked[statetest.NodeID(2)], tc.raftBlocked[statetest.NodeID(3)] = true, true
		tc.mu.Unlock()

		tc.add(t)
		tc.add(t)
		checkCommitsWithOneVoter := func(when string) {
			t.Helper()
			for i := range 60 {
				tc.propose(t, first, statetest.Join(statetest.NodeID(50), uint64(time.Now().Unix()), when), time.Second)
				if s := tc.node(first).Status(); s.Voters != 1 {
					t.Fatalf("%s: %d voters after %d s", when, s.Voters, i)
				}
				time.Sleep(time.Second)
			}
		}

		checkCommitsWithOneVoter("no replica is reachable")
		tc.setRaftBlocked(statetest.NodeID(2), false)
		checkCommitsWithOneVoter("one replica is reachable")
		tc.kill(t, statetest.NodeID(2))
		tc.kill(t, statetest.NodeID(3))
		checkCommitsWithOneVoter("both replicas are down")
		tc.setRaftBlocked(statetest.NodeID(3), false)
		tc.start(t, statetest.NodeID(2), joinExisting)
		tc.start(t, statetest.NodeID(3), joinExisting)
		tc.awaitVoters(t, 3)
	})
}

// A follower that responds but cannot write its log is not made a voter.
func TestReplicaWithoutTheLogGetsNoVote(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 2)
		testutil.EventuallyWithin(t, 10*time.Second, "a second replica",
			func() bool { return tc.node(statetest.NodeID(1)).Status().Replicas == 2 })
		disk := tc.nodes[statetest.NodeID(2)].disk
		disk.failAppends(1 << 30)
		time.Sleep(3 * time.Second)
		tc.add(t)
		time.Sleep(30 * time.Second)
		if s := tc.node(statetest.NodeID(1)).Status(); s.Replicas != 3 || s.Voters != 1 {
			t.Errorf("%d voters of %d replicas, want 1 of 3", s.Voters, s.Replicas)
		}

		disk.failAppends(0)
		testutil.EventuallyWithin(t, 2*maxReopenDelay, "three voters",
			func() bool { return tc.node(statetest.NodeID(1)).Status().Voters == 3 })
	})
}

// If the intended third voter fails, the cluster goes back from two voters to one.
func TestTwoVotersShrinkToOne(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 2)
		first := statetest.NodeID(1)
		tc.mu.Lock()
		tc.raftBlocked[statetest.NodeID(3)] = true
		tc.mu.Unlock()

		tc.propose(t, first, statetest.Join(tc.add(t), 1, "third"), time.Second)
		testutil.EventuallyWithin(t, 10*time.Second, "a third replica",
			func() bool { return tc.node(first).Status().Replicas == 3 })
		d := tc.node(first)
		err := d.applyChange(d.current.Load(), tc.configChange(topology.Promote, statetest.NodeID(2)), 0)
		if err != nil {
			t.Fatal(err)
		}

		testutil.EventuallyWithin(t, 5*time.Second, "one voter", func() bool { return d.Status().Voters == 1 })
		tc.kill(t, statetest.NodeID(2))
		tc.propose(t, first, statetest.Join(statetest.NodeID(50), 1, "alone"), time.Second)
	})
}

// A drained leader keeps its vote if its only follower has died too recently to count as behind.
func TestFollowerThatJustDiedGetsNoVote(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 2)
		first, second := statetest.NodeID(1), statetest.NodeID(2)
		d := tc.node(first)
		testutil.EventuallyWithin(t, 10*time.Second, "a second replica",
			func() bool { return d.Status().Replicas == 2 })
		time.Sleep(3 * leaderInterval) // it catches up

		tc.setRaftBlocked(second, true) // gossip has not noticed yet
		for range 10 {
			if d.RetireVoter(first) {
				t.Fatal("the only voter is reported as safe to stop")
			}
			time.Sleep(leaderInterval / 2)
			if voters := d.Status().Voters; voters != 1 {
				t.Fatalf("%d voters, want 1", voters)
			}
		}
		tc.propose(t, first, statetest.Join(statetest.NodeID(50), 1, "alone"), time.Second)

		// The follower takes over once it responds again.
		tc.setRaftBlocked(second, false)
		testutil.EventuallyWithin(t, 20*time.Second, "the follower to lead", func() bool {
			d.RetireVoter(first)
			leader, _ := d.Leader()
			return leader == second
		})
	})
}
