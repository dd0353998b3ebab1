package drain

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/tier"
)

const (
	nodeLeft      = kvtierv1.NodeState_NODE_STATE_LEFT
	nodeDraining  = kvtierv1.NodeState_NODE_STATE_DRAINING
	planCancelled = kvtierv1.PlanState_PLAN_STATE_CANCELLED
)

// writeTestChains writes chains 1 to 4 to the node that will be drained. The first two are
// sessions, and chain 4 is also on other.
func writeTestChains(drained, other *testNode) {
	drained.createSession("a", 1, 40)
	drained.createSession("b", 2, 30)
	drained.put(3, 100)
	drained.put(4, 20)
	other.fetch(4, 20)
}

// testChainBlocks maps each chain of writeTestChains to its length.
var testChainBlocks = map[int]int{1: 40, 2: 30, 3: 100, 4: 20}

// checkAllChainsReadable checks that each node can fetch every block of the test chains.
func checkAllChainsReadable(t *testing.T, nodes []*testNode) {
	t.Helper()
	for _, m := range nodes {
		for c, n := range testChainBlocks {
			if got := m.fetch(c, n); got != n {
				t.Errorf("node %d gets %d of %d blocks of chain %d", m.Index, got, n, c)
			}
		}
	}
}

// startReaders fetches the test chains in the background until stop is called. stop returns how many
// fetches ran and how many of them missed blocks.
func startReaders(tc *testCluster, nodes []*testNode) (stop func() (fetches, incomplete int)) {
	ended := make(chan struct{})
	var wg sync.WaitGroup
	var fetches, incomplete int
	wg.Go(func() {
		for i := 0; ; i++ {
			select {
			case <-ended:
				return
			case <-time.After(30 * time.Millisecond):
			}
			m := nodes[i%len(nodes)]
			c := 1 + i%len(testChainBlocks)
			fetches++
			if m.fetch(c, testChainBlocks[c]) != testChainBlocks[c] {
				incomplete++
			}
		}
	})

	return func() (int, int) {
		close(ended)
		wg.Wait()
		return fetches, incomplete
	}
}

// checkDrained verifies that the drained node has left, has no sessions or claims (directory
// records of the blocks that it stores), and is not needed to read any block.
func checkDrained(t *testing.T, tc *testCluster, drained *testNode) {
	t.Helper()
	otherNodes := tc.Running(drained)
	tc.Eventually(
		10*time.Second,
		"the node to leave",
		func() bool { return otherNodes[0].StateOf(drained.ID) == nodeLeft },
	)
	if n := otherNodes[0].runner.countSessions(drained.ID).owned; n != 0 {
		t.Errorf("the drained node still owns %d sessions, want 0", n)
	}

	tc.Eventually(20*time.Second, "the node's claims to be released", func() bool {
		var claims int64
		otherNodes[0].Cluster.Directory().Read(
			func(s *dirstate.State) { n, _ := s.Node(drained.ID); claims = n.Claims },
		)
		return claims == 0
	})
	drained.Crash()
	checkAllChainsReadable(t, otherNodes)
}

