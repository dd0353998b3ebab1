package drain

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Small sessions migrate back to back, with or without a generous rate limit.
func TestDrainOfManySmallSessions(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for _, opts := range []*kvtierv1.PlanOptions{nil, {NodeBytesPerSecond: 1 << 30}} {
		withCluster(t, 3, func(t *testing.T, tc *testCluster) {
			drained := tc.Follower()
			for i := range 200 {
				drained.createSession(fmt.Sprint("s", i), 10+i, 2)
			}

			start := time.Now()
			id := tc.Running(drained)[0].startDrain(drained, opts)
			tc.Eventually(time.Minute, "all sessions to move",
				func() bool { return tc.Leader().runner.countSessions(drained.ID).owned == 0 })
			if took := time.Since(start); took > 3*time.Second {
				t.Errorf("options %v: 200 sessions moved in %v, want at most 3 s", opts, took)
			}
			tc.Running(drained)[0].waitForPlanState(id, planDone)
		})
	}
}

// A node runs two large migrations at a time, or many small ones, and starts them in plan order. In
// a rate-limited rebalance it runs only one at a time.
func TestMigrationConcurrency(t *testing.T) {
	const large = maxSmallBytes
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
		{
			kvtierv1.PlanKind_PLAN_KIND_REBALANCE,
			&kvtierv1.PlanOptions{NodeBytesPerSecond: 1},
			[]uint64{1, 1, 1},
			[]int{0},
		},
	} {
		from := ids.NodeID{1}
		to := ids.NodeID{2}
		p := &dirstate.Plan{Kind: c.kind, Node: from[:], State: planRunning, Options: c.options}
		for i, bytes := range c.bytes {
			p.Steps = append(p.Steps, &kvtierv1.PlanStep{
				Session: fmt.Sprint("t/", i),
				Epoch:   1,
				From:    from[:],
				To:      to[:],
				Bytes:   bytes,
				State:   stepPending,
			})
		}

		d := decide(p, &observation{
			node:    allNodesUp,
			session: func(string) (ownership, bool) { return ownership{from, 1}, true },
		})

		if !slices.Equal(d.start, c.want) {
			t.Errorf("%v of %v, %v: started steps %v, want %v", c.kind, c.bytes, c.options, d.start, c.want)
		}
	}
}

// A drain leaves a running migration alone, moves the other sessions and waits for it.
func TestDrainWhileASessionLeaves(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		drained.createSession("slow", 1, 400)
		drained.createSession("other", 2, 40)

		// At 40 KiB/s, this migration takes 40 s.
		err := drained.sessionService.StartMigration(t.Context(), "t/slow", otherNodes[1].ID, 40<<10, 10*time.Minute)
		if err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Second)
		id := otherNodes[0].startDrain(drained, nil)
		tc.Eventually(10*time.Second, "the other session to move",
			func() bool { return otherNodes[0].owner("other") != drained })
		if otherNodes[0].owner("slow") != drained {
			t.Error("the slow migration finished too early")
		}

		otherNodes[0].waitForPlanState(id, planDone)
		if otherNodes[0].owner("slow") != otherNodes[1] {
			t.Error("the slow session is not on its migration's target")
		}
	})
}

// A draining target takes over from its failed source, and the drain then migrates the session again.
func TestDrainOfATargetWhoseSourceDied(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		leader, source := tc.Leader(), tc.Follower()
		target := tc.Running(source, leader)[0]
		source.createSession("a", 1, 400)
		err := source.sessionService.StartMigration(t.Context(), "t/a", target.ID, 40<<10, 10*time.Minute)
		if err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Second)
		source.Crash()
		leader.waitForPlanState(leader.startDrain(target, nil), planDone)
		if o := leader.owner("a"); o == source || o == target {
			t.Errorf("the session is at node %d, want neither the failed source nor the drained target", o.Index)
		}
	})
}

// Sessions are redirected if the draining node cannot reach their target.
func TestDrainWithUnreachableTarget(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		leader, drained := tc.Leader(), tc.Follower()
		otherNodes := tc.Running(leader, drained)
		for i := range 9 {
			drained.createSession(fmt.Sprint("s", i), 10+i, 20)
		}

		tc.Net.SetCut(drained.Index, otherNodes[0].Index, true)
		tc.Net.SetCut(otherNodes[0].Index, drained.Index, true)
		id := leader.startDrain(drained, nil)
		if !slices.ContainsFunc(leader.runner.plan(id).GetSteps(),
			func(s *kvtierv1.PlanStep) bool {
				return toNodeID(s.GetTo()) == otherNodes[0].ID
			}) {
			t.Fatal("no step uses the unreachable target")
		}

		p := leader.waitForPlanState(id, planDone)
		t.Logf("%v: %q", time.Duration(p.GetEndedUnixMs()-p.GetStartedUnixMs())*time.Millisecond, p.GetReason())
		for i := range 9 {
			if o := leader.owner(fmt.Sprint("s", i)); o == drained || o == otherNodes[0] {
				t.Errorf("session %d is at node %d, want neither the drained nor the unreachable node", i, o.Index)
			}
		}
	})
}

// The drain fails instead of hanging if a takeover is blocked by an unreachable backup.
func TestDrainWithBlockedTakeover(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		leader, source := tc.Leader(), tc.Follower()
		source.createSession("a", 1, 400)
		target := tc.Running(source, leader)[0]
		err := source.sessionService.StartMigration(t.Context(), "t/a", target.ID, 40<<10, 10*time.Minute)
		if err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Second)

		// Cut the target off from the remaining follower and delete its own copy of the hashes, so
		// that it cannot recover them after the source crashes.
		for _, m := range tc.Running(source, target, leader) {
			tc.Net.SetCut(m.Index, target.Index, true)
		}

		if err := target.store.Drop("t/a", math.MaxUint64); err != nil {
			t.Fatal(err)
		}

		source.Crash()
		p := leader.waitForPlanState(leader.startDrain(target, nil), planFailed)
		if !strings.Contains(p.GetReason(), "cannot take over 1 session") {
			t.Errorf("the drain ended with %q, want it to report the blocked takeover", p.GetReason())
		}
	})
}
