package directory

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory/raftstore"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

// Status.AppliedIndex never runs ahead of what Read shows.
func TestAppliedIndexMatchesReads(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		id := statetest.NodeID(1)
		d := tc.node(id)
		tc.propose(t, id, statetest.Join(statetest.NodeID(7), 1, "a"), 5*time.Second)
		var proposing sync.WaitGroup
		d.Read(func(*dirstate.State) { // holding the read lock blocks Apply
			raft := d.current.Load().raft
			visible := d.Status().AppliedIndex
			dispatched := raft.AppliedIndex()
			proposing.Go(func() { tc.propose(t, id, statetest.Join(statetest.NodeID(8), 1, "b"), 5*time.Second) })
			for raft.AppliedIndex() == dispatched {
				runtime.Gosched()
			}

			if st := d.Status(); st.AppliedIndex != visible || st.ApplyLag == 0 {
				t.Errorf("Status has AppliedIndex %d and ApplyLag %d, but Read shows entry %d",
					st.AppliedIndex, st.ApplyLag, visible)
			}
		})

		proposing.Wait()
		if st := d.Status(); st.ApplyLag != 0 {
			t.Errorf("ApplyLag = %d after the proposal, want 0", st.ApplyLag)
		}
	})
}

// If Fail is called while Raft is being restarted, the new instance stays isolated.
func TestFailDuringARestart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		d := tc.node(statetest.NodeID(1))
		open := d.cfg.OpenStores
		d.cfg.OpenStores = func(dir string) (*raftstore.Stores, error) {
			d.Fail(errors.New("another process has this node's ID"))
			return open(dir)
		}

		tc.disk(statetest.NodeID(1)).blockWrites()
		testutil.EventuallyWithin(t, 10*time.Second, "the replica to be isolated",
			func() bool { return d.StallReason() != "" })
		tc.disk(statetest.NodeID(1)).unblockWrites()
		testutil.EventuallyWithin(t, 10*time.Second, "Raft to restart", func() bool { return d.StallReason() == "" })
		if !d.current.Load().transport.isolated.Load() {
			t.Error("the failed replica rejoined the cluster")
		}
	})
}

// Without a quorum, proposals fail quickly and name the missing voters. While only a minority of
// the voters is down, they succeed.
func TestLostQuorumIsReported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		first := statetest.NodeID(1)
		tc.awaitVoters(t, 3)
		for i, name := range []string{"gpu-1", "gpu-2", "gpu-3"} {
			tc.propose(t, first, statetest.Join(statetest.NodeID(i+1), 1, name), time.Second)
		}

		tc.kill(t, statetest.NodeID(3))
		tc.propose(t, first, statetest.Join(statetest.NodeID(50), 1, "two voters up"), 5*time.Second)
		tc.kill(t, statetest.NodeID(2))
		d := tc.node(first)
		testutil.EventuallyWithin(t, 5*time.Second, "the leader to step down",
			func() bool { _, hasLeader := d.Leader(); return !hasLeader })
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()

		start := time.Now()
		_, err := d.Propose(ctx, statetest.Join(statetest.NodeID(51), 1, "one voter up"))
		took := time.Since(start)
		if !errors.Is(err, paging.ErrUnavailable) ||
			!strings.Contains(err.Error(), "2 of 3 voters are unreachable: gpu-2, gpu-3;") ||
			took > 2*time.Second {
			t.Errorf("after %v: got %v; want ErrUnavailable naming gpu-2 and gpu-3 within 2s", took, err)
		}

		tc.start(t, statetest.NodeID(2), joinExisting)
		tc.propose(t, first, statetest.Join(statetest.NodeID(52), 1, "two voters up again"), 10*time.Second)
		if reason := d.NoQuorumReason(); reason != "" {
			t.Errorf("NoQuorumReason() = %q with two of three voters, want it empty", reason)
		}
	})
}