// A drain moves a node's sessions and unreplicated blocks without failing a single read.
func TestDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		writeTestChains(drained, otherNodes[0])
		stop := startReaders(tc, otherNodes)
		id := otherNodes[0].startDrain(drained, nil)
		p := otherNodes[1].waitForPlanState(id, planDone)
		if fetches, incomplete := stop(); incomplete > 0 || fetches == 0 {
			t.Errorf("%d of %d fetches failed", incomplete, fetches)
		}

		if p.GetRemainingBytes() != 0 {
			t.Errorf("got plan %v, want no remaining bytes", p)
		}

		for _, name := range []string{"a", "b"} {
			if o := otherNodes[0].owner(name); o == drained || o == nil {
				t.Errorf("session %s was not moved off the drained node", name)
			}
		}

		checkAllChainsReadable(t, []*testNode{drained}) // the drained node keeps serving reads

		// The audit log records each stage.
		var auditTrail []string
		otherNodes[0].Cluster.Directory().Read(func(s *dirstate.State) {
			s.Audit(
				func(r *dirstate.AuditRecord) { auditTrail = append(auditTrail, r.GetRequester()+": "+r.GetAction()) },
			)
		})

		for _, want := range []string{
			"operator: drain started", "operator: session moved", "cluster: drain done", "cluster: node left",
		} {
			if !slices.Contains(auditTrail, want) {
				t.Errorf("%q is not in the audit trail %q", want, auditTrail)
			}
		}

		checkDrained(t, tc, drained)
		tc.Eventually(10*time.Second, "the departure to be announced", func() bool {
			info, _ := otherNodes[0].Cluster.Members().View().Find(drained.ID)
			return info.Left
		})

		// The node stays drained after a restart, until an operator undrains it.
		drained.Start()
		tc.Eventually(20*time.Second, "the node to be reachable again",
			func() bool { return otherNodes[0].Cluster.Reachable(drained.ID) })
		if s := otherNodes[0].StateOf(drained.ID); s != nodeLeft {
			t.Errorf("the drained node is %v after a restart", s)
		}
		if err := otherNodes[0].runner.Undrain(context.Background(), drained.ID, "operator"); err != nil {
			t.Fatal(err)
		}

		tc.Eventually(20*time.Second, "the node to be up and publish claims", func() bool {
			var n dirstate.Node
			otherNodes[0].Cluster.Directory().Read(func(s *dirstate.State) { n, _ = s.Node(drained.ID) })
			return n.State == nodeUp && n.Claims > 0
		})
	})
}

// The directory's leader can drive its own drain.
func TestDrainOfTheLeader(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Leader()
		writeTestChains(drained, tc.Running(drained)[0])
		tc.Running(drained)[0].waitForPlanState(drained.startDrain(drained, nil), planDone)
		checkDrained(t, tc, drained)
	})
}

// Two nodes that drain at once do not count on each other's copies.
func TestDrainOfTwoNodes(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		alsoDrained := tc.Running(drained, tc.Leader())[0]
		writeTestChains(drained, alsoDrained)
		alsoDrained.fetch(3, 100) // now only the two drained nodes hold chains 3 and 4
		otherNodes := tc.Running(drained, alsoDrained)
		firstPlan := otherNodes[0].startDrain(drained, nil)
		secondPlan := otherNodes[0].startDrain(alsoDrained, nil)
		otherNodes[0].waitForPlanState(firstPlan, planDone)
		otherNodes[0].waitForPlanState(secondPlan, planDone)
		alsoDrained.Crash()
		checkDrained(t, tc, drained)
	})
}

// Without an object store, the last node that is up cannot be drained.
func TestDrainOfTheLastNode(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		a, b := tc.Nodes[0], tc.Nodes[1]
		a.waitForPlanState(a.startDrain(b, nil), planDone) // b is empty, so this ends at once
		_, err := a.runner.ProposeDrain(t.Context(), a.ID, nil)
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Fatalf("drain of the last node: got %v, want ErrUnavailable", err)
		}
		if s := b.StateOf(a.ID); s != nodeUp {
			t.Errorf("a drain that was refused made the node %v", s)
		}
	})
}

// throttledOptions limits a plan's rate so that it takes several seconds.
var throttledOptions = &kvtierv1.PlanOptions{NodeBytesPerSecond: 100 << 10}

// The total, and with it the time left, is known while the pages of sessions move, which they do first.
func TestDrainReportsItsTotalFromTheStart(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		other := tc.Running(drained)[0]
		drained.createSession("a", 1, 400)
		drained.put(2, 100)
		id := other.startDrain(drained, throttledOptions)

		var live *kvtierv1.PlanProgress
		tc.Eventually(time.Minute, "the first bytes to be copied", func() bool {
			status, _ := other.runner.Status(t.Context(), id)
			live = status.GetLive()
			return live.GetDoneBytes() > 0
		})
		if live.GetBytes() != 500*pageBytes || live.GetTimeRemaining() == nil {
			t.Errorf("got progress %v, want a total of %d bytes and the time left", live, 500*pageBytes)
		}
		other.waitForPlanState(id, planDone)
	})
}

