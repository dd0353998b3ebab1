package drain

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"

	"github.com/kvtier/kvtier/internal/testutil"
)

// startSlowRebalance puts twelve sessions on the node overloaded, and requests a throttled
// rebalance through coordinator. It returns once the first session has moved.
func startSlowRebalance(tc *testCluster, overloaded, coordinator *testNode) (id []byte, steps []*kvtierv1.PlanStep) {
	tc.T.Helper()
	for i := range 12 {
		overloaded.createSession(fmt.Sprint("s", i), 10+i, 20)
	}

	plan, err := coordinator.runner.ProposeRebalance(tc.T.Context(),
		&kvtierv1.PlanRebalanceRequest{WeightBytes: 1, Options: throttledOptions})
	if err != nil || len(plan.GetSteps()) < 6 {
		tc.T.Fatalf("ProposeRebalance: got %d steps, %v; want at least 6", len(plan.GetSteps()), err)
	}

	for _, s := range plan.GetSteps() {
		steps = append(steps, s.GetStep())
	}

	if id, err = coordinator.runner.Apply(tc.T.Context(), steps, throttledOptions, "operator"); err != nil {
		tc.T.Fatal(err)
	}

	tc.Eventually(time.Minute, "a session to move", func() bool {
		p := coordinator.runner.plan(id)
		return slices.ContainsFunc(p.GetSteps(), func(s *kvtierv1.PlanStep) bool { return s.GetState() == stepDone })
	})
	return id, steps
}

// waitForMigrationsToEnd waits until no session is migrating and every owner can read its blocks.
func waitForMigrationsToEnd(tc *testCluster, coordinator *testNode) {
	tc.T.Helper()
	tc.Eventually(20*time.Second, "all migrations to end", func() bool {
		ok := true
		coordinator.runner.eachSession(func(s *dirstate.Session, _ int64) {
			ok = ok && s.GetState() == kvtierv1.SessionState_SESSION_STATE_ACTIVE
		})
		return ok
	})

	for i := range 12 { // a restarted node needs time to learn where the blocks are
		tc.Eventually(20*time.Second, fmt.Sprintf("the owner of session %d to fetch its blocks", i),
			func() bool { return coordinator.owner(fmt.Sprint("s", i)).fetch(10+i, 20) == 20 })
	}
}

// Cancelling keeps finished steps and aborts running ones. The next plan covers the rest.
func TestRebalanceIsCancelled(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		overloaded := tc.Follower()
		otherNodes := tc.Running(overloaded)
		id, steps := startSlowRebalance(tc, overloaded, otherNodes[0])
		listed, err := otherNodes[0].runner.List(t.Context(), false)
		if err != nil || len(listed) != 1 || listed[0].GetRecord().GetMigratedSessions() == 0 ||
			len(listed[0].GetRecord().GetSteps()) != 0 {
			t.Errorf("List = %v, %v; want one running plan with totals but no steps", listed, err)
		}

		if _, err := otherNodes[0].runner.Cancel(t.Context(), nil, "operator"); err != nil {
			t.Fatal(err)
		}

		p := otherNodes[0].waitForPlanState(id, planCancelled)
		waitForMigrationsToEnd(tc, otherNodes[0])

		// Finished steps have moved their sessions, and skipped ones have not.
		moved := 0
		for i, s := range p.GetSteps() {
			current, _ := otherNodes[0].runner.session(s.GetSession())
			if s.GetState() == stepDone {
				moved++
			}
			want := toNodeID(steps[i].GetFrom())
			if (s.GetState() == stepSkipped && current.owner != want) ||
				(s.GetState() == stepDone && current.owner == want) {
				t.Errorf("step %d is %v, and the session at node %d", i, s.GetState(), current.owner[0]-1)
			}
		}

		if moved == 0 || moved == len(steps) {
			t.Errorf("%d of %d sessions moved, want some but not all", moved, len(steps))
		}
		if listed, err := otherNodes[0].runner.List(t.Context(), false); err != nil || len(listed) != 0 {
			t.Errorf("running plans after the cancellation: %v, %v", listed, err)
		}

		// The next plan has at most the remaining steps.
		again, err := otherNodes[0].runner.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{WeightBytes: 1})
		if n := len(again.GetSteps()); err != nil || n == 0 || n > len(steps)-moved {
			t.Errorf("the next plan has %d steps, after %d of %d: %v", n, moved, len(steps), err)
		}
	})
}

