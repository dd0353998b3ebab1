package directory

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

// A leader dies during a leadership transfer to a slow voter, whose log is shorter than that of the third. Those two elect one.
func TestLeaderDiesDuringTransfer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		a := tc.leader(t, 5*time.Second)
		b, c := nodeAfter(a), nodeAfter(nodeAfter(a))
		setDelay := func(delay time.Duration) {
			disk := tc.disk(b)
			disk.mu.Lock()
			defer disk.mu.Unlock()
			disk.writeDelay = delay
		}

		// The request arrives late, when the leader has accepted entries again.
		setDelay(100 * time.Millisecond)
		for n := range uint64(2) {
			tc.propose(t, a, statetest.Join(statetest.NodeID(50), n+1, "n"), 10*time.Second)
			time.Sleep(time.Millisecond)
		}
		to := tc.node(b).current.Load().id.raftID()
		request := &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}
		sender := tc.node(a).current.Load().transport
		must(t, sender.TimeoutNow(to, raft.ServerAddress(to), request, &raft.TimeoutNowResponse{}))

		time.Sleep(80 * time.Millisecond) // a heartbeat reaches b while it saves its new term
		tc.kill(t, a)
		setDelay(0)
		time.Sleep(3 * time.Second)
		if believed, _ := tc.node(b).Leader(); believed == a {
			t.Error("b still names the dead leader")
		}
		tc.propose(t, c, tickCommand(false), 15*time.Second)
	})
}

// A late snapshot of its own term must not make a candidate refuse votes in favor of the lost leader.
func TestCandidateReceivesALateSnapshot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		a := tc.leader(t, 5*time.Second)
		b, c := nodeAfter(a), nodeAfter(nodeAfter(a))
		tc.setLinkDown(b, c, true)
		tc.setLinkDown(a, b, true)
		tc.propose(t, a, statetest.Join(statetest.NodeID(50), 1, "only on a and c"), 10*time.Second)
		time.Sleep(time.Second)
		tc.kill(t, a)

		from, to := tc.node(a).current.Load().id.raftID(), tc.node(b).current.Load().id.raftID()
		request := &raft.InstallSnapshotRequest{
			RPCHeader: headerFrom(from), SnapshotVersion: raft.SnapshotVersionMax,
			Term: tc.node(b).Term(), LastLogTerm: tc.node(b).Term(),
			LastLogIndex: tc.node(a).current.Load().raft.LastIndex(), Size: 1000,
			Configuration: raft.EncodeConfiguration(raft.Configuration{}),
		}
		tc.setLinkDown(b, c, false)
		sender := tc.node(c).current.Load().transport.NetworkTransport
		var response raft.InstallSnapshotResponse
		_ = sender.InstallSnapshot(to, raft.ServerAddress(to), request, &response, strings.NewReader("cut short"))
		tc.propose(t, c, tickCommand(false), time.Minute)
	})
}

// Without a quorum, no replica names a leader, even if its hung disk keeps Raft from noticing.
func TestHungReplicaKnowsNoLeader(t *testing.T) {
	t.Parallel()
	for _, role := range []string{"leader", "follower"} {
		t.Run(role, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				tc := newCluster(t, 3)
				tc.awaitVoters(t, 3)
				hung := tc.leader(t, 5*time.Second)
				killed := nodeAfter(hung)
				if role == "follower" {
					hung, killed = killed, hung
				}

				tc.disk(hung).blockWrites()
				time.Sleep(leaderInterval + leaderInterval/2) // the next tick is being written
				tc.kill(t, killed)
				time.Sleep(time.Minute)
				for _, n := range tc.upNodes() {
					if status := n.dir.Status(); status.HasLeader {
						t.Errorf("a %s has a leader", status.Role)
					}
				}
			})
		})
	}
}

// A restart cannot help a voter whose peers are down or unreachable, so it does not restart Raft.
func TestOutageCausesNoRestart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		a := tc.leader(t, 5*time.Second)
		b, c := nodeAfter(a), nodeAfter(nodeAfter(a))
		before := tc.node(b).current.Load()

		tc.kill(t, a)
		tc.kill(t, c)
		time.Sleep(time.Minute)
		tc.start(t, a, joinExisting)
		tc.start(t, c, joinExisting)
		tc.leader(t, 10*time.Second)
		if tc.node(b).current.Load() != before {
			t.Fatal("Raft was restarted while the other voters were down")
		}

		tc.setRaftBlocked(a, true)
		tc.setRaftBlocked(b, true)
		tc.setRaftBlocked(c, true)
		time.Sleep(time.Minute)
		if tc.node(b).current.Load() != before {
			t.Error("Raft was restarted while only gossip reached the other voters")
		}
	})
}
