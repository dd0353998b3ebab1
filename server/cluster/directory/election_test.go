package directory

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

// Saving a vote takes several election timeouts. Afterwards, failover is as fast as before.
func TestElectionsBackOffOnSlowDisks(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		for _, round := range []struct{ writeDelay, within time.Duration }{
			{400 * time.Millisecond, 2 * time.Minute},
			{0, 2 * time.Second},
		} {
			old := tc.leader(t, 5*time.Second)
			survivor, term := nodeAfter(old), tc.node(old).Term()
			tc.kill(t, old)
			tc.delayWrites(round.writeDelay)
			tc.propose(t, survivor, statetest.Join(statetest.NodeID(50), term, "n"), round.within)
			if elections := tc.node(survivor).Term() - term; elections > 16 {
				t.Errorf("%d elections with writes of %v", elections, round.writeDelay)
			}

			tc.delayWrites(0)
			tc.start(t, old, joinExisting)
			time.Sleep(5 * time.Second)
			tc.awaitVoters(t, 3)
		}
	})
}

// No other node can be the leader, so the only voter does not wait for an election timeout.
func TestOnlyVoterLeadsAtOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc, id := newCluster(t, 1), statetest.NodeID(1)
		tc.kill(t, id)
		tc.start(t, id, joinExisting)
		synctest.Wait() // lets no time pass
		if _, hasLeader := tc.node(id).Leader(); !hasLeader {
			t.Error("the only voter waits before it campaigns")
		}
	})
}

func (tc *testCluster) delayWrites(delay time.Duration) {
	for _, n := range tc.upNodes() {
		n.disk.mu.Lock()
		n.disk.writeDelay = delay
		n.disk.mu.Unlock()
	}
}

// A leader that has lost its quorum for a while, and has just been elected again, is not to blame for the wait. If it
// restarted Raft and stayed away, the only other voter could elect nobody.
func TestReelectedLeaderIsNotIsolated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		a := tc.leader(t, 5*time.Second)
		b := nodeAfter(a)
		tc.kill(t, nodeAfter(b))
		tc.delayWrites(30 * time.Millisecond) // so that a new leader needs a moment for its first commit

		// Some of these outages end so that the leader's next term begins just before its tick times out.
		for outage := time.Second; outage < 2*time.Second; outage += 20 * time.Millisecond {
			d := tc.node(tc.leader(t, 5*time.Second))
			r := d.current.Load()
			tc.setRaftBlocked(b, true)
			time.AfterFunc(outage, func() { tc.setRaftBlocked(b, false) })
			d.commitTick(r, false /* digest */)
			time.Sleep(3 * time.Second)
			if d.current.Load() != r || d.StallReason() != "" {
				t.Fatalf("Raft has restarted after an outage of %v", outage)
			}
		}
	})
}