// A plan's migration is aborted even if the cancellation commits before the new leader has started
// to drive the plan.
func TestRebalanceIsCancelledDuringFailover(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		leader, source := tc.Leader(), tc.Follower()
		target := tc.Running(source, leader)[0]
		source.createSession("s", 10, 100)

		migrating := func() (found bool) {
			source.runner.eachSession(func(s *dirstate.Session, _ int64) {
				found = s.GetState() != kvtierv1.SessionState_SESSION_STATE_ACTIVE
			})
			return found
		}
		step := &kvtierv1.PlanStep{Session: "t/s", From: source.ID[:], To: target.ID[:], Epoch: 1}
		id, err := source.runner.Apply(t.Context(), []*kvtierv1.PlanStep{step}, throttledOptions, "operator")
		if err != nil {
			t.Fatal(err)
		}
		tc.Eventually(time.Minute, "the migration to start", migrating)

		leader.Crash()
		tc.Eventually(time.Minute, "the cancellation to commit", func() bool {
			_, err := source.runner.Cancel(t.Context(), id, "operator")
			return err == nil
		})
		tc.Eventually(10*time.Minute, "the migration to end", func() bool { return !migrating() })
		if source.owner("s") != source {
			t.Error("the migration ran to completion")
		}
	})
}

// A new leader continues a rebalance without repeating steps.
func TestLeaderDiesDuringRebalance(t *testing.T) {
	t.Parallel()
	withCluster(t, 5, func(t *testing.T, tc *testCluster) {
		leader, overloaded := tc.Leader(), tc.Follower()
		otherNodes := tc.Running(overloaded, leader)
		id, steps := startSlowRebalance(tc, overloaded, otherNodes[0])
		leader.Crash()
		p := otherNodes[0].waitForPlan(id, 10*time.Minute)
		for i, s := range p.GetSteps() {
			current, _ := otherNodes[0].runner.session(s.GetSession())
			to := toNodeID(steps[i].GetTo())

			// Only steps that target the failed node may fail.
			finished := s.GetState() == stepDone
			movedOnce := current.owner == to && current.epoch == 2
			if (finished && !movedOnce) || (!finished && to != leader.ID) {
				t.Errorf("step %d is %v (%s), the session at node %d since epoch %d",
					i, s.GetState(), s.GetReason(), current.owner[0]-1, current.epoch)
			}
		}

		leader.Start()
		tc.Eventually(30*time.Second, "the node to rejoin",
			func() bool {
				return otherNodes[0].StateOf(leader.ID) == nodeUp && otherNodes[0].Cluster.Reachable(leader.ID)
			})
		waitForMigrationsToEnd(tc, otherNodes[0])
	})
}

// A plan pauses while a target is down and resumes when it is back.
func TestPlanPauses(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		overloaded := tc.Follower()
		otherNodes := tc.Running(overloaded)
		id, steps := startSlowRebalance(tc, overloaded, tc.Leader())
		var victim *testNode
		for _, s := range tc.Leader().runner.plan(id).GetSteps() {
			if to := tc.Nodes[s.GetTo()[0]-1]; !dirstate.StepEnded(s) && to != tc.Leader() {
				victim = to
			}
		}

		if victim == nil {
			t.Fatalf("all remaining steps target the leader: %v", steps)
		}

		victim.Crash()
		tc.Eventually(20*time.Second, "the plan to pause",
			func() bool { return tc.Leader().runner.plan(id).GetState() == planPaused })
		name := fmt.Sprint("node", victim.Index)
		st, err := tc.Leader().runner.Status(context.Background(), id)
		if err != nil || st.GetRecord().GetReason() != "target node "+name+" is down" {
			t.Errorf("got reason %q, %v; want it to name the failed target", st.GetRecord().GetReason(), err)
		}

		victim.Start()
		tc.Eventually(30*time.Second, "the plan to resume",
			func() bool { s := tc.Leader().runner.plan(id).GetState(); return s == planRunning || s == planDone })
		p := tc.Leader().waitForPlan(id, 10*time.Minute)
		for i, s := range p.GetSteps() {
			if s.GetState() != stepDone && toNodeID(s.GetTo()) != victim.ID {
				t.Errorf("step %d is %v: %s", i, s.GetState(), s.GetReason())
			}
		}
		waitForMigrationsToEnd(tc, otherNodes[0])
	})
}