// An undrain cancels the plan and its migrations, and brings the node back up.
func TestUndrainDuringDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		writeTestChains(drained, otherNodes[0])
		id := otherNodes[0].startDrain(drained, throttledOptions)
		tc.Eventually(10*time.Second, "the drain to start", func() bool {
			s, err := otherNodes[0].runner.Status(context.Background(), id)
			return err == nil && s.GetLive().GetDoneBytes() > 0
		})

		if err := otherNodes[0].runner.Undrain(t.Context(), drained.ID, "operator"); err != nil {
			t.Fatal(err)
		}

		otherNodes[0].waitForPlanState(id, planCancelled)
		tc.Eventually(10*time.Second, "all migrations to end", func() bool {
			allActive := true
			for _, name := range []string{"t/a", "t/b"} {
				otherNodes[0].Cluster.Directory().Read(func(s *dirstate.State) {
					rec, _ := s.Session(name)
					allActive = allActive && rec.GetState() == kvtierv1.SessionState_SESSION_STATE_ACTIVE
				})
			}
			return allActive && otherNodes[0].StateOf(drained.ID) == nodeUp
		})
		checkAllChainsReadable(t, tc.Nodes)
	})
}

// Cancelling a drain stops the copying but leaves the node draining.
func TestCancelDuringDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		writeTestChains(drained, otherNodes[0])
		id := otherNodes[0].startDrain(drained, throttledOptions)
		tc.Eventually(time.Minute, "the evacuation to start", func() bool {
			drained.runner.mu.Lock()
			job := drained.runner.mu.job
			drained.runner.mu.Unlock()
			return job != nil && job.snapshot().GetCopiedBytes() > 0
		})

		if _, err := otherNodes[0].runner.Cancel(t.Context(), id, "operator"); err != nil {
			t.Fatal(err)
		}
		if s := otherNodes[0].StateOf(drained.ID); s != nodeDraining {
			t.Errorf("the node is %v after its drain was cancelled", s)
		}

		drained.runner.mu.Lock()
		job := drained.runner.mu.job
		drained.runner.mu.Unlock()

		tc.Eventually(10*time.Second, "the evacuation to end", func() bool {
			select {
			case <-job.ended:
				return true
			default:
				return false
			}
		})

		checkAllChainsReadable(t, tc.Nodes)

		// The node can be drained again.
		otherNodes[0].waitForPlanState(otherNodes[0].startDrain(drained, nil), planDone)
		checkDrained(t, tc, drained)
	})
}

// A new leader continues a drain.
func TestLeaderDiesDuringDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 5, func(t *testing.T, tc *testCluster) {
		leader := tc.Leader()
		drained := tc.Follower()
		otherNodes := tc.Running(drained, leader)
		writeTestChains(drained, otherNodes[0])
		id := otherNodes[0].startDrain(drained, throttledOptions)
		tc.Eventually(time.Minute, "a session to move", func() bool {
			return otherNodes[0].owner("a") != drained || otherNodes[0].owner("b") != drained
		})

		leader.Crash()
		p := otherNodes[0].waitForPlan(id, 10*time.Minute)
		if p.GetState() != planDone {
			t.Fatalf("got plan %v, want it done", p)
		}

		tc.Eventually(
			10*time.Second,
			"the node to leave",
			func() bool { return otherNodes[0].StateOf(drained.ID) == nodeLeft },
		)
		leader.Start()
		tc.Eventually(20*time.Second, "the old leader to rejoin and reach its peers", func() bool {
			return otherNodes[0].StateOf(leader.ID) == nodeUp &&
				!slices.ContainsFunc(otherNodes, func(m *testNode) bool { return !leader.Cluster.Reachable(m.ID) })
		})
		checkDrained(t, tc, drained)
	})
}

