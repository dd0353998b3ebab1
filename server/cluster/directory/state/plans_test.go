package state

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Names for the arguments of the plan command builders.
const (
	plan1, plan2, plan3, plan4, plan5, plan6, plan9 = 1, 2, 3, 4, 5, 6, 9
	round1, round2, round3                          = 1, 2, 3
	step0, step1, step2                             = 0, 1, 2
)

// testPlanID returns the ID of test plan i.
func testPlanID(i byte) []byte { return bytes.Repeat([]byte{i}, 16) }

// moveStep returns a plan step that migrates a session between two nodes.
func moveStep(session string, from, to byte) *kvtierv1.PlanStep {
	return &kvtierv1.PlanStep{
		Session:   session,
		Epoch:     1,
		From:      nodeID(from),
		To:        nodeID(to),
		Bytes:     10,
		Rationale: "because",
	}
}

// startDrain returns a command that starts a plan to drain node.
func startDrain(plan, node byte, steps ...*kvtierv1.PlanStep) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_StartPlan{StartPlan: &kvtierv1.StartPlan{Plan: &kvtierv1.PlanRecord{
			Plan:      testPlanID(plan),
			Kind:      drainPlan,
			Node:      nodeID(node),
			Requester: "operator",
			Options:   &kvtierv1.PlanOptions{DeadlineMs: 1000},
			Steps:     steps,
		}}},
	}
}

// startRebalance returns a command that starts a rebalance plan.
func startRebalance(plan byte, steps ...*kvtierv1.PlanStep) *kvtierv1.DirectoryCommand {
	c := startDrain(plan, 0, steps...)
	c.GetStartPlan().Plan.Kind = kvtierv1.PlanKind_PLAN_KIND_REBALANCE
	c.GetStartPlan().Plan.Node = nil
	return c
}

// stepResult returns a command that records the state of one step, with 7 bytes copied.
func stepResult(plan byte, round, step uint32, state kvtierv1.StepState) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_UpdatePlanSteps{UpdatePlanSteps: &kvtierv1.UpdatePlanSteps{
			Plan:    testPlanID(plan),
			Round:   round,
			Results: []*kvtierv1.StepResult{{Step: step, State: state, Reason: "so", DoneBytes: 7}},
		}},
	}
}

// nextRound returns a command that starts the given round of a plan with new steps.
func nextRound(plan byte, round uint32, steps ...*kvtierv1.PlanStep) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_StartPlanRound{
			StartPlanRound: &kvtierv1.StartPlanRound{Plan: testPlanID(plan), Round: round, Steps: steps},
		},
	}
}

// setPlanState returns a command that pauses, resumes or ends a plan.
func setPlanState(plan byte, state kvtierv1.PlanState) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetPlanState{
			SetPlanState: &kvtierv1.SetPlanState{Plan: testPlanID(plan), State: state, Reason: "reason"},
		},
	}
}

// setPlanDeadline returns a command that replaces a plan's options with a deadline.
func setPlanDeadline(plan byte, deadlineMillis uint64) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetPlanOptions{SetPlanOptions: &kvtierv1.SetPlanOptions{
			Plan: testPlanID(plan), Requester: "operator", Options: &kvtierv1.PlanOptions{DeadlineMs: deadlineMillis}}},
	}
}

// undrain returns a command that lets a drained or draining node accept sessions again.
func undrain(node byte) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_UndrainNode{
			UndrainNode: &kvtierv1.UndrainNode{Node: nodeID(node), Requester: "operator"},
		},
	}
}

// auditEntry returns a command that adds an operator's action to the audit log.
func auditEntry(what string) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_AppendAudit{
			AppendAudit: &kvtierv1.AppendAudit{Requester: "operator", Action: what},
		},
	}
}

