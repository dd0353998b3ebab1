package sessions

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/migrate"
)

func (m *machine) closeSession(session string) {
	m.w.T.Helper()
	if _, err := m.m.CloseSession(context.Background(), &kvtierv1.CloseSessionRequest{Session: session, Tenant: "t"}); err != nil {
		m.w.T.Fatal(err)
	}
}

// names are those of a session, as a node tells them.
func (m *machine) names(session string) ([]paging.BlockHash, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	_, names, err := m.m.Names(ctx, "t", session, 0, 0)
	return names, err
}

// back waits until a node that was started again has what the others have.
func (m *machine) back(session string) {
	m.w.T.Helper()
	m.w.Eventually(30*time.Second, "a node is back", func() bool {
		if _, ok := m.Cluster.Directory().Leader(); !ok {
			return false
		}
		for _, o := range m.w.Nodes {
			if o.IsUp() && (o.m.record("t/"+session).GetEpoch() != m.m.record("t/"+session).GetEpoch() || !o.m.serves(m.ID) || !m.m.serves(o.ID) || o != m && (!o.Cluster.Reachable(m.ID) || !m.Cluster.Reachable(o.ID))) {
				return false
			}
		}
		return true
	})
}

// A session that is opened under a name that was closed begins empty, at this node or
// another, after a restart too, and no epoch has two owners.
func TestNameIsUsedAgain(t *testing.T) {
	inWorld(t, 3, func(w *world) { w.RAMMiB = 16 }, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		epoch := uint64(0)
		for i, at := range []*machine{a, a, b, a} {
			got := at.mustOpen("s", nil).GetSession()
			if got.GetBlocks() != 0 || got.GetEpoch() <= epoch {
				t.Fatalf("opened for the %d. time: %v", i+1, got)
			}
			if i == 1 {
				at.Crash()
				at.Start()
				at.back("s")
				if got = at.mustOpen("s", nil).GetSession(); got.GetBlocks() != 0 {
					t.Fatalf("after a restart: %v", got)
				}
			}
			epoch = got.GetEpoch()
			at.grow("s", 1+i, 0, 1100-i)
			if i == 2 {
				b.mustMove("s", a)
				epoch++
				at = a
			}
			at.closeSession("s")
			w.Eventually(time.Second, "all know that it was closed", func() bool {
				return !slices.ContainsFunc(w.Nodes, func(m *machine) bool { return m.m.record("t/s") != nil })
			})
		}
	})
}

// What was copied for a move of a session that was closed is no part of the one that is
// opened under its name where it was to go.
func TestClosedMoveLeavesNothing(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 100)
		if err := a.m.BeginMove(t.Context(), "t/s", b.ID, 50*pageBytes, time.Minute); err != nil {
			t.Fatal(err)
		}
		w.Eventually(5*time.Second, "it is copied", func() bool {
			p, err := a.m.MoveProgress(t.Context(), a.ID, "t/s")
			return err == nil && p.GetState() == migrate.Copying.String()
		})
		time.Sleep(300 * time.Millisecond)
		a.closeSession("s")
		w.Eventually(time.Second, "all know that it was closed", func() bool { return b.m.record("t/s") == nil })
		b.mustOpen("s", nil)
		b.grow("s", 2, 0, 3)
		if names, err := b.names("s"); err != nil || !slices.Equal(names, chain(2, 0, 3)) {
			t.Errorf("%d names, %v", len(names), err)
		}
	})
}

// A close that comes late closes no session that was opened since under its name, and
// one whose node has not heard of the session closes it.
func TestLateClose(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		a.mustOpen("s", nil)
		late := a.m.record("t/s").GetEpoch()
		a.closeSession("s")
		w.Eventually(time.Second, "all know that it was closed", func() bool { return b.m.record("t/s") == nil })
		b.mustOpen("s", nil)
		if r, _ := a.m.propose(t.Context(), "t/s", a.ID, late, &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Close{Close: &kvtierv1.CloseSession{Forced: true}}}); r != directory.Stale {
			t.Errorf("a late close: %v", r)
		}
		b.grow("s", 1, 0, 1)
		far := w.Nodes[2]
		w.Eventually(time.Second, "all know it", func() bool { return far.m.record("t/s") != nil })
		for _, m := range w.Nodes[:2] {
			w.Net.SetDelay(m.Index, far.Index, 300*time.Millisecond)
		}
		b.mustOpen("new", nil)
		if far.m.record("t/new") != nil {
			t.Fatal("it has heard of it")
		}
		far.closeSession("new")
		if b.m.record("t/new") != nil && !errors.Is(func() error { _, err := b.append("new", 0, chain(3, 0, 1)); return err }(), paging.ErrNotFound) {
			t.Error("it was said to be closed, and is not")
		}
	})
}

