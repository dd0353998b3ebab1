package state

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/paging/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/placement"
)

func planN(i byte) []byte { return bytes.Repeat([]byte{i}, 16) }

func moveStep(session string, from, to byte) *kvtierv1.PlanStep {
	return &kvtierv1.PlanStep{
		Kind:      kvtierv1.StepKind_STEP_KIND_MOVE,
		Session:   session,
		Epoch:     1,
		From:      nodeN(from),
		To:        nodeN(to),
		Bytes:     10,
		Rationale: "because",
	}
}

func startDrain(plan, node byte, steps ...*kvtierv1.PlanStep) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_StartPlan{StartPlan: &kvtierv1.StartPlan{Plan: &kvtierv1.PlanRecord{
			Plan:      planN(plan),
			Kind:      drainPlan,
			Node:      nodeN(node),
			Requester: "operator",
			Options:   &kvtierv1.PlanOptions{DeadlineMs: 1000},
			Steps:     steps,
		}}},
	}
}

func startRebalance(plan byte, steps ...*kvtierv1.PlanStep) *kvtierv1.DirectoryCommand {
	c := startDrain(plan, 0, steps...)
	c.GetStartPlan().Plan.Kind = kvtierv1.PlanKind_PLAN_KIND_REBALANCE
	c.GetStartPlan().Plan.Node = nil
	return c
}

func stepResult(plan byte, round, step uint32, state kvtierv1.StepState) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_UpdatePlanSteps{UpdatePlanSteps: &kvtierv1.UpdatePlanSteps{
			Plan:    planN(plan),
			Round:   round,
			Results: []*kvtierv1.StepResult{{Step: step, State: state, Reason: "so", DoneBytes: 7}},
		}},
	}
}

func nextRound(plan byte, round uint32, steps ...*kvtierv1.PlanStep) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_StartPlanRound{
			StartPlanRound: &kvtierv1.StartPlanRound{Plan: planN(plan), Round: round, Steps: steps},
		},
	}
}

func planState(plan byte, state kvtierv1.PlanState) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetPlanState{
			SetPlanState: &kvtierv1.SetPlanState{Plan: planN(plan), State: state, Reason: "reason"},
		},
	}
}

func planOptions(plan byte, deadlineMillis uint64) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetPlanOptions{SetPlanOptions: &kvtierv1.SetPlanOptions{
			Plan: planN(plan), Requester: "operator", Options: &kvtierv1.PlanOptions{DeadlineMs: deadlineMillis}}},
	}
}

func undrain(node byte) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_UndrainNode{
			UndrainNode: &kvtierv1.UndrainNode{Node: nodeN(node), Requester: "operator"},
		},
	}
}

func auditEntry(what string) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_AppendAudit{
			AppendAudit: &kvtierv1.AppendAudit{Requester: "operator", Action: what},
		},
	}
}

// everyPlanCommand is the part of the fixtures about sessions, plans and audit.
func everyPlanCommand(a, b *owner) []*kvtierv1.DirectoryCommand {
	step := &kvtierv1.PlanStep{
		Kind:    kvtierv1.StepKind_STEP_KIND_MOVE,
		Session: "t/s",
		Epoch:   1,
		From:    a.id[:],
		To:      b.id[:],
		Bytes:   1,
	}

	drain := startDrain(1, 0, step)
	drain.GetStartPlan().Plan.Node = a.id[:]
	undrainB := undrain(0)
	undrainB.GetUndrainNode().Node = b.id[:]
	return []*kvtierv1.DirectoryCommand{
		undrainB,
		drain,
		planOptions(1, 2000),
		stepResult(1, 1, 0, stepDone),
		nextRound(1, 2),
		planState(1, planDone),
		startRebalance(2, step),
		auditEntry("looked"),
	}
}

func (w *sessionFixture) node(i byte) Node {
	w.t.Helper()
	n, ok := w.s.Node([16]byte{i})
	if !ok {
		w.t.Fatalf("node %d is not known", i)
	}
	return n
}

