package plans

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
)

// uneven gives a node twelve sessions, and begins to spread them slowly over the others.
func uneven(w *world, x, asked *machine) (id []byte, steps []*kvtierv1.PlanStep) {
	w.T.Helper()
	for i := range 12 {
		x.session(fmt.Sprint("s", i), 10+i, 20)
	}
	plan, err := asked.r.ProposeRebalance(w.T.Context(), &kvtierv1.PlanRebalanceRequest{WeightBytes: 1, Options: slow})
	if err != nil || len(plan.GetSteps()) < 6 {
		w.T.Fatalf("%d steps, %v", len(plan.GetSteps()), err)
	}
	for _, s := range plan.GetSteps() {
		steps = append(steps, s.GetStep())
	}
	if id, err = asked.r.Apply(w.T.Context(), steps, slow, "operator"); err != nil {
		w.T.Fatal(err)
	}
	w.Eventually(time.Minute, "a session has moved", func() bool {
		p := asked.r.plan(id)
		return slices.ContainsFunc(p.GetSteps(), func(s *kvtierv1.PlanStep) bool { return s.GetState() == stepDone })
	})
	return id, steps
}

// still waits until no session moves, and the owner of each gets all its blocks.
func still(w *world, asked *machine) {
	w.T.Helper()
	w.Eventually(20*time.Second, "nothing moves", func() bool {
		ok := true
		asked.r.eachSession(func(s *directory.Session, _ int64) {
			ok = ok && s.GetState() == kvtierv1.SessionState_SESSION_STATE_ACTIVE
		})
		return ok
	})
	for i := range 12 { // a node that was started again hears of what others have
		w.Eventually(20*time.Second, fmt.Sprintf("the owner of session %d gets its blocks", i), func() bool { return asked.owner(fmt.Sprint("s", i)).fetch(10+i, 20) == 20 })
	}
}

// A rebalance that is cancelled in its middle: what has moved stays, what moves stays with
// its source, and the next plan does the rest.
func TestRebalanceIsCancelled(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		x := w.Follower()
		rest := w.Running(x)
		id, steps := uneven(w, x, rest[0])
		all, err := rest[0].r.Running(t.Context())
		if err != nil || len(all) != 1 || all[0].GetRecord().GetMovedSessions() == 0 || len(all[0].GetRecord().GetSteps()) != 0 {
			t.Errorf("plans that run: %v, %v", all, err)
		}
		if _, err := rest[0].r.Cancel(t.Context(), nil, "operator"); err != nil {
			t.Fatal(err)
		}
		p := rest[0].mustEnd(id, cancelled)
		still(w, rest[0])
		moved := 0
		for i, s := range p.GetSteps() {
			at, _ := rest[0].r.session(s.GetSession())
			if s.GetState() == stepDone {
				moved++
			}
			if want := idOf(steps[i].GetFrom()); s.GetState() == stepSkipped && at.owner != want || s.GetState() == stepDone && at.owner == want {
				t.Errorf("step %d is %v, and the session at node %d", i, s.GetState(), at.owner[0]-1)
			}
		}
		if moved == 0 || moved == len(steps) {
			t.Errorf("%d of %d sessions moved: it was not cancelled in its middle", moved, len(steps))
		}
		if all, err := rest[0].r.Running(t.Context()); err != nil || len(all) != 0 {
			t.Errorf("plans that run after it: %v, %v", all, err)
		}
		again, err := rest[0].r.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{WeightBytes: 1})
		if n := len(again.GetSteps()); err != nil || n == 0 || n > len(steps)-moved {
			t.Errorf("the next plan has %d steps, after %d of %d: %v", n, moved, len(steps), err)
		}
	})
}

// The next leader goes on with a rebalance, and what was done is not done again.
func TestLeaderDiesDuringRebalance(t *testing.T) {
	inWorld(t, 5, func(t *testing.T, w *world) {
		leader, x := w.Leader(), w.Follower()
		rest := w.Running(x, leader)
		id, steps := uneven(w, x, rest[0])
		leader.Crash()
		p := rest[0].ended(id, 10*time.Minute)
		for i, s := range p.GetSteps() {
			at, _ := rest[0].r.session(s.GetSession())
			to := idOf(steps[i].GetTo())
			// What was to go to the node that is down stays, and says so.
			if s.GetState() == stepDone && (at.owner != to || at.epoch != 2) || s.GetState() != stepDone && to != leader.ID {
				t.Errorf("step %d is %v (%s), the session at node %d since epoch %d", i, s.GetState(), s.GetReason(), at.owner[0]-1, at.epoch)
			}
		}
		leader.Start()
		w.Eventually(30*time.Second, "it is back", func() bool { return rest[0].StateOf(leader.ID) == nodeUp && rest[0].Cluster.Reachable(leader.ID) })
		still(w, rest[0])
	})
}

