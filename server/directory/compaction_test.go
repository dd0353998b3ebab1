package directory

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	dirstate "github.com/kvtier/kvtier/server/directory/state"
	"github.com/kvtier/kvtier/server/directory/statetest"
)

// A follower that has fallen behind the retained log catches up from a snapshot.
func TestFollowerFarBehindCatchesUp(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.awaitVoters(t, 3)
		leader := w.leader(t, 5*time.Second)
		var offline = statetest.NodeID(1)
		if offline == leader {
			offline = statetest.NodeID(2)
		}

		w.kill(t, offline)
		w.leader(t, 5*time.Second)
		w.propose(t, leader, statetest.Join(statetest.NodeID(50), 1, "before"), 5*time.Second)

		// Write more entries than the leader retains, and compact its log.
		const writers, entries = 64, trailingLogs + 1000
		var done sync.WaitGroup
		for i := range writers {
			done.Go(func() {
				for n := range entries / writers {
					w.propose(t, leader, statetest.Join(statetest.NodeID(100+i), uint64(n+1), "n"), 10*time.Second)
				}
			})
		}

		done.Wait()
		if err := w.node(leader).current.Load().raft.Snapshot().Error(); err != nil {
			t.Fatal(err)
		}
		if first, err := w.disk(leader).FirstIndex(); err != nil || first < 500 {
			t.Fatalf("the leader's log starts at %d (%v) and was not compacted", first, err)
		}

		w.start(t, offline, joinExisting)
		w.awaitSameState(t, 10*time.Second)
		snapshots, err := w.disk(offline).snapshots.List()
		if err != nil || len(snapshots) == 0 || snapshots[0].Index < 500 {
			t.Fatalf("the follower caught up without a snapshot: %+v, %v", snapshots, err)
		}

		// The node is a voter and forms a quorum with the leader.
		for _, n := range w.upNodes() {
			if n.id != leader && n.id != offline {
				w.kill(t, n.id)
			}
		}
		w.propose(t, offline, statetest.Join(statetest.NodeID(51), 1, "after"), 10*time.Second)
		w.awaitSameState(t, 10*time.Second)
	})
}

// Large entries trigger an early snapshot and a shorter trailing log.
func TestLogIsBoundedInBytes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 1)
		id := statetest.NodeID(1)
		w.kill(t, id)
		w.snapshotBytes = 1 << 20
		w.start(t, id, joinExisting)
		w.leader(t, 10*time.Second)
		o := &owner{id: id, incarnation: 1}
		w.propose(t, id, statetest.Join(id, 1, "n"), 5*time.Second)
		const entries = 60 // of 96 KiB
		for i := range entries {
			var changes []byte
			for j := range dirstate.MaxBatchChanges {
				changes = dirstate.AppendChange(changes, statetest.SpreadKey(i*dirstate.MaxBatchChanges+j),
					paging.PartsOf(0))
			}
			o.sequence++
			w.propose(t, id, statetest.ClaimBatch(o.id, o.incarnation, o.sequence, changes), 5*time.Second)
		}

		// The log shrinks to the limit.
		log := w.nodes[id].disk
		testutil.EventuallyWithin(t, 3*snapshotCheckInterval, "shorter log", func() bool {
			first, err := log.FirstIndex()
			if err != nil {
				t.Fatal(err)
			}

			var size int
			last, _ := log.LastIndex()
			for i := first; i <= last; i++ {
				var l raft.Log
				if log.GetLog(i, &l) == nil {
					size += len(l.Data)
				}
			}
			return size <= 1<<20
		})

		// The compaction loses no claim.
		w.kill(t, id)
		w.start(t, id, joinExisting)
		testutil.EventuallyWithin(t, 10*time.Second, "all claims after a restart", func() (all bool) {
			w.node(id).Read(func(s *dirstate.State) { all = s.Claims() == entries*dirstate.MaxBatchChanges })
			return all
		})
	})
}