func (w *sessionFixture) plan(i byte) *Plan {
	w.t.Helper()
	p, ok := w.s.Plan(planN(i))
	if !ok {
		w.t.Fatalf("plan %d is not known", i)
	}
	return p
}

// trail returns the audit trail as text.
func (w *sessionFixture) trail() (out []string) {
	w.s.Audit(func(r *AuditRecord) { out = append(out, r.GetRequester()+": "+r.GetAction()) })
	return out
}

func TestUpdatePlanOptions(t *testing.T) {
	w := newSessionFixture(t)
	w.must(Unknown, planOptions(1, 5000))
	w.must(OK, startDrain(1, 1))
	w.must(OK, planOptions(1, 5000))
	if got := w.plan(1).GetOptions().GetDeadlineMs(); got != 5000 {
		t.Errorf("got a deadline of %d ms, want 5000", got)
	}
	if trail := w.trail(); trail[len(trail)-1] != "operator: drain bounds changed" {
		t.Errorf("got audit trail %q, want it to end with the option change", trail)
	}
	w.must(OK, planState(1, planCancelled))
	w.must(Stale, planOptions(1, 6000))
}

// FitSteps agrees with the state machine's limits for any name length.
func TestFitSteps(t *testing.T) {
	w := newSessionFixture(t)
	for plan, length := range map[byte]int{1: 4, 2: MaxSessionBytes / 2, 3: MaxSessionBytes - 2} {
		var steps []*kvtierv1.PlanStep
		for i := range 2 * MaxPlanSteps {
			steps = append(steps, moveStep(fmt.Sprintf("t/%0*d", length, i), 1, 2))
			steps[i].Rationale = strings.Repeat("why ", 40)
		}

		n := FitSteps(steps)
		if n < 1000 || n > MaxPlanSteps {
			t.Errorf("%d steps of sessions with names of %d bytes fit", n, length)
		}

		for _, c := range []struct {
			steps int
			want  Result
		}{{n + 40, Invalid}, {n, OK}} {
			if r, err := w.s.Apply(startDrain(plan, plan, steps[:c.steps]...)); r != c.want || err != nil {
				t.Errorf("%d steps of sessions with names of %d bytes: %v, %v", c.steps, length, r, err)
			}
		}
	}
}