// What an append that was refused would have added is no part of the session later.
func TestRefusedAppendIsNotKept(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 1020)
		x := a.m.record("t/s")
		id := make([]byte, 16)
		command := func(c *kvtierv1.SessionCommand) {
			t.Helper()
			if _, err := a.m.propose(t.Context(), "t/s", a.ID, x.GetEpoch(), c); err != nil {
				t.Fatal(err)
			}
		}
		// Frozen where the replica of the owner does not show it yet.
		_, l, release, err := a.m.own(t.Context(), "t/s")
		if err != nil {
			t.Fatal(err)
		}
		l.chain.Append(chain(2, 1020, 10), 160) // a segment becomes full by it
		if err := a.m.keep(t.Context(), l, "t/s", 1020); err != nil {
			t.Fatal(err)
		}
		l.proposes(nil)
		command(&kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Prepare{Prepare: &kvtierv1.PrepareMove{Move: id, Target: b.ID[:]}}})
		command(&kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Freeze{Freeze: &kvtierv1.FreezeMove{Move: id}}})
		if err := a.m.settle(t.Context(), "t/s", l); !errors.Is(err, paging.ErrFrozen) {
			t.Fatalf("an append of a frozen session: %v", err)
		}
		release()
		w.owner("s", a) // a move that nobody drives ends
		a.Crash()
		a.Start()
		a.back("s")
		a.grow("s", 1, 1020, 10)
		if names, err := a.names("s"); err != nil || !slices.Equal(names, chain(1, 0, 1030)) {
			t.Errorf("%d names, %v", len(names), err)
		}
	})
}

// A prepare that comes when its move was given up, or while another one runs, is ended by
// the owner, and does not change what is told of the move that somebody asked for.
func TestLatePrepare(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b, c := w.Nodes[0], w.Nodes[1], w.Nodes[2]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 50)
		late := func(to *machine) {
			t.Helper()
			x := a.m.record("t/s")
			if _, err := a.m.propose(t.Context(), "t/s", a.ID, x.GetEpoch(), &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Prepare{
				Prepare: &kvtierv1.PrepareMove{Move: make([]byte, 16), Target: to.ID[:]}}}); err != nil {
				t.Fatal(err)
			}
		}
		late(c)
		w.owner("s", a)
		a.grow("s", 1, 50, 1)
		// While a move waits for its turn.
		for range cap(a.m.moves.slots) {
			a.m.moves.slots <- struct{}{}
		}
		if err := a.m.BeginMove(t.Context(), "t/s", b.ID, 0, time.Minute); err != nil {
			t.Fatal(err)
		}
		late(c)
		time.Sleep(100 * time.Millisecond)
		for range cap(a.m.moves.slots) {
			<-a.m.moves.slots
		}
		w.Eventually(10*time.Second, "the move ended", func() bool { p, err := a.m.MoveProgress(t.Context(), a.ID, "t/s"); return err == nil && p.GetEnded() })
		w.owner("s", a)
		if p, err := a.m.MoveProgress(t.Context(), a.ID, "t/s"); err != nil || p.GetState() == migrate.Done.String() || p.GetWhy() == "nobody drives it any more" {
			t.Errorf("%v, %v", p, err)
		}
		a.mustMove("s", b)
		b.grow("s", 1, 51, 1)
	})
}

// lose deletes what a node keeps of names; its process does not run.
func (m *machine) lose() { m.fs = vfs.NewMem() }