// A plan pauses while a node that sessions move to is down, says which, and goes on when it
// is back.
func TestPlanPauses(t *testing.T) {
	inWorld(t, 4, func(t *testing.T, w *world) {
		x := w.Follower()
		rest := w.Running(x)
		id, steps := uneven(w, x, w.Leader())
		var victim *machine
		for _, s := range w.Leader().r.plan(id).GetSteps() {
			if to := w.Nodes[s.GetTo()[0]-1]; !directory.StepEnded(s) && to != w.Leader() {
				victim = to
			}
		}
		if victim == nil {
			t.Fatalf("all that is left goes to the leader: %v", steps)
		}
		victim.Crash()
		w.Eventually(20*time.Second, "it pauses", func() bool { return w.Leader().r.plan(id).GetState() == paused })
		name := fmt.Sprint("node", victim.Index)
		if st, err := w.Leader().r.Status(context.Background(), id); err != nil || st.GetRecord().GetWhy() != name+", which sessions move to, is down" {
			t.Errorf("%v, %v", st.GetRecord().GetWhy(), err)
		}
		victim.Start()
		w.Eventually(30*time.Second, "it goes on", func() bool { s := w.Leader().r.plan(id).GetState(); return s == running || s == done })
		p := w.Leader().ended(id, 10*time.Minute)
		for i, s := range p.GetSteps() {
			if s.GetState() != stepDone && idOf(s.GetTo()) != victim.ID {
				t.Errorf("step %d is %v: %s", i, s.GetState(), s.GetReason())
			}
		}
		still(w, rest[0])
	})
}

// The node that drives a plan may have moved the same session before: how that move ended is
// not how this one is.
func TestDriverMovedTheSessionBefore(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		leader := w.Leader()
		rest := w.Running(leader)
		leader.session("a", 1, 100)
		if err := leader.m.BeginMove(t.Context(), "t/a", rest[0].ID, 0, time.Minute); err != nil {
			t.Fatal(err)
		}
		w.Eventually(time.Minute, "it has moved", func() bool { return leader.owner("a") == rest[0] })
		time.Sleep(5 * time.Second) // what a node took gone pages for is settled
		at, _ := leader.r.session("t/a")
		id, err := leader.r.Apply(t.Context(), []*kvtierv1.PlanStep{
			{Kind: moveKind, Session: "t/a", Epoch: at.epoch, From: rest[0].ID[:], To: rest[1].ID[:], Bytes: 100 * pageBytes},
		}, slow, "operator")
		if err != nil {
			t.Fatal(err)
		}
		p := leader.mustEnd(id, done)
		if s := p.GetSteps()[0]; s.GetState() != stepDone || s.GetDoneBytes() == 0 || leader.owner("a") != rest[1] {
			t.Errorf("the step ended %v (%s), %d bytes; the session is at node %d", s.GetState(), s.GetReason(), s.GetDoneBytes(), leader.owner("a").Index)
		}
	})
}

// A node that does not answer is left out of a plan, which says so, and the others are
// planned as without it.
func TestPlanWithoutASilentNode(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		x := w.Follower()
		rest := w.Running(x)
		for i := range 12 {
			x.session(fmt.Sprint("s", i), 10+i, 20)
		}
		asked, silent := rest[0], rest[1]
		w.Net.SetCut(asked.Index, silent.Index, true)
		w.Net.SetCut(silent.Index, asked.Index, true)
		plan, err := asked.r.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{WeightBytes: 1})
		if err != nil || len(plan.GetSteps()) == 0 {
			t.Fatalf("%v, %v", plan, err)
		}
		for _, s := range plan.GetSteps() {
			if idOf(s.GetStep().GetTo()) != asked.ID {
				t.Errorf("%v", s)
			}
		}
		if out := plan.GetUnplaced(); len(out) != 1 || idOf(out[0].GetNode()) != silent.ID || !strings.Contains(out[0].GetWhy(), "did not tell in time") {
			t.Errorf("left out: %v", out)
		}
		w.Net.Heal()
	})
}