func TestDrainOfANode(t *testing.T) {
	w := newSessionFixture(t)
	up := kvtierv1.NodeState_NODE_STATE_UP
	down := kvtierv1.NodeState_NODE_STATE_DOWN
	draining := kvtierv1.NodeState_NODE_STATE_DRAINING
	left := kvtierv1.NodeState_NODE_STATE_LEFT
	w.must(Unknown, startDrain(1, 9))
	w.must(OK, nodeState(4, down))
	w.must(Stale, startDrain(1, 4)) // the node is down
	w.must(OK, startDrain(1, 1, moveStep("t/a", 1, 2), moveStep("t/b", 1, 3)))
	w.must(OK, startDrain(1, 1)) // a retry
	w.must(Full, startDrain(2, 1))
	w.must(OK, startDrain(3, 2)) // another node
	if n := w.node(1); n.State != draining || !n.Cordoned() {
		t.Fatalf("got node %+v, want it draining and cordoned", n)
	}

	// It accepts no sessions, and liveness updates do not undo the drain.
	w.must(Full, w.open(1))
	w.must(OK, w.open(3))
	w.must(Full, prepare(3, 1, 1, 1))
	for _, seen := range []kvtierv1.NodeState{down, up, left, up} {
		w.must(OK, nodeState(1, seen))
	}

	w.must(OK, joinNode(1, 1))
	w.s = throughSnapshot(t, w.s)
	if n := w.node(1); n.State != draining {
		t.Fatalf("got node %+v, want it still draining", n)
	}

	w.must(OK, stepResult(1, 1, 0, stepDone))
	w.must(OK, stepResult(1, 1, 0, stepRunning)) // a delayed update is ignored
	w.must(Invalid, stepResult(1, 1, 2, stepDone))
	w.must(Stale, nextRound(1, 1))
	w.must(Gap, nextRound(1, 3))
	w.must(Invalid, nextRound(1, 2, moveStep("t/b", 1, 1)))
	w.must(OK, nextRound(1, 2, moveStep("t/b", 1, 4)))
	w.must(Stale, stepResult(1, 1, 1, stepDone))
	w.must(OK, stepResult(1, 2, 0, stepRunning))
	w.must(OK, planState(1, planPaused))
	w.must(OK, planState(1, planDone))
	w.must(Stale, planState(1, planFailed))
	p := w.plan(1)
	if p.GetState() != planDone || p.GetMigratedSessions() != 1 || p.GetCopiedBytes() != 7 ||
		p.GetSteps()[0].GetState() != stepSkipped {
		t.Errorf("got plan %v, want it done with 1 session, 7 bytes and a skipped step", p)
	}

	if n := w.node(1); n.State != left || !n.Drained() {
		t.Fatalf("got node %+v, want it drained and left", n)
	}

	w.must(OK, nodeState(1, up)) // still running
	w.must(OK, joinNode(1, 2))
	if n := w.node(1); n.State != left {
		t.Fatalf("a drained node is %v after a restart", n.State)
	}

	w.must(OK, undrain(1))
	w.must(OK, undrain(1))
	if n := w.node(1); n.State != up || n.Cordoned() {
		t.Fatalf("got node %+v, want it up and not cordoned", n)
	}

	w.must(OK, undrain(2)) // during the drain
	if n := w.node(2); n.State != up || w.plan(3).GetState() != planCancelled {
		t.Fatalf("got node %+v and plan %v, want up and cancelled", n, w.plan(3))
	}

	w.must(Unknown, undrain(9))
	want := []string{
		"cluster: node up", "cluster: node up", "cluster: node up", "cluster: node up", "cluster: node down",
		"cluster: node draining", "operator: drain started", "cluster: node draining", "operator: drain started",
		"cluster: node down", "cluster: node draining", "cluster: node left", "cluster: node draining",
		"cluster: node left", "cluster: drain done", "cluster: node up", "operator: node undrained",
		"operator: drain cancelled", "cluster: node up", "operator: node undrained",
	}

	if got := w.trail(); !slices.Equal(got, want) {
		t.Errorf("trail %s\nwant %s", strings.Join(got, "; "), strings.Join(want, "; "))
	}
}

func TestOnlyOneRebalance(t *testing.T) {
	w := newSessionFixture(t)
	w.must(Invalid, startRebalance(1, moveStep("t/a", 1, 2), moveStep("t/a", 1, 3))) // duplicate session
	w.must(Invalid,
		startRebalance(1, &kvtierv1.PlanStep{Kind: kvtierv1.StepKind_STEP_KIND_COPY, From: nodeN(1), To: nodeN(2)}))
	w.must(Invalid, startRebalance(1, make([]*kvtierv1.PlanStep, MaxPlanSteps+1)...))
	w.must(OK, startRebalance(1, moveStep("t/a", 1, 2)))
	w.must(Full, startRebalance(2))
	w.must(Unknown, planState(2, planDone))
	w.must(OK, planState(1, planCancelled))
	for i := range byte(2 * maxEndedPlans) { // only the last ones are remembered
		w.must(OK, startRebalance(10+i))
		w.must(OK, planState(10+i, planDone))
	}

	if n := len(w.s.Plans()); n != maxEndedPlans {
		t.Errorf("%d plans are remembered, want %d", n, maxEndedPlans)
	}
	w.s = throughSnapshot(t, w.s)
}

