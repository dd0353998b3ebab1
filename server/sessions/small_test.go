package sessions

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/placement"
)

// A target whose RAM is a fraction of the session takes it in steps, through RAM to its
// disk, also when most of that RAM is in use; what its engine writes meanwhile finds room.
func TestMoveToASmallTarget(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[2]
		b.Crash()
		w.RAMMiB = 1 // 256 pages
		b.Start()
		w.Eventually(20*time.Second, "the small node is back", func() bool { return a.m.serves(b.ID) && a.Cluster.Reachable(b.ID) && b.Cluster.Reachable(a.ID) })
		const n = 900
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, n)
		used := chain(2, 0, 200)
		b.put(used, 0)
		release := b.pin(used)
		defer release()
		stop, ended := make(chan struct{}), make(chan struct{})
		written := 0
		go func() {
			defer close(ended)
			for {
				select {
				case <-stop:
					return
				case <-time.After(20 * time.Millisecond):
					b.put(chain(3, written, 1), written)
					written++
				}
			}
		}()
		begun := time.Now()
		a.mustMove("s", b)
		took := time.Since(begun)
		close(stop)
		<-ended
		if written == 0 && took > 50*time.Millisecond {
			t.Error("the engine of the target found no room while the session moved")
		}
		w.owner("s", b)
		have := 0
		b.m.held(w.NamespaceID, chain(1, 0, n), func(_ int, parts paging.PartSet, _ paging.Tier) {
			if parts != 0 {
				have++
			}
		})
		if have != n {
			t.Errorf("%d of %d blocks are at the target", have, n)
		}
		if m := b.Tiers.Metrics(); m.Holds != 1 {
			t.Errorf("%d holds, want the one of this test", m.Holds)
		}
	})
}

// A session that no other node keeps the names of names none.
func TestAloneThereIsNoSecondNode(t *testing.T) {
	inWorld(t, 1, nil, func(t *testing.T, w *world) {
		a := w.Nodes[0]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 3)
		if second := a.get("s").GetSecondName(); second != "" {
			t.Errorf("the second node is %q", second)
		}
	})
}

// The ends of the latest moves are remembered, also of sessions that moved before.
func TestEndsOfMovesAreRemembered(t *testing.T) {
	m := New(Config{})
	defer m.Close()
	end := func(full string) {
		v := newMove(m, full, placement.NodeID{}, moveOptions{})
		if err := m.add(v); err != nil {
			t.Fatal(err)
		}
		m.moves.finish(v, &kvtierv1.MoveProgress{Ended: true})
		m.moves.wg.Done()
	}
	end("t/again")
	for i := range maxEnded - 1 {
		end(fmt.Sprint("t/", i))
	}
	end("t/again")
	if _, err := m.moveHere("t/again"); err != nil {
		t.Errorf("just after its end: %v", err)
	}
	if n := len(m.moves.ended); n != maxEnded || len(m.moves.order) != n {
		t.Errorf("%d ends are remembered in an order of %d, want %d", n, len(m.moves.order), maxEnded)
	}
}

// A session whose hits count as use, and that ends by no time, is not written to the
// directory at each of them.
func TestHitsOfASessionWithoutATime(t *testing.T) {
	inWorld(t, 1, nil, func(t *testing.T, w *world) {
		a := w.Nodes[0]
		a.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Retention = &kvtierv1.Retention{Priority: 60, RefreshOnHit: true}
		})
		a.grow("s", 1, 0, 3)
		before := a.m.record("t/s").GetSequence()
		for range 600 { // a minute
			if _, err := a.names("s"); err != nil {
				t.Fatal(err)
			}
			time.Sleep(100 * time.Millisecond)
		}
		if after := a.m.record("t/s").GetSequence(); after > before+1 {
			t.Errorf("%d commands for 600 hits in a minute", after-before)
		}
	})
}
