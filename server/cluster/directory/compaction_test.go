package directory

import (
	"errors"
	"math"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory/raftstore"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// The policy at the sizes and rates of real clusters.
func TestSnapshotsAreProportionalToTheLog(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		stateBytes, perSecond, entryBytes, seconds int64
		exempt                                     int64 // snapshots that are due to their age
	}{
		"64 full nodes": {stateBytes: 2460e6, perSecond: 1200, entryBytes: 1170, seconds: 1000},
		"64 new nodes":  {stateBytes: 1e6, perSecond: 3400, entryBytes: 410, seconds: 300},
		"idle":          {stateBytes: 2460e6, perSecond: 1, entryBytes: 20, seconds: 10 * 3600, exempt: 2},
	} {
		var c compaction
		c.snapshotLoaded(0, row.stateBytes, 1)
		var index, snapshots int64
		for second := range row.seconds {
			for range row.perSecond {
				index++
				c.commandApplied(uint64(index), int(row.entryBytes), 1+second*1000)
			}
			isDue, discardable := c.plan(snapshotBytes)
			if !isDue {
				continue
			}

			c.snapshotStarted()(row.stateBytes)
			snapshots++
			kept := index - int64(discardable)
			restartSeconds := 120 + row.stateBytes/10e6
			if kept < min(index, restartSeconds*row.perSecond) || kept > max(601*row.perSecond, 2*trailingLogs) {
				t.Fatalf("%s: the log keeps %d s", name, kept/row.perSecond)
			}
		}
		if snapshots < 2 || (snapshots-row.exempt)*row.stateBytes > 5*index*row.entryBytes {
			t.Errorf("%s: %d snapshots for %d bytes of log", name, snapshots, index*row.entryBytes)
		}
	}
}

// A snapshot keeps the entries that a restarting follower has missed, however many they are.
func TestRestartedFollowerNeedsNoSnapshot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 2)
		leader, follower := tc.leader(t, 5*time.Second), statetest.NodeID(2)
		tc.kill(t, follower)
		for n := range uint64(trailingLogs + 500) {
			tc.propose(t, leader, statetest.Join(follower, n+1, "n"), 5*time.Second)
		}
		time.Sleep(2 * time.Minute)
		must(t, tc.node(leader).current.Load().raft.Snapshot().Error())

		tc.start(t, follower, joinExisting)
		tc.awaitSameState(t, time.Minute)
		if snapshots, _ := tc.disk(follower).snapshots.List(); len(snapshots) > 0 {
			t.Error("the follower was sent a snapshot")
		}
	})
}

// A deposed leader's uncommitted entries reach beyond the snapshot that replaces them. It still catches up.
func TestSnapshotReplacesALongerLog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newClusterOnDisk(t, 3) // Raft does not empty a log in memory
		deposed := tc.leader(t, 5*time.Second)
		others := []ids.NodeID{nodeAfter(deposed), nodeAfter(nodeAfter(deposed))}
		cutOff := func(down bool) {
			for _, id := range others {
				tc.setLinkDown(deposed, id, down)
			}
		}

		cutOff(true)
		old := tc.node(deposed).current.Load().raft
		for range 500 {
			old.Barrier(0)
		}
		for n := range uint64(5) {
			tc.propose(t, others[0], statetest.Join(statetest.NodeID(50), n+1, "n"), 10*time.Second)
		}
		time.Sleep(time.Second) // for both to apply them
		for _, id := range others {
			tc.compactAll(t, id)
			tc.kill(t, id) // a restart empties the log's cache
			tc.start(t, id, joinExisting)
		}
		tc.propose(t, others[0], statetest.Join(statetest.NodeID(51), 1, "after"), 10*time.Second)
		if last := tc.node(others[0]).current.Load().raft.LastIndex(); last >= old.LastIndex() {
			t.Fatalf("the deposed leader has %d entries, want more than %d", old.LastIndex(), last)
		}

		cutOff(false)
		tc.awaitSameState(t, 30*time.Second)
	})
}

