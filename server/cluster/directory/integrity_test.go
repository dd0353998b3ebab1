package directory

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory/raftstore/raftstoretest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/config"
)

// must fails the test if err is not nil.
func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newClusterOnDisk returns n replicas with real files. Their logs contain a node named "needle", a
// marker that damageLog can find and damage.
func newClusterOnDisk(t *testing.T, n int) *testCluster {
	t.Helper()
	tc := newClusterIn(t, n, t.TempDir())
	tc.awaitVoters(t, 1+2*(n/3)) // one voter for two nodes, three for three
	tc.propose(t, statetest.NodeID(1), statetest.Join(statetest.NodeID(50), 1, "needle"), 5*time.Second)
	tc.awaitSameState(t, 10*time.Second)
	return tc
}

// damageLog changes the marker "needle" to "oeedle" in a replica's log. The returned function
// reports whether the damaged segment exists under a glob pattern, relative to the node's data
// directory.
func (tc *testCluster) damageLog(t *testing.T, id ids.NodeID) (existsUnder func(pattern string) bool) {
	t.Helper()
	readStart := func(path string) []byte {
		f, err := os.Open(path)
		must(t, err)
		defer f.Close()
		b, err := io.ReadAll(io.LimitReader(f, 64<<10))
		must(t, err)
		return b
	}

	segments, _ := filepath.Glob(filepath.Join(tc.dirOf(id), "log", "*.wal"))
	f, err := os.OpenFile(segments[0], os.O_WRONLY, 0)
	must(t, err)
	_, err = f.WriteAt([]byte("o"), int64(bytes.Index(readStart(segments[0]), []byte("needle"))))
	must(t, errors.Join(err, f.Close()))

	return func(pattern string) bool {
		found, _ := filepath.Glob(filepath.Join(tc.dirOf(id), "..", pattern, "log", "*.wal"))
		return len(found) > 0 && bytes.Contains(readStart(found[0]), []byte("oeedle"))
	}
}

// awaitReplaced waits until a node's new replica has taken over the vote of its old one.
func (tc *testCluster) awaitReplaced(t *testing.T, old replicaID) {
	t.Helper()
	d := tc.node(old.node)
	testutil.EventuallyWithin(t, time.Minute, "a new replica that votes", func() bool {
		s := d.Status()
		return d.current.Load().id != old && !s.Rebuilding && s.Voter && s.Replicas == 3
	})

	// The configuration entries in the log must show that it joined as a non-voter.
	r := d.current.Load()
	var suffrages []raft.ServerSuffrage
	for index := range r.raft.LastIndex() {
		var entry raft.Log
		must(t, r.stores.Log.GetLog(index+1, &entry))
		if entry.Type != raft.LogConfiguration {
			continue
		}
		for _, s := range raft.DecodeConfiguration(entry.Data).Servers {
			if s.ID == r.id.raftID() {
				suffrages = append(suffrages, s.Suffrage)
			}
		}
	}
	if suffrages[0] != raft.Nonvoter {
		t.Errorf("got suffrage history %v, want the new replica to start as a non-voter", suffrages)
	}
	tc.awaitVoters(t, 3)
	tc.awaitSameState(t, 10*time.Second)
}

// damageState changes a replica's state without going through Raft, as a memory error would.
func (tc *testCluster) damageState(t *testing.T, id ids.NodeID, name string) {
	t.Helper()
	f := tc.node(id).current.Load().fsm
	f.mu.Lock()
	defer f.mu.Unlock()
	changed := editSnapshot(f.mu.state, func(*kvtierv1.SnapshotHeader) {})
	state, err := dirstate.Restore(bytes.NewReader(changed), config.DefaultMaxClaims)
	must(t, err)
	_, err = state.Apply(statetest.Join(statetest.NodeID(50), 1, name))
	must(t, err)

	// Apply counted the join as a command. Undo that, so that only the node's name differs.
	changed = editSnapshot(state, func(h *kvtierv1.SnapshotHeader) { h.Applied-- })
	f.mu.state, err = dirstate.Restore(bytes.NewReader(changed), config.DefaultMaxClaims)
	must(t, err)
}

