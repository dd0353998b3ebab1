package sessions

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

// term returns the highest Raft term of any node. Each election raises it by one.
func (tc *testCluster) term() (highest uint64) {
	for _, m := range tc.Nodes {
		term, _ := m.Raft.GetUint64([]byte("CurrentTerm"))
		highest = max(highest, term)
	}
	return highest
}

// watchStates lets time pass, and returns how often each node's state changed in observer's replica.
func (tc *testCluster) watchStates(observer *testNode, d time.Duration) (changes []int) {
	changes = make([]int, len(tc.Nodes))
	states := slices.Repeat([]kvtierv1.NodeState{kvtierv1.NodeState_NODE_STATE_UP}, len(tc.Nodes))
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		for i, m := range tc.Nodes {
			if state := observer.StateOf(m.ID); state != states[i] {
				states[i] = state
				changes[i]++
			}
		}
	}
	return changes
}

// blockPort drops the connections that any node dials to m.
func (tc *testCluster) blockPort(m *testNode) {
	for _, other := range tc.Running(m) {
		tc.Net.BlockPort(other.Index, m.Index)
	}
}

// cutLink cuts the link between two nodes in both directions.
func (tc *testCluster) cutLink(a, b *testNode) {
	tc.Net.SetCut(a.Index, b.Index, true)
	tc.Net.SetCut(b.Index, a.Index, true)
}

// Under a lasting fault that gossip does not see, every session must become usable again, on its
// owner or after a takeover, without repeated elections or changes of a node's state.
func TestPartialPartitionsHeal(t *testing.T) {
	testutil.SkipIfShort(t)
	const leader, follower, healthy, nobody = 0, 1, 2, -1 // node indexes
	for _, c := range []struct {
		name    string
		nodes   int
		inject  func(tc *testCluster, leader, follower *testNode)
		cutOff  int    // the node that must be marked down
		problem string // part of a broken link that some node must report
	}{
		{
			name: "the leader's peer port is blocked", nodes: 3, cutOff: leader, problem: "node2 cannot reach node0",
			inject: func(tc *testCluster, l, _ *testNode) { tc.blockPort(l) },
		},
		{
			name: "the peer port of the leader of five voters is blocked", nodes: 7, cutOff: leader,
			problem: "node2 cannot reach node0",
			inject:  func(tc *testCluster, l, _ *testNode) { tc.blockPort(l) },
		},
		{
			name: "a follower's peer port is blocked", nodes: 3, cutOff: follower, problem: "node2 cannot reach node1",
			inject: func(tc *testCluster, _, f *testNode) { tc.blockPort(f) },
		},
		{
			name: "a follower cannot dial any node", nodes: 3, cutOff: follower, problem: "node1 cannot reach node0",
			inject: func(tc *testCluster, _, f *testNode) {
				for _, other := range tc.Running(f) {
					tc.Net.BlockPort(f.Index, other.Index)
				}
			},
		},
		{
			name: "one link to the leader is cut", nodes: 3, cutOff: nobody, problem: "node1 cannot reach node0",
			inject: func(tc *testCluster, l, f *testNode) { tc.cutLink(l, f) },
		},
		{
			name: "one follower cannot dial the leader", nodes: 3, cutOff: nobody, problem: "node1 cannot reach node0",
			inject: func(tc *testCluster, l, f *testNode) { tc.Net.BlockPort(f.Index, l.Index) },
		},
		{
			name: "a follower loses large packets", nodes: 3, cutOff: follower, problem: "check the MTU",
			inject: func(tc *testCluster, _, f *testNode) { tc.Net.DropLargePackets(f.Index) },
		},
		{
			name: "the leader loses large packets", nodes: 3, cutOff: leader, problem: "check the MTU",
			inject: func(tc *testCluster, l, _ *testNode) { tc.Net.DropLargePackets(l.Index) },
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			withCluster(t, c.nodes, nil, func(t *testing.T, tc *testCluster) {
				sessions := []string{"on-leader", "on-follower"} // by owner
				for i, session := range sessions {
					tc.Nodes[i].mustOpen(session, nil)
					tc.Nodes[i].writeAndAppend(session, chainA+i, 0, 8)
				}

				// New blocks make the log entries larger than a packet.
				termBefore := tc.term()
				c.inject(tc, tc.Nodes[leader], tc.Nodes[follower])
				tc.Nodes[leader].writePages(chain(chainC, 0, 200), 0)
				changes := tc.watchStates(tc.Nodes[healthy], 30*time.Second)

				for owner, session := range sessions {
					m := tc.Nodes[owner]
					if owner == c.cutOff {
						m = tc.Nodes[healthy]
					}
					m.mustOpen(session, nil)
					m.writeAndAppend(session, chainA+owner, 8, 8)
				}

				// watchStates starts from "up" again, so a node that stays down counts once more.
				later := tc.watchStates(tc.Nodes[healthy], time.Minute)
				want := make([]int, c.nodes)
				if c.cutOff != nobody {
					want[c.cutOff] = 1
				}
				if !slices.Equal(changes, want) || !slices.Equal(later, want) {
					t.Errorf("changes of state by node: %v and then %v, want %v", changes, later, want)
				}
				if elections := tc.term() - termBefore; elections > 2 {
					t.Errorf("%d elections, want at most 2", elections)
				}

				var problems []string
				for _, m := range tc.Nodes {
					problems = append(problems, m.Cluster.BrokenLinks()...)
				}
				if !strings.Contains(strings.Join(problems, "\n"), c.problem) {
					t.Errorf("broken links: %q, want one with %q", problems, c.problem)
				}

				tc.Net.Heal()
				tc.WaitReady()
				tc.Eventually(30*time.Second, "all nodes to be current and connected", func() bool {
					return !slices.ContainsFunc(tc.Nodes, func(m *testNode) bool {
						return len(m.Cluster.BrokenLinks()) > 0 || m.Cluster.Directory().StaleReason() != ""
					})
				})
			})
		})
	}
}

