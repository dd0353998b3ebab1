package state

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A plan is the replicated record of a drain or a rebalance, so that a new leader can continue it.
// It proceeds in rounds, each of which replaces the list of steps. A drain also cordons its node:
// the node accepts no new sessions until it is undrained.

// Plan limits.
const (
	MaxPlanSteps     = 2048      // per round
	MaxPlanBytes     = 384 << 10 // per record, so that it fits in a command
	planFixedBytes   = 4 << 10   // reserved for fields other than steps
	maxActivePlans   = 64        // active plans
	maxEndedPlans    = 32        // ended plans that are kept
	maxLeftEntries   = 512       // in a drain's result
	maxPlanTextBytes = 256       // bytes per reason; longer text is truncated
)

// Plan is an immutable plan record. Updates replace it.
type Plan = kvtierv1.PlanRecord

const (
	planRunning   = kvtierv1.PlanState_PLAN_STATE_RUNNING
	planPaused    = kvtierv1.PlanState_PLAN_STATE_PAUSED
	planDone      = kvtierv1.PlanState_PLAN_STATE_DONE
	planFailed    = kvtierv1.PlanState_PLAN_STATE_FAILED
	planCancelled = kvtierv1.PlanState_PLAN_STATE_CANCELLED

	drainPlan = kvtierv1.PlanKind_PLAN_KIND_DRAIN

	stepPending = kvtierv1.StepState_STEP_STATE_PENDING
	stepRunning = kvtierv1.StepState_STEP_STATE_RUNNING
	stepDone    = kvtierv1.StepState_STEP_STATE_DONE
	stepSkipped = kvtierv1.StepState_STEP_STATE_SKIPPED
)

type planID [16]byte

func toPlanID(b []byte) (id planID, ok bool) {
	return id, copy(id[:], b) == len(id) && len(b) == len(id)
}

// PlanEnded reports whether a plan has ended.
func PlanEnded(p *Plan) bool { return p.GetState() != planRunning && p.GetState() != planPaused }

// StepEnded reports whether a step has ended.
func StepEnded(step *kvtierv1.PlanStep) bool {
	return step.GetState() != stepPending && step.GetState() != stepRunning
}

// Plan looks up a plan, which the caller must not modify.
func (s *State) Plan(id []byte) (*Plan, bool) {
	key, ok := toPlanID(id)
	p := s.plans[key]
	return p, ok && p != nil
}

// Plans returns the active and recently ended plans by start time. The caller must not modify them.
func (s *State) Plans() []*Plan {
	return slices.SortedFunc(maps.Values(s.plans), func(a, b *Plan) int {
		return cmp.Or(cmp.Compare(a.GetStartedUnixMs(), b.GetStartedUnixMs()), bytes.Compare(a.GetPlan(), b.GetPlan()))
	})
}

// validSteps reports whether a plan may have these steps.
func validSteps(steps []*kvtierv1.PlanStep) bool {
	sessions := make(map[string]bool, len(steps))
	for _, step := range steps {
		_, validFrom := DecodeNodeID(step.GetFrom())
		_, validTo := DecodeNodeID(step.GetTo())
		validRoute := validFrom && validTo && !bytes.Equal(step.GetFrom(), step.GetTo())
		validSession := step.GetSession() != "" && len(step.GetSession()) <= MaxSessionBytes
		if !validRoute || !validSession || len(step.GetRationale()) > maxPlanTextBytes {
			return false
		}

		// A session may be migrated at most once per round.
		if sessions[step.GetSession()] {
			return false
		}
		sessions[step.GetSession()] = true
	}
	return len(steps) <= MaxPlanSteps
}

// FitSteps returns how many leading steps fit into one plan.
func FitSteps(steps []*kvtierv1.PlanStep) int {
	room := MaxPlanBytes - planFixedBytes
	for i, step := range steps[:min(len(steps), MaxPlanSteps)] {
		room -= proto.Size(step) + 4 // plus the field's tag and length
		if room < 0 {
			return i
		}
	}
	return min(len(steps), MaxPlanSteps)
}

