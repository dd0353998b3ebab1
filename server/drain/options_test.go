package drain

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Repeating a drain request updates the options that it sets and keeps the others.
func TestUpdateRunningDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		drained.put(3, 1000)
		start := time.Now()

		// At this rate, the drain would take 200 s.
		id := otherNodes[0].startDrain(
			drained,
			&kvtierv1.PlanOptions{NodeBytesPerSecond: 20 << 10, DeadlineMs: 600_000},
		)
		time.Sleep(10 * time.Second)
		again := otherNodes[1].startDrain(drained, nil)
		if string(again) != string(id) ||
			otherNodes[0].runner.plan(id).GetOptions().GetNodeBytesPerSecond() != 20<<10 {
			t.Errorf("a request without options changed the plan: %v", otherNodes[0].runner.plan(id))
		}

		_, err := otherNodes[0].runner.Drain(t.Context(), drained.ID, nil, &kvtierv1.PlanOptions{DeadlineMs: 5000},
			"operator")
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("setting a deadline that has passed: got %v, want ErrInvalid", err)
		}

		otherNodes[1].startDrain(drained, &kvtierv1.PlanOptions{NodeBytesPerSecond: 1 << 20})
		p := otherNodes[0].waitForPlanState(id, planDone)
		if o := p.GetOptions(); o.GetDeadlineMs() != 600_000 || o.GetNodeBytesPerSecond() != 1<<20 {
			t.Errorf("got options %v, want the old deadline and the new rate", o)
		}
		if took := time.Since(start); took > 20*time.Second {
			t.Errorf("a drain whose limit was raised after 10 s took %v", took)
		}
	})
}

// A drain's options can be updated after a leader change, although the new leader does not know
// which evacuation attempt the draining node is running.
func TestUpdateDrainAfterLeaderChange(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		leader := tc.Leader()
		drained := tc.Follower()
		otherNodes := tc.Running(drained, leader)
		drained.put(3, 1000)
		id := otherNodes[0].startDrain(drained, &kvtierv1.PlanOptions{NodeBytesPerSecond: 19 << 10})
		time.Sleep(5 * time.Second)
		otherNodes[0].startDrain(drained, &kvtierv1.PlanOptions{NodeBytesPerSecond: 20 << 10})
		time.Sleep(5 * time.Second)
		leader.Crash()
		tc.Leader() // waits for the election
		time.Sleep(5 * time.Second)
		start := time.Now()
		otherNodes[0].startDrain(drained, &kvtierv1.PlanOptions{NodeBytesPerSecond: 1 << 20})
		otherNodes[0].waitForPlanState(id, planDone)
		if took := time.Since(start); took > 20*time.Second {
			t.Errorf("a drain whose limit was raised took another %v", took)
		}
	})
}

// Repeating the request for a node that failed mid-drain returns the same plan, which finishes when
// the node is back.
func TestDrainOfANodeThatWentDown(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		drained.put(3, 300)
		id := otherNodes[0].startDrain(drained, &kvtierv1.PlanOptions{NodeBytesPerSecond: 64 << 10})
		time.Sleep(time.Second)
		drained.Crash()
		tc.Eventually(20*time.Second, "the node to be marked down",
			func() bool { return otherNodes[0].StateOf(drained.ID) == nodeDown })
		if again := otherNodes[0].startDrain(drained, &kvtierv1.PlanOptions{}); !bytes.Equal(again, id) {
			t.Errorf("plan %x, want %x", again, id)
		}
		drained.Start()
		otherNodes[0].waitForPlanState(id, planDone)
	})
}