// A drain completes when one of its targets crashes.
func TestTargetDiesDuringDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained, tc.Leader())
		writeTestChains(drained, tc.Leader())
		id := otherNodes[0].startDrain(drained, throttledOptions)

		// Prefer a migration target that is neither the leader nor the node that the test reads
		// from.
		var victim *testNode
		for _, s := range otherNodes[0].runner.plan(id).GetSteps() {
			if to := tc.Nodes[s.GetTo()[0]-1]; to != tc.Leader() &&
				to != otherNodes[0] {
				victim = to
			}
		}

		if victim == nil {
			victim = otherNodes[1]
		}

		victim.Crash()
		stop := startReaders(tc, []*testNode{otherNodes[0]})
		otherNodes[0].waitForPlanState(id, planDone)
		if fetches, incomplete := stop(); incomplete > 0 {
			t.Errorf("%d of %d fetches failed", incomplete, fetches)
		}
		checkDrained(t, tc, drained)
	})
}

// A drain whose sessions have not moved by its deadline fails, says why, and loses nothing.
func TestDeadline(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		writeTestChains(drained, otherNodes[0])

		// Each step of a migration now takes a round trip of 100 ms.
		for _, other := range otherNodes {
			tc.Net.SetDelay(drained.Index, other.Index, 100*time.Millisecond)
		}
		id := otherNodes[0].startDrain(drained, &kvtierv1.PlanOptions{DeadlineMs: 50})
		start := time.Now()
		p := otherNodes[0].waitForPlanState(id, planFailed)
		if took := time.Since(start); took > 4*time.Second {
			t.Errorf("a drain with a deadline of 50 ms failed after %v, want at most 4 s", took)
		}

		if p.GetRemainingSessions() == 0 || !strings.Contains(p.GetReason(), "); try again with a longer --deadline") {
			t.Errorf("got plan %v, want remaining work and the deadline as the reason", p)
		}
		if s := otherNodes[0].StateOf(drained.ID); s != nodeDraining {
			t.Errorf("the node is %v, want draining", s)
		}
		checkAllChainsReadable(t, tc.Nodes)
	})
}

// A deadline, by default ten minutes, ends the offers without failing the drain. A session in use goes first, to its
// new owner, and then the other blocks by their last use, even if they were written during the drain.
func TestDeadlineDuringEvacuation(t *testing.T) {
	t.Parallel()
	for _, options := range []*kvtierv1.PlanOptions{
		{NodeBytesPerSecond: 25 * pageBytes, DeadlineMs: 12_000},
		{NodeBytesPerSecond: pageBytes / 2},
	} {
		if testutil.Short() && options.DeadlineMs == 0 {
			continue // ten minutes of gossip and heartbeats take long even in fake time
		}
		withCluster(t, 3, func(t *testing.T, tc *testCluster) {
			const cold, session, hot, late = 1, 2, 3, 4
			drained := tc.Follower()
			other := tc.Running(drained)[0]
			drained.put(cold, 500)
			drained.createSession("a", session, 40)
			time.Sleep(time.Second)
			drained.put(hot, 40)

			id := other.startDrain(drained, options)
			held := func(c int) int { return other.countHeld(c, 500) + tc.Running(drained)[1].countHeld(c, 500) }
			tc.Eventually(time.Hour, "the hot blocks to move", func() bool { return held(hot) > 0 })
			if owner := other.owner("a"); owner == drained || owner.countHeld(session, 40) != 40 {
				t.Error("the session's pages did not go first, to its owner")
			}
			drained.put(late, 40)

			p := other.waitForPlan(id, time.Hour)
			if p.GetState() != planDone || held(hot) != 40 || held(late) != 40 || held(cold) < 120 || held(cold) > 220 {
				t.Errorf("%d hot, %d late and %d cold blocks moved in plan %v", held(hot), held(late), held(cold), p)
			}

			// The batch that the deadline interrupts counts as left, because its flush is not confirmed.
			const batchBlocks = 2
			left := int(p.GetRemainingBytes() / pageBytes)
			checkLeft(t, p, leftDeadline, min(max(left, 500-held(cold)), 500-held(cold)+batchBlocks))
		})
	}
}