// Names that one of two keepers lost come from the other; what both lost the engine
// gives, and what nobody has is told.
func TestNamesAreLost(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a := w.Nodes[2]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 1500)
		var second *machine
		w.Eventually(time.Second, "a second node", func() bool {
			for _, m := range w.Nodes {
				if a.get("s").GetSecondName() == "node"+string(rune('0'+m.Index)) {
					second = m
				}
			}
			return second != nil
		})
		other := w.Nodes[1-second.Index]
		restart := func(ms ...*machine) {
			t.Helper()
			for _, m := range ms {
				m.Crash()
				m.lose()
			}
			for _, m := range ms {
				m.Start()
				m.back("s")
			}
		}
		restart(a)
		if names, err := a.names("s"); err != nil || !slices.Equal(names, chain(1, 0, 1500)) {
			t.Fatalf("lost at the owner: %d, %v", len(names), err)
		}
		restart(second)
		a.grow("s", 1, 1500, 1)
		a.Crash()
		a.lose()
		a.Start()
		a.back("s")
		if names, err := a.names("s"); err != nil || len(names) != 1501 {
			t.Fatalf("lost at the second, then at the owner: %d, %v", len(names), err)
		}
		restart(a, second)
		if _, err := a.append("s", 1501, chain(1, 1501, 1)); !errors.Is(err, paging.ErrLost) {
			t.Fatalf("lost at both: %v", err)
		}
		if _, err := a.open("s", func(r *kvtierv1.OpenSessionRequest) { r.BlockHashes = packNames(chain(2, 0, 1501)) }); !errors.Is(err, paging.ErrLost) {
			t.Fatalf("given another chain: %v", err)
		}
		if got, err := a.open("s", func(r *kvtierv1.OpenSessionRequest) { r.BlockHashes = packNames(chain(1, 0, 1501)) }); err != nil || got.GetSession().GetBlocks() != 1501 {
			t.Fatalf("given by the engine: %v, %v", got, err)
		}
		a.grow("s", 1, 1501, 1)
		// The owner is gone for good, and the engine has a part.
		second.Crash()
		second.lose()
		second.Start()
		second.back("s")
		a.Crash()
		w.Eventually(30*time.Second, "the owner is down", func() bool { return !other.m.serves(a.ID) })
		got := other.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) { r.BlockHashes = packNames(chain(1, 0, 1100)) })
		if !got.GetTakenOver() || got.GetLostBlocks() != 1502-1024 || got.GetSession().GetBlocks() != 1024 {
			t.Errorf("%v", got)
		}
		other.grow("s", 3, 1024, 5)
	})
}

// A session that has just moved, and whose new owner dies, is had from the former one.
func TestFormerOwnerKeepsNames(t *testing.T) {
	inWorld(t, 4, nil, func(t *testing.T, w *world) {
		a, b, c := w.Nodes[1], w.Nodes[3], w.Nodes[2]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 700)
		for _, m := range w.Nodes {
			if m != a && m.m.cfg.Store.Drop("t/s", ^uint64(0)) != nil {
				t.Fatal("drop")
			}
		}
		a.mustMove("s", b)
		b.Crash()
		w.Eventually(30*time.Second, "the owner is down", func() bool { return !c.m.serves(b.ID) })
		if got := c.mustOpen("s", nil); !got.GetTakenOver() || got.GetLostBlocks() != 0 || got.GetSession().GetBlocks() != 700 {
			t.Errorf("%v", got)
		}
	})
}

// Names that only a node has which is cut off are waited for, not given up.
func TestTakeOverWaitsForNames(t *testing.T) {
	inWorld(t, 4, nil, func(t *testing.T, w *world) {
		a := w.Nodes[3]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 100)
		var second, taker *machine
		w.Eventually(time.Second, "a second node", func() bool { return a.get("s").GetSecondName() != "" })
		for _, m := range w.Nodes[:3] {
			switch n, _ := m.m.cfg.Store.Names("t/s", 1); {
			case len(n) == 100:
				second = m
			default:
				taker = m
			}
		}
		a.Crash()
		w.Eventually(30*time.Second, "the owner is down", func() bool { return !taker.m.serves(a.ID) })
		w.Net.SetCut(taker.Index, second.Index, true)
		if _, err := taker.open("s", nil); !errors.Is(err, paging.ErrUnavailable) && !errors.Is(err, paging.ErrExpired) {
			t.Errorf("while the other keeper is cut off: %v", err)
		}
		w.Net.Heal()
		w.Eventually(30*time.Second, "joined", func() bool { return taker.Cluster.Reachable(second.ID) && taker.m.serves(second.ID) })
		if got := taker.mustOpen("s", nil); got.GetLostBlocks() != 0 || got.GetSession().GetBlocks() != 100 {
			t.Errorf("%v", got)
		}
	})
}