// samplePlanCommands returns the plan and audit commands of sampleCommands. They drain node a to
// node b.
func samplePlanCommands(a, b *claimingNode) []*kvtierv1.DirectoryCommand {
	step := &kvtierv1.PlanStep{
		Session: "t/s",
		Epoch:   1,
		From:    a.id[:],
		To:      b.id[:],
		Bytes:   1,
	}

	drain := startDrain(plan1, 0, step)
	drain.GetStartPlan().Plan.Node = a.id[:]
	undrainB := undrain(0)
	undrainB.GetUndrainNode().Node = b.id[:]
	return []*kvtierv1.DirectoryCommand{
		undrainB,
		drain,
		setPlanDeadline(plan1, 2000),
		stepResult(plan1, round1, step0, stepDone),
		nextRound(plan1, round2),
		setPlanState(plan1, planDone),
		startRebalance(plan2, step),
		auditEntry("looked"),
	}
}

// node returns the record of node i, which must exist.
func (f *sessionFixture) node(i byte) Node {
	f.t.Helper()
	n, ok := f.s.Node([16]byte{i})
	if !ok {
		f.t.Fatalf("node %d is not known", i)
	}
	return n
}

// plan returns the record of plan i, which must exist.
func (f *sessionFixture) plan(i byte) *Plan {
	f.t.Helper()
	p, ok := f.s.Plan(testPlanID(i))
	if !ok {
		f.t.Fatalf("plan %d is not known", i)
	}
	return p
}

// auditTrail returns the audit trail as text.
func (f *sessionFixture) auditTrail() (out []string) {
	f.s.Audit(func(r *AuditRecord) { out = append(out, r.GetRequester()+": "+r.GetAction()) })
	return out
}

// A plan's options can change only while it runs, and the change is audited.
func TestUpdatePlanOptions(t *testing.T) {
	f := newSessionFixture(t)
	f.mustApply(Unknown, setPlanDeadline(plan1, 5000))
	f.mustApply(OK, startDrain(plan1, node1))
	f.mustApply(OK, setPlanDeadline(plan1, 5000))
	if got := f.plan(plan1).GetOptions().GetDeadlineMs(); got != 5000 {
		t.Errorf("got a deadline of %d ms, want 5000", got)
	}
	if trail := f.auditTrail(); trail[len(trail)-1] != "operator: drain bounds changed" {
		t.Errorf("got audit trail %q, want it to end with the option change", trail)
	}
	f.mustApply(OK, setPlanState(plan1, planCancelled))
	f.mustApply(Stale, setPlanDeadline(plan1, 6000))
}

// The state machine accepts as many steps as FitSteps allows, and rejects 40 more, for session
// names of various lengths.
func TestFitSteps(t *testing.T) {
	f := newSessionFixture(t)
	for plan, length := range map[byte]int{1: 4, 2: MaxSessionBytes / 2, 3: MaxSessionBytes - 2} {
		var steps []*kvtierv1.PlanStep
		for i := range 2 * MaxPlanSteps {
			steps = append(steps, moveStep(fmt.Sprintf("t/%0*d", length, i), node1, node2))
			steps[i].Rationale = strings.Repeat("why ", 40)
		}

		n := FitSteps(steps)
		if n < 1000 || n > MaxPlanSteps {
			t.Errorf("%d steps fit with session names of %d bytes, want 1000 to %d", n, length, MaxPlanSteps)
		}

		for _, c := range []struct {
			steps int
			want  Result
		}{{n + 40, Invalid}, {n, OK}} {
			if r, err := f.s.Apply(startDrain(plan, plan, steps[:c.steps]...)); r != c.want || err != nil {
				t.Errorf("%d steps with session names of %d bytes: got %v, %v; want %v",
					c.steps, length, r, err, c.want)
			}
		}
	}
}