// A peer that has taken blocks leaves too late for them to move again. That fails the drain only if no peer remains.
func TestTargetLeavesShortlyBeforeTheDeadline(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	options := &kvtierv1.PlanOptions{NodeBytesPerSecond: 25 * pageBytes, DeadlineMs: 20_000}
	for name, test := range map[string]struct {
		nodes int
		leave func(peer *testNode)
		state kvtierv1.PlanState
	}{
		"one of two drains":    {3, func(peer *testNode) { peer.startDrain(peer, options) }, planDone},
		"one of three crashes": {4, func(peer *testNode) { peer.Crash() }, planDone},
		"the only one crashes": {2, func(peer *testNode) { peer.Crash() }, planFailed},
	} {
		withCluster(t, test.nodes, func(t *testing.T, tc *testCluster) {
			drained, peer := tc.Leader(), tc.Follower()
			drained.fill(1, 20)
			id := drained.startDrain(drained, options)
			time.Sleep(19 * time.Second)
			if taken := peer.countFilled(1, 20); taken < 80 {
				t.Fatalf("%s: the peer has taken only %d blocks, which could move again in time", name, taken)
			}
			test.leave(peer)

			if p := drained.waitForPlan(id, time.Minute); p.GetState() != test.state {
				t.Errorf("%s: got plan %v, want %v", name, p, test.state)
			}
		})
	}
}

func TestDrainMovesColdBlocksToo(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		drained.put(5, 50)
		time.Sleep(10 * time.Second)
		writeTestChains(drained, otherNodes[0])
		options := &kvtierv1.PlanOptions{HotWindowMs: 5000}
		otherNodes[0].waitForPlanState(otherNodes[0].startDrain(drained, options), planDone)
		checkDrained(t, tc, drained)
		if n := otherNodes[0].fetch(5, 50); n != 50 {
			t.Errorf("%d cold blocks were copied, want 50", n)
		}
	})
}

// Each copied byte counts once, also if the drain is planned again while the node is copying, and
// if its limits change.
func TestReplannedDrainCountsBytesOnce(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		other := tc.Running(drained)[0]
		drained.put(3, 500)
		id := other.startDrain(drained, &kvtierv1.PlanOptions{TotalBytesPerSecond: 100 << 10})
		tc.Eventually(time.Minute, "the first bytes to be copied", func() bool {
			status, _ := other.runner.Status(t.Context(), id)
			return status.GetLive().GetDoneBytes() > 0
		})

		// A second driver stands for a leader that replans and is then replaced.
		d := &driver{r: other.runner, plan: id, attempt: 1}
		for range 2 {
			d.evacuate(t.Context(), other.runner.plan(id))
			d.nextRound(t.Context(), other.runner.plan(id))
		}
		other.startDrain(drained, &kvtierv1.PlanOptions{TotalBytesPerSecond: 200 << 10})

		// The batch that the new limit interrupts may arrive without being counted.
		p := other.waitForPlanState(id, planDone)
		if pages := p.GetCopiedBytes() / pageBytes; pages > 500 || pages < 480 || p.GetRound() < 2 {
			t.Errorf("got %d pages copied in plan %v, want 500 in several rounds", pages, p)
		}
	})
}

// The rate limit holds to within 5%.
func TestBandwidth(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		drained.put(3, 500)
		const rate = 200 << 10
		start := time.Now()
		id := otherNodes[0].startDrain(drained, &kvtierv1.PlanOptions{TotalBytesPerSecond: rate})
		if p := otherNodes[0].waitForPlanState(id, planDone); p.GetCopiedBytes() != 500*pageBytes {
			t.Fatalf("got plan %v, want 500 pages copied", p)
		}

		ideal := float64(500*pageBytes) / rate

		// Allow for planning and verification.
		if took := time.Since(start).Seconds(); took < ideal/1.05 || took > ideal*1.05+1.5 {
			t.Errorf("the drain took %.1f s, want %.1f s", took, ideal)
		}
	})
}

