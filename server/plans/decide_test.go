package plans

import (
	"strings"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// A move that is done as its node says, while the replica of a new leader does not show that
// yet, has not failed.
func TestMoveThatIsNotShownYet(t *testing.T) {
	from, to := placement.NodeID{1}, placement.NodeID{2}
	p := &directory.Plan{Kind: kvtierv1.PlanKind_PLAN_KIND_REBALANCE, State: running, Steps: []*kvtierv1.PlanStep{
		{Kind: moveKind, Session: "t/s", Epoch: 3, From: from[:], To: to[:], State: stepRunning},
	}}
	at := place{from, 3}
	v := &seen{
		node:    func(placement.NodeID) (kvtierv1.NodeState, string, time.Duration) { return nodeUp, "n", time.Hour },
		session: func(string) (place, bool) { return at, true },
		moves:   map[int]*kvtierv1.MoveProgress{0: {Ended: true, State: "done", Owner: to[:], Epoch: 4}},
	}
	if d := decide(p, v); len(d.results) != 0 || d.turn != 0 {
		t.Errorf("before the replica shows it: %+v", d)
	}
	at = place{to, 4}
	if d := decide(p, v); len(d.results) != 1 || d.results[0].GetState() != stepDone {
		t.Errorf("when it does: %+v", d)
	}
}

// A move that fails as the last of a rebalance counts: it is on record before the plan ends.
func TestLastMoveFails(t *testing.T) {
	from, to := placement.NodeID{1}, placement.NodeID{2}
	x := &kvtierv1.PlanStep{Kind: moveKind, Session: "t/s", Epoch: 3, From: from[:], To: to[:], State: stepRunning}
	p := &directory.Plan{Kind: kvtierv1.PlanKind_PLAN_KIND_REBALANCE, State: running, Steps: []*kvtierv1.PlanStep{x}}
	v := &seen{
		node:    func(placement.NodeID) (kvtierv1.NodeState, string, time.Duration) { return nodeUp, "n", time.Hour },
		session: func(string) (place, bool) { return place{from, 3}, true },
		moves:   map[int]*kvtierv1.MoveProgress{0: {Ended: true, Why: "the disk is full"}},
	}
	d := decide(p, v)
	if len(d.results) != 1 || d.results[0].GetState() != stepFailed || d.turn != 0 {
		t.Fatalf("when it fails: %+v", d)
	}
	x.State, x.Reason = d.results[0].GetState(), d.results[0].GetReason()
	if d = decide(p, v); d.turn != failed || d.why != "1 of 1 sessions stayed: t/s: the move ended: the disk is full" {
		t.Errorf("once that is on record: %+v", d)
	}
}

// A move of a rebalance that ended as its target went down is begun again when that is back: it
// waits as those do that were not begun.
func TestMoveWhoseTargetIsDown(t *testing.T) {
	from, to := placement.NodeID{1}, placement.NodeID{2}
	p := &directory.Plan{Kind: kvtierv1.PlanKind_PLAN_KIND_REBALANCE, State: running, Steps: []*kvtierv1.PlanStep{
		{Kind: moveKind, Session: "t/s", Epoch: 3, From: from[:], To: to[:], State: stepRunning},
	}}
	for since, want := range map[time.Duration]kvtierv1.StepState{time.Second: stepPending, downPatience: stepFailed} {
		d := decide(p, &seen{
			node: func(id placement.NodeID) (kvtierv1.NodeState, string, time.Duration) {
				return map[bool]kvtierv1.NodeState{false: nodeUp, true: nodeDown}[id == to], "n", since
			},
			session: func(string) (place, bool) { return place{from, 3}, true },
			moves:   map[int]*kvtierv1.MoveProgress{0: {Ended: true, Why: "it is down"}},
		})
		if len(d.results) != 1 || d.results[0].GetState() != want {
			t.Errorf("down for %v: %+v, want %v", since, d, want)
		}
	}
}

// A drain whose blocks are elsewhere waits for the names that the node keeps for the owners of
// sessions, and says whose fault it is when nobody takes them.
func TestNamesHoldADrainUp(t *testing.T) {
	node := placement.NodeID{1}
	p := &directory.Plan{Kind: drainKind, Node: node[:], State: running}
	for _, c := range []struct {
		sessions sessionCount
		stall    time.Duration
		turn     kvtierv1.PlanState
		why      string
	}{
		{sessionCount{named: 3}, 0, 0, ""},
		{sessionCount{named: 3, orphans: 2}, namesPatience, failed, "no other node takes"},
		{sessionCount{named: 2, orphans: 2}, namesPatience, failed, "whose owners are down"},
		{sessionCount{}, time.Hour, done, ""},
	} {
		d := decide(p, &seen{
			node:     func(placement.NodeID) (kvtierv1.NodeState, string, time.Duration) { return nodeUp, "n", time.Hour },
			sessions: c.sessions, held: c.stall, evacuated: &kvtierv1.EvacuateResponse{Ended: true},
		})
		if d.turn != c.turn || !strings.Contains(d.why, c.why) || d.again || d.evacuate {
			t.Errorf("%+v after %v: %+v", c.sessions, c.stall, d)
		}
	}
}
