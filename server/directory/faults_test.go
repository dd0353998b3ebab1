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

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
)

// rejoins mends what is wrong with a node's disk, and waits until the node follows again.
func (w *network) rejoins(t *testing.T, id placement.NodeID, mend func()) {
	t.Helper()
	d := w.node(id)
	w.waitFor(t, 10*time.Second, "word of the broken disk", func() bool { return d.Stalled() != "" })
	if !strings.Contains(d.Stalled(), "disk") {
		t.Errorf("stalled says %q", d.Stalled())
	}
	if err := d.Err(); err != nil {
		t.Errorf("the replica is given up: %v", err)
	}
	mend()
	w.waitFor(t, 10*time.Second, "return of the replica", func() bool { return d.Stalled() == "" })
	w.agree(t, 10*time.Second)
}

// A follower whose file system became read-only hears of a new term, which it cannot save:
// it is cut off, goes on in memory, and follows again once the disk takes writes.
func TestFollowerCannotSaveItsTerm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.voters(t, 3)
		old := w.leader(t, 5*time.Second)
		var others []placement.NodeID
		for _, n := range w.upNodes() {
			if n.id != old {
				others = append(others, n.id)
			}
		}
		w.disk(others[0]).setBroken(syscall.EROFS)
		if err := w.node(old).make(w.node(old).now.Load(), placement.Change{Kind: placement.HandOver, Node: others[1]}, 0); err != nil {
			t.Fatal(err)
		}
		w.propose(t, others[1], join(nodeID(50), 1, "after"), 5*time.Second)
		w.rejoins(t, others[0], func() { w.disk(others[0]).setBroken(nil) })
	})
}

// A leader whose disk is full, or answers with errors, leaves the lead to another: changes of
// ownership are committed there.
func TestLeaderDiskFails(t *testing.T) {
	for _, fault := range []error{syscall.ENOSPC, syscall.EIO} {
		synctest.Test(t, func(t *testing.T) {
			w := newCluster(t, 3)
			w.voters(t, 3)
			old := w.leader(t, 5*time.Second)
			w.disk(old).setBroken(fault)
			start := time.Now()
			w.propose(t, nodeID(1+int(old[0])%3), join(nodeID(50), 1, "after"), 10*time.Second)
			if took := time.Since(start); took > 2*time.Second {
				t.Errorf("%v: committed after %v, more than 2 s", fault, took)
			}
			if now := w.leader(t, time.Second); now == old {
				t.Errorf("%v: the node with the broken disk leads", fault)
			}
			w.rejoins(t, old, func() { w.disk(old).setBroken(nil) })
		})
	}
}

// A leader whose log refuses one append loses no command that it was given: it is committed
// where another leads, or here again.
func TestLeaderRefusesOneAppend(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.voters(t, 3)
		for round := range 20 {
			leader := w.leader(t, 10*time.Second)
			w.disk(leader).setRefuse(1)
			w.propose(t, leader, join(nodeID(50), uint64(round+1), "n"), 10*time.Second)
			w.waitFor(t, 10*time.Second, "return of the replica", func() bool { return w.node(leader).Stalled() == "" })
			w.agree(t, 10*time.Second)
		}
	})
}

// An entry that cannot be read when it is to be applied, after a start, does not end the
// process, and nothing that follows it is applied.
func TestEntryCannotBeRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.voters(t, 3)
		leader := w.leader(t, 5*time.Second)
		id := nodeID(1 + int(leader[0])%3)
		for i := range 50 {
			w.propose(t, leader, join(nodeID(50+i), 1, "n"), 5*time.Second)
		}
		w.agree(t, 5*time.Second)
		w.kill(t, id)
		last, err := w.disk(id).LastIndex()
		if err != nil {
			t.Fatal(err)
		}
		w.disk(id).failRead(1 + int(last) + 20) // the last is read, then all for the configuration, then those that are applied
		w.start(t, id, false)
		w.rejoins(t, id, func() {
			w.node(id).Read(func(s *State) {
				if len(s.nodes) > 20 {
					t.Errorf("%d nodes are known: what follows the entry was applied", len(s.nodes))
				}
			})
		})
	})
}