// A follower that has fallen behind the retained log catches up from one snapshot, even if that is slow to load.
func TestFollowerFarBehindCatchesUp(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 0)
		tc.snapshotBytes = 16 << 10
		for range 3 {
			tc.add(t)
		}
		tc.awaitVoters(t, 3)
		leader := tc.leader(t, 5*time.Second)
		var offline = statetest.NodeID(1)
		if offline == leader {
			offline = statetest.NodeID(2)
		}

		tc.kill(t, offline)
		tc.leader(t, 5*time.Second)
		tc.propose(t, leader, statetest.Join(statetest.NodeID(50), 1, "before"), 5*time.Second)

		// Write more entries than the leader retains, and compact its log.
		const writers, entries = 64, 1024
		writeAndCompact := func(round int) {
			var done sync.WaitGroup
			for i := range writers {
				done.Go(func() {
					for n := range entries / writers {
						join := statetest.Join(statetest.NodeID(100+i), uint64(round*entries+n+1), "n")
						tc.propose(t, leader, join, 10*time.Second)
					}
				})
			}

			done.Wait()
			time.Sleep(2 * watchdogInterval)
			if err := tc.node(leader).current.Load().raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
		}

		writeAndCompact(0)
		if first, err := tc.disk(leader).FirstIndex(); err != nil || first < 500 {
			t.Fatalf("the leader's log starts at %d (%v) and was not compacted", first, err)
		}

		// The same happens again while the follower loads the snapshot.
		slow := tc.disk(offline).delayNextSnapshot(rpcTimeout / 2) // only a large snapshot may take longer
		tc.start(t, offline, joinExisting)
		testutil.EventuallyWithin(t, time.Minute, "a snapshot to arrive", func() bool { return slow.opened.Load() > 0 })
		time.Sleep(2 * watchdogInterval)
		writeAndCompact(1)
		tc.awaitSameState(t, time.Minute)
		if n := slow.opened.Load(); n != 1 {
			t.Errorf("the follower loaded %d snapshots, want 1", n)
		}

		snapshots, err := tc.disk(offline).snapshots.List()
		if err != nil || len(snapshots) == 0 || snapshots[0].Index < 500 {
			t.Fatalf("the follower caught up without a snapshot: %+v, %v", snapshots, err)
		}

		// The follower is still a voter, so it forms a quorum with the leader alone.
		for _, n := range tc.upNodes() {
			if n.id != leader && n.id != offline {
				tc.kill(t, n.id)
			}
		}
		tc.propose(t, offline, statetest.Join(statetest.NodeID(51), 1, "after"), 10*time.Second)
		tc.awaitSameState(t, 10*time.Second)

		testutil.EventuallyWithin(t, time.Minute, "compaction to resume", func() bool {
			return tc.node(leader).current.Load().raft.ReloadableConfig().TrailingLogs < math.MaxUint64
		})
	})
}

// A snapshot may take longer than OpenTimeout to load, as long as the disk responds.
func TestOpenWaitsForALargeSnapshot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc, id := newCluster(t, 1), statetest.NodeID(1)
		tc.propose(t, id, statetest.Join(statetest.NodeID(50), 1, "n"), 5*time.Second)
		if err := tc.node(id).current.Load().raft.Snapshot().Error(); err != nil {
			t.Fatal(err)
		}

		tc.kill(t, id)
		tc.disk(id).delayNextSnapshot(3 * time.Minute)
		tc.start(t, id, joinExisting)

		// A disk that hangs in the middle of a snapshot still fails the start.
		tc.kill(t, id)
		tc.disk(id).delayNextSnapshot(5 * time.Second)
		_, err := Open(t.Context(), Config{
			ID: id, Peers: tc.nodes[id], OpenTimeout: time.Second,
			OpenStores: func(string) (*raftstore.Stores, error) { return tc.disk(id).open() },
		})
		if !errors.Is(err, paging.ErrIO) {
			t.Errorf("got %v, want ErrIO", err)
		}
		time.Sleep(time.Minute) // for the abandoned replica to close
	})
}

// Large entries trigger an early snapshot and a shorter trailing log.
func TestLogIsBoundedInBytes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		id := statetest.NodeID(1)
		tc.kill(t, id)
		tc.snapshotBytes = 1 << 20
		tc.start(t, id, joinExisting)
		tc.leader(t, 10*time.Second)
		claimant := &claimingNode{id: id, incarnation: 1}
		tc.propose(t, id, statetest.Join(id, 1, "n"), 5*time.Second)
		const entries = 60 // each of 96 KiB
		for i := range entries {
			var changes []byte
			for j := range dirstate.MaxBatchChanges {
				changes = dirstate.AppendChange(
					changes,
					statetest.SpreadKey(i*dirstate.MaxBatchChanges+j),
					runs.Claim{Parts: paging.PartsOf(0)},
				)

			}
			claimant.sequence++
			tc.propose(
				t,
				id,
				statetest.ClaimBatch(claimant.id, claimant.incarnation, claimant.sequence, changes),
				5*time.Second,
			)
		}

		// The log shrinks to the limit of 1 MiB.
		log := tc.nodes[id].disk
		testutil.EventuallyWithin(t, 3*snapshotCheckInterval, "the log to shrink", func() bool {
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

		// Once the entries are small again, the full trailing log returns, so that a follower that
		// lags a little does not need a snapshot.
		for n := range uint64(trailingLogs) {
			tc.propose(t, id, statetest.Join(statetest.NodeID(2), n+1, "m"), 5*time.Second)
		}
		testutil.EventuallyWithin(t, 3*snapshotCheckInterval, "the trailing log to grow back", func() bool {
			return tc.node(id).current.Load().raft.ReloadableConfig().TrailingLogs >= trailingLogs
		})

		// The compaction loses no claim.
		tc.kill(t, id)
		tc.start(t, id, joinExisting)
		testutil.EventuallyWithin(t, 10*time.Second, "all claims after a restart", func() (all bool) {
			tc.node(id).Read(func(s *dirstate.State) { all = s.Claims() == entries*dirstate.MaxBatchChanges })
			return all
		})
	})
}
