package directory

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory/raftstore"
	"github.com/kvtier/kvtier/server/cluster/directory/raftstore/raftstoretest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// repairAndAwaitRejoin waits until a node reports a disk failure, calls repair, and waits until the
// node has caught up.
func (tc *testCluster) repairAndAwaitRejoin(t *testing.T, id ids.NodeID, repair func()) {
	t.Helper()
	d := tc.node(id)
	testutil.EventuallyWithin(t, 10*time.Second, "the disk failure to be reported",
		func() bool { return d.StallReason() != "" })
	if !strings.Contains(d.StallReason(), "disk") {
		t.Errorf("StallReason() = %q, want it to mention the disk", d.StallReason())
	}

	if err := d.Err(); err != nil {
		t.Errorf("the replica failed permanently: %v", err)
	}

	repair()
	testutil.EventuallyWithin(t, 10*time.Second, "the replica to rejoin", func() bool { return d.StallReason() == "" })
	tc.awaitSameState(t, 10*time.Second)
}

// A follower that cannot save a new term isolates itself, keeps serving reads, and rejoins when its
// disk recovers.
func TestFollowerCannotSaveItsTerm(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		oldLeader := tc.leader(t, 5*time.Second)
		var others []ids.NodeID
		for _, n := range tc.upNodes() {
			if n.id != oldLeader {
				others = append(others, n.id)
			}
		}

		// Break one follower's disk, and start a new term by making the other follower the leader.
		tc.disk(others[0]).setBroken(syscall.EROFS)
		d := tc.node(oldLeader)
		err := d.applyChange(d.current.Load(), tc.configChange(topology.TransferLeadership, others[1]), 0)
		if err != nil {
			t.Fatal(err)
		}
		tc.propose(t, others[1], statetest.Join(statetest.NodeID(50), 1, "after"), 5*time.Second)
		tc.repairAndAwaitRejoin(t, others[0], func() { tc.disk(others[0]).setBroken(nil) })
	})
}

// A leader with a full or failing disk transfers the leadership to another node.
func TestLeaderDiskFails(t *testing.T) {
	t.Parallel()
	for _, fault := range []error{syscall.ENOSPC, syscall.EIO} {
		synctest.Test(t, func(t *testing.T) {
			tc := newCluster(t, 3)
			tc.awaitVoters(t, 3)
			oldLeader := tc.leader(t, 5*time.Second)
			tc.disk(oldLeader).setBroken(fault)
			start := time.Now()
			tc.propose(t, nodeAfter(oldLeader), statetest.Join(statetest.NodeID(50), 1, "after"),
				10*time.Second)
			if took := time.Since(start); took > 2*time.Second {
				t.Errorf("%v: committed after %v, more than 2 s", fault, took)
			}

			if current := tc.leader(t, time.Second); current == oldLeader {
				t.Errorf("%v: the node with the broken disk is still the leader", fault)
			}
			tc.repairAndAwaitRejoin(t, oldLeader, func() { tc.disk(oldLeader).setBroken(nil) })
		})
	}
}

// A failed append on the leader loses no command.
func TestLeaderRefusesOneAppend(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		for round := range 20 {
			leader := tc.leader(t, 10*time.Second)
			tc.disk(leader).failAppends(1)
			tc.propose(t, leader, statetest.Join(statetest.NodeID(50), uint64(round+1), "n"), 10*time.Second)
			testutil.EventuallyWithin(t, 10*time.Second, "the replica to rejoin",
				func() bool { return tc.node(leader).StallReason() == "" })
			tc.awaitSameState(t, 10*time.Second)
		}
	})
}

// An unreadable entry during replay neither crashes the process nor lets later entries be applied.
func TestEntryCannotBeRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		leader := tc.leader(t, 5*time.Second)
		id := nodeAfter(leader)
		for i := range 50 {
			tc.propose(t, leader, statetest.Join(statetest.NodeID(50+i), 1, "n"), 5*time.Second)
		}

		tc.awaitSameState(t, 5*time.Second)
		tc.kill(t, id)
		last, err := tc.disk(id).LastIndex()
		if err != nil {
			t.Fatal(err)
		}

		tc.disk(id).failRead(1 + int(last) + 20) // after Raft's startup reads, 20 entries into the replay
		tc.start(t, id, joinExisting)
		tc.repairAndAwaitRejoin(t, id, func() {
			tc.node(id).Read(func(s *dirstate.State) {
				if len(s.Nodes()) > 20 {
					t.Errorf("%d nodes are known: entries after the unreadable one were applied", len(s.Nodes()))
				}
			})
		})
	})
}