// A drain cordons its node (the node accepts no new sessions) until an undrain, whatever happens to
// the node or the plan meanwhile.
func TestDrainOfANode(t *testing.T) {
	fixture := newSessionFixture(t)
	up := kvtierv1.NodeState_NODE_STATE_UP
	down := kvtierv1.NodeState_NODE_STATE_DOWN
	draining := kvtierv1.NodeState_NODE_STATE_DRAINING
	left := kvtierv1.NodeState_NODE_STATE_LEFT

	// A drain needs a known node that is up and not already draining.
	fixture.mustApply(Unknown, startDrain(plan1, unknownNode))
	fixture.mustApply(OK, setNodeState(node4, down))
	fixture.mustApply(Stale, startDrain(plan1, node4)) // the node is down
	fixture.mustApply(OK, startDrain(plan1, node1, moveStep("t/a", node1, node2), moveStep("t/b", node1, node3)))
	fixture.mustApply(OK, startDrain(plan1, node1)) // a retry
	fixture.mustApply(Full, startDrain(plan2, node1))
	fixture.mustApply(OK, startDrain(plan3, node2)) // another node
	if node := fixture.node(node1); node.State != draining || !node.Cordoned() {
		t.Fatalf("got node %+v, want it draining and cordoned", node)
	}

	// The draining node accepts no sessions, and liveness updates do not undo the drain.
	fixture.mustApply(Full, fixture.openSession(node1))
	fixture.mustApply(OK, fixture.openSession(node3))
	fixture.mustApply(Full, prepareCommand(node3, epoch1, migration1, node1))
	for _, seen := range []kvtierv1.NodeState{down, up, left, up} {
		fixture.mustApply(OK, setNodeState(node1, seen))
	}

	fixture.mustApply(OK, joinNode(node1, incarnation1))
	fixture.s = snapshotAndRestore(t, fixture.s)
	if node := fixture.node(node1); node.State != draining {
		t.Fatalf("got node %+v, want it still draining", node)
	}

	// Rounds advance one at a time, and results apply only to the current round.
	fixture.mustApply(OK, stepResult(plan1, round1, step0, stepDone))
	fixture.mustApply(OK, stepResult(plan1, round1, step0, stepRunning)) // a delayed update is ignored
	fixture.mustApply(Invalid, stepResult(plan1, round1, step2, stepDone))
	fixture.mustApply(Stale, nextRound(plan1, round1))
	fixture.mustApply(Gap, nextRound(plan1, round3))
	fixture.mustApply(Invalid, nextRound(plan1, round2, moveStep("t/b", node1, node1)))
	fixture.mustApply(OK, nextRound(plan1, round2, moveStep("t/b", node1, node4)))
	fixture.mustApply(Stale, stepResult(plan1, round1, step1, stepDone))
	fixture.mustApply(OK, stepResult(plan1, round2, step0, stepRunning))

	// Ending the plan skips its unfinished step and marks the node as left.
	fixture.mustApply(OK, setPlanState(plan1, planPaused))
	fixture.mustApply(OK, setPlanState(plan1, planDone))
	fixture.mustApply(Stale, setPlanState(plan1, planFailed))
	plan := fixture.plan(plan1)
	if plan.GetState() != planDone || plan.GetMigratedSessions() != 1 || plan.GetCopiedBytes() != 7 ||
		plan.GetSteps()[0].GetState() != stepSkipped {
		t.Errorf("got plan %v, want it done with 1 session, 7 bytes and a skipped step", plan)
	}

	if node := fixture.node(node1); node.State != left || !node.Drained() {
		t.Fatalf("got node %+v, want it drained and left", node)
	}

	// The node stays drained although gossip still sees it, and even after a restart.
	fixture.mustApply(OK, setNodeState(node1, up))
	fixture.mustApply(OK, joinNode(node1, incarnation2))
	if node := fixture.node(node1); node.State != left {
		t.Fatalf("a drained node is %v after a restart", node.State)
	}

	// An undrain is idempotent, and cancels a drain that is still running.
	fixture.mustApply(OK, undrain(node1))
	fixture.mustApply(OK, undrain(node1))
	if node := fixture.node(node1); node.State != up || node.Cordoned() {
		t.Fatalf("got node %+v, want it up and not cordoned", node)
	}

	fixture.mustApply(OK, undrain(node2)) // during the drain
	if node := fixture.node(node2); node.State != up || fixture.plan(plan3).GetState() != planCancelled {
		t.Fatalf("got node %+v and plan %v, want up and cancelled", node, fixture.plan(plan3))
	}

	fixture.mustApply(Unknown, undrain(unknownNode))
	want := []string{
		"cluster: node up", "cluster: node up", "cluster: node up", "cluster: node up", "cluster: node down",
		"cluster: node draining", "operator: drain started", "cluster: node draining", "operator: drain started",
		"cluster: node down", "cluster: node draining", "cluster: node left", "cluster: node draining",
		"cluster: node left", "cluster: drain done", "cluster: node up", "operator: node undrained",
		"operator: drain cancelled", "cluster: node up", "operator: node undrained",
	}

	if got := fixture.auditTrail(); !slices.Equal(got, want) {
		t.Errorf("got audit trail %s\nwant %s", strings.Join(got, "; "), strings.Join(want, "; "))
	}
}

