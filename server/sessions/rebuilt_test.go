package sessions

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/cluster/clustertest"
)

// Where the quorum is lost for good a survivor begins a directory anew, which knows of no
// session until its operator has restored the snapshot: however long that takes, the names
// are there.
func TestNamesOutliveTheDirectory(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a := w.Nodes[0]
		a.mustOpen("closed", nil)
		a.grow("closed", 2, 0, 10)
		a.closeSession("closed") // the epochs of those that follow are above its own
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 100)
		var saved bytes.Buffer
		if err := a.Cluster.Directory().SaveSnapshot(&saved); err != nil {
			t.Fatal(err)
		}
		for _, m := range w.Nodes {
			m.Crash()
		}
		a.Raft = clustertest.NewRaftStorage()
		a.Start()
		time.Sleep(2 * time.Minute)
		if a.m.record("t/s") != nil {
			t.Fatal("the directory did not begin anew: this test shows nothing")
		}
		if err := a.Cluster.Directory().RestoreSnapshot(t.Context(), &saved); err != nil {
			t.Fatal(err)
		}
		if got := a.mustOpen("s", nil); got.GetSession().GetBlocks() != 100 || got.GetLostBlocks() != 0 {
			t.Errorf("%v", got)
		}
		a.grow("s", 1, 100, 1)
	})
}

// Appends go on after the directory went back to a snapshot, with all that was appended since.
func TestAppendAfterARestore(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		for _, owner := range w.Nodes[:2] { // one that leads, and one that does not
			session := fmt.Sprint("s", owner.Index)
			owner.mustOpen(session, nil)
			owner.grow(session, 1, 0, 10)
			var saved bytes.Buffer
			if err := w.Leader().Cluster.Directory().SaveSnapshot(&saved); err != nil {
				t.Fatal(err)
			}
			for i := range 3 {
				owner.grow(session, 1, 10+i, 1)
			}
			if err := w.Leader().Cluster.Directory().RestoreSnapshot(t.Context(), &saved); err != nil {
				t.Fatal(err)
			}
			start := time.Now()
			owner.grow(session, 1, 13, 1)
			if took := time.Since(start); took > time.Second {
				t.Errorf("appended after %v", took)
			}
			if names, err := owner.names(session); err != nil || !slices.Equal(names, chain(1, 0, 14)) {
				t.Errorf("%d names, %v", len(names), err)
			}
			w.Eventually(time.Second, "all blocks in the directory", func() bool { return owner.get(session).GetBlocks() == 14 })
		}
	})
}