// cloneAsPending returns copies of steps that are pending and have no progress.
func cloneAsPending(steps []*kvtierv1.PlanStep) []*kvtierv1.PlanStep {
	out := make([]*kvtierv1.PlanStep, len(steps))
	for i, step := range steps {
		out[i] = proto.CloneOf(step)
		out[i].State = stepPending
		out[i].Reason = ""
		out[i].DoneBytes = 0
	}
	return out
}

// startPlan adds a plan. For a drain, it also cordons the node.
func (s *State) startPlan(c *kvtierv1.StartPlan) Result {
	p := c.GetPlan()
	id, ok := toPlanID(p.GetPlan())
	if !ok || proto.Size(p) > MaxPlanBytes || p.GetRequester() == "" || !validSteps(p.GetSteps()) {
		return Invalid
	}
	if s.plans[id] != nil {
		return OK // a retry
	}

	// Allow only one rebalance, and one drain per node, at a time.
	activePlans := 0
	for _, other := range s.plans {
		if PlanEnded(other) {
			continue
		}
		activePlans++
		if other.GetKind() == p.GetKind() && bytes.Equal(other.GetNode(), p.GetNode()) {
			return Full
		}
	}

	if activePlans >= maxActivePlans {
		return Full
	}

	switch p.GetKind() {
	case drainPlan:
		node, ok := DecodeNodeID(p.GetNode())
		n := s.nodes[node]
		switch {
		case !ok:
			return Invalid
		case n == nil:
			return Unknown
		case !n.InService():
			return Stale // a node that is not running cannot send its data
		}

		// Cordon the node in the same command, so that it gets no new session once the plan exists.
		n.Cordon = kvtierv1.Cordon_CORDON_DRAINING
		s.changeNodeState(n, kvtierv1.NodeState_NODE_STATE_DRAINING)
	case kvtierv1.PlanKind_PLAN_KIND_REBALANCE:
		if len(p.GetNode()) != 0 {
			return Invalid
		}
	default:
		return Invalid
	}

	// Copy only the fields that the proposer may choose. The state machine sets the progress fields.
	s.plans[id] = &Plan{
		Plan:          slices.Clone(id[:]),
		Kind:          p.GetKind(),
		Node:          slices.Clone(p.GetNode()),
		Options:       proto.CloneOf(p.GetOptions()),
		Requester:     truncate(p.GetRequester(), maxAuditRequester),
		Steps:         cloneAsPending(p.GetSteps()),
		State:         planRunning,
		Round:         1,
		StartedUnixMs: s.nowMillis,
	}

	s.audit(p.GetRequester(), planKindName(p.GetKind())+" started", s.planSubject(p),
		fmt.Sprintf("%d steps", len(p.GetSteps())))
	return OK
}

// planKindName returns the name of a plan kind in the audit log.
func planKindName(k kvtierv1.PlanKind) string {
	if k == drainPlan {
		return "drain"
	}
	return "rebalance"
}

// activePlan looks up a running or paused plan. If there is none, the Result gives the reason.
func (s *State) activePlan(b []byte) (planID, *Plan, Result) {
	id, ok := toPlanID(b)
	switch p := s.plans[id]; {
	case !ok:
		return id, nil, Invalid
	case p == nil:
		return id, nil, Unknown
	case PlanEnded(p):
		return id, nil, Stale
	default:
		return id, p, OK
	}
}

// copyPlan makes a shallow copy with its own slice of steps.
func copyPlan(p *Plan) *Plan {
	return &Plan{
		Plan:              p.Plan,
		Kind:              p.Kind,
		Node:              p.Node,
		Options:           p.Options,
		Requester:         p.Requester,
		Steps:             slices.Clone(p.Steps),
		State:             p.State,
		Reason:            p.Reason,
		Round:             p.Round,
		StartedUnixMs:     p.StartedUnixMs,
		EndedUnixMs:       p.EndedUnixMs,
		MigratedSessions:  p.MigratedSessions,
		CopiedBytes:       p.CopiedBytes,
		EvacuatedBytes:    p.EvacuatedBytes,
		RemainingBytes:    p.RemainingBytes,
		RemainingSessions: p.RemainingSessions,
		Left:              p.Left,
	}
}