// A rebalance spreads one node's sessions, and skips steps that became stale after planning.
func TestRebalance(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		overloaded := tc.Follower()
		otherNodes := tc.Running(overloaded)
		for i := range 12 {
			overloaded.createSession(fmt.Sprint("s", i), 10+i, 20)
		}

		request := &kvtierv1.PlanRebalanceRequest{WeightBytes: 1}
		plan, err := otherNodes[0].runner.ProposeRebalance(t.Context(), request)
		if err != nil || len(plan.GetSteps()) < 6 {
			t.Fatalf("ProposeRebalance: got %d steps, %v; want at least 6", len(plan.GetSteps()), err)
		}

		var steps []*kvtierv1.PlanStep
		for _, s := range plan.GetSteps() {
			steps = append(steps, s.GetStep())
		}

		// Sessions that migrate or close in the meantime are skipped.
		err = overloaded.sessionService.StartMigration(
			t.Context(),
			steps[0].GetSession(),
			uninvolvedNode(otherNodes, steps[0]).ID,
			0,
			time.Minute,
		)
		if err != nil {
			t.Fatal(err)
		}

		_, closedSession, _ := strings.Cut(steps[1].GetSession(), "/")
		_, err = overloaded.sessionService.CloseSession(
			t.Context(),
			&kvtierv1.CloseSessionRequest{Tenant: "t", Session: closedSession},
		)
		if err != nil {
			t.Fatal(err)
		}

		tc.Eventually(10*time.Second, "the migration to finish",
			func() bool {
				current, _ := otherNodes[0].runner.session(steps[0].GetSession())
				return current.epoch == 2
			})
		id, err := otherNodes[0].runner.Apply(t.Context(), steps, nil, "operator")
		if err != nil {
			t.Fatal(err)
		}

		_, err = otherNodes[0].runner.Apply(t.Context(), steps, nil, "operator")
		if !errors.Is(err, paging.ErrNoSpace) {
			t.Errorf("Apply during another rebalance = %v, want ErrNoSpace", err)
		}

		// The two stale steps are skipped, and every other session is on its target.
		p := otherNodes[0].waitForPlanState(id, planDone)
		for i, s := range p.GetSteps() {
			current, known := otherNodes[0].runner.session(s.GetSession())
			want := stepDone
			if i < 2 {
				want = stepSkipped
			}
			if s.GetState() != want || (i > 1 && (!known || current.owner != toNodeID(s.GetTo()))) {
				t.Errorf("step %d: got %v, want state %v", i, s, want)
			}
		}

		// Claims are published asynchronously. Until the targets' claims arrive, the source counts
		// its copies of the migrated blocks as unreplicated and so still looks overloaded.
		tc.Eventually(time.Second, "the source to see the targets' claims", func() bool {
			usage, _ := overloaded.runner.localUsage(t.Context(), nil)
			unreplicated := int(usage.GetUnreplicatedBytes()) / pageBytes

			// Only its remaining sessions and the closed one stay unreplicated.
			return unreplicated == 20*(len(overloaded.runner.sessionsOf(overloaded.ID))+1)
		})

		again, err := otherNodes[0].runner.ProposeRebalance(t.Context(), request)
		if err != nil || len(again.GetSteps()) > 2 {
			t.Errorf("follow-up plan, want at most the two skipped steps: %v, %v", again, err)
		}

		tc.Eventually(5*time.Second, "another node to see that the plan is done", func() bool {
			st, err := otherNodes[1].runner.Status(context.Background(), nil)
			return err == nil && st.GetRecord().GetState() == planDone
		})
	})
}

// uninvolvedNode returns a node that is neither the step's source nor its target.
func uninvolvedNode(nodes []*testNode, s *kvtierv1.PlanStep) *testNode {
	for _, m := range nodes {
		if m.ID != toNodeID(s.GetTo()) && m.ID != toNodeID(s.GetFrom()) {
			return m
		}
	}
	return nil
}

// A request that races with shutdown starts no evacuation.
func TestStopBeginsNoEvacuation(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		writeTestChains(drained, otherNodes[0])
		id := otherNodes[0].startDrain(drained, throttledOptions)
		tc.Eventually(5*time.Second, "the node to see its drain plan",
			func() bool { return drained.runner.plan(id) != nil })
		drained.runner.Close()
		_, err := drained.runner.ensureEvacuation(t.Context(), &kvtierv1.EvacuateRequest{Plan: id, Attempt: 100})
		if !errors.Is(err, paging.ErrClosed) {
			t.Errorf("ensureEvacuation after Close = %v, want %v", err, paging.ErrClosed)
		}
	})
}