func TestAuditIsBounded(t *testing.T) {
	w := newSessionFixture(t)
	long := strings.Repeat("é", 400)
	w.must(
		OK,
		&kvtierv1.DirectoryCommand{
			Command: &kvtierv1.DirectoryCommand_AppendAudit{
				AppendAudit: &kvtierv1.AppendAudit{
					Requester: "x" + long,
					Action:    "x" + long,
					Subject:   long,
					Outcome:   "x" + long,
				},
			},
		},
	)
	w.must(
		Invalid,
		&kvtierv1.DirectoryCommand{
			Command: &kvtierv1.DirectoryCommand_AppendAudit{AppendAudit: &kvtierv1.AppendAudit{Action: "no name"}},
		},
	)
	w.s = throughSnapshot(t, w.s)
	for i := range maxAudit + 10 {
		w.must(OK, auditEntry(fmt.Sprint(i)))
	}

	w.s = throughSnapshot(t, w.s)
	n := 0
	first := uint64(0)
	last := ""
	w.s.Audit(func(r *AuditRecord) {
		n++
		if n == 1 {
			first = r.GetNumber()
		}
		last = r.GetAction()
	})

	if n != maxAudit || first != 16 || last != fmt.Sprint(maxAudit+9) {
		t.Errorf("%d records from number %d to %q", n, first, last)
	}
}

// Ownership changes do not push operator actions out of the audit log, and order is preserved.
func TestMigrationsDoNotEvictAuditActions(t *testing.T) {
	w := newSessionFixture(t)
	w.must(OK, auditEntry("drain started"))
	for range maxAudit + 10 {
		w.must(OK, auditEntry(sessionMigrated))
	}

	w.must(OK, auditEntry("node undrained"))
	w.s = throughSnapshot(t, w.s)
	w.must(OK, auditEntry("drain started again"))
	var got []string
	moves, last := 0, uint64(0)
	w.s.Audit(func(r *AuditRecord) {
		if r.GetNumber() <= last {
			t.Errorf("record %d comes after %d", r.GetNumber(), last)
		}
		last = r.GetNumber()
		if r.GetAction() == sessionMigrated {
			moves++
		} else {
			got = append(got, r.GetAction())
		}
	})

	want := []string{"drain started", "node undrained", "drain started again"}
	if moves != maxAudit ||
		!slices.Equal(got[len(got)-3:], want) {
		t.Errorf("got %d moves and actions %q, want %d moves and last actions %q", moves, got, maxAudit, want)
	}
}

// Under random commands, replicas agree across snapshots, duplicate plans are rejected, ended steps
// stay ended, and only an undrain lifts a cordon.
func TestRandomPlanCommands(t *testing.T) {
	seed := testutil.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	w := newSessionFixture(t)
	other := newSessionFixture(t)
	results := map[Result]int{}
	for i := range 6000 {
		plan := byte(1 + i/60 + r.IntN(6))
		node := byte(1 + r.IntN(4))
		round := uint32(1 + r.IntN(3))
		var c *kvtierv1.DirectoryCommand
		switch r.IntN(9) {
		case 0, 1:
			c = startDrain(plan, node, moveStep("t/a", node, 1+node%4), moveStep("t/b", node, 1+node%4))
		case 2:
			c = startRebalance(plan, moveStep("t/a", 1, 2))
		case 3, 4:
			c = stepResult(plan, round, uint32(r.IntN(3)), kvtierv1.StepState(1+r.IntN(5)))
		case 5:
			c = nextRound(plan, round, moveStep("t/c", 1, 2))
		case 6:
			c = planState(plan, kvtierv1.PlanState(1+r.IntN(6)*r.IntN(2)))
		case 7:
			c = undrain(node)
		case 8:
			c = nodeState(node,
				[]kvtierv1.NodeState{kvtierv1.NodeState_NODE_STATE_UP, kvtierv1.NodeState_NODE_STATE_DOWN}[r.IntN(2)])
		}

		c.NowUnixMs = int64(i)
		before, existed := w.s.Plan(planN(plan))
		nodeBefore := w.node(node)
		got, err := w.s.Apply(c)
		otherResult, otherErr := other.s.Apply(c)
		if err != nil || otherErr != nil || got != otherResult {
			t.Fatalf("step %d: %v, %v and %v, %v", i, got, err, otherResult, otherErr)
		}

		results[got]++
		if after, exists := w.s.Plan(planN(plan)); existed && exists && after.GetRound() == before.GetRound() {
			for k, x := range before.GetSteps() {
				if y := after.GetSteps()[k]; StepEnded(x) && y.GetState() != x.GetState() {
					t.Fatalf("step %d: %v became %v by %v", i, x, y, c)
				}
			}
		}

		nodeAfter := w.node(node)
		if nodeBefore.Cordoned() && nodeAfter.State == kvtierv1.NodeState_NODE_STATE_UP &&
			c.GetUndrainNode() == nil {
			t.Fatalf("step %d: cordoned node %d was marked up by %v", i, node, c)
		}

		running := map[string]bool{}
		for _, p := range w.s.Plans() {
			key := p.GetKind().String() + string(p.GetNode())
			if !PlanEnded(p) && running[key] {
				t.Fatalf("step %d: two plans of %s", i, key)
			}
			running[key] = running[key] || !PlanEnded(p)
		}

		if i%500 == 0 {
			w.s = throughSnapshot(t, w.s)
			if w.s.Hash() != other.s.Hash() {
				t.Fatalf("step %d: the replicas differ", i)
			}
		}
	}

	for _, want := range []Result{OK, Stale, Gap, Unknown, Full, Invalid} {
		if results[want] == 0 {
			t.Errorf("no command returned %v: %v", want, results)
		}
	}
}