// updateSteps records the progress of steps in a plan's current round.
func (s *State) updateSteps(c *kvtierv1.UpdatePlanSteps) Result {
	id, p, r := s.activePlan(c.GetPlan())
	if p == nil {
		return r
	}

	// Step indexes are valid only within one round.
	if c.GetRound() != p.GetRound() {
		return Stale
	}

	// Edit a copy, so that an invalid result later in the list leaves the plan unchanged.
	next := copyPlan(p)
	for _, result := range c.GetResults() {
		if int(result.GetStep()) >= len(next.Steps) || result.GetState() < stepPending ||
			result.GetState() > stepSkipped {
			return Invalid
		}

		old := next.Steps[result.GetStep()]
		if StepEnded(old) {
			continue // a delayed update from a former leader
		}

		step := proto.CloneOf(old)
		step.State = result.GetState()
		step.Reason = truncate(result.GetReason(), maxPlanTextBytes)
		step.DoneBytes = result.GetDoneBytes()
		next.Steps[result.GetStep()] = step
	}
	s.plans[id] = next
	return OK
}

// startRound adds the finished round to a plan's totals and replaces its steps.
func (s *State) startRound(c *kvtierv1.StartPlanRound) Result {
	id, p, r := s.activePlan(c.GetPlan())
	if p == nil {
		return r
	}

	// Rounds are numbered consecutively, so a delayed command from a former leader cannot replace
	// the steps again.
	switch {
	case c.GetRound() <= p.GetRound():
		return Stale
	case c.GetRound() > p.GetRound()+1:
		return Gap
	case proto.Size(c) > MaxPlanBytes || !validSteps(c.GetSteps()):
		return Invalid
	}

	next := copyPlan(p)
	next.MigratedSessions, next.CopiedBytes = PlanTotals(p)
	recordEvacuated(next, c.GetEvacuatedBytes())
	next.Round = c.GetRound()
	next.Steps = cloneAsPending(c.GetSteps())
	s.plans[id] = next
	return OK
}

// recordEvacuated raises the bytes of non-session blocks that a plan has copied to total. Commands
// carry a total and not an increment, so that no leader can report the same bytes twice.
func recordEvacuated(p *Plan, total uint64) {
	if total > p.GetEvacuatedBytes() {
		p.CopiedBytes += total - p.GetEvacuatedBytes()
		p.EvacuatedBytes = total
	}
}

// PlanTotals returns the sessions migrated and the bytes copied so far. Blocks copied outside
// sessions count only once their round has ended.
func PlanTotals(p *Plan) (sessions, bytes uint64) {
	sessions = p.GetMigratedSessions()
	bytes = p.GetCopiedBytes()
	for _, step := range p.GetSteps() {
		bytes += step.GetDoneBytes()
		if step.GetState() == stepDone {
			sessions++
		}
	}
	return sessions, bytes
}

// setPlanState pauses, resumes or ends a plan.
func (s *State) setPlanState(c *kvtierv1.SetPlanState) Result {
	id, p, r := s.activePlan(c.GetPlan())
	if p == nil {
		return r
	}
	if c.GetState() < planRunning || c.GetState() > planCancelled {
		return Invalid
	}

	next := copyPlan(p)
	next.State = c.GetState()
	next.Reason = truncate(c.GetReason(), maxPlanTextBytes)
	next.RemainingBytes = c.GetRemainingBytes()
	next.RemainingSessions = c.GetRemainingSessions()
	next.Left = c.GetLeft()[:min(len(c.GetLeft()), maxLeftEntries)]
	recordEvacuated(next, c.GetEvacuatedBytes())
	requester := c.GetRequester()
	if requester == "" {
		requester = clusterRequester
	}

	// Ending a plan skips its unfinished steps, may mark its node as drained, and is audited.
	if PlanEnded(next) {
		s.endPlan(next, requester)
	}

	s.plans[id] = next
	s.prunePlans()
	return OK
}

