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

	"github.com/kvtier/kvtier/paging"
)

// What a replica says that it has applied can be read, also while Raft has handed more to
// it: after a start that is all of the log.
func TestAppliedCanBeRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 1)
		id := nodeID(1)
		d := w.node(id)
		w.propose(t, id, join(nodeID(7), 1, "a"), 5*time.Second)
		var proposing sync.WaitGroup
		d.Read(func(*State) { // nothing is applied meanwhile
			raft, shown := d.now.Load().raft, d.Status().Applied
			handed := raft.AppliedIndex()
			proposing.Go(func() { w.propose(t, id, join(nodeID(8), 1, "b"), 5*time.Second) })
			for raft.AppliedIndex() == handed {
				runtime.Gosched()
			}
			if st := d.Status(); st.Applied != shown || st.Behind == 0 {
				t.Errorf("entry %d is said to be applied, %d are behind, and Read shows %d", st.Applied, st.Behind, shown)
			}
		})
		proposing.Wait()
		if st := d.Status(); st.Behind != 0 {
			t.Errorf("%d are behind at the end", st.Behind)
		}
	})
}

// A replica that can never go on takes no part either when that is found while it is
// started anew, after its disk hung.
func TestFailDuringARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 1)
		d := w.node(nodeID(1))
		open := d.cfg.OpenStores
		d.cfg.OpenStores = func(dir string) (*Stores, error) {
			d.Fail(errors.New("its identity runs elsewhere"))
			return open(dir)
		}
		w.disk(nodeID(1)).setHang(true)
		w.waitFor(t, 10*time.Second, "a replica that is cut off", func() bool { return d.Stalled() != "" })
		w.disk(nodeID(1)).setHang(false)
		w.waitFor(t, 10*time.Second, "another run", func() bool { return d.Stalled() == "" })
		if !d.now.Load().link.cut.Load() {
			t.Error("it takes part again")
		}
	})
}

// Without a quorum a command is given up soon, and says who is missed; a minority that is
// missed, and a quorum that is back, are no reason.
func TestLostQuorumIsTold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		first := nodeID(1)
		w.voters(t, 3)
		for i, name := range []string{"gpu-1", "gpu-2", "gpu-3"} {
			w.propose(t, first, join(nodeID(i+1), 1, name), time.Second)
		}
		w.kill(t, nodeID(3))
		w.propose(t, first, join(nodeID(50), 1, "by two"), 5*time.Second)
		w.kill(t, nodeID(2))
		d := w.node(first)
		w.waitFor(t, 5*time.Second, "no leader", func() bool { _, led := d.Leader(); return !led })
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		began := time.Now()
		_, err := d.Propose(ctx, join(nodeID(51), 1, "by one"))
		if took := time.Since(began); !errors.Is(err, paging.ErrUnavailable) || !strings.Contains(err.Error(), "of 3 voters these do not answer: gpu-2, gpu-3;") || took > 2*time.Second {
			t.Errorf("after %v: %v", took, err)
		}
		w.start(t, nodeID(2), false)
		w.propose(t, first, join(nodeID(52), 1, "by two again"), 10*time.Second)
		if why := d.NoQuorum(); why != "" {
			t.Errorf("with two of three: %s", why)
		}
	})
}