// A rebalance needs valid steps, only one runs at a time, and at most maxEndedPlans ended ones are
// kept.
func TestOnlyOneRebalance(t *testing.T) {
	f := newSessionFixture(t)

	// A rebalance may not move a session twice, have a step without a session, or exceed the step limit.
	f.mustApply(Invalid, startRebalance(plan1, moveStep("t/a", node1, node2), moveStep("t/a", node1, node3)))
	f.mustApply(Invalid, startRebalance(plan1, moveStep("", node1, node2)))
	f.mustApply(Invalid, startRebalance(plan1, make([]*kvtierv1.PlanStep, MaxPlanSteps+1)...))

	// A second rebalance can start only after the first has ended.
	f.mustApply(OK, startRebalance(plan1, moveStep("t/a", node1, node2)))
	f.mustApply(Full, startRebalance(plan2))
	f.mustApply(Unknown, setPlanState(plan2, planDone))
	f.mustApply(OK, setPlanState(plan1, planCancelled))
	for i := range byte(2 * maxEndedPlans) { // only the last ones are remembered
		f.mustApply(OK, startRebalance(10+i))
		f.mustApply(OK, setPlanState(10+i, planDone))
	}

	if n := len(f.s.Plans()); n != maxEndedPlans {
		t.Errorf("%d plans are remembered, want %d", n, maxEndedPlans)
	}
	f.s = snapshotAndRestore(t, f.s)
}

// The audit log truncates long fields and keeps only the newest records.
func TestAuditIsBounded(t *testing.T) {
	fixture := newSessionFixture(t)
	long := strings.Repeat("é", 400)
	fixture.mustApply(OK, &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_AppendAudit{
			AppendAudit: &kvtierv1.AppendAudit{
				Requester: "x" + long,
				Action:    "x" + long,
				Subject:   long,
				Outcome:   "x" + long,
			},
		},
	})
	fixture.mustApply(Invalid, &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_AppendAudit{AppendAudit: &kvtierv1.AppendAudit{Action: "no name"}},
	})
	fixture.s = snapshotAndRestore(t, fixture.s)
	for i := range maxAuditRecords + 10 {
		fixture.mustApply(OK, auditEntry(fmt.Sprint(i)))
	}

	fixture.s = snapshotAndRestore(t, fixture.s)
	count := 0
	first := uint64(0)
	last := ""
	fixture.s.Audit(func(record *AuditRecord) {
		count++
		if count == 1 {
			first = record.GetNumber()
		}
		last = record.GetAction()
	})

	// Of the 15 records that were evicted, 4 are joins of the fixture, 1 is the long record and 10
	// are from the loop.
	if count != maxAuditRecords || first != 16 || last != fmt.Sprint(maxAuditRecords+9) {
		t.Errorf("got %d records, from number %d to action %q; want only the newest %d",
			count, first, last, maxAuditRecords)
	}
}

