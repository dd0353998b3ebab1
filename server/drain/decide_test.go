package drain

import (
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// allNodesUp is an observation.node function for which every node has been up for an hour.
func allNodesUp(ids.NodeID) (kvtierv1.NodeState, string, time.Duration) {
	return nodeUp, "n", time.Hour
}

// A node can report a migration as done while the leader's directory replica still shows the old
// owner. decide must then wait for the replica to catch up, instead of failing the step.
func TestDecideWithLaggingReplica(t *testing.T) {
	from := ids.NodeID{1}
	to := ids.NodeID{2}
	p := &dirstate.Plan{Kind: kvtierv1.PlanKind_PLAN_KIND_REBALANCE, State: planRunning, Steps: []*kvtierv1.PlanStep{
		{Session: "t/s", Epoch: 3, From: from[:], To: to[:], State: stepRunning},
	}}

	current := ownership{owner: from, epoch: 3}
	obs := &observation{
		node:       allNodesUp,
		session:    func(string) (ownership, bool) { return current, true },
		migrations: map[int]*kvtierv1.MigrationProgress{0: {Ended: true, State: "done", Owner: to[:], Epoch: 4}},
	}

	if d := decide(p, obs); len(d.results) != 0 || d.newState != 0 {
		t.Errorf("while the replica shows the old owner: got %+v, want no change", d)
	}

	current = ownership{owner: to, epoch: 4}
	if d := decide(p, obs); len(d.results) != 1 || d.results[0].GetState() != stepDone {
		t.Errorf("once the replica shows the new owner: got %+v, want the step done", d)
	}
}

// The failure of the last step is recorded before the plan ends.
func TestLastMigrationFails(t *testing.T) {
	from := ids.NodeID{1}
	to := ids.NodeID{2}
	step := &kvtierv1.PlanStep{
		Session: "t/s",
		Epoch:   3,
		From:    from[:],
		To:      to[:],
		State:   stepRunning,
	}
	p := &dirstate.Plan{
		Kind:  kvtierv1.PlanKind_PLAN_KIND_REBALANCE,
		State: planRunning,
		Steps: []*kvtierv1.PlanStep{step},
	}
	obs := &observation{
		node:       allNodesUp,
		session:    func(string) (ownership, bool) { return ownership{owner: from, epoch: 3}, true },
		migrations: map[int]*kvtierv1.MigrationProgress{0: {Ended: true, Reason: "the disk is full"}},
	}

	d := decide(p, obs)
	if len(d.results) != 1 || d.results[0].GetState() != stepFailed || d.newState != 0 {
		t.Fatalf("after the migration fails: got %+v, want only the step to fail", d)
	}

	step.State = d.results[0].GetState()
	step.Reason = d.results[0].GetReason()
	d = decide(p, obs)
	if d.newState != planFailed ||
		d.reason != "1 of 1 sessions were not migrated: t/s: migration failed: the disk is full" {
		t.Errorf("after the step's failure is recorded: got %+v, want the plan to fail", d)
	}
}

// If a migration fails because its target is down, the rebalance step returns to pending. It fails
// only once the target has been down for nodeDownTimeout.
func TestMigrationWhoseTargetIsDown(t *testing.T) {
	from := ids.NodeID{1}
	to := ids.NodeID{2}
	p := &dirstate.Plan{Kind: kvtierv1.PlanKind_PLAN_KIND_REBALANCE, State: planRunning, Steps: []*kvtierv1.PlanStep{
		{Session: "t/s", Epoch: 3, From: from[:], To: to[:], State: stepRunning},
	}}

	wantByDowntime := map[time.Duration]kvtierv1.StepState{time.Second: stepPending, nodeDownTimeout: stepFailed}
	for downtime, want := range wantByDowntime {
		d := decide(p, &observation{
			node: func(id ids.NodeID) (kvtierv1.NodeState, string, time.Duration) {
				if id == to {
					return nodeDown, "n", downtime
				}
				return nodeUp, "n", downtime
			},
			session:    func(string) (ownership, bool) { return ownership{owner: from, epoch: 3}, true },
			migrations: map[int]*kvtierv1.MigrationProgress{0: {Ended: true, Reason: "it is down"}},
		})
		if len(d.results) != 1 || d.results[0].GetState() != want {
			t.Errorf("target down for %v: got %+v, want step state %v", downtime, d, want)
		}
	}
}

// An overdue drain ends only when its node has stopped answering, or has used up the time to count what it leaves.
func TestOverdueDrain(t *testing.T) {
	node := ids.NodeID{1}
	p := &dirstate.Plan{
		Kind:    drainKind,
		Node:    node[:],
		State:   planRunning,
		Options: &kvtierv1.PlanOptions{DeadlineMs: 1},
	}
	for _, c := range []struct {
		overdue, silentFor time.Duration
		wantFailure        string
	}{
		{time.Minute, 0, ""},
		{time.Minute, callTimeout, ""},
		{time.Minute, nodeDownTimeout, "the node does not answer the leader"},
		{windUpTimeout, 0, "offering blocks"},
	} {
		d := decide(p, &observation{node: allNodesUp, nowMillis: 1 + c.overdue.Milliseconds(), silentFor: c.silentFor})
		if d.evacuate != (c.wantFailure == "") || !strings.Contains(d.reason, c.wantFailure) {
			t.Errorf("%+v: got %+v", c, d)
		}
	}
}

// A drain waits until other nodes have taken over the session backups that the drained node keeps.
// After blockedTimeout, it fails with a reason that says why they have not.
func TestBackupsBlockDrain(t *testing.T) {
	node := ids.NodeID{1}
	p := &dirstate.Plan{Kind: drainKind, Node: node[:], State: planRunning}
	for _, c := range []struct {
		sessions   sessionCount
		blockedFor time.Duration
		wantState  kvtierv1.PlanState // 0 means that the drain keeps waiting
		wantReason string
	}{
		{sessionCount{backups: 3}, 0, 0, ""},
		{sessionCount{backups: 3, ownerDownBackups: 2}, blockedTimeout, planFailed, "no other node accepts"},
		{sessionCount{backups: 2, ownerDownBackups: 2}, blockedTimeout, planFailed, "whose owners are down"},
		{sessionCount{}, time.Hour, planDone, ""},
	} {
		d := decide(p, &observation{
			node:             allNodesUp,
			sessions:         c.sessions,
			blockedFor:       c.blockedFor,
			evacuationStatus: &kvtierv1.EvacuateResponse{Ended: true},
		})
		if d.newState != c.wantState || !strings.Contains(d.reason, c.wantReason) || d.replan || d.evacuate {
			t.Errorf(
				"%+v after %v: got %+v, want state %v with %q",
				c.sessions,
				c.blockedFor,
				d,
				c.wantState,
				c.wantReason,
			)
		}
	}
}
