package sessions

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/migrate"
	"github.com/kvtier/kvtier/server/placement"
)

// states calls a hook with each state that a move of this node enters, before what is due
// in that state is done. It reads the one line that the log has of each.
type states struct {
	slog.Handler
	hook func(session, state string)
}

func (s *states) Enabled(context.Context, slog.Level) bool { return true }
func (s *states) WithAttrs([]slog.Attr) slog.Handler       { return s }
func (s *states) WithGroup(string) slog.Handler            { return s }

func (s *states) Handle(_ context.Context, r slog.Record) error {
	if r.Message != "move of a session" {
		return nil
	}
	var session, state string
	r.Attrs(func(a slog.Attr) bool {
		switch a.Key {
		case "session":
			_, session = splitName(a.Value.String())
		case "state":
			state = a.Value.String()
		}
		return true
	})
	s.hook(session, state)
	return nil
}

// ended checks that a session has one owner on which all nodes agree, that its chain is
// as it was acknowledged, every byte that its owner has right, and that nothing is left
// of its moves. taker opens it if its owner is gone.
func (w *world) ended(session string, taker *machine, want []paging.BlockHash) *machine {
	w.T.Helper()
	var owner *machine
	agreed := func() bool {
		var x *machine
		epoch := uint64(0)
		for _, m := range w.Nodes {
			if !m.IsUp() {
				continue
			}
			r := m.m.record("t/" + session)
			if r.GetState() != kvtierv1.SessionState_SESSION_STATE_ACTIVE || epoch != 0 && (epoch != r.GetEpoch() || ownerOf(r) != x.ID) {
				return false
			}
			epoch = r.GetEpoch()
			for _, o := range w.Nodes {
				if o.ID == ownerOf(r) {
					x = o
				}
			}
		}
		owner = x
		return x.IsUp() || !taker.m.serves(x.ID)
	}
	w.Eventually(40*time.Second, "one owner of "+session, agreed)
	if !owner.IsUp() {
		w.Eventually(40*time.Second, session+" is taken over", func() bool {
			a, err := taker.open(session, nil)
			if err == nil && a.GetLostBlocks() != 0 {
				w.T.Errorf("%s: %d blocks are lost", session, a.GetLostBlocks())
			}
			return err == nil
		})
		w.Eventually(40*time.Second, "one owner of "+session, agreed)
	}
	w.Eventually(40*time.Second, "the chain of "+session, func() bool { n, err := owner.names(session); return err == nil && slices.Equal(n, want) })
	owner.ReadLocal(want)
	var err error
	for range 20 {
		if _, err = owner.append(session, len(want), chain(77, len(want), 1)); err == nil {
			break
		}
		time.Sleep(time.Second)
	}
	if err != nil {
		w.T.Errorf("%s cannot be appended to at node %d: %v", session, owner.Index, err)
		for _, m := range w.Nodes {
			if m.IsUp() {
				w.T.Logf("node %d: %v; %+v", m.Index, m.m.record("t/"+session), m.Cluster.Directory().Status())
			}
		}
	}
	w.idle()
	return owner
}

// idle checks that nothing is held for moves any more: no lease, slot or reservation.
func (w *world) idle() {
	w.T.Helper()
	w.idleWithin(40 * time.Second)
}

func (w *world) idleWithin(d time.Duration) {
	w.T.Helper()
	w.Eventually(d, "nothing is held", func() bool {
		for _, m := range w.Nodes {
			if !m.IsUp() {
				continue
			}
			m.m.moves.mu.Lock()
			running := len(m.m.moves.running)
			m.m.moves.mu.Unlock()
			if held := m.Tiers.Metrics(); running != 0 || len(m.m.moves.slots) != 0 || held.Holds != 0 || held.LeasedBytes != 0 || held.Reservations != 0 || held.InFlightBytes != 0 {
				return false
			}
		}
		return true
	})
}

var allStates = []string{"preparing", "asking", "copying", "freezing", "final", "final copy", "committing", "aborting"}

