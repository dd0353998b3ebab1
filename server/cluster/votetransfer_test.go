package cluster_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

func (node *testNode) votes() bool { return node.Cluster.Directory().Status().Voter }

// voters returns the running nodes that vote.
func (tc *testCluster) voters() []*testNode {
	return slices.DeleteFunc(tc.Running(), func(n *testNode) bool { return !n.votes() })
}

// terminate tells nodes to stop, one every gap, and waits until all have stopped. None may need its timeout.
func (tc *testCluster) terminate(gap time.Duration, nodes ...*testNode) {
	var stops sync.WaitGroup
	for i, n := range nodes {
		stops.Go(func() {
			time.Sleep(time.Duration(i) * gap)
			start := time.Now()
			n.Terminate()
			if time.Since(start) >= clustertest.VoteTransferTimeout {
				tc.T.Errorf("the vote transfer of node %d timed out", n.Index)
			}
		})
	}
	stops.Wait()
}

// expectVoters checks that every running node can commit, and sees the given numbers of voters.
func (tc *testCluster) expectVoters(running, total int) {
	tc.T.Helper()
	ctx, cancel := context.WithTimeout(tc.T.Context(), 10*time.Second)
	defer cancel()

	for _, n := range tc.Running() {
		d := n.Cluster.Directory()
		if err := d.Barrier(ctx); err != nil || d.Status().Voters != total {
			tc.T.Fatalf("node %d sees %d voters, want %d: %v", n.Index, d.Status().Voters, total, err)
		}
	}
	if got := len(tc.voters()); got != running {
		tc.T.Fatalf("%d voters are running, want %d", got, running)
	}
}

// awaitReady waits until a rolling restart could go on after any running node.
func (tc *testCluster) awaitReady() {
	tc.T.Helper()
	tc.Eventually(time.Minute, "the nodes to be ready", func() bool {
		return !slices.ContainsFunc(tc.Running(), func(n *testNode) bool {
			c := n.Cluster
			return !c.CaughtUp() || c.PendingVoterChange(c.Directory().CheckVoters(tc.T.Context())) != ""
		})
	})
}

func (tc *testCluster) shuffled(rng *rand.Rand) []*testNode {
	nodes := slices.Clone(tc.Nodes)
	rng.Shuffle(len(nodes), func(a, b int) { nodes[a], nodes[b] = nodes[b], nodes[a] })
	return nodes
}

// withStopSeeds runs a test for each seed, on links with random delays. gap is a random time between stops,
// which mostly makes one fall into the vote transfer of another.
func withStopSeeds(t *testing.T, sizes []int, test func(tc *testCluster, rng *rand.Rand, gap time.Duration)) {
	t.Helper()
	first, count := clustertest.Seeds(1, 10)
	for seed := first; seed < first+uint64(count); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			rng, size := rand.New(rand.NewPCG(seed, 0)), sizes[seed%uint64(len(sizes))]
			withCluster(t, size, nil, func(_ *testing.T, tc *testCluster) {
				for link := range size * size {
					tc.Net.SetDelay(link/size, link%size, time.Duration(rng.IntN(10_000))*time.Microsecond)
				}
				gapMillis := rng.IntN(pick(rng, []int{1, 100, 200, 600, 15_000}))
				test(tc, rng, time.Duration(gapMillis)*time.Millisecond)
			})
		})
	}
}

func TestAnyTwoOfFiveNodesCanStop(t *testing.T) {
	t.Parallel()
	withStopSeeds(t, []int{5}, func(tc *testCluster, rng *rand.Rand, gap time.Duration) {
		// The later rounds need the restarted nodes as successors.
		for round := range 3 {
			pair := tc.shuffled(rng)[:2]
			if round == 0 {
				pair = tc.voters()[:2]
			}
			tc.terminate(gap, pair...)
			tc.expectVoters(3, 3)

			for _, n := range pair {
				n.Start()
			}
			tc.awaitReady()
		}
	})
}

func TestWholeClusterStopsAndStarts(t *testing.T) {
	t.Parallel()
	withStopSeeds(t, []int{5, 4, 7, 3, 2}, func(tc *testCluster, rng *rand.Rand, gap time.Duration) {
		voters := len(tc.voters())
		tc.terminate(gap, tc.shuffled(rng)...)

		// A node sees too many voters if the leader exited before the last demotion reached it.
		for _, n := range tc.Nodes {
			if got := n.Cluster.Directory().Status().Voters; got < voters {
				tc.T.Errorf("node %d stopped with %d voters, want at least %d", n.Index, got, voters)
			}
		}

		for _, n := range tc.shuffled(rng) {
			n.Start()
			time.Sleep(gap)
		}
		tc.awaitReady()
		tc.WaitReady()
		tc.expectVoters(voters, voters)
	})
}