// The driver must not mistake its own earlier migration of a session for the current step.
func TestDriverIgnoresItsEarlierMigration(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		leader := tc.Leader()
		otherNodes := tc.Running(leader)
		leader.createSession("a", 1, 100)
		err := leader.sessionService.StartMigration(t.Context(), "t/a", otherNodes[0].ID, 0, time.Minute)
		if err != nil {
			t.Fatal(err)
		}

		tc.Eventually(time.Minute, "the migration to finish", func() bool { return leader.owner("a") == otherNodes[0] })
		time.Sleep(5 * time.Second) // let the nodes' cached peer misses expire; see cluster.PeerMissTTL
		current, _ := leader.runner.session("t/a")
		id, err := leader.runner.Apply(t.Context(), []*kvtierv1.PlanStep{
			{
				Session: "t/a",
				Epoch:   current.epoch,
				From:    otherNodes[0].ID[:],
				To:      otherNodes[1].ID[:],
				Bytes:   100 * pageBytes,
			},
		}, throttledOptions, "operator")
		if err != nil {
			t.Fatal(err)
		}

		p := leader.waitForPlanState(id, planDone)
		if s := p.GetSteps()[0]; s.GetState() != stepDone || s.GetDoneBytes() == 0 ||
			leader.owner("a") != otherNodes[1] {
			t.Errorf("the step ended %v (%s), %d bytes; the session is at node %d",
				s.GetState(), s.GetReason(), s.GetDoneBytes(), leader.owner("a").Index)
		}
	})
}

// An unresponsive node is left out of the plan, with a note.
func TestPlanOmitsUnresponsiveNode(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		overloaded := tc.Follower()
		otherNodes := tc.Running(overloaded)
		for i := range 12 {
			overloaded.createSession(fmt.Sprint("s", i), 10+i, 20)
		}

		coordinator, silent := otherNodes[0], otherNodes[1]
		tc.Net.SetCut(coordinator.Index, silent.Index, true)
		tc.Net.SetCut(silent.Index, coordinator.Index, true)
		plan, err := coordinator.runner.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{WeightBytes: 1})
		if err != nil || len(plan.GetSteps()) == 0 {
			t.Fatalf("ProposeRebalance = %v, %v; want at least one step", plan, err)
		}

		for _, s := range plan.GetSteps() {
			if toNodeID(s.GetStep().GetTo()) != coordinator.ID {
				t.Errorf("got step %v, want only the responsive node as a target", s)
			}
		}

		if out := plan.GetUnplaced(); len(out) != 1 || toNodeID(out[0].GetNode()) != silent.ID ||
			!strings.Contains(out[0].GetReason(), "did not report its usage in time") {
			t.Errorf("got unplaced entries %v, want one for the unresponsive node", out)
		}
		tc.Net.Heal()
	})
}

// Blocks outside sessions are hot for a minute. If they counted as load, the first plan would move
// too many sessions and a later one would move them back.
func TestRebalanceConverges(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		overloaded := tc.Follower()
		for i := range 12 {
			overloaded.createSession(fmt.Sprint("s", i), 10+i, 20)
		}
		overloaded.put(100, 240)

		plan := func() (steps []*kvtierv1.PlanStep) {
			proposal, err := overloaded.runner.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{})
			if err != nil {
				t.Fatal(err)
			}
			for _, s := range proposal.GetSteps() {
				steps = append(steps, s.GetStep())
			}
			return steps
		}

		steps := plan()
		id, err := overloaded.runner.Apply(t.Context(), steps, nil, "operator")
		if err != nil || len(steps) != 8 {
			t.Fatalf("%d steps, want 8: %v", len(steps), err)
		}
		overloaded.waitForPlanState(id, planDone)
		for _, wait := range []time.Duration{0, 3 * time.Minute} {
			time.Sleep(wait)
			if again := plan(); len(again) != 0 {
				t.Errorf("after %v, the next plan has %d steps", wait, len(again))
			}
		}
	})
}

