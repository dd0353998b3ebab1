package sessions

import (
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
)

// A node that was just started does not say that a session is not known before it has
// read its log again: an engine would give the session up.
func TestNothingIsAbsentBeforeTheLogIsRead(t *testing.T) {
	inWorld(t, 1, nil, func(t *testing.T, w *world) {
		a := w.Nodes[0]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 10)
		a.Crash()
		a.Start()
		refused := 0
		for ; ; time.Sleep(time.Millisecond) {
			_, err := a.append("s", 10, chain(1, 10, 1))
			if err == nil {
				break
			}
			if refused++; errors.Is(err, paging.ErrNotFound) || !errors.Is(err, paging.ErrUnavailable) {
				t.Fatalf("after the start: %v", err)
			}
		}
		if refused == 0 {
			t.Error("the log was read at once: this test shows nothing")
		}
	})
}

// An owner that has not heard that its session was closed does not say that it has blocks which it had before.
func TestRepeatedAppendToAClosedSession(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		owner := w.Nodes[2]
		if w.Leader() != w.Nodes[0] {
			t.Fatal("another node leads: this test shows nothing")
		}
		owner.mustOpen("s", nil)
		owner.grow("s", 1, 0, 10)
		w.Net.SetCut(0, 2, true)
		w.Net.SetCut(2, 0, true)
		w.Nodes[1].closeSession("s")
		if a, err := owner.append("s", 0, chain(1, 0, 10)); err == nil {
			t.Errorf("it has %d blocks", a.GetBlocks())
		}
	})
}

// An engine that was told that its session has moved opens it at the new node, also if that
// one's replica hears of it much later.
func TestOpenWhereItMovedBeforeTheReplicaShowsIt(t *testing.T) {
	cut := func(w *world, yes bool) {
		w.Net.SetCut(0, 2, yes)
		w.Net.SetCut(2, 0, yes)
	}
	inWorld(t, 3, func(w *world) {
		w.change = func(c *Config) {
			c.Logger = slog.New(&states{hook: func(_, s string) {
				if s == "freezing" {
					cut(w, true) // between the leader and the new node
				}
			}})
		}
	}, func(t *testing.T, w *world) {
		a, b := w.Nodes[1], w.Nodes[2]
		if w.Leader() != w.Nodes[0] {
			t.Fatal("another node leads: this test shows nothing")
		}
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 50)
		a.mustMove("s", b)
		b.m.mu.Lock()
		delete(b.m.mu.ahead, "t/s") // as if the word of the former owner had been lost
		b.m.mu.Unlock()
		if b.m.record("t/s").GetEpoch() != 1 {
			t.Fatal("the replica shows it already: this test shows nothing")
		}
		go func() {
			time.Sleep(2 * hearWithin)
			cut(w, false)
		}()
		if _, err := b.open("s", nil); err != nil {
			t.Error(err)
		}
		w.owner("s", b)
	})
}

// The node that keeps the names beside the owner gives all of them to who takes the session
// over, also if its replica does not show the last append yet.
func TestTakeOverFromAKeeperThatIsBehind(t *testing.T) {
	inWorld(t, 5, nil, func(t *testing.T, w *world) {
		leader, taker, a, keeper := w.Nodes[0], w.Nodes[1], w.Nodes[3], w.Nodes[4]
		if w.Leader() != leader {
			t.Fatal("another node leads: this test shows nothing")
		}
		session := ""
		for i := 0; session == ""; i++ {
			name := fmt.Sprint("s", i)
			a.mustOpen(name, nil)
			if a.m.chooseSecond("t/"+name, placement.NodeID{}) == keeper.ID {
				session = name
			}
		}
		a.grow(session, 1, 0, 10)
		w.Eventually(time.Second, "the keeper shows the first append", func() bool { return keeper.m.record("t/"+session).GetSequence() == 1 })
		w.Net.SetCut(leader.Index, keeper.Index, true)
		w.Net.SetCut(keeper.Index, leader.Index, true)
		a.grow(session, 1, 10, 10)
		a.Crash()
		w.Eventually(30*time.Second, "the owner is down", func() bool { return !taker.m.serves(a.ID) })
		if keeper.m.record("t/"+session).GetSequence() != 1 {
			t.Fatal("the keeper is not behind: this test shows nothing")
		}
		if got, err := taker.open(session, nil); got.GetLostBlocks() != 0 || err != nil && !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("%v, %v", got, err)
		}
	})
}
