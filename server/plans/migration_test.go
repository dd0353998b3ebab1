package plans

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	dirstate "github.com/kvtier/kvtier/server/directory/state"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/placement"
)

// Small sessions migrate back to back, with or without a generous rate limit.
func TestDrainOfManySmallSessions(t *testing.T) {
	t.Parallel()
	for _, o := range []*kvtierv1.PlanOptions{nil, {NodeBytesPerSecond: 1 << 30}} {
		withCluster(t, 3, func(t *testing.T, tc *testCluster) {
			x := tc.Follower()
			for i := range 200 {
				x.createSession(fmt.Sprint("s", i), 10+i, 2)
			}

			start := time.Now()
			id := tc.Running(x)[0].startDrain(x, o)
			tc.Eventually(time.Minute, "all sessions have moved",
				func() bool { return tc.Leader().runner.countSessions(x.ID, false).owned == 0 })
			if took := time.Since(start); took > 3*time.Second {
				t.Errorf("options %v: 200 sessions moved in %v", o, took)
			}
			tc.Running(x)[0].waitForPlanState(id, done)
		})
	}
}

// A node runs two large migrations or many small ones, in order. A rate-limited rebalance runs one.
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
		from := placement.NodeID{1}
		to := placement.NodeID{2}
		p := &dirstate.Plan{Kind: c.kind, Node: from[:], State: running, Options: c.options}
		for i, bytes := range c.bytes {
			p.Steps = append(
				p.Steps,
				&kvtierv1.PlanStep{
					Kind:    moveKind,
					Session: fmt.Sprint("t/", i),
					Epoch:   1,
					From:    from[:],
					To:      to[:],
					Bytes:   bytes,
					State:   stepPending,
				},
			)
		}

		d := decide(p, &observation{
			node: func(placement.NodeID) (
				kvtierv1.NodeState, string, time.Duration,
			) {
				return nodeUp, "n", time.Hour
			},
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
		x := tc.Follower()
		rest := tc.Running(x)
		x.createSession("slow", 1, 400)
		x.createSession("other", 2, 40)
		if err := x.svc.StartMigration(t.Context(), "t/slow", rest[1].ID, 40<<10, 10*time.Minute); err != nil { // 40 s
			t.Fatal(err)
		}

		time.Sleep(time.Second)
		id := rest[0].startDrain(x, nil)
		tc.Eventually(10*time.Second, "the other session has moved", func() bool { return rest[0].owner("other") != x })
		if rest[0].owner("slow") != x {
			t.Error("the slow migration finished too early")
		}

		rest[0].waitForPlanState(id, done)
		if rest[0].owner("slow") != rest[1] {
			t.Error("the session is not where it was sent")
		}
	})
}

// A draining target takes over from its failed source, and the session is then moved on.
func TestDrainOfATargetWhoseSourceDied(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		leader, x := tc.Leader(), tc.Follower()
		y := tc.Running(x, leader)[0]
		x.createSession("a", 1, 400)
		if err := x.svc.StartMigration(t.Context(), "t/a", y.ID, 40<<10, 10*time.Minute); err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Second)
		x.Crash()
		leader.waitForPlanState(leader.startDrain(y, nil), done)
		if o := leader.owner("a"); o == x || o == y {
			t.Errorf("the session is at node %d", o.Index)
		}
	})
}

// Sessions are redirected if the draining node cannot reach their target.
func TestDrainWithUnreachableTarget(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		leader, x := tc.Leader(), tc.Follower()
		rest := tc.Running(leader, x)
		for i := range 9 {
			x.createSession(fmt.Sprint("s", i), 10+i, 20)
		}

		tc.Net.SetCut(x.Index, rest[0].Index, true)
		tc.Net.SetCut(rest[0].Index, x.Index, true)
		id := leader.startDrain(x, nil)
		if !slices.ContainsFunc(leader.runner.plan(id).GetSteps(),
			func(s *kvtierv1.PlanStep) bool { return s.GetKind() == moveKind && idOf(s.GetTo()) == rest[0].ID }) {
			t.Fatal("no step uses the unreachable target")
		}

		p := leader.waitForPlanState(id, done)
		t.Logf("%v: %q", time.Duration(p.GetEndedUnixMs()-p.GetStartedUnixMs())*time.Millisecond, p.GetReason())
		for i := range 9 {
			if o := leader.owner(fmt.Sprint("s", i)); o == x || o == rest[0] {
				t.Errorf("session %d is at node %d", i, o.Index)
			}
		}
	})
}

// The drain fails instead of hanging if a takeover is blocked by an unreachable backup.
func TestDrainWithBlockedTakeover(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		leader, x := tc.Leader(), tc.Follower()
		x.createSession("a", 1, 400)
		y := tc.Running(x, leader)[0]
		if err := x.svc.StartMigration(t.Context(), "t/a", y.ID, 40<<10, 10*time.Minute); err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Second)
		for _, m := range tc.Running(x, y, leader) {
			tc.Net.SetCut(m.Index, y.Index, true)
		}

		if err := y.store.Drop("t/a", math.MaxUint64); err != nil {
			t.Fatal(err)
		}

		x.Crash()
		p := leader.waitForPlanState(leader.startDrain(y, nil), failed)
		if !strings.Contains(p.GetReason(), "cannot take over 1 session") {
			t.Errorf("the drain ended with %q", p.GetReason())
		}
	})
}