// An owner that is recorded as down, but is back and appends, loses nothing of that to a
// node which takes the session over by what it read before.
func TestTakeOverFromAnOwnerThatIsBack(t *testing.T) {
	inWorld(t, 4, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[3], w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 10)
		w.owner("s", a)
		w.Net.Isolate(a.Index, len(w.Nodes), true)
		w.Eventually(30*time.Second, "the owner is recorded as down", func() bool { return !b.m.serves(a.ID) })
		before := b.m.record("t/s")
		w.Gossip.Freeze(true) // nobody hears of it yet
		w.Net.Heal()
		w.Eventually(10*time.Second, "it appends", func() bool { _, err := a.append("s", 10, chain(1, 10, 3)); return err == nil })
		w.Eventually(time.Second, "that is known", func() bool { return b.m.record("t/s").GetChain().GetBlocks() == 13 })
		if b.m.serves(a.ID) {
			t.Fatal("the owner is recorded as up: this tests nothing")
		}
		if err := b.m.takeOver(t.Context(), before, nil, "", false); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("taken over by a record that is old: %v", err)
		}
		if got, err := b.open("s", nil); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("taken over from an owner that is back: %v, %v", got, err)
		}
		w.Gossip.Freeze(false)
		w.Eventually(10*time.Second, "it is recorded as up", func() bool { _, err := b.open("s", nil); return errors.Is(err, paging.ErrMoved) })
		a.grow("s", 1, 13, 1)
	})
}

// A session that is opened again has the blocks that a quorum knows of, not those whose
// append was not answered: the engine would forget them, and they may never be applied.
func TestOpenTellsWhatIsAcknowledged(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a := w.Nodes[2]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 10)
		w.Net.Isolate(a.Index, len(w.Nodes), true)
		if _, err := a.append("s", 10, chain(1, 10, 3)); err == nil {
			t.Fatal("an append without a quorum is acknowledged")
		}
		if got := a.mustOpen("s", nil); got.GetSession().GetBlocks() != 10 || got.GetSession().GetTokens() != 10*16 {
			t.Errorf("%v", got)
		}
		w.Net.Heal()
		w.Eventually(30*time.Second, "it is appended", func() bool {
			got, err := a.append("s", 10, chain(1, 10, 4))
			return err == nil && got.GetBlocks() == 14
		})
	})
}

// Calls at the same time do not undo one another.
func TestCallsAtTheSameTime(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[2], w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 60)
		a.mustOpen("p", nil)
		a.grow("p", 2, 0, 60)
		var calls sync.WaitGroup
		shared := make([]error, 4)
		for i := range shared {
			calls.Go(func() {
				_, shared[i] = a.m.Share(t.Context(), &kvtierv1.ShareSessionRequest{Session: []string{"s", "p"}[i%2], Tenant: "t", Fork: "f", Blocks: uint64(30 + i)})
			})
		}
		calls.Wait()
		won := -1
		for i, err := range shared {
			if err == nil && won >= 0 {
				t.Errorf("two forks of one name: %v", shared)
			} else if err == nil {
				won = i
			}
		}
		a.Crash()
		a.Start()
		a.back("f")
		if names, err := a.names("f"); err != nil || !slices.Equal(names, chain(1+won%2, 0, 30+won)) {
			t.Errorf("fork %d: %d names, %v", won, len(names), err)
		}
		a.Crash()
		w.Eventually(30*time.Second, "the owner is down", func() bool { return !b.m.serves(a.ID) })
		for range 5 {
			calls.Go(func() {
				if _, err := b.open("s", nil); err != nil {
					t.Error(err)
				}
				if _, err := b.append("s", 60, chain(1, 60, 3)); err != nil {
					t.Error(err)
				}
			})
		}
		calls.Wait()
		// What the former owner sends late changes nothing.
		q := &kvtierv1.PutSessionHashesRequest{Session: "t/s", Epoch: b.m.record("t/s").GetEpoch(), BlockHashes: packNames(chain(9, 0, 2))}
		if err := b.m.storeBackup(t.Context(), q); err != nil {
			t.Error(err)
		}
		if names, err := b.m.cfg.Store.Names("t/s", b.m.record("t/s").GetEpoch()); err != nil || !slices.Equal(names, chain(1, 0, 63)) {
			t.Errorf("%d names are kept, %v", len(names), err)
		}
	})
}