// A replica that is damaged, has diverged or was deleted is rebuilt from the others, whether it was
// the leader or a follower.
func TestDamagedReplicaIsRebuilt(t *testing.T) {
	t.Parallel()

	// Each fault damages a node. The function that it returns is called after the rebuild, and
	// reports whether the expected files were quarantined and the rebuild was counted.
	faults := map[string]func(*testing.T, *testCluster, ids.NodeID) (hasExpectedResult func() bool){
		"flipped bit": func(t *testing.T, tc *testCluster, id ids.NodeID) func() bool {
			tc.kill(t, id)
			existsUnder := tc.damageLog(t, id)
			tc.start(t, id, bootstrapCluster)
			return func() bool { return existsUnder("quarantine/*") && tc.node(id).Status().Rebuilds == 1 }
		},
		"flipped bit while running": func(t *testing.T, tc *testCluster, id ids.NodeID) func() bool {
			existsUnder := tc.damageLog(t, id)
			r := tc.node(id).current.Load()
			for index := range r.raft.LastIndex() { // as if a follower needed the old entries
				must(t, monitoredLog{r.stores.Log, r.disk}.GetLog(index+1, &raft.Log{}))
			}
			return func() bool { return existsUnder("quarantine/*") }
		},
		"diverged state": func(t *testing.T, tc *testCluster, id ids.NodeID) func() bool {
			tc.damageState(t, id, "other")
			return func() bool {
				kept, _ := filepath.Glob(filepath.Join(tc.dirOf(id), "../quarantine/*"))
				return len(kept) == 1 && tc.node(id).Status().Rebuilds == 1
			}
		},
		"deleted replica": func(t *testing.T, tc *testCluster, id ids.NodeID) func() bool {
			tc.kill(t, id)
			must(t, os.RemoveAll(tc.dirOf(id)))
			tc.start(t, id, joinExisting)
			return func() bool { return true }
		},
	}

	for name, inject := range faults {
		for _, role := range []string{"leader", "follower"} {
			t.Run(name+"/"+role, func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					tc := newClusterOnDisk(t, 3)
					id := tc.leader(t, 5*time.Second)
					if role == "follower" {
						id = tc.otherRunningNode(id).cfg.ID
					}

					old := tc.node(id).current.Load().id
					hasExpectedResult := inject(t, tc, id)
					tc.awaitReplaced(t, old)
					if !hasExpectedResult() {
						status := tc.node(id).Status()
						t.Errorf("the damaged files were not kept, or the rebuild was not counted: %+v", status)
					}

					// Later digest comparisons cause no dispute and no further rebuild.
					time.Sleep(3 * minDigestInterval)
					for _, n := range tc.upNodes() {
						if s := n.dir.Status(); s.StateMismatch != "" || s.Rebuilding ||
							(n.id != id && s.Rebuilds > 0) {
							t.Errorf("node %s: got status %+v, want no dispute and no further rebuild", n.id.Short(), s)
						}
					}
					if got := tc.node(id).NodeName(statetest.NodeID(50)); got != "needle" {
						t.Errorf("the rebuilt replica has the node name %q, want needle", got)
					}
				})
			})
		}
	}
}

