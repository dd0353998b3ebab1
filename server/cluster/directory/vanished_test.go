package directory

import (
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

// countedSnapshots counts the snapshots that Raft reads.
type countedSnapshots struct {
	raft.SnapshotStore
	reads atomic.Int64
}

func (s *countedSnapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	s.reads.Add(1)
	return s.SnapshotStore.Open(id)
}

// countCompactions watches a disk until it has the given number of new snapshots, and returns how many of them have
// shortened its log.
func countCompactions(disk *testDisk, snapshots int) (compactions int) {
	observe := func() (snapshotIndex, logStart uint64) {
		synctest.Wait()
		if list, _ := disk.snapshots.List(); len(list) > 0 {
			snapshotIndex = list[0].Index
		}
		logStart, _ = disk.FirstIndex()
		return snapshotIndex, logStart
	}

	for range snapshots {
		previousIndex, previousStart := observe()
		index, start := previousIndex, previousStart
		for index == previousIndex {
			time.Sleep(time.Second)
			index, start = observe()
		}
		if start > previousStart {
			compactions++
		}
	}
	return compactions
}

// Spot servers vanish, and their addresses drop packets. Each of the leader's snapshots still compacts its log.
func TestVanishedServersDoNotHoldTheLog(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for name, test := range map[string]struct {
		vanished   int
		neverVotes bool
	}{
		"none":       {0, true},
		"never vote": {32, true},
		"may vote":   {32, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { compactBesideVanishedServers(t, test.vanished, test.neverVotes) })
		})
	}
}

func compactBesideVanishedServers(t *testing.T, vanished int, neverVotes bool) {
	tc, leader := newCluster(t, 1), statetest.NodeID(1)
	tc.kill(t, leader)
	disk := tc.disk(leader)
	store := &countedSnapshots{SnapshotStore: disk.snapshots}
	disk.snapshots, tc.snapshotBytes = store, 2<<10 // about two minutes of ticks
	tc.start(t, leader, joinExisting)

	var servers []ids.NodeID
	for i := range vanished {
		join := statetest.Join(statetest.NodeID(i+2), 1, "spot")
		join.GetJoinNode().NeverVotes = neverVotes
		tc.propose(t, leader, join, 10*time.Second)
		spot := tc.add(t)
		time.Sleep(2 * time.Second)
		tc.kill(t, spot)
		tc.setBlackhole(leader, spot, true)
		servers = append(servers, spot)
	}
	countCompactions(disk, 2) // the log no longer has what the servers would need
	store.reads.Store(0)

	const snapshots = 8
	compactions := countCompactions(disk, snapshots)
	t.Logf("%d compactions, %d reads of a snapshot", compactions, store.reads.Load())
	if compactions != snapshots {
		t.Errorf("%d of %d snapshots have compacted the log", compactions, snapshots)
	}
	if reads := store.reads.Load(); neverVotes && reads > 0 {
		t.Errorf("the leader has read its snapshot %d times", reads)
	}

	// The servers are still members, and catch up when they return.
	for _, id := range servers {
		if rec := tc.node(leader).nodeRecord(id); rec.ID != id || rec.Removed {
			t.Errorf("%s is no longer a member", id.Short())
		}
	}
	if vanished > 0 {
		tc.setBlackhole(leader, servers[0], false)
		tc.start(t, servers[0], joinExisting)
		tc.awaitSameState(t, time.Minute)
	}
}