// One node owns all sessions, but most of their blocks are on its peers.
func TestRebalanceCountsSpilledBlocks(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		overloaded, other := tc.Nodes[0], tc.Nodes[1]
		for i := range 8 {
			overloaded.createSession(fmt.Sprint("s", i), 10+i, 40)
			if i < 2 {
				other.createSession(fmt.Sprint("o", i), 30+i, 40)
				continue
			}
			other.put(10+i, 40)
			if _, err := overloaded.Tiers.Drop(tc.NamespaceID, chain(10+i, 40)); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(5 * time.Second) // for the claims

		proposal, err := overloaded.runner.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{})
		if err != nil || len(proposal.GetSteps()) != 3 {
			t.Fatalf("got %v, %v; want 3 steps", proposal, err)
		}
		var steps []*kvtierv1.PlanStep
		for _, s := range proposal.GetSteps() {
			steps = append(steps, s.GetStep())
		}
		id, err := overloaded.runner.Apply(t.Context(), steps, nil, "operator")
		if err != nil {
			t.Fatal(err)
		}
		overloaded.waitForPlanState(id, planDone)

		proposal, err = overloaded.runner.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{})
		if err != nil || len(proposal.GetSteps()) != 0 {
			t.Errorf("the next plan is %v, %v", proposal, err)
		}
	})
}

// rebalanceByDefault plans and applies a rebalance, and returns the proposal.
func (m *testNode) rebalanceByDefault() *kvtierv1.PlanProposal {
	t := m.tc.T
	t.Helper()
	proposal, err := m.runner.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{})
	if err != nil {
		t.Fatal(err)
	}

	if steps := proposalSteps(proposal); len(steps) > 0 {
		id, err := m.runner.Apply(t.Context(), steps, nil, "operator")
		if err != nil {
			t.Fatal(err)
		}
		m.waitForPlanState(id, planDone)
	}
	return proposal
}

// Draining each node in turn leaves the last one without sessions, until a rebalance.
func TestRebalanceAfterRollingDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		via := tc.Nodes[0]
		for i := range 12 {
			tc.Nodes[i%3].createSession(fmt.Sprint("s", i), 10+i, 2)
		}
		if plan := via.rebalanceByDefault(); len(plan.GetSteps()) > 0 {
			t.Errorf("a balanced cluster got the plan %v", plan)
		}

		for _, m := range tc.Nodes {
			via.mustDrain(m)
			if err := via.runner.Undrain(t.Context(), m.ID, "operator"); err != nil {
				t.Fatal(err)
			}
		}

		via.rebalanceByDefault()
		for _, m := range tc.Nodes {
			if n := len(via.runner.sessionsOf(m.ID)); n != 4 {
				t.Errorf("node %d has %d sessions, want 4", m.Index, n)
			}
		}
	})
}

// A scheduled rebalance leaves a running drain alone, and afterwards gives the drained node nothing.
func TestRebalanceWaitsForOtherPlans(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		via, drained := tc.Leader(), tc.Follower()
		expectPostponed := func(reason string) {
			t.Helper()
			plan := via.rebalanceByDefault()
			if len(plan.GetSteps()) > 0 || !strings.Contains(fmt.Sprint(plan.GetUnplaced()), reason) {
				t.Errorf("got the plan %v, want only the note %q", plan, reason)
			}
		}

		id, _ := startSlowRebalance(tc, via, via)
		expectPostponed("another rebalance is running")
		if _, err := via.runner.Cancel(t.Context(), id, "operator"); err != nil {
			t.Fatal(err)
		}
		waitForMigrationsToEnd(tc, via)

		drained.put(1, 100)
		id = via.startDrain(drained, throttledOptions)
		expectPostponed("is being drained")
		via.waitForPlanState(id, planDone)

		if plan := via.rebalanceByDefault(); len(plan.GetSteps()) == 0 || len(via.runner.sessionsOf(drained.ID)) > 0 {
			t.Errorf("after the drain, got the plan %v; want steps that avoid the drained node", plan)
		}
	})
}