// A node that is started on a disk that takes no writes, or whose log cannot be read, says
// so and what to do.
func TestStartOnABrokenDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 1)
		id := nodeID(1)
		w.kill(t, id)
		n := w.nodes[id]
		for what, fault := range map[string]func(){
			"no writes": func() { n.disk.setBroken(syscall.EROFS) },
			"no reads":  func() { n.disk.failRead(3) },
		} {
			fault()
			d, err := Open(Config{ID: id, Dir: t.TempDir(), Peers: n, OpenStores: func(string) (*Stores, error) { return n.disk.open() }})
			if err == nil {
				t.Errorf("%s: opened, closed with %v", what, d.Close())
			} else if !strings.Contains(err.Error(), "start the node again") {
				t.Errorf("%s: %q does not say what to do", what, err)
			}
			if what == "no writes" && !errors.Is(err, syscall.EROFS) {
				t.Errorf("%s: %v", what, err)
			}
			n.disk.setBroken(nil)
		}
	})
}

// A log that failed once is opened again: the library takes no more entries until then. What
// was acknowledged before and after that is there when the power has failed.
func TestRealLogAfterAFailedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, id := newCluster(t, 1), nodeID(1)
		w.kill(t, id)
		files := &cachedFiles{files: map[string]*cachedFile{}}
		open := func(dir string) *Directory {
			t.Helper()
			d, err := Open(Config{ID: id, Dir: dir, Peers: w.nodes[id], Bootstrap: true, OpenStores: func(dir string) (*Stores, error) { return openStoresOn(files, dir) }})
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
		for i := range 5 {
			files.failSyncs(1)
			for j := range 3 {
				if r, err := d.Propose(t.Context(), join(nodeID(10*i+j+2), 1, "n")); err != nil || r != OK {
					t.Fatalf("command %d after fault %d: %v, %v", j, i, r, err)
				}
			}
			if files.failsStill() {
				t.Error("nothing failed")
			}
		}
		for range 2 {
			w.waitFor(t, 5*time.Second, "state with 15 nodes", func() (all bool) {
				d.Read(func(s *State) { all = len(s.nodes) == 15 })
				return all
			})
			if err := d.Close(); err != nil {
				t.Fatal(err)
			}
			files.losePower()
			d = open(dir)
		}
	})
}

// What was read stays until the run that follows a disk error has caught up: that one begins
// with its last snapshot, and there is none here. Then who follows sessions looks at all.
func TestReadsDoNotGoBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.voters(t, 3)
		leader := w.leader(t, 5*time.Second)
		id := nodeID(1 + int(leader[0])%3)
		w.propose(t, leader, join(nodeID(50), 1, "before"), 5*time.Second)
		w.agree(t, 5*time.Second)
		d := w.node(id)
		knows := func(want placement.NodeID) (known bool) {
			d.Read(func(s *State) { _, known = s.Node(want) })
			return known
		}
		first := d.now.Load()
		w.disk(id).setRefuse(1)
		w.waitFor(t, 5*time.Second, "broken disk", func() bool { return d.Stalled() != "" })
		w.setMute(id, true) // nothing tells the next run what was committed
		w.waitFor(t, 5*time.Second, "another run", func() bool { return d.now.Load() != first })
		for range 100 {
			if !knows(nodeID(50)) {
				t.Fatal("it shows a state of long ago")
			}
			time.Sleep(10 * time.Millisecond)
		}
		if d.Status().Applied == 0 {
			t.Error("it says that it has applied nothing, and shows what it had")
		}
		w.setMute(id, false)
		w.propose(t, w.leader(t, 10*time.Second), join(nodeID(51), 1, "after"), 10*time.Second)
		w.waitFor(t, 10*time.Second, "the later state", func() bool { return knows(nodeID(51)) })
		if _, all, err := d.SessionFeed().Next(t.Context()); err != nil || !all {
			t.Errorf("the feed tells of all sessions: %v, %v", all, err)
		}
	})
}