// A damaged replica keeps its files in place until the other voters form a majority without it.
func TestDamagedReplicaWaitsForAMajority(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newClusterOnDisk(t, 3)
		damaged, stopped := statetest.NodeID(2), statetest.NodeID(3)
		old := tc.node(damaged).current.Load().id
		tc.kill(t, damaged)
		tc.kill(t, stopped)
		existsUnder := tc.damageLog(t, damaged)
		tc.start(t, damaged, joinExisting)

		time.Sleep(time.Minute)
		d := tc.node(damaged)
		if reason := d.StallReason(); !d.Rebuilding() || !strings.Contains(reason, "kvtier cluster recover") ||
			!strings.Contains(reason, "corrupt") {
			t.Errorf("StallReason() = %q, want a pending rebuild with its cause and recovery advice", reason)
		}
		if !existsUnder("directory") || existsUnder("quarantine/*") {
			t.Error("the replica was reset")
		}
		if _, err := PlanRecovery(tc.dirOf(damaged), damaged); !errors.Is(err, paging.ErrCorrupt) {
			t.Errorf("recovery from the damaged replica: got %v, want ErrCorrupt", err)
		}

		tc.start(t, stopped, joinExisting)
		tc.awaitReplaced(t, old)
	})
}

// A replica that has lost its log must not vote under its old Raft ID, because it could elect a
// node that lacks a committed entry.
func TestEmptyReplicaCannotElectAStaleLeader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newClusterOnDisk(t, 3)
		leader, wiped, stale := statetest.NodeID(1), statetest.NodeID(2), statetest.NodeID(3)
		tc.kill(t, stale)
		tc.propose(t, leader, statetest.Join(statetest.NodeID(51), 1, "acknowledged"), 5*time.Second)
		tc.kill(t, leader)
		tc.kill(t, wiped)
		must(t, os.RemoveAll(tc.dirOf(wiped)))

		tc.start(t, wiped, joinExisting)
		tc.start(t, stale, joinExisting)
		time.Sleep(10 * time.Second)
		if _, elected := tc.node(stale).Leader(); elected {
			t.Fatal("a leader was elected without the committed entry")
		}

		tc.start(t, leader, joinExisting)
		testutil.EventuallyWithin(t, 20*time.Second, "the entry on the new replica",
			func() bool { return tc.node(wiped).NodeName(statetest.NodeID(51)) == "acknowledged" })
	})
}

// If all replicas differ, none is reset, and Status.StateMismatch explains how to recover.
func TestDisagreementWithoutAMajorityResetsNothing(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{2, 3} {
		synctest.Test(t, func(t *testing.T) {
			tc := newClusterOnDisk(t, nodes)
			for i := 2; i <= nodes; i++ {
				tc.damageState(t, statetest.NodeID(i), fmt.Sprint("version", i))
			}

			time.Sleep(4 * minDigestInterval)
			for _, n := range tc.upNodes() {
				if s := n.dir.Status(); s.Rebuilding || s.Rebuilds > 0 {
					t.Errorf("node %s of %d was reset", n.id.Short(), nodes)
				}
			}
			dispute := tc.node(statetest.NodeID(2)).Status().StateMismatch
			if !strings.Contains(dispute, "cluster recover") {
				t.Errorf("%d nodes: got dispute %q, want recovery advice", nodes, dispute)
			}
		})
	}
}

// A replica compares its digest only with those of the same log index and version.
func TestOnlyMatchingDigestsAreCompared(t *testing.T) {
	digest := func(index uint64, version uint32, hash string) []*kvtierv1.StateDigest {
		return []*kvtierv1.StateDigest{{Index: index, Version: version, Hash: []byte(hash)}}
	}
	own := digest(10, 1, "a")
	for name, c := range map[string]struct {
		second, third []*kvtierv1.StateDigest // digests of the other two voters
		want          verdict
	}{
		"one agrees":                     {digest(10, 1, "a"), digest(10, 1, "b"), agreed},
		"both differ":                    {digest(10, 1, "b"), digest(10, 1, "b"), outvoted},
		"one differs, one has no digest": {digest(10, 1, "b"), nil, disputed},
		"another index":                  {digest(11, 1, "b"), digest(11, 1, "b"), undecided},
		"another version":                {digest(10, 2, "b"), digest(10, 2, "b"), undecided},
	} {
		byVoter := map[ids.NodeID][]*kvtierv1.StateDigest{{1}: own, {2}: c.second, {3}: c.third}
		if got := compareWithVoters(own, byVoter, 3); got.verdict != c.want {
			t.Errorf("%s: verdict %d, want %d", name, got.verdict, c.want)
		}
	}
}