func TestRollingRestartKeepsTheQuorum(t *testing.T) {
	t.Parallel()
	withStopSeeds(t, []int{5, 2, 3, 4}, func(tc *testCluster, rng *rand.Rand, gap time.Duration) {
		voters := len(tc.voters())
		for _, n := range tc.shuffled(rng) {
			tc.terminate(0, n)
			time.Sleep(gap)
			tc.expectVoters(min(voters, len(tc.Running())), voters)
			n.Start()
			tc.awaitReady()
		}
	})
}

// The only successor is told to stop while it is being promoted. Two of four voters are no quorum, so neither
// node may exit before the change is complete.
func TestSuccessorStopsDuringItsPromotion(t *testing.T) {
	t.Parallel()
	withStopSeeds(t, []int{4}, func(tc *testCluster, rng *rand.Rand, gap time.Duration) {
		voters := tc.voters()
		tc.terminate(gap, pick(rng, voters), tc.Running(voters...)[0])
		tc.expectVoters(2, 3)
	})
}

// A node is told to stop before it knows that it is replacing a crashed voter. That change needs its vote.
func TestNodeStopsBeforeItLearnsOfItsVote(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, nil, func(_ *testing.T, tc *testCluster) {
		leader, successor := tc.Leader(), tc.Running(tc.voters()...)[0]
		tc.Net.SetDelay(leader.Index, successor.Index, 80*time.Millisecond)
		tc.Running(leader, successor)[0].Crash()
		tc.Eventually(time.Minute, "the promotion to begin",
			func() bool { return leader.Cluster.Directory().Status().Voters == 4 })

		tc.terminate(0, successor)
		tc.expectVoters(2, 3)
	})
}

func TestStoppingVoterWaitsForALaggingSuccessor(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(_ *testing.T, tc *testCluster) {
		voter, successor := tc.Leader(), tc.Follower()
		successor.Raft.Hang(true)
		time.Sleep(3 * time.Second)
		time.AfterFunc(time.Second, func() { successor.Raft.Hang(false) })
		tc.terminate(0, voter)
		tc.expectVoters(1, 1)
	})
}

func TestNeverVotingNodes(t *testing.T) {
	t.Parallel()
	testutil.SkipIfShort(t)
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		// A crash leaves the vote with the node.
		restart := func(n *testNode, neverVotes bool, wantVoters int) {
			t.Helper()
			n.Crash()
			n.NeverVotes = neverVotes
			n.Start()
			time.Sleep(5 * time.Second)
			tc.awaitReady()
			tc.expectVoters(wantVoters, wantVoters)
			if n.votes() == neverVotes {
				t.Fatalf("node %d: never-vote and its vote are both %v", n.Index, neverVotes)
			}
		}
		restart(tc.Leader(), true, 3)

		// It is no successor, neither at once nor for a voter that stays away.
		stopped := tc.Leader()
		tc.terminate(0, stopped)
		time.Sleep(15 * time.Second)
		tc.expectVoters(2, 3)

		// Two eligible nodes have one voter.
		restart(stopped, true, 1)
		restart(stopped, false, 3)
	})
}

func TestScheduledRemovalOutlivesTheLeader(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		const delay = time.Minute
		stop := func(n *testNode) {
			n.Cluster.TransferVote(t.Context())
			if err := n.Cluster.Directory().ScheduleRemoval(t.Context(), n.Incarnation, delay); err != nil {
				t.Fatal(err)
			}
			n.Shutdown()
		}
		expectMembers := func(want int, when string) {
			tc.Leader().Cluster.Directory().Read(func(s *dirstate.State) {
				if got := len(s.Nodes()); got != want {
					t.Errorf("%d members %s, want %d", got, when, want)
				}
			})
		}

		stop(tc.Leader())
		for _, n := range tc.Running() {
			n.Crash()
			n.Start()
		}
		time.Sleep(delay / 2)
		expectMembers(4, "before the delay has passed")
		time.Sleep(delay)
		expectMembers(3, "after the delay")

		stop(tc.Follower())
		time.Sleep(2 * delay)
		expectMembers(3, "after a node has stopped with its vote")
	})
}