// Ownership changes do not push operator actions out of the audit log, and order is preserved.
func TestMigrationsDoNotEvictAuditActions(t *testing.T) {
	f := newSessionFixture(t)
	f.mustApply(OK, auditEntry("drain started"))
	for range maxAuditRecords + 10 {
		f.mustApply(OK, auditEntry(sessionMigrated))
	}

	f.mustApply(OK, auditEntry("node undrained"))
	f.s = snapshotAndRestore(t, f.s)
	f.mustApply(OK, auditEntry("drain started again"))
	var got []string
	moves, last := 0, uint64(0)
	f.s.Audit(func(r *AuditRecord) {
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
	if moves != maxAuditRecords || !slices.Equal(got[len(got)-3:], want) {
		t.Errorf("got %d moves and actions %q, want %d moves and last actions %q", moves, got, maxAuditRecords, want)
	}
}

// Under random commands, replicas agree across snapshots, duplicate plans are rejected, ended steps
// stay ended, and only an undrain lifts a cordon.
func TestRandomPlanCommands(t *testing.T) {
	seed := testutil.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	fixture := newSessionFixture(t)
	other := newSessionFixture(t)
	results := map[Result]int{}
	for i := range 6000 {
		// Draw from a window of 6 plan IDs that advances every 60 commands, so that new plans keep
		// starting.
		plan := byte(1 + i/60 + rng.IntN(6))
		node := byte(1 + rng.IntN(4))
		otherNode := 1 + node%4
		round := uint32(1 + rng.IntN(3))
		var command *kvtierv1.DirectoryCommand
		switch rng.IntN(9) {
		case 0, 1:
			command = startDrain(plan, node, moveStep("t/a", node, otherNode), moveStep("t/b", node, otherNode))
		case 2:
			command = startRebalance(plan, moveStep("t/a", node1, node2))
		case 3, 4:
			command = stepResult(plan, round, uint32(rng.IntN(3)), kvtierv1.StepState(1+rng.IntN(5)))
		case 5:
			command = nextRound(plan, round, moveStep("t/c", node1, node2))
		case 6:
			// The second factor makes the first state the most likely one.
			command = setPlanState(plan, kvtierv1.PlanState(1+rng.IntN(6)*rng.IntN(2)))
		case 7:
			command = undrain(node)
		case 8:
			command = setNodeState(node,
				[]kvtierv1.NodeState{kvtierv1.NodeState_NODE_STATE_UP, kvtierv1.NodeState_NODE_STATE_DOWN}[rng.IntN(2)])
		}

		// Apply the command to both replicas. Only the first is restored from snapshots.
		command.NowUnixMs = int64(i)
		before, existed := fixture.s.Plan(testPlanID(plan))
		nodeBefore := fixture.node(node)
		got, err := fixture.s.Apply(command)
		otherResult, otherErr := other.s.Apply(command)
		if err != nil || otherErr != nil || got != otherResult {
			t.Fatalf("step %d: the replicas returned %v, %v and %v, %v; want equal results",
				i, got, err, otherResult, otherErr)
		}

		// Within a round, a step that has ended keeps its state.
		results[got]++
		after, exists := fixture.s.Plan(testPlanID(plan))
		if existed && exists && after.GetRound() == before.GetRound() {
			for stepIndex, oldStep := range before.GetSteps() {
				newStep := after.GetSteps()[stepIndex]
				if StepEnded(oldStep) && newStep.GetState() != oldStep.GetState() {
					t.Fatalf("step %d: %v became %v by %v", i, oldStep, newStep, command)
				}
			}
		}

		// Only an undrain brings a cordoned node back up.
		nodeAfter := fixture.node(node)
		if nodeBefore.Cordoned() && nodeAfter.State == kvtierv1.NodeState_NODE_STATE_UP &&
			command.GetUndrainNode() == nil {
			t.Fatalf("step %d: cordoned node %d was marked up by %v", i, node, command)
		}

		// At most one rebalance, and one drain per node, runs at a time.
		running := map[string]bool{}
		for _, record := range fixture.s.Plans() {
			key := record.GetKind().String() + string(record.GetNode())
			if !PlanEnded(record) && running[key] {
				t.Fatalf("step %d: two active plans have the kind and node %q", i, key)
			}
			running[key] = running[key] || !PlanEnded(record)
		}

		if i%500 == 0 {
			fixture.s = snapshotAndRestore(t, fixture.s)
			if fixture.s.Hash() != other.s.Hash() {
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
	f := newSessionFixture(t)
	// checkRates checks the rates of nodes 1 to 4, in bytes per second. 0 means unlimited.
	checkRates := func(want ...int64) {
		t.Helper()
		for i, want := range want {
			if got := f.s.MigrationRate(ids.NodeID{byte(i + 1)}); got != want {
				t.Errorf("node %d: %d bytes a second, want %d", i+1, got, want)
			}
		}
	}

	// withLimits sets a new plan's limits in bytes per second: first per node, then in total.
	withLimits := func(c *kvtierv1.DirectoryCommand, node, total uint64) *kvtierv1.DirectoryCommand {
		c.GetStartPlan().Plan.Options = &kvtierv1.PlanOptions{NodeBytesPerSecond: node, TotalBytesPerSecond: total}
		return c
	}

	// startSteps marks steps of a plan's first round as running.
	startSteps := func(plan byte, steps ...uint32) {
		t.Helper()
		for _, i := range steps {
			f.mustApply(OK, stepResult(plan, round1, i, kvtierv1.StepState_STEP_STATE_RUNNING))
		}
	}

	// Two drains share the only limit that is set.
	checkRates(0, 0, 0, 0)
	f.mustApply(OK, withLimits(startDrain(plan1, node1), 0, 0))
	checkRates(0, 0, 0, 0) // no limit at all
	f.mustApply(OK, withLimits(startDrain(plan2, node2), 1000, 0))
	checkRates(500, 500, 0, 0)

	// A rebalance is a third plan. Its share is divided among the nodes that are sending.
	rebalance := startRebalance(plan3,
		moveStep("a", node3, node4), moveStep("b", node4, node3), moveStep("c", node4, node3))
	f.mustApply(OK, withLimits(rebalance, 3000, 1200))
	checkRates(333, 333, 0, 0) // no step of the rebalance is running yet
	startSteps(plan3, step0)
	checkRates(333, 333, 333, 0)
	startSteps(plan3, step1, step2)
	checkRates(333, 333, 200, 200)

	// Each plan that ends leaves its share to the others.
	f.mustApply(OK, setPlanState(plan2, planDone))
	checkRates(600, 0, 300, 300)
	f.mustApply(OK, setPlanState(plan1, planPaused))
	checkRates(600, 0, 300, 300) // running steps keep their share
	f.mustApply(OK, setPlanState(plan1, planDone))
	checkRates(0, 0, 600, 600)
	f.mustApply(OK, stepResult(plan3, round1, step0, stepDone))
	checkRates(0, 0, 0, 1200)
	f.mustApply(OK, setPlanState(plan3, planDone))
	checkRates(0, 0, 0, 0)

	// Extreme limits neither round down to zero nor overflow.
	f.mustApply(OK, withLimits(startDrain(plan4, node3), 1, 0))
	f.mustApply(OK, withLimits(startDrain(plan5, node4), 1, 0))
	checkRates(0, 0, 1, 1) // never rounds down to unlimited
	f.mustApply(OK, setPlanState(plan4, planDone))
	f.mustApply(OK, setPlanState(plan5, planDone))
	f.mustApply(OK, undrain(node3))
	f.mustApply(OK, withLimits(startDrain(plan6, node3), math.MaxUint64, 0))
	checkRates(0, 0, math.MaxInt64, 0)
}

// One tenant's engines displace neither an operator's records nor those of another tenant.
func TestEnginesCannotFlushTheAuditLog(t *testing.T) {
	s := New(1)
	s.audit("maria", "purge", "all namespaces", "")
	s.audit("maria", sessionMigrated, "hog/s", "")
	s.audit(EnginePrefix+"engine of a", sessionClosed, "a/s", "")
	for range maxAuditRecords + 10 {
		s.audit(EnginePrefix+"engine of hog", sessionClosed, "hog/s", "")
		s.audit(EnginePrefix+"engine of hog", sessionMigrated, "hog/s", "")
	}

	var saved bytes.Buffer
	if err := s.Snapshot().Write(&saved); err != nil {
		t.Fatal(err)
	}
	counts := map[string]int{}
	mustRestore(t, saved.Bytes()).Audit(func(r *AuditRecord) { counts[r.GetRequester()]++ })
	if counts["maria"] != 2 || counts["engine of a"] != 1 || counts["engine of hog"] != maxAuditRecords-1 {
		t.Errorf("got records by requester %v, want all but the hog's oldest", counts)
	}
}