// Whoever is killed, in whichever state of a move, whether it comes back or not: the
// session has one owner within a bound, and its chain is what was acknowledged.
func TestKilledAtEachState(t *testing.T) {
	few := map[string][]string{"source": {"copying", "final copy", "committing"}, "target": {"asking", "freezing", "final"}}
	for v, victim := range []string{"source", "target", "leader", "asking node"} {
		for _, comesBack := range []bool{false, true} {
			which := allStates
			if os.Getenv("KVTIER_TORTURE") == "" && comesBack == (v%2 == 0) {
				which = few[victim] // all of them take too long
			}
			if len(which) > 0 {
				t.Run(fmt.Sprintf("%s, comes back: %v", strings.ReplaceAll(victim, " ", "-"), comesBack), func(t *testing.T) { killedAtStates(t, victim, comesBack, which) })
			}
		}
	}
}

func killedAtStates(t *testing.T, victim string, comesBack bool, which []string) {
	type hit struct{ session, state string }
	var hits chan hit // of the bubble
	appended := make(map[string]int)
	var w *world
	setup := func(x *world) {
		w, hits = x, make(chan hit, 256)
		x.change = func(c *Config) {
			c.Logger = slog.New(&states{hook: func(session, state string) {
				source := w.Nodes[slices.IndexFunc(w.Nodes, func(m *machine) bool { return m.ID == c.Self })]
				at, _, _ := strings.Cut(strings.TrimPrefix(session, "at-"), ".")
				switch {
				case at == "final-copy" && state == "freezing" && appended[session] == 0:
					appended[session] = 1 // so late that it is left for the freeze
					source.put(chain(6, 80, 1), 80)
					if _, err := source.append(session, 80, chain(6, 80, 1)); err != nil {
						t.Error(err)
					}
				case at == "aborting" && state == "copying":
					source.m.cancelHere("t/" + session)
				}
				select {
				case hits <- hit{session, strings.ReplaceAll(state, " ", "-")}:
				default:
				}
			}})
		}
	}
	inWorld(t, 5, setup, func(t *testing.T, w *world) {
		for i, state := range allStates {
			if !slices.Contains(which, state) {
				continue
			}
			state = strings.ReplaceAll(state, " ", "-")
			leader := w.Leader()
			var free []*machine
			for _, m := range w.Nodes {
				if m != leader {
					free = append(free, m)
				}
			}
			source, target, asking, taker := free[i%4], free[(i+1)%4], free[(i+2)%4], free[(i+3)%4]
			session := "at-" + state
			source.mustOpen(session, nil)
			source.grow(session, 1+i, 0, 80) // "final copy" is the sixth
			w.Eventually(10*time.Second, "all know it", func() bool {
				return !slices.ContainsFunc(w.Nodes, func(m *machine) bool { return m.m.record("t/"+session).GetChain().GetBlocks() != 80 })
			})
			told := make(chan error, 1)
			go func() {
				_, _, err := asking.move(session, target, func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = 400 * pageBytes })
				told <- err
			}()
			deadline := time.After(20 * time.Second)
			for reached := false; !reached; {
				select {
				case h := <-hits:
					reached = h.session == session && h.state == state
				case <-deadline:
					p, err := source.m.MoveProgress(t.Context(), source.ID, "t/"+session)
					t.Fatalf("the move is never %s: %v, %v", state, p, err)
				}
			}
			dead := map[string]*machine{"source": source, "target": target, "leader": leader, "asking node": asking}[victim]
			dead.Crash()
			if comesBack {
				time.Sleep(300 * time.Millisecond)
				dead.Start()
				dead.back(session)
			}
			w.ended(session, taker, chain(1+i, 0, 80+appended[session]))
			<-told
			if !comesBack {
				dead.Start()
				dead.back(session)
			}
		}
	})
}

// absentAfterLateAppend moves a session, appends to it where it is, in each state of the
// move, and counts the blocks that the new owner lacks.
func absentAfterLateAppend(t *testing.T) (absent int) {
	var w *world
	var late []error
	seen := map[string]bool{}
	n := 100
	inWorld(t, 3, func(x *world) {
		w = x
		x.change = func(c *Config) {
			c.Logger = slog.New(&states{hook: func(session, state string) {
				if seen[state] || state == "done" {
					return
				}
				seen[state] = true
				a := w.Nodes[0]
				a.put(chain(1, n, 1), n)
				if _, err := a.append(session, n, chain(1, n, 1)); err == nil {
					n++
				} else {
					late = append(late, err)
				}
			}})
		}
	}, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, n)
		a.mustMove("s", b)
		w.owner("s", b)
		absent = n - b.ReadLocal(chain(1, 0, n))
	})
	for _, err := range late {
		if !errors.Is(err, paging.ErrFrozen) {
			t.Error(err)
		}
	}
	return absent
}