// updatePlanOptions replaces an active plan's options.
func (s *State) updatePlanOptions(c *kvtierv1.SetPlanOptions) Result {
	id, p, r := s.activePlan(c.GetPlan())
	if p == nil {
		return r
	}
	if c.GetRequester() == "" {
		return Invalid
	}

	next := copyPlan(p)
	next.Options = proto.CloneOf(c.GetOptions())
	s.plans[id] = next
	s.audit(c.GetRequester(), planKindName(p.GetKind())+" bounds changed", s.planSubject(p), "")
	return OK
}

// planSubject returns a plan's subject for the audit log.
func (s *State) planSubject(p *Plan) string {
	if p.GetKind() == drainPlan {
		return s.nodeDisplayName(p.GetNode())
	}
	return "rebalance"
}

// endPlan skips a plan's unfinished steps and, after a successful drain, marks the node as drained.
func (s *State) endPlan(p *Plan, requester string) {
	p.EndedUnixMs = s.nowMillis

	// Steps are shared with earlier versions of the record, so each is copied before it changes.
	for i, step := range p.Steps {
		if !StepEnded(step) {
			p.Steps[i] = proto.CloneOf(step)
			p.Steps[i].State = stepSkipped
			p.Steps[i].Reason = "the plan ended before this step finished"
		}
	}

	if p.GetKind() == drainPlan {
		id, _ := DecodeNodeID(p.GetNode())
		if n := s.nodes[id]; n != nil && p.State == planDone && n.State == kvtierv1.NodeState_NODE_STATE_DRAINING {
			n.Cordon = kvtierv1.Cordon_CORDON_DRAINED
			s.changeNodeState(n, kvtierv1.NodeState_NODE_STATE_LEFT)
		}
	}
	outcomes := map[kvtierv1.PlanState]string{planDone: " done", planFailed: " stopped", planCancelled: " cancelled"}
	s.audit(requester, planKindName(p.GetKind())+outcomes[p.State], s.planSubject(p), p.GetReason())
}

// prunePlans drops the oldest ended plan if there are too many.
func (s *State) prunePlans() {
	var ended []*Plan
	for _, p := range s.plans {
		if PlanEnded(p) {
			ended = append(ended, p)
		}
	}

	if len(ended) <= maxEndedPlans {
		return
	}

	oldest := slices.MinFunc(ended, func(a, b *Plan) int {
		return cmp.Or(cmp.Compare(a.GetEndedUnixMs(), b.GetEndedUnixMs()), bytes.Compare(a.GetPlan(), b.GetPlan()))
	})
	delete(s.plans, planID(oldest.GetPlan()))
}

// cancelDrain cancels a node's running drain, if it has one.
func (s *State) cancelDrain(id ids.NodeID, requester, reason string) {
	for key, p := range s.plans {
		if !PlanEnded(p) && p.GetKind() == drainPlan && bytes.Equal(p.GetNode(), id[:]) { // at most one
			next := copyPlan(p)
			next.State = planCancelled
			next.Reason = reason
			s.endPlan(next, requester)
			s.plans[key] = next
		}
	}
	s.prunePlans()
}

// undrainNode cancels a node's drain and lifts its cordon.
func (s *State) undrainNode(c *kvtierv1.UndrainNode) Result {
	id, ok := DecodeNodeID(c.GetNode())
	if !ok || c.GetRequester() == "" {
		return Invalid
	}

	n := s.nodes[id]
	if n == nil || n.Removed {
		return Unknown
	}

	// This text is replicated state; changing it needs a new cluster version.
	s.cancelDrain(id, c.GetRequester(), "the node was undrained")
	if n.Cordon == kvtierv1.Cordon_CORDON_UNSPECIFIED {
		return OK
	}

	n.Cordon = kvtierv1.Cordon_CORDON_UNSPECIFIED
	if n.State == kvtierv1.NodeState_NODE_STATE_DRAINING || n.State == kvtierv1.NodeState_NODE_STATE_LEFT {
		s.changeNodeState(n, kvtierv1.NodeState_NODE_STATE_UP)
	}
	s.audit(c.GetRequester(), "node undrained", s.nodeDisplayName(id[:]), "")
	return OK
}