// A snapshot has everything committed before the call, or is not written at all.
func TestSaveSnapshotOmitsNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		leader, follower := statetest.NodeID(1), statetest.NodeID(3)
		checkSaveFails := func(when, want string) {
			t.Helper()
			var saved bytes.Buffer
			err := tc.node(follower).SaveSnapshot(context.Background(), &saved)
			if !errors.Is(err, paging.ErrUnavailable) || !strings.Contains(err.Error(), want) || saved.Len() > 0 {
				t.Errorf("%s: wrote %d bytes, %v; want none and ErrUnavailable with %q", when, saved.Len(), err, want)
			}
		}

		// A follower's snapshot includes a command that has just been committed.
		tc.propose(t, leader, statetest.Join(statetest.NodeID(50), 1, "just now"), 5*time.Second)
		var saved bytes.Buffer
		must(t, tc.node(follower).SaveSnapshot(t.Context(), &saved))
		if summary, err := dirstate.InspectSnapshot(&saved); err != nil || len(summary.Nodes) != 1 {
			t.Errorf("a follower saved %+v, %v; want a snapshot with 1 node", summary, err)
		}

		// A follower that cannot confirm that it is current writes nothing.
		tc.setRaftBlocked(follower, true)
		checkSaveFails("behind the leader", "would omit")
		tc.setRaftBlocked(follower, false)

		tc.kill(t, leader)
		tc.kill(t, statetest.NodeID(2))
		checkSaveFails("without a quorum", "kvtier cluster recover")
		tc.kill(t, follower)
		tc.start(t, follower, joinExisting)
		checkSaveFails("after a restart", "kvtier cluster recover")
	})
}

// Recovery keeps the snapshot and the log after it. Its dry run changes nothing.
func TestRecoverKeepsTheWholeLog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newClusterOnDisk(t, 3)
		survivor := statetest.NodeID(3)
		must(t, tc.node(survivor).current.Load().raft.Snapshot().Error())
		tc.propose(t, survivor, statetest.Join(statetest.NodeID(51), 1, "after the snapshot"), 5*time.Second)
		tc.awaitSameState(t, 5*time.Second)
		for _, n := range tc.upNodes() {
			tc.kill(t, n.id)
		}

		dir := tc.dirOf(survivor)
		before := raftstoretest.ReadFiles(t, dir)
		plan, err := PlanRecovery(dir, survivor)
		must(t, err)
		if want := tc.node(survivor).current.Load().raft.LastIndex(); plan.LastIndex != want || len(plan.Nodes) != 2 {
			t.Errorf("planned %+v, want index %d and 2 nodes", plan, want)
		}
		if !maps.Equal(before, raftstoretest.ReadFiles(t, dir)) {
			t.Error("the dry run changed the files")
		}

		// Repeating the recovery, as after a crash, is harmless.
		for range 2 {
			time.Sleep(time.Second) // snapshots are named after the time
			if done, err := Recover(dir, survivor, "test"); err != nil || done.LastIndex != plan.LastIndex {
				t.Fatalf("Recover() = %+v, %v; want last index %d", done, err, plan.LastIndex)
			}
		}

		tc.start(t, survivor, joinExisting)
		tc.propose(t, survivor, statetest.Join(statetest.NodeID(52), 1, "alone"), 5*time.Second)
		tc.node(survivor).Read(func(s *dirstate.State) {
			if len(s.Nodes()) != 3 || s.ClosedEpoch() <= plan.Epoch {
				t.Errorf("got %d nodes and closed epoch %d, want 3 and above %d",
					len(s.Nodes()), s.ClosedEpoch(), plan.Epoch)
			}
		})
	})
}

// otherRunningNode returns a running node other than id.
func (tc *testCluster) otherRunningNode(id ids.NodeID) *Directory {
	for _, n := range tc.upNodes() {
		if n.id != id {
			return n.dir
		}
	}
	return nil
}