// An append that a source takes while a session leaves it is at the target too, or is
// refused.
func TestAppendInEachState(t *testing.T) {
	if n := absentAfterLateAppend(t); n != 0 {
		t.Errorf("%d blocks are absent", n)
	}
}

// staleAppends has the former owners of a session append to it, as if they had not heard
// that it is not theirs, and counts what is taken of that.
func staleAppends(t *testing.T) (taken int) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b, c := w.Nodes[0], w.Nodes[1], w.Nodes[2]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 20)
		a.mustMove("s", b)
		w.owner("s", b)
		b.grow("s", 1, 20, 1)
		b.mustMove("s", c)
		w.owner("s", c)
		for _, late := range []*machine{a, b} {
			x := late.m.record("t/s")
			more := paging.NewSessionChain()
			more.Append(chain(1, 0, 21), x.GetChain().GetTokens())
			end := more.Append(chain(9, 21, 1), uint64(w.Namespace.Layout.BlockTokens))
			_, err := late.m.propose(t.Context(), "t/s", late.ID, uint64(1+late.Index), &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Append{
				Append: &kvtierv1.AppendSession{Sequence: x.GetSequence() + 1, Chain: chainOf(end)}}})
			if err == nil {
				taken++
			} else if !errors.Is(err, paging.ErrMoved) {
				t.Error(err)
			}
		}
	})
	return taken
}

// An append of an older epoch is refused by the directory, whatever its node believes.
func TestStaleAppends(t *testing.T) {
	if n := staleAppends(t); n != 0 {
		t.Errorf("%d appends of former owners were taken", n)
	}
}

// fast has moves time out soon.
func fast(w *world) {
	w.change = func(c *Config) {
		c.Limits = migrate.Limits{AskWithin: time.Second, CopyWithin: 5 * time.Second, Within: 20 * time.Second}
	}
}

// endOfMove waits until a move has ended and tells how.
func (m *machine) endOfMove(session string) (p *kvtierv1.MoveProgress) {
	m.w.T.Helper()
	m.w.Eventually(2*time.Minute, "the move of "+session+" ended", func() bool {
		var err error
		p, err = m.m.MoveProgress(context.Background(), m.ID, "t/"+session)
		return err == nil && p.GetEnded()
	})
	return p
}

// A link that is cut or slow while a session is copied delays or ends the move, and
// nothing else.
func TestLinkDuringCopy(t *testing.T) {
	inWorld(t, 3, fast, func(t *testing.T, w *world) {
		a, b := w.Nodes[1], w.Nodes[2]
		n := 200
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, n)
		begin := func(from, to *machine) {
			t.Helper()
			if err := from.m.BeginMove(t.Context(), "t/s", to.ID, 100*pageBytes, 20*time.Second); err != nil {
				t.Fatal(err)
			}
			time.Sleep(300 * time.Millisecond)
		}
		begin(a, b) // cut for longer than it may take
		w.Net.SetCut(1, 2, true)
		w.Net.SetCut(2, 1, true)
		p := a.endOfMove("s")
		if p.GetState() != migrate.Aborted.String() || p.GetWhy() == "" {
			t.Errorf("%v", p)
		}
		w.Net.Heal()
		w.Eventually(30*time.Second, "joined", func() bool {
			return a.Cluster.Reachable(b.ID) && b.Cluster.Reachable(a.ID) && a.m.serves(b.ID) && b.m.serves(a.ID)
		})
		w.owner("s", a)
		begin(a, b) // slow, and reset
		w.Net.SetDelay(1, 2, 30*time.Millisecond)
		w.Net.SetDelay(2, 1, 30*time.Millisecond)
		w.Net.Reset(1, 2)
		a.endOfMove("s")
		w.Net.Heal()
		w.ended("s", a, chain(1, 0, n))
	})
}

