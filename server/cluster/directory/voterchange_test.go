package directory

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// newClusterWithSpare starts three voters and one replica without a vote.
func newClusterWithSpare(t *testing.T) (tc *testCluster, leader, spare ids.NodeID) {
	t.Helper()
	tc = newCluster(t, 3)
	tc.awaitVoters(t, 3)
	spare = tc.add(t)
	time.Sleep(5 * time.Second)
	return tc, tc.leader(t, 5*time.Second), spare
}

// The leader is lost for good while it replaces a voter. The other three elect a new one, whichever of them have
// received the promotion and the demotion.
func TestLeaderIsLostWhileAVoteMoves(t *testing.T) {
	t.Parallel()
	const outcomes = 3 // a follower receives no change, the promotion, or both changes
	for i := range outcomes * outcomes * outcomes {
		received := []int{i % outcomes, i / outcomes % outcomes, i / outcomes / outcomes}
		name := fmt.Sprintf("promoted=%d,demoted=%d,staying=%d", received[0], received[1], received[2])
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { loseLeaderWhileAVoteMoves(t, received) })
		})
	}
}

// loseLeaderWhileAVoteMoves takes the number of changes that reach the promoted, the demoted and the staying follower.
func loseLeaderWhileAVoteMoves(t *testing.T, received []int) {
	tc, leader, promoted := newClusterWithSpare(t)
	demoted := nodeAfter(leader)
	staying := nodeAfter(demoted)
	changes := []topology.Change{tc.configChange(topology.Promote, promoted), tc.configChange(topology.Demote, demoted)}

	d := tc.node(leader)
	for step, change := range changes {
		for i, follower := range []ids.NodeID{promoted, demoted, staying} {
			if received[i] == step {
				tc.setLinkDown(leader, follower, true)
			}
		}
		if d.applyChange(d.current.Load(), change, 0) != nil {
			break // the change has reached no majority
		}
		synctest.Wait()
	}
	tc.kill(t, leader)

	tc.propose(t, staying, statetest.Join(statetest.NodeID(50), 1, "n"), 30*time.Second)
}

// A transfer of leadership may arrive after its receiver has been demoted.
func TestReplicaWithoutAVoteRefusesLeadership(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc, leader, spare := newClusterWithSpare(t)
		d := tc.node(leader)
		if slices.Contains(d.Status().VoterIDs, spare) {
			t.Fatal("the spare replica votes")
		}

		term := d.Term()
		to := tc.node(spare).current.Load().id.raftID()
		request := &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}
		err := d.current.Load().transport.TimeoutNow(to, raft.ServerAddress(to), request, &raft.TimeoutNowResponse{})
		time.Sleep(time.Second)
		if err == nil || d.Term() != term {
			t.Errorf("got error %v and term %d, want a refusal and term %d", err, d.Term(), term)
		}
	})
}

// A new leader withholds an earlier term's demotion too, unless the follower has been promoted again.
func TestDemotionOfAnEarlierTerm(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc, leader, spare := newClusterWithSpare(t)
		r := tc.node(leader).current.Load()
		configuration := raft.EncodeConfiguration(r.id.asOnlyVoter())
		uncommitted := &raft.Log{Index: 1 << 40, Term: 1, Type: raft.LogConfiguration, Data: configuration}
		request := &raft.AppendEntriesRequest{Term: 2, Entries: []*raft.Log{uncommitted}}

		for follower, want := range map[ids.NodeID]error{spare: errUncommittedDemotion, nodeAfter(leader): nil} {
			err := r.transport.awaitDemotions(tc.node(follower).current.Load().id.raftID(), request)
			if !errors.Is(err, want) {
				t.Errorf("follower %s: got %v, want %v", follower.Short(), err, want)
			}
		}
	})
}

// passAsVoter gives all unknown candidates the same ID, so this checks that Raft still tells them apart.
func TestUnknownCandidatesGetOneVotePerTerm(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc, leader, spare := newClusterWithSpare(t)
		voter := nodeAfter(leader)
		tc.kill(t, leader)
		tc.kill(t, nodeAfter(voter))
		time.Sleep(5 * time.Second) // a replica that has a leader grants no vote

		term := tc.node(voter).Term() + 1
		transport := tc.node(spare).current.Load().transport
		to := tc.node(voter).current.Load().id.raftID()
		for i, test := range []struct{ isTransfer, want bool }{{true, false}, {false, true}, {false, false}} {
			candidate := []byte(replicaID{statetest.NodeID(50 + i), 1}.String())
			header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: candidate, Addr: candidate}
			request := &raft.RequestVoteRequest{
				RPCHeader: header, Term: term, LastLogTerm: term, LeadershipTransfer: test.isTransfer,
			}
			var response raft.RequestVoteResponse
			err := transport.RequestVote(to, raft.ServerAddress(to), request, &response)
			if err != nil || response.Granted != test.want {
				t.Errorf("candidate %d: got vote %v and error %v, want %v", i, response.Granted, err, test.want)
			}
		}
	})
}

// A promotion reaches nobody. The next leader can reach only the spare, and is then lost.
func TestElectionAfterALeaderThatReachedOnlyTheSpare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc, first, spare := newClusterWithSpare(t)
		a, b := nodeAfter(first), nodeAfter(nodeAfter(first))
		elected := make(chan ids.NodeID, 1)
		var once sync.Once
		for _, id := range []ids.NodeID{a, b} {
			cutOffWinner := func(o *raft.Observation) bool {
				if state, ok := o.Data.(raft.RaftState); ok && state == raft.Leader {
					once.Do(func() {
						tc.setLinkDown(a, b, true)
						elected <- id
					})
				}
				return false
			}
			tc.node(id).current.Load().raft.RegisterObserver(raft.NewObserver(nil, false, cutOffWinner))
		}
		cutOffFirst := func(down bool) {
			for _, id := range []ids.NodeID{a, b, spare} {
				tc.setLinkDown(first, id, down)
			}
		}

		cutOffFirst(true)
		d := tc.node(first)
		if err := d.applyChange(d.current.Load(), tc.configChange(topology.Promote, spare), 0); err == nil {
			t.Fatal("the promotion was committed")
		}
		second := <-elected
		time.Sleep(50 * time.Millisecond)
		tc.kill(t, second)
		cutOffFirst(false)
		tc.propose(t, first, tickCommand(false), time.Minute)
	})
}

// A voter has lost its disk, and its replacement dies as it is promoted. The other two never fail.
func TestQuorumSurvivesAReplacementThatDiesAtItsPromotion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		leader := tc.leader(t, 5*time.Second)
		wiped := nodeAfter(leader)
		tc.kill(t, wiped)
		tc.nodes[wiped].disk = newTestDisk()
		tc.nodes[wiped].disk.writeDelay = 5 * time.Millisecond
		tc.start(t, wiped, joinExisting)

		replacement := tc.node(wiped).current.Load().id.raftID()
		for !slices.Contains(tc.node(leader).current.Load().transport.voters(), replacement) {
			time.Sleep(time.Millisecond)
		}
		tc.kill(t, wiped)
		tc.propose(t, leader, tickCommand(false), time.Minute)
	})
}
