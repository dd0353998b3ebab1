package directory

import (
	"bytes"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/testutil"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

// These tests check that a replica that is slow because it has a lot of work is not mistaken for
// one with a hung disk, which the watchdog would isolate from the cluster.

// slowSnapshots delays reading the first snapshot that is opened.
type slowSnapshots struct {
	raft.SnapshotStore
	delay  atomic.Int64 // a time.Duration
	opened atomic.Int64
}

// delayNextSnapshot makes the next snapshot slow to read. The node must be down.
func (s *testDisk) delayNextSnapshot(delay time.Duration) *slowSnapshots {
	slow := &slowSnapshots{SnapshotStore: s.snapshots}
	slow.delay.Store(int64(delay))
	s.snapshots = slow
	return slow
}

func (s *slowSnapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	s.opened.Add(1)
	meta, r, err := s.SnapshotStore.Open(id)
	return meta, &slowReader{r, time.Duration(s.delay.Swap(0))}, err
}

// slowReader returns one byte every five seconds, until its delay is used up.
type slowReader struct {
	io.ReadCloser
	delay time.Duration
}

func (r *slowReader) Read(b []byte) (int, error) {
	if step := min(r.delay, 5*time.Second); step > 0 {
		time.Sleep(step)
		r.delay, b = r.delay-step, b[:1]
	}
	return r.ReadCloser.Read(b)
}

// Neither the watchdog nor Close may shut Raft down during a slow restore, because it would panic.
func TestLongRestore(t *testing.T) {
	t.Parallel()
	for what, stopDuringRestore := range map[string]bool{"runs to completion": false, "node is stopped": true} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				// Give the node a snapshot store that takes 5 seconds to read.
				tc, leader := newCluster(t, 1), statetest.NodeID(1)
				tc.kill(t, leader)
				tc.disk(leader).delayNextSnapshot(5 * time.Second)
				tc.start(t, leader, joinExisting)

				// Save a snapshot, commit one more command, and restore the snapshot.
				d := tc.node(leader)
				tc.propose(t, leader, statetest.Join(statetest.NodeID(50), 1, "saved"), 5*time.Second)
				var saved bytes.Buffer
				if err := d.SaveSnapshot(t.Context(), &saved); err != nil {
					t.Fatal(err)
				}

				tc.propose(t, leader, statetest.Join(statetest.NodeID(51), 1, "later"), 5*time.Second)
				done := make(chan error)
				start := time.Now()
				go func() { done <- d.RestoreSnapshot(t.Context(), &saved) }()
				if stopDuringRestore {
					time.Sleep(time.Second)
					tc.kill(t, leader)
				}

				err := <-done
				if took := time.Since(start); took < 5*time.Second {
					t.Errorf("test setup: the restore took %v, want at least 5s", took)
				}
				if stopDuringRestore {
					tc.start(t, leader, joinExisting)
					d = tc.node(leader)
					must(t, d.Barrier(t.Context()))
				} else if err != nil || d.StallReason() != "" {
					t.Errorf("got restore error %v and StallReason() = %q, want neither", err, d.StallReason())
				}

				d.Read(func(s *dirstate.State) {
					if !hasNode(s, statetest.NodeID(50)) || hasNode(s, statetest.NodeID(51)) {
						t.Error("the state is not the one that was saved")
					}
				})
			})
		})
	}
}

// A slow log replay must not trigger isolation, which would restart it forever.
func TestLongReplay(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		id := statetest.NodeID(1)
		const entries = 4 * maxAppendEntries
		for i := range entries {
			tc.propose(t, id, statetest.Join(statetest.NodeID(50), uint64(i+1), "n"), 5*time.Second)
		}

		tc.kill(t, id)
		tc.disk(id).onRead = func() { time.Sleep(3 * time.Millisecond) } // slow but steady progress
		tc.start(t, id, joinExisting)
		d := tc.node(id)
		took := testutil.EventuallyWithin(t, time.Minute, "the log to be replayed", func() (replayed bool) {
			if reason := d.StallReason(); reason != "" {
				t.Fatal(reason)
			}
			d.Read(func(s *dirstate.State) {
				replayed = hasNode(s, statetest.NodeID(50)) &&
					nodeRecord(s, statetest.NodeID(50)).Incarnation == entries
			})
			return replayed
		})

		if took < 2*d.cfg.StallTimeout {
			t.Errorf("test setup: the replay took %v, want at least twice the stall timeout", took)
		}
	})
}