// Requests to move that cannot be are refused, and change nothing.
func TestMovesThatAreRefused(t *testing.T) {
	inWorld(t, 4, nil, func(t *testing.T, w *world) {
		a, b, down := w.Nodes[0], w.Nodes[1], w.Nodes[3]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 20)
		down.mustOpen("lost", nil)
		down.Crash()
		w.Eventually(30*time.Second, "one is down", func() bool { return !a.m.serves(down.ID) && !b.m.serves(down.ID) })
		if err := a.m.BeginMove(t.Context(), "t/lost", b.ID, 0, time.Minute); !errors.Is(err, paging.ErrUnavailable) || !strings.Contains(err.Error(), "is down; open the session on another node") {
			t.Errorf("a session whose owner is down: %v", err)
		}
		for _, c := range []struct {
			to   placement.NodeID
			want error
		}{{a.ID, paging.ErrInvalid}, {down.ID, paging.ErrUnavailable}, {placement.NodeID{9}, paging.ErrNotFound}} {
			for _, asked := range []*machine{a, b} {
				if err := asked.m.BeginMove(t.Context(), "t/s", c.to, 0, time.Minute); !errors.Is(err, c.want) {
					t.Errorf("to %s, asked at node %d: %v, want %v", c.to.Short(), asked.Index, err, c.want)
				}
			}
		}
		w.ended("s", b, chain(1, 0, 20))
	})
}

// A target whose RAM is full of what is in use refuses, the session stays, and what it
// holds for the move goes.
func TestTargetIsFull(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 400)
		var holds []func()
		for c, n := range []int{1022, 2} { // every page
			other := chain(2+c, 0, n)
			b.put(other, 0)
			holds = append(holds, b.pin(other))
		}
		p, _, err := a.move("s", b, nil)
		if err != nil || p.GetState() != migrate.Aborted.String() || p.GetWhy() != "the target has no room" {
			t.Errorf("%v, %v", p, err)
		}
		w.owner("s", a)
		for _, hold := range holds {
			hold()
		}
		w.ended("s", b, chain(1, 0, 400))
	})
}

// A session that is closed while it moves is gone, and so is its move.
func TestClosedWhileItMoves(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		for i, pause := range []time.Duration{0, 500 * time.Microsecond, time.Millisecond, 2 * time.Millisecond, 300 * time.Millisecond} {
			session := fmt.Sprint("s", i)
			a.mustOpen(session, nil)
			a.grow(session, 1+i, 0, 100)
			rate := int64(0)
			if pause > 100*time.Millisecond {
				rate = 100 * pageBytes
			}
			if err := a.m.BeginMove(t.Context(), "t/"+session, b.ID, rate, time.Minute); err != nil {
				t.Fatal(err)
			}
			time.Sleep(pause)
			w.Nodes[2].closeSession(session)
			w.idle()
			w.Eventually(5*time.Second, "it is gone everywhere", func() bool {
				return !slices.ContainsFunc(w.Nodes, func(m *machine) bool { return m.m.record("t/"+session) != nil })
			})
			if _, err := a.append(session, 100, chain(1+i, 100, 1)); !errors.Is(err, paging.ErrNotFound) {
				t.Errorf("closed after %v: an append: %v", pause, err)
			}
		}
	})
}

// No quorum during an append, a freeze or a commit: appends wait or say so, and what was
// begun ends once there is one.
func TestQuorumIsLost(t *testing.T) {
	for _, state := range []string{"append", "freezing", "committing"} {
		t.Run(state, func(t *testing.T) {
			var reached chan struct{} // of the bubble
			inWorld(t, 3, func(w *world) {
				reached = make(chan struct{}, 1)
				w.change = func(c *Config) {
					c.Logger = slog.New(&states{hook: func(_, s string) {
						if s == state {
							w.Net.Isolate(1, 3, true)
							select {
							case reached <- struct{}{}:
							default:
							}
						}
					}})
				}
			}, func(t *testing.T, w *world) {
				a, b := w.Nodes[1], w.Nodes[2]
				a.mustOpen("s", nil)
				a.grow("s", 1, 0, 50)
				n := 50
				if state == "append" {
					w.Net.Isolate(1, 3, true)
					if _, err := a.append("s", 50, chain(1, 50, 2)); !errors.Is(err, paging.ErrUnavailable) {
						t.Errorf("without a quorum: %v", err)
					}
					n = 52 // it was not refused: it comes first of what comes
				} else {
					if err := a.m.BeginMove(t.Context(), "t/s", b.ID, 0, time.Minute); err != nil {
						t.Fatal(err)
					}
					<-reached
					time.Sleep(2 * time.Second)
				}
				w.Net.Heal()
				w.Eventually(30*time.Second, "joined", func() bool {
					for _, m := range w.Nodes {
						for _, o := range w.Nodes {
							if !m.m.serves(o.ID) || m != o && !m.Cluster.Reachable(o.ID) {
								return false
							}
						}
					}
					return true
				})
				if state == "append" {
					w.Eventually(10*time.Second, "the append", func() bool { r, err := a.append("s", 50, chain(1, 50, 2)); return err == nil && r.GetBlocks() == 52 })
				}
				w.ended("s", b, chain(1, 0, n))
			})
		})
	}
}