// What is sent late of names that a node keeps already does not shorten them.
func TestLateNamesShortenNothing(t *testing.T) {
	s, err := OpenStore("names", vfs.NewMem(), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	keep := func(first uint64, names []paging.BlockHash, want []paging.BlockHash) {
		t.Helper()
		if err := s.Keep("s", 1, first, names); err != nil {
			t.Fatal(err)
		}
		if got, err := s.Names("s", 1); err != nil || !slices.Equal(got, want) {
			t.Errorf("%d names from %d: %d are kept, want %d; %v", len(names), first, len(got), len(want), err)
		}
	}
	all := chain(1, 0, 2100)
	keep(0, all[:1000], all[:1000])
	keep(1000, all[1000:2100], all)
	keep(1000, all[1000:1001], all)
	keep(0, all[:1000], all)
	keep(5, chain(2, 5, 1), slices.Concat(all[:5], chain(2, 5, 1)))
}

// A node that runs for long without a quorum after a start, and so knows of no session,
// keeps their names.
func TestNamesOutliveTheQuorum(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a := w.Nodes[2]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 100)
		for _, m := range w.Nodes {
			m.Crash()
		}
		a.Start()
		time.Sleep(10 * time.Minute)
		if kept, err := a.store.Names("t/s", 1); err != nil || len(kept) != 100 {
			t.Errorf("%d names are kept, %v", len(kept), err)
		}
		for _, m := range w.Nodes[:2] {
			m.Start()
		}
		a.back("s")
		a.grow("s", 1, 100, 1)
	})
}

// The names of a session that is gone are forgotten, but not those of one that was opened
// under its name in that moment.
func TestNamesAreForgotten(t *testing.T) {
	inWorld(t, 1, nil, func(t *testing.T, w *world) {
		a := w.Nodes[0]
		kept := func() int {
			epochs, err := a.store.Epochs("t/s")
			if err != nil {
				t.Fatal(err)
			}
			return len(epochs)
		}
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 10)
		a.closeSession("s")
		a.mustOpen("s", nil)
		a.grow("s", 2, 0, 5)
		if err := a.m.drop("t/s"); err != nil || kept() != 2 {
			t.Errorf("names of %d epochs are left, %v", kept(), err)
		}
		a.grow("s", 2, 5, 5)
		a.closeSession("s")
		w.Eventually(3*time.Minute, "the names are gone", func() bool { return kept() == 0 })
	})
}

// A second node that takes no names is asked now and then, not without end: each time
// costs an entry of the log, and counts as a use of the session.
func TestSecondTakesNoNames(t *testing.T) {
	inWorld(t, 2, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		b.m.Close()
		for i := range repairStep + 1 {
			name := fmt.Sprint("s", i)
			a.mustOpen(name, nil)
			a.grow(name, i, 0, 1)
		}
		time.Sleep(sweepEvery + 5*time.Second)
		before := a.Cluster.Directory().Status().Applied
		time.Sleep(sweepEvery)
		if more := a.Cluster.Directory().Status().Applied - before; more > repairStep/2 {
			t.Errorf("%d entries of the log in %v, while nothing was done", more, sweepEvery)
		}
	})
}

// Each use of a session makes its time begin anew; one that nobody uses ends with it.
func TestUseKeepsASession(t *testing.T) {
	inWorld(t, 1, nil, func(t *testing.T, w *world) { // no second node keeps its names
		a := w.Nodes[0]
		a.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Retention = &kvtierv1.Retention{Ttl: durationpb.New(20 * time.Second), RefreshOnHit: true}
		})
		a.grow("s", 1, 0, 3)
		for range 18 {
			time.Sleep(5 * time.Second)
			if names, err := a.names("s"); err != nil || len(names) != 3 {
				t.Fatalf("a session that is used: %d names, %v", len(names), err)
			}
		}
		time.Sleep(20*time.Second + 2*expireEvery)
		if names, err := a.names("s"); !errors.Is(err, paging.ErrNotFound) {
			t.Errorf("a session that nobody used: %d names, %v", len(names), err)
		}
	})
}