// MigrationRate returns the bytes per second that a node may send for plans, or 0 if unlimited.
//
// The strictest limits of any active plan apply to all plans together and are split equally among
// them. Splitting the per-node limit protects a target that several plans send to. A plan's share
// of the total limit is divided among its senders.
func (s *State) MigrationRate(node ids.NodeID) (bytesPerSecond int64) {
	// Find the strictest limits. 0 means unlimited.
	var perNode, total, plans int64
	lowerLimit := func(limit *int64, value uint64) {
		if n := int64(min(value, math.MaxInt64)); n > 0 && (*limit == 0 || n < *limit) {
			*limit = n
		}
	}

	for _, p := range s.plans {
		if !PlanEnded(p) {
			plans++
			lowerLimit(&perNode, p.GetOptions().GetNodeBytesPerSecond())
			lowerLimit(&total, p.GetOptions().GetTotalBytesPerSecond())
		}
	}

	if perNode == 0 && total == 0 {
		return 0
	}

	// Add up the node's share of each plan in which it sends.
	for _, p := range s.plans {
		if PlanEnded(p) {
			continue
		}

		senders := 1
		sends := bytes.Equal(p.GetNode(), node[:])
		if p.GetKind() != drainPlan {
			senders, sends = countSenders(p, node)
		}
		if !sends {
			continue
		}

		share := int64(math.MaxInt64)
		if perNode > 0 {
			share = perNode / plans
		}
		if total > 0 {
			share = min(share, total/plans/int64(senders))
		}

		// A share that rounds down to 0 would mean unlimited.
		bytesPerSecond += max(1, share)
	}
	return bytesPerSecond
}

// countSenders counts the sources of a plan's running steps and reports whether node is one.
func countSenders(p *Plan, node ids.NodeID) (senders int, sends bool) {
	seen := map[string]bool{}
	for _, step := range p.GetSteps() {
		if step.GetState() == kvtierv1.StepState_STEP_STATE_RUNNING {
			seen[string(step.GetFrom())] = true
		}
	}
	return len(seen), seen[string(node[:])]
}

// restorePlan loads a plan from a snapshot. It returns false if the plan is invalid.
func (s *State) restorePlan(p *Plan) bool {
	id, ok := toPlanID(p.GetPlan())
	if !ok || s.plans[id] != nil || len(s.plans) >= maxActivePlans+maxEndedPlans || p.GetRound() == 0 ||
		!validSteps(p.GetSteps()) {
		return false
	}
	s.plans[id] = p
	return true
}

// Cordoned reports whether the node is draining or drained.
func (n *Node) Cordoned() bool { return n.Cordon != kvtierv1.Cordon_CORDON_UNSPECIFIED }

// Drained reports whether the node has been drained.
func (n *Node) Drained() bool { return n.Cordon == kvtierv1.Cordon_CORDON_DRAINED }

// InService reports whether the node is up or draining.
func (n *Node) InService() bool {
	return n.State == kvtierv1.NodeState_NODE_STATE_UP || n.State == kvtierv1.NodeState_NODE_STATE_DRAINING
}

// Stopping reports whether the node has announced its stop, and has not joined since. It may have exited.
func (n *Node) Stopping() bool { return n.StopPhase != NotStopping }

// markAlive sets the state of a live node, respecting a cordon.
func (s *State) markAlive(n *Node) {
	switch n.Cordon {
	case kvtierv1.Cordon_CORDON_DRAINING:
		s.changeNodeState(n, kvtierv1.NodeState_NODE_STATE_DRAINING)
	case kvtierv1.Cordon_CORDON_DRAINED:
		s.changeNodeState(n, kvtierv1.NodeState_NODE_STATE_LEFT)
	default:
		s.changeNodeState(n, kvtierv1.NodeState_NODE_STATE_UP)
	}
}

// acceptsSessions reports whether new sessions may be placed on a node.
func acceptsSessions(n *Node) bool {
	return n.State != kvtierv1.NodeState_NODE_STATE_DRAINING &&
		n.Cordon == kvtierv1.Cordon_CORDON_UNSPECIFIED
}

// NodeCordoned reports whether a node is cordoned, and whether its drain has finished.
func (s *State) NodeCordoned(id ids.NodeID) (cordoned, drained bool) {
	n := s.nodes[id]
	return n != nil && n.Cordoned(), n != nil && n.Drained()
}