// A log that takes no entry any more is opened less and less often, and within a minute once
// it does.
func TestDiskThatOnlyRefusesAppends(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, id := newCluster(t, 1), nodeID(1)
		d := w.node(id)
		runs := map[*replica]bool{}
		w.disk(id).setRefuse(1 << 30)
		for range 1200 {
			runs[d.now.Load()] = true
			time.Sleep(100 * time.Millisecond)
		}
		if len(runs) < 5 || len(runs) > 10 {
			t.Errorf("it was opened %d times in 2 minutes", len(runs))
		}
		w.disk(id).setRefuse(0)
		w.propose(t, id, join(nodeID(50), 1, "after"), reopenMost+5*time.Second)
	})
}

// A disk that answers again after it hung may fail once more when the log is opened: the
// replica stays cut off, says why, and comes back when that works.
func TestLogIsOpenedUntilItWorks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.voters(t, 3)
		leader := w.leader(t, 5*time.Second)
		disk := w.disk(leader)
		disk.mu.Lock()
		disk.shut = 10
		disk.mu.Unlock()
		disk.setHang(true)
		time.Sleep(3 * time.Second)
		disk.setHang(false)
		time.Sleep(3 * time.Second)
		if why := w.node(leader).Stalled(); !strings.Contains(why, "open refused by the test") {
			t.Errorf("stalled says %q", why)
		}
		w.rejoins(t, leader, func() { time.Sleep(5 * time.Second) })
	})
}

// A leader that cannot read the snapshot that an operator restores, which it has just
// written, does not end the process: another leads.
func TestRestoredSnapshotCannotBeRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.voters(t, 3)
		leader := w.leader(t, 5*time.Second)
		var saved bytes.Buffer
		if err := w.node(leader).SaveSnapshot(&saved); err != nil {
			t.Fatal(err)
		}
		w.kill(t, leader)
		disk := w.disk(leader)
		whole := disk.snapshots
		disk.snapshots = lostSnapshots{whole}
		w.start(t, leader, false)
		w.agree(t, 10*time.Second)
		to := placement.Change{Kind: placement.HandOver, Node: leader}
		if now := w.node(w.leader(t, 5*time.Second)); now != w.node(leader) {
			w.waitFor(t, 10*time.Second, "lead of the node with the bad disk", func() bool { return now.make(now.now.Load(), to, 0) == nil })
		}
		w.waitFor(t, 5*time.Second, "its lead", func() bool { return w.leader(t, 5*time.Second) == leader })
		if err := w.node(leader).RestoreSnapshot(t.Context(), &saved); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("restore: %v", err)
		}
		w.propose(t, nodeID(1+int(leader[0])%3), join(nodeID(50), 1, "after"), 5*time.Second)
		w.rejoins(t, leader, func() {
			disk.mu.Lock()
			defer disk.mu.Unlock()
			disk.snapshots = whole
		})
	})
}

// A linearizable read ends with its deadline, wherever the leader's disk hangs.
func TestReadLatestEndsInTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 1)
		w.disk(nodeID(1)).setHang(true)
		defer w.disk(nodeID(1)).setHang(false)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		start := time.Now()
		if err := w.node(nodeID(1)).ReadLatest(ctx, func(*State) {}); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("read: %v", err)
		}
		if took := time.Since(start); took > time.Second {
			t.Errorf("it took %v, its deadline was 1 s", took)
		}
	})
}

// An answer of Raft to another replica does not leave once the link is cut: it may rest on
// a term that the disk did not keep.
func TestNothingIsSaidOnceCut(t *testing.T) {
	for _, cut := range []bool{false, true} {
		l := &link{done: make(chan struct{})}
		answers := make(chan raft.RPCResponse, 1)
		l.ask(raft.RPC{RespChan: answers}, func(rpc raft.RPC) {
			l.cut.Store(cut) // as the disk does when it fails meanwhile
			rpc.Respond(&raft.RequestVoteResponse{Granted: true}, nil)
		})
		if a := <-answers; (a.Response == nil) != cut || errors.Is(a.Error, errCut) != cut {
			t.Errorf("cut %v: %+v", cut, a)
		}
	}
}