// An owner that loses large packets can commit an append but not back it up, and is then marked down.
func TestTakeOverWaitsForACutOffOwner(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	configure := func(tc *testCluster) { tc.GracePeriod = time.Minute }
	withCluster(t, 3, configure, func(t *testing.T, tc *testCluster) {
		owner, successor := tc.Nodes[1], tc.Nodes[2]
		sessions := []string{"waits", "supplied"}
		for _, session := range sessions {
			owner.mustOpen(session, nil)
			owner.writeAndAppend(session, chainA, 0, 8)
		}

		tc.Net.DropLargePackets(owner.Index)
		for _, session := range sessions {
			owner.writeAndAppend(session, chainA, 8, 100)
		}
		tc.Eventually(time.Minute, "the owner to be marked down", func() bool {
			return !successor.svc.isServing(owner.ID) && !successor.Cluster.Reachable(owner.ID)
		})

		if got, err := successor.open("waits", nil); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("takeover without the hashes: got %v and %v, want ErrUnavailable", got, err)
		}
		hashes := paging.PackHashes(chain(chainA, 0, 108))
		withHashes := func(req *kvtierv1.OpenSessionRequest) { req.BlockHashes = hashes }
		if got := successor.mustOpen("supplied", withHashes); got.GetSession().GetBlocks() != 108 {
			t.Errorf("takeover with the engine's hashes: got %v, want 108 blocks", got)
		}

		// A fault that lasts must not block the session forever. The grace period is measured by the directory's
		// clock, which advances only once a second.
		time.Sleep(tc.GracePeriod + 2*time.Second)
		if got := successor.mustOpen("waits", nil); got.GetLostBlocks() != 108 {
			t.Errorf("takeover after the grace period: got %v, want 108 lost blocks", got)
		}
	})
}

func TestUnreachableLeaderStaysWithoutASuccessor(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		leader, termBefore := tc.Leader(), tc.term()
		for _, m := range tc.Nodes {
			for _, dialer := range tc.Running(m, leader) {
				tc.Net.BlockPort(dialer.Index, m.Index)
			}
		}

		changes := tc.watchStates(leader, time.Minute)
		if tc.term() != termBefore || slices.Max(changes) > 0 {
			t.Errorf("%d elections and changes of state %v, want none", tc.term()-termBefore, changes)
		}
		if !leader.Cluster.Directory().CutOffFromMostVoters() {
			t.Error("the leader does not report the fault")
		}
	})
}

// The unreachable voter is as up to date as the others, so only their refusal keeps it from winning.
func TestUnreachableVoterIsNotElected(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withCluster(t, 7, nil, func(t *testing.T, tc *testCluster) {
		unreachable := tc.Nodes[tc.Leader().Cluster.Directory().Status().VoterIDs[1][0]-1]

		for range 12 {
			// Only the current leader can dial it.
			tc.Net.Heal()
			leader := tc.Leader()
			for _, m := range tc.Running(unreachable, leader) {
				tc.Net.BlockPort(m.Index, unreachable.Index)
			}
			time.Sleep(15 * time.Second)

			termBefore := tc.term()
			leader.Crash()
			for range 300 {
				time.Sleep(10 * time.Millisecond)
				if unreachable.Cluster.Directory().Status().Role == "leader" {
					t.Fatal("a voter that the others cannot reach was elected")
				}
			}
			if tc.term() == termBefore {
				t.Fatal("there was no election")
			}
			leader.Start()
		}
	})
}