// An evacuation that stopped without a result is restarted.
func TestInterruptedEvacuationRestarts(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		drained.put(3, 300)
		id := otherNodes[0].startDrain(drained, &kvtierv1.PlanOptions{NodeBytesPerSecond: 64 << 10})
		job := func() *evacuation {
			drained.runner.mu.Lock()
			defer drained.runner.mu.Unlock()
			return drained.runner.mu.job
		}

		tc.Eventually(10*time.Second, "the evacuation to start", func() bool { return job() != nil })
		interrupted := job()
		interrupted.cancel()
		<-interrupted.ended
		otherNodes[0].waitForPlanState(id, planDone)
		drained.Crash()
		if n := otherNodes[0].fetch(3, 300); n != 300 {
			t.Errorf("the other nodes hold %d of 300 blocks", n)
		}

		if unknown := (&evacuation{r: otherNodes[0].runner, plan: []byte("unknown plan")}); !unknown.isPlanActive() {
			t.Error("an unknown plan was treated as ended")
		}
	})
}

// A drain finishes despite continuing writes, and reports that the latest ones were not copied.
func TestDrainWhileItsEnginesWrite(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		writeTestChains(drained, otherNodes[0])

		// Write one block every 2 ms throughout the drain.
		stop := make(chan struct{})
		ended := make(chan struct{})
		var written atomic.Int32
		go func() {
			defer close(ended)
			for {
				select {
				case <-stop:
					return
				case <-time.After(2 * time.Millisecond):
					drained.write(9, int(written.Load()), 1)
					written.Add(1)
				}
			}
		}()

		start := time.Now()
		p := otherNodes[0].waitForPlan(otherNodes[0].startDrain(drained, nil), 2*time.Minute)
		took := time.Since(start)
		before := int(written.Load())
		close(stop)
		<-ended
		t.Logf("%v after %v: %q, %d blocks were written", p.GetState(), took, p.GetReason(), before)
		if p.GetState() != planDone || took > 20*time.Second || !strings.Contains(p.GetReason(), "still writing") {
			t.Errorf("the drain is %v after %v: %s", p.GetState(), took, p.GetReason())
		}

		checkDrained(t, tc, drained)
		if got := otherNodes[0].fetch(9, before); got < before-250 { // allow for the last half second of writes
			t.Errorf("%d of %d blocks written during the drain were copied", got, before)
		}
	})
}

// The plan pauses while the draining node is down.
func TestDrainedNodeDies(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		writeTestChains(drained, otherNodes[0])
		id := otherNodes[0].startDrain(drained, throttledOptions)
		tc.Eventually(time.Minute, "a session to move",
			func() bool { return otherNodes[0].owner("a") != drained || otherNodes[0].owner("b") != drained })
		drained.Crash()
		tc.Eventually(time.Minute, "the plan to pause", func() bool {
			p := otherNodes[0].runner.plan(id)
			return p.GetState() == planPaused && strings.Contains(p.GetReason(), "is down")
		})

		drained.Start()
		otherNodes[0].waitForPlanState(id, planDone)
		ownsSessions := otherNodes[0].owner("a") == drained || otherNodes[0].owner("b") == drained
		if s := otherNodes[0].StateOf(drained.ID); s != nodeLeft || ownsSessions {
			t.Errorf("the node is %v (owns sessions: %v), want it to have left without sessions", s, ownsSessions)
		}
	})
}

// A drain completes even if the directory has no room for the claims (location records) of the
// copies. Here it holds 3 claims, and the drain copies 4 runs.
func TestDrainConfirmsCopiesBeyondTheClaimBudget(t *testing.T) {
	t.Parallel()
	withClusterAndClaimBudget(t, 3, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		drained.Write(clustertest.Chain(1, 0, 120), 0, clustertest.Page)
		leader := tc.Leader()
		if p := leader.waitForPlanState(leader.startDrain(drained, nil), planDone); p.GetRemainingBytes() != 0 {
			t.Errorf("got plan %v, want no remaining bytes", p)
		}
	})
}

