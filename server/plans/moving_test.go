package plans

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// Small sessions do not wait for the driver to look again, one after another: with a limit of
// bandwidth that is no hindrance as without one.
func TestDrainOfManySmallSessions(t *testing.T) {
	for _, o := range []*kvtierv1.PlanOptions{nil, {NodeBytesPerSecond: 1 << 30}} {
		inWorld(t, 3, func(t *testing.T, w *world) {
			x := w.Follower()
			for i := range 200 {
				x.session(fmt.Sprint("s", i), 10+i, 2)
			}
			begun := time.Now()
			id := w.Running(x)[0].drain(x, o)
			w.Eventually(time.Minute, "all sessions have moved", func() bool { return w.Leader().r.countSessions(x.ID, false).owned == 0 })
			if took := time.Since(begun); took > 3*time.Second {
				t.Errorf("options %v: 200 sessions moved in %v", o, took)
			}
			w.Running(x)[0].mustEnd(id, done)
		})
	}
}

// What begins at a time: two large sessions of a node, or many small ones, in their order. Of a
// rebalance with a limit a node has one.
func TestMovesAtATime(t *testing.T) {
	const large = smallBytes
	for _, c := range []struct {
		kind    kvtierv1.PlanKind
		options *kvtierv1.PlanOptions
		bytes   []uint64
		want    []int
	}{
		{drainKind, nil, []uint64{1, 1, 1, 1}, []int{0, 1, 2, 3}},
		{drainKind, nil, []uint64{large, large, large, 1}, []int{0, 1}},
		{drainKind, nil, []uint64{1, 1, large, 1}, []int{0, 1}}, // the small one does not overtake
		{drainKind, &kvtierv1.PlanOptions{TotalBytesPerSecond: 1}, []uint64{1, 1, 1}, []int{0, 1, 2}},
		{kvtierv1.PlanKind_PLAN_KIND_REBALANCE, nil, []uint64{1, 1, 1}, []int{0, 1, 2}},
		{kvtierv1.PlanKind_PLAN_KIND_REBALANCE, &kvtierv1.PlanOptions{NodeBytesPerSecond: 1}, []uint64{1, 1, 1}, []int{0}},
	} {
		from, to := placement.NodeID{1}, placement.NodeID{2}
		p := &directory.Plan{Kind: c.kind, Node: from[:], State: running, Options: c.options}
		for i, bytes := range c.bytes {
			p.Steps = append(p.Steps, &kvtierv1.PlanStep{Kind: moveKind, Session: fmt.Sprint("t/", i), Epoch: 1, From: from[:], To: to[:], Bytes: bytes, State: stepPending})
		}
		d := decide(p, &seen{
			node:    func(placement.NodeID) (kvtierv1.NodeState, string, time.Duration) { return nodeUp, "n", time.Hour },
			session: func(string) (place, bool) { return place{from, 1}, true },
		})
		if !slices.Equal(d.begin, c.want) {
			t.Errorf("%v of %v, %v: %v begin, want %v", c.kind, c.bytes, c.options, d.begin, c.want)
		}
	}
}

// A session that leaves the node already, slowly, goes where it was sent: the drain moves the
// others meanwhile, and waits.
func TestDrainWhileASessionLeaves(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		x := w.Follower()
		rest := w.Running(x)
		x.session("slow", 1, 400)
		x.session("other", 2, 40)
		if err := x.m.BeginMove(t.Context(), "t/slow", rest[1].ID, 40<<10, 10*time.Minute); err != nil { // 40 s
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		id := rest[0].drain(x, nil)
		w.Eventually(10*time.Second, "the other session has moved", func() bool { return rest[0].owner("other") != x })
		if rest[0].owner("slow") != x {
			t.Error("what was slow has moved already")
		}
		rest[0].mustEnd(id, done)
		if rest[0].owner("slow") != rest[1] {
			t.Error("the session is not where it was sent")
		}
	})
}

// The source of a move dies, and its target is drained: it takes the session over, and the
// drain moves it on.
func TestDrainOfATargetWhoseSourceDied(t *testing.T) {
	inWorld(t, 4, func(t *testing.T, w *world) {
		lead, x := w.Leader(), w.Follower()
		y := w.Running(x, lead)[0]
		x.session("a", 1, 400)
		if err := x.m.BeginMove(t.Context(), "t/a", y.ID, 40<<10, 10*time.Minute); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		x.Crash()
		lead.mustEnd(lead.drain(y, nil), done)
		if o := lead.owner("a"); o == x || o == y {
			t.Errorf("the session is at node %d", o.Index)
		}
	})
}

// A node that others see, and the drained one does not reach, holds nothing up for long: sessions
// that were to go there go elsewhere.
func TestDrainWhileATargetIsOutOfReach(t *testing.T) {
	inWorld(t, 4, func(t *testing.T, w *world) {
		lead, x := w.Leader(), w.Follower()
		rest := w.Running(lead, x)
		for i := range 9 {
			x.session(fmt.Sprint("s", i), 10+i, 20)
		}
		w.Net.SetCut(x.Index, rest[0].Index, true)
		w.Net.SetCut(rest[0].Index, x.Index, true)
		id := lead.drain(x, nil)
		if !slices.ContainsFunc(lead.r.plan(id).GetSteps(), func(s *kvtierv1.PlanStep) bool { return s.GetKind() == moveKind && idOf(s.GetTo()) == rest[0].ID }) {
			t.Fatal("no session is to go there")
		}
		p := lead.mustEnd(id, done)
		t.Logf("%v: %q", time.Duration(p.GetEndedUnixMs()-p.GetStartedUnixMs())*time.Millisecond, p.GetWhy())
		for i := range 9 {
			if o := lead.owner(fmt.Sprint("s", i)); o == x || o == rest[0] {
				t.Errorf("session %d is at node %d", i, o.Index)
			}
		}
	})
}

// A drained node cannot take a session over that moved to it from a node that died, as a third one has
// the names of its blocks and does not answer it: the drain does not wait for that for ever.
func TestDrainOfATargetThatTakesNothingOver(t *testing.T) {
	inWorld(t, 4, func(t *testing.T, w *world) {
		lead, x := w.Leader(), w.Follower()
		x.session("a", 1, 400)
		y := w.Running(x, lead)[0]
		if err := x.m.BeginMove(t.Context(), "t/a", y.ID, 40<<10, 10*time.Minute); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		for _, m := range w.Running(x, y, lead) {
			w.Net.SetCut(m.Index, y.Index, true)
		}
		if err := y.store.Drop("t/a", math.MaxUint64); err != nil {
			t.Fatal(err)
		}
		x.Crash()
		if p := lead.mustEnd(lead.drain(y, nil), failed); !strings.Contains(p.GetWhy(), "does not take over 1 session") {
			t.Errorf("it ended with %q", p.GetWhy())
		}
	})
}