// Starting on a broken disk returns an actionable error.
func TestStartOnABrokenDisk(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		id := statetest.NodeID(1)
		tc.kill(t, id)
		n := tc.nodes[id]
		for what, fault := range map[string]func(){
			"writes fail":  func() { n.disk.setBroken(syscall.EROFS) },
			"a read fails": func() { n.disk.failRead(3) },
		} {
			fault()
			d, err := Open(t.Context(), Config{
				ID:         id,
				Dir:        t.TempDir(),
				Peers:      n,
				OpenStores: func(string) (*raftstore.Stores, error) { return n.disk.open() },
			})
			if err == nil {
				t.Errorf("%s: Open succeeded, want an error; Close returned %v", what, d.Close())
			} else if !strings.Contains(err.Error(), "restart the node") {
				t.Errorf("%s: %q does not say what to do", what, err)
			}

			if what == "writes fail" && !errors.Is(err, syscall.EROFS) {
				t.Errorf("%s: got %v, want EROFS", what, err)
			}
			n.disk.setBroken(nil)
		}
	})
}

// The WAL is reopened after a failed write. Entries acknowledged before and after it survive a
// power loss.
func TestRealLogAfterAFailedWrite(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		id := statetest.NodeID(1)
		tc.kill(t, id)
		files := raftstoretest.NewPageCache()
		open := func(dir string) *Directory {
			t.Helper()
			d, err := Open(t.Context(), Config{
				ID:         id,
				Dir:        dir,
				Peers:      tc.nodes[id],
				Bootstrap:  true,
				OpenStores: func(dir string) (*raftstore.Stores, error) { return raftstore.OpenOn(files, dir) },
			})
			if err != nil {
				t.Fatal(err)
			}
			return d
		}

		dir := t.TempDir()
		d := open(dir)
		defer func() {
			if err := d.Close(); err != nil {
				t.Error(err)
			}
		}()

		// Commit 15 joins. Every third one hits a failing sync.
		for i := range 5 {
			files.FailSyncs(1)
			for j := range 3 {
				r, err := d.Propose(t.Context(), statetest.Join(statetest.NodeID(10*i+j+2), 1, "n"))
				if err != nil || r != dirstate.OK {
					t.Fatalf("command %d after fault %d: %v, %v", j, i, r, err)
				}
			}

			if files.HasPendingFailure() {
				t.Error("the injected sync failure was not triggered")
			}
		}

		// All 15 joins are visible before and after a power loss.
		for range 2 {
			testutil.EventuallyWithin(t, 5*time.Second, "all 15 joins to be visible", func() (all bool) {
				d.Read(func(s *dirstate.State) { all = len(s.Nodes()) == 15 })
				return all
			})
			if err := d.Close(); err != nil {
				t.Fatal(err)
			}
			files.LosePower()
			d = open(dir)
		}
	})
}

// After a Raft restart, reads keep using the old state until the new one has caught up. The session
// feed then reports that all sessions may have changed.
func TestReadsAreMonotonicAcrossRaftRestart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		leader := tc.leader(t, 5*time.Second)
		id := nodeAfter(leader)
		tc.propose(t, leader, statetest.Join(statetest.NodeID(50), 1, "before"), 5*time.Second)
		tc.awaitSameState(t, 5*time.Second)
		d := tc.node(id)
		hasNodeRecord := func(want ids.NodeID) (known bool) {
			d.Read(func(s *dirstate.State) { _, known = s.Node(want) })
			return known
		}

		// A failed append makes the follower restart Raft.
		first := d.current.Load()
		tc.disk(id).failAppends(1)
		testutil.EventuallyWithin(
			t,
			5*time.Second,
			"the disk failure to be reported",
			func() bool { return d.StallReason() != "" },
		)
		tc.setRaftBlocked(id, true) // keep the new instance from learning the commit index
		testutil.EventuallyWithin(t, 5*time.Second, "Raft to restart", func() bool { return d.current.Load() != first })
		for range 100 {
			if !hasNodeRecord(statetest.NodeID(50)) {
				t.Fatal("Read went back to an older state")
			}
			time.Sleep(10 * time.Millisecond)
		}

		if d.Status().AppliedIndex == 0 {
			t.Error("Status.AppliedIndex does not match what Read shows")
		}

		// Once the follower can reach the leader, it switches to the new state.
		tc.setRaftBlocked(id, false)
		tc.propose(t, tc.leader(t, 10*time.Second), statetest.Join(statetest.NodeID(51), 1, "after"), 10*time.Second)
		testutil.EventuallyWithin(t, 10*time.Second, "Read to show the later command",
			func() bool { return hasNodeRecord(statetest.NodeID(51)) })
		if _, all, err := d.SessionFeed().Next(t.Context()); err != nil || !all {
			t.Errorf("the feed reported all = %v, %v; want true", all, err)
		}
	})
}