// The strictest limits are shared equally by all plans, and each plan's total by its senders.
func TestMigrationRate(t *testing.T) {
	w := newSessionFixture(t)
	rates := func(want ...int64) {
		t.Helper()
		for i, want := range want {
			if got := w.s.MigrationRate(placement.NodeID{byte(i + 1)}); got != want {
				t.Errorf("node %d: %d bytes a second, want %d", i+1, got, want)
			}
		}
	}

	limited := func(c *kvtierv1.DirectoryCommand, node, total uint64) *kvtierv1.DirectoryCommand {
		c.GetStartPlan().Plan.Options = &kvtierv1.PlanOptions{NodeBytesPerSecond: node, TotalBytesPerSecond: total}
		return c
	}

	running := func(plan byte, steps ...uint32) {
		t.Helper()
		for _, i := range steps {
			w.must(OK, stepResult(plan, 1, i, kvtierv1.StepState_STEP_STATE_RUNNING))
		}
	}

	rates(0, 0, 0, 0)
	w.must(OK, limited(startDrain(1, 1), 0, 0))
	rates(0, 0, 0, 0) // no limit at all
	w.must(OK, limited(startDrain(2, 2), 1000, 0))
	rates(500, 500, 0, 0)
	w.must(OK, limited(startRebalance(3, moveStep("a", 3, 4), moveStep("b", 4, 3), moveStep("c", 4, 3)), 3000, 1200))
	rates(333, 333, 0, 0) // nothing moves yet
	running(3, 0)
	rates(333, 333, 333, 0)
	running(3, 1, 2)
	rates(333, 333, 200, 200)
	w.must(OK, planState(2, planDone))
	rates(600, 0, 300, 300)
	w.must(OK, planState(1, planPaused))
	rates(600, 0, 300, 300) // running steps keep their share
	w.must(OK, planState(1, planDone))
	rates(0, 0, 600, 600)
	w.must(OK, stepResult(3, 1, 0, stepDone))
	rates(0, 0, 0, 1200)
	w.must(OK, planState(3, planDone))
	rates(0, 0, 0, 0)
	w.must(OK, limited(startDrain(4, 3), 1, 0))
	w.must(OK, limited(startDrain(5, 4), 1, 0))
	rates(0, 0, 1, 1) // never rounds down to unlimited
	w.must(OK, planState(4, planDone))
	w.must(OK, planState(5, planDone))
	w.must(OK, undrain(3))
	w.must(OK, limited(startDrain(6, 3), math.MaxUint64, 0))
	rates(0, 0, math.MaxInt64, 0)
}