// A move whose target can take nothing any more, and that could not be ended for want of a
// quorum, ends when there is one, whether the target is back or not.
func TestAbortWithoutAQuorum(t *testing.T) {
	var isolated atomic.Bool
	inWorld(t, 3, func(w *world) {
		w.change = func(c *Config) {
			c.Logger = slog.New(&states{hook: func(_, s string) {
				if s == "aborting" && !isolated.Swap(true) {
					w.Net.Isolate(1, 3, true)
				}
			}})
		}
	}, func(t *testing.T, w *world) {
		a, b := w.Nodes[1], w.Nodes[2]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 50)
		if err := a.m.BeginMove(t.Context(), "t/s", b.ID, pageBytes, time.Minute); err != nil {
			t.Fatal(err)
		}
		w.Eventually(5*time.Second, "it moves", func() bool { return a.m.record("t/s").GetState() == kvtierv1.SessionState_SESSION_STATE_MIGRATING })
		if _, err := a.Cluster.Directory().Propose(t.Context(), &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_SetNodeState{
			SetNodeState: &kvtierv1.SetNodeState{Node: b.ID[:], Incarnation: uint64(b.Incarnation), State: kvtierv1.NodeState_NODE_STATE_DRAINING}}}); err != nil {
			t.Fatal(err)
		}
		w.Eventually(5*time.Second, "it is to end", isolated.Load)
		b.Crash() // before it takes the session over from a node that seems down
		time.Sleep(2 * askWithin)
		if a.m.record("t/s").GetState() == kvtierv1.SessionState_SESSION_STATE_ACTIVE {
			t.Fatal("the move was not ended while there was no quorum: this test shows nothing")
		}
		w.Net.Reset(a.Index, 0) // what was on the way is lost
		w.Net.Heal()
		w.owner("s", a)
	})
}

// An engine that has a session brought to its node does not wait for a move that nobody
// knows of any more.
func TestBringFromANodeThatRestarts(t *testing.T) {
	var reached chan struct{} // of the bubble
	inWorld(t, 3, func(w *world) {
		reached = make(chan struct{}, 1)
		w.change = func(c *Config) {
			c.Logger = slog.New(&states{hook: func(_, s string) {
				if s == "preparing" && len(reached) == 0 {
					w.Net.SetCut(1, 0, true) // the way to the leader
					reached <- struct{}{}
				}
			}})
		}
	}, func(t *testing.T, w *world) {
		a, b := w.Nodes[1], w.Nodes[2]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 50)
		ended := make(chan error, 1)
		go func() {
			_, err := b.m.Open(context.Background(), &kvtierv1.OpenSessionRequest{Session: "s", Tenant: "t", NamespaceId: w.NamespaceID[:], Elsewhere: kvtierv1.Elsewhere_ELSEWHERE_BRING})
			ended <- err
		}()
		w.Eventually(5*time.Second, "the move begins", func() bool { return len(reached) > 0 })
		time.Sleep(300 * time.Millisecond) // its node has said so
		a.Crash()
		w.Net.Reset(a.Index, 0) // what was on the way is lost
		w.Net.Heal()
		a.Start()
		select {
		case err := <-ended:
			if err != nil && !errors.Is(err, paging.ErrUnavailable) {
				t.Error(err)
			}
		case <-time.After(time.Minute):
			t.Error("it waits for ever")
			a.Crash()
			<-ended
		}
		w.ended("s", b, chain(1, 0, 50))
	})
}