// While appends keep failing, the delay between attempts to reopen the log grows to one minute.
func TestDiskThatOnlyRefusesAppends(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		id := statetest.NodeID(1)
		d := tc.node(id)
		replicas := map[*replica]bool{}
		tc.disk(id).failAppends(1 << 30)
		for range 1200 {
			replicas[d.current.Load()] = true
			time.Sleep(100 * time.Millisecond)
		}

		if len(replicas) < 5 || len(replicas) > 10 {
			t.Errorf("the log was opened %d times in 2 minutes, want 5 to 10", len(replicas))
		}
		tc.disk(id).failAppends(0)
		tc.propose(t, id, statetest.Join(statetest.NodeID(50), 1, "after"), maxReopenDelay+5*time.Second)
	})
}

// If reopening fails, the replica stays isolated, reports why and retries.
func TestFailedLogReopenIsRetried(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		leader := tc.leader(t, 5*time.Second)
		disk := tc.disk(leader)
		disk.mu.Lock()
		disk.openFailures = 10
		disk.mu.Unlock()

		disk.blockWrites()
		time.Sleep(3 * time.Second)
		disk.unblockWrites()
		time.Sleep(3 * time.Second)
		if reason := tc.node(leader).StallReason(); !strings.Contains(reason, "open refused by the test") {
			t.Errorf("StallReason() = %q, want the open error", reason)
		}
		tc.repairAndAwaitRejoin(t, leader, func() { time.Sleep(5 * time.Second) })
	})
}

// A node that cannot read back a restored snapshot does not crash, and leads again once its disk is repaired.
func TestRestoredSnapshotCannotBeRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc, id := newCluster(t, 1), statetest.NodeID(1)
		var saved bytes.Buffer
		must(t, tc.node(id).SaveSnapshot(t.Context(), &saved))

		// Restart the node with a snapshot store that cannot be read.
		tc.kill(t, id)
		disk := tc.disk(id)
		healthy := disk.snapshots
		disk.snapshots = unreadableSnapshots{healthy}
		tc.start(t, id, joinExisting)
		tc.leader(t, 5*time.Second)

		if err := tc.node(id).RestoreSnapshot(t.Context(), &saved); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("RestoreSnapshot: got %v, want ErrUnavailable", err)
		}
		tc.repairAndAwaitRejoin(t, id, func() {
			disk.mu.Lock()
			disk.snapshots = healthy
			disk.mu.Unlock()
		})
		tc.propose(t, id, statetest.Join(statetest.NodeID(50), 1, "after"), 5*time.Second)
	})
}

// ReadLatest honors its deadline when the leader's disk hangs.
func TestReadLatestHonorsDeadline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		tc.disk(statetest.NodeID(1)).blockWrites()
		defer tc.disk(statetest.NodeID(1)).unblockWrites()

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		start := time.Now()
		err := tc.node(statetest.NodeID(1)).ReadLatest(ctx, func(*dirstate.State) {})
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("ReadLatest: got %v, want ErrUnavailable", err)
		}

		if took := time.Since(start); took > time.Second {
			t.Errorf("ReadLatest took %v, its deadline was 1 s", took)
		}
	})
}

// A replica that is isolated while it handles an RPC returns an error instead of its response,
// which may depend on a term that was not saved.
func TestNoResponseAfterIsolation(t *testing.T) {
	for _, isolated := range []bool{false, true} {
		transport := &raftTransport{done: make(chan struct{})}
		responses := make(chan raft.RPCResponse, 1)
		transport.dispatch(raft.RPC{RespChan: responses}, func(rpc raft.RPC) {
			transport.isolated.Store(isolated) // simulate a disk failure during the RPC
			rpc.Respond(&raft.RequestVoteResponse{Granted: true}, nil)
		})
		if got := <-responses; (got.Response == nil) != isolated || errors.Is(got.Error, errIsolated) != isolated {
			t.Errorf("isolated=%v: got %+v, want errIsolated exactly when isolated", isolated, got)
		}
	}
}