// A peer's run lists a block of another branch that has the same fingerprint. The drain still copies it.
func TestDrainCopiesABlockThatAClaimListsByMistake(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		peer, drained := tc.Leader(), tc.Follower()
		theirs := chain(1, 3)
		peer.Write(theirs, 0, clustertest.Page)

		// These steps keep the low half of the digest, so only 16 bits of the fingerprint must match by chance.
		fingerprint := func(hash paging.BlockHash) runs.Fingerprint {
			return runs.FingerprintOf(&cluster.ClaimKeys(tc.NamespaceID, []paging.BlockHash{hash})[0])
		}
		listed, ours := fingerprint(theirs[1]), chain(1, 2)
		for ours[1] == theirs[1] || fingerprint(ours[1]) != listed {
			words := ours[1][:]
			binary.LittleEndian.PutUint32(words, binary.LittleEndian.Uint32(words)+0x1ce4e5b9)
			binary.LittleEndian.PutUint32(words[4:], binary.LittleEndian.Uint32(words[4:])-1)
		}
		drained.Write(ours, 0, clustertest.Page)
		tc.Eventually(10*time.Second, "both nodes to be listed for the block", func() bool {
			return len(drained.Cluster.FindClaimants(cluster.ClaimKeys(tc.NamespaceID, ours))[1].Up) == 2
		})

		peer.waitForPlanState(peer.startDrain(drained, nil), planDone)
		if got := peer.ReadLocal(ours); got != len(ours) {
			t.Errorf("the peer has %d of the drained node's %d blocks", got, len(ours))
		}
	})
}

// Priorities follow blocks to their new node.
func TestDrainAndMigrationPreserveBlockSettings(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		target := tc.Running(drained)[0]
		writeTestChains(drained, target)

		// Chain 1 belongs to a session, 3 exists only here, and the target already has 4.
		retention := paging.Retention{Priority: 90, TTL: time.Hour, RefreshOnHit: true}
		for _, c := range []int{1, 3, 4} {
			drained.Tiers.Retain(tc.NamespaceID, chain(c, 2), retention, tier.RetainReplace)
		}
		hasSettings := func(c int) bool {
			got, _ := target.Tiers.Settings(tc.NamespaceID, chain(c, 3))
			return len(got) == 2 && got[0].Retention == retention
		}

		id, err := target.runner.Apply(t.Context(), []*kvtierv1.PlanStep{{
			Session: "t/a", Epoch: 1, From: drained.ID[:], To: target.ID[:],
		}}, nil, "operator")
		if err != nil {
			t.Fatal(err)
		}
		target.waitForPlanState(id, planDone)
		tc.Eventually(time.Minute, "the settings to follow the session", func() bool { return hasSettings(1) })

		p := target.waitForPlanState(target.startDrain(drained, nil), planDone)
		if p.GetReason() != "" || !hasSettings(3) || !hasSettings(4) {
			t.Errorf("the settings did not follow the drain: %q", p.GetReason())
		}
	})
}

// A drain reports how many of the blocks that it leaves had a priority.
func TestDrainReportsLostBlockSettings(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		target := tc.Running(drained)[0]
		drained.put(3, 10)
		drained.Tiers.Retain(tc.NamespaceID, chain(3, 2), paging.Retention{Priority: 90}, tier.RetainReplace)

		// The target has no maximum age, so it must not get the pages.
		quotas := map[string]tier.Quota{tc.Namespace.Tenant: {MaxAge: time.Hour}}
		if err := drained.Tiers.SetQuotas(quotas); err != nil {
			t.Fatal(err)
		}

		p := target.waitForPlanState(target.startDrain(drained, nil), planDone)
		if checkLeft(t, p, leftRefused, 10).GetPriorityBlocks() != 2 {
			t.Errorf("the drain ended with %q, want it to report the lost settings of 2 blocks", p.GetReason())
		}
	})
}
