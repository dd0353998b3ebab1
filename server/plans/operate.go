package plans

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// maxOption bounds times among the options.
const maxOption = 30 * 24 * time.Hour

func checkOptions(o *kvtierv1.PlanOptions) error {
	if most := uint64(maxOption.Milliseconds()); o.GetDeadlineMs() > most || o.GetHotWithinMs() > most {
		return fmt.Errorf("a deadline or a time that is hot is at most %v: %w", maxOption, paging.ErrInvalid)
	}
	if o.GetNodeBytesPerSecond() > 1<<50 || o.GetTotalBytesPerSecond() > 1<<50 {
		return fmt.Errorf("a limit of bandwidth is at most 1 PiB/s: %w", paging.ErrInvalid)
	}
	return nil
}

func toOptions(o *kvtierv1.PlanOptions) placement.Options {
	return placement.Options{
		DropCold: o.GetDropCold(), HotWithin: hotWithin(o.GetHotWithinMs()),
		MaxMoves: directory.MaxPlanSteps / 2, // the other half is for copies
	}
}

func stepsOf(p *kvtierv1.PlanProposal) []*kvtierv1.PlanStep {
	out := make([]*kvtierv1.PlanStep, len(p.GetSteps()))
	for i, x := range p.GetSteps() {
		out[i] = x.GetStep()
	}
	return out
}

// proposal is a plan for those who look at it, with as many steps as one can have.
func proposal(p *placement.Plan) *kvtierv1.PlanProposal {
	out := &kvtierv1.PlanProposal{More: p.More, Bytes: uint64(p.Bytes)}
	if p.Expected > 0 {
		out.Expected = durationpb.New(p.Expected)
	}
	add := func(x *kvtierv1.PlanStep, lands placement.TierBytes) {
		out.Steps = append(out.Steps, &kvtierv1.PlannedStep{Step: x, HbmBytes: uint64(lands[placement.HBM]), RamBytes: uint64(lands[placement.RAM]), NvmeBytes: uint64(lands[placement.NVMe])})
	}
	for i := range p.Moves {
		m := &p.Moves[i]
		add(&kvtierv1.PlanStep{Kind: moveKind, Session: string(m.Session), Epoch: uint64(m.Epoch), From: bytes.Clone(m.From[:]), To: bytes.Clone(m.To[:]), Bytes: uint64(m.Bytes), Why: m.Why}, m.Lands)
	}
	for i := range p.Copies {
		c := &p.Copies[i]
		add(&kvtierv1.PlanStep{Kind: copyKind, From: bytes.Clone(c.From[:]), To: bytes.Clone(c.To[:]), Bytes: uint64(c.Bytes), Hot: c.Hot, Why: c.Why}, c.Lands)
	}
	for i := range p.Drops {
		x := &p.Drops[i]
		add(&kvtierv1.PlanStep{Kind: kvtierv1.StepKind_STEP_KIND_DROP, From: bytes.Clone(x.Node[:]), Bytes: uint64(x.Bytes), Why: x.Why}, placement.TierBytes{})
	}
	steps := stepsOf(out)
	fit := directory.FitSteps(steps)
	for _, x := range steps[fit:] {
		out.Bytes -= min(out.Bytes, x.GetBytes())
		out.More = true
	}
	out.Steps = out.Steps[:fit]
	for i := range p.Unplaced {
		u := &p.Unplaced[i]
		out.Unplaced = append(out.Unplaced, &kvtierv1.PlanUnplaced{Session: string(u.Session), Node: bytes.Clone(u.Node[:]), Bytes: uint64(u.Bytes), Why: u.Why})
	}
	return out
}

// ProposeDrain plans how a node would be emptied, and changes nothing. Of a node that went down in the middle of its drain it
// plans nothing. Errors:
// paging.ErrInvalid; paging.ErrUnavailable: no other node is up, or a node does not answer.
func (r *Runner) ProposeDrain(ctx context.Context, node placement.NodeID, o *kvtierv1.PlanOptions) (*kvtierv1.PlanProposal, error) {
	if err := errors.Join(r.ready(), checkOptions(o)); err != nil {
		return nil, err
	}
	u, silent, err := r.gather(ctx, o, node)
	if err != nil {
		return nil, err
	}
	options := toOptions(o)
	options.BytesPerSecond = r.copySpeed(ctx, u, node, o)
	p, err := placement.PlanDrain(u, []placement.NodeID{node}, options)
	switch {
	case errors.Is(err, placement.ErrUnknownNode) && r.running(drainKind, node) != nil:
		return &kvtierv1.PlanProposal{}, nil // it pauses until the node is back, and plans the rest then
	case errors.Is(err, placement.ErrUnknownNode):
		return nil, fmt.Errorf("the node is down, or was drained already: kvtier nodes tells which: %w", paging.ErrUnavailable)
	case errors.Is(err, placement.ErrNoTarget):
		return nil, fmt.Errorf("%w: %w", err, paging.ErrUnavailable)
	case err != nil:
		return nil, err
	}
	p.Unplaced = append(p.Unplaced, silent...)
	return proposal(p), nil
}

// copySpeed is what a node can send, in bytes a second: as fast as the link between it and
// this node is, or if it is this one to any other that takes something, and what the
// options allow. 0: not known.
func (r *Runner) copySpeed(ctx context.Context, u *placement.Usage, node placement.NodeID, o *kvtierv1.PlanOptions) (speed int64) {
	for i := range u.Nodes {
		if n := &u.Nodes[i]; node == r.cfg.Self && n.ID != node && n.Status == placement.Up {
			node = n.ID
		}
	}
	if node != r.cfg.Self {
		speed = int64(r.cluster.EstimateBandwidth(ctx, node))
	}
	for _, limit := range []uint64{o.GetNodeBytesPerSecond(), o.GetTotalBytesPerSecond()} {
		if limit > 0 && (speed == 0 || int64(limit) < speed) { //nolint:gosec // checked
			speed = int64(limit) //nolint:gosec // likewise
		}
	}
	return speed
}

// Drain begins to empty a node as proposed, and returns the id of the plan; of the one
// that runs, if one does: options that are not zero replace those of it. who is remembered. Errors as of ProposeDrain; paging.ErrUnavailable
// without a quorum, or if the node is down.
func (r *Runner) Drain(ctx context.Context, node placement.NodeID, p *kvtierv1.PlanProposal, o *kvtierv1.PlanOptions, who string) ([]byte, error) {
	if id := r.running(drainKind, node); id != nil {
		return id, r.bound(ctx, id, o, who)
	}
	id, err := r.start(ctx, &kvtierv1.PlanRecord{Kind: drainKind, Node: node[:], Options: o, Who: who, Steps: stepsOf(p)})
	if errors.Is(err, paging.ErrNoSpace) {
		if other := r.running(drainKind, node); other != nil {
			return other, r.bound(ctx, other, o, who) // somebody was faster
		}
	}
	return id, err
}

// bound has a plan that runs keep to those of the options that are not zero.
func (r *Runner) bound(ctx context.Context, id []byte, o *kvtierv1.PlanOptions, who string) error {
	var now int64
	var p *directory.Plan
	r.directory().Read(func(s *directory.State) {
		now = s.NowMillis()
		p, _ = s.Plan(id)
	})
	next := &kvtierv1.PlanOptions{}
	proto.Merge(next, p.GetOptions())
	proto.Merge(next, o) // zero is not set, and leaves what is there
	if p == nil || proto.Size(next) == 0 || proto.Equal(next, p.GetOptions()) {
		return nil
	}
	if ran := now - p.GetStartedUnixMs(); o.GetDeadlineMs() > 0 && ran >= int64(o.GetDeadlineMs()) { //nolint:gosec // checked
		return fmt.Errorf("the drain runs for %v already, and a deadline counts from its begin: %w", time.Duration(ran)*time.Millisecond, paging.ErrInvalid)
	}
	result, err := r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_BoundPlan{BoundPlan: &kvtierv1.BoundPlan{Plan: id, Options: next, Who: who}}})
	if err != nil || result != directory.OK { // else it has ended meanwhile
		return err
	}
	return nil
}

// running is the id of the plan of a kind that runs, of a drain that of a node; nil:
// none does.
func (r *Runner) running(kind kvtierv1.PlanKind, node placement.NodeID) (id []byte) {
	r.directory().Read(func(s *directory.State) {
		for _, p := range s.Plans() {
			if !directory.PlanEnded(p) && p.GetKind() == kind && (kind != drainKind || idOf(p.GetNode()) == node) {
				id = p.GetPlan()
			}
		}
	})
	return id
}

func (r *Runner) start(ctx context.Context, p *kvtierv1.PlanRecord) ([]byte, error) {
	p.Plan = make([]byte, 16)
	_, _ = rand.Read(p.Plan) // never fails
	result, err := r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_StartPlan{StartPlan: &kvtierv1.StartPlan{Plan: p}}})
	if err != nil {
		return nil, err
	}
	switch result {
	case directory.OK:
		return p.GetPlan(), r.await(ctx, p.GetPlan())
	case directory.Full:
		return nil, fmt.Errorf("a plan of that kind runs already: see kvtier rebalance status, kvtier nodes: %w", paging.ErrNoSpace)
	case directory.Stale:
		return nil, fmt.Errorf("the node is down, or has left: what it holds cannot be had: %w", paging.ErrUnavailable)
	case directory.Unknown:
		return nil, fmt.Errorf("the node is not in the cluster: %w", paging.ErrNotFound)
	}
	return nil, fmt.Errorf("the directory does not take the plan (%v): it has at most %d steps and %d KiB, each session once: %w", result, directory.MaxPlanSteps, directory.MaxPlanBytes>>10, paging.ErrInvalid)
}

// await waits until this node's replica knows a plan.
func (r *Runner) await(ctx context.Context, id []byte) error {
	for r.plan(id) == nil {
		if !pause(ctx, driveEvery/10) {
			return fmt.Errorf("this node's replica of the directory is behind: %w: %w", paging.ErrUnavailable, ctx.Err())
		}
	}
	return nil
}

// Undrain has a node take part again. Idempotent. Errors: paging.ErrNotFound,
// paging.ErrUnavailable.
func (r *Runner) Undrain(ctx context.Context, node placement.NodeID, who string) error {
	if err := r.ready(); err != nil {
		return err
	}
	result, err := r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_UndrainNode{UndrainNode: &kvtierv1.UndrainNode{Node: node[:], Who: who}}})
	switch {
	case err != nil:
		return err
	case result != directory.OK:
		return fmt.Errorf("node %s is not in the cluster: %w", node.Short(), paging.ErrNotFound)
	}
	return nil
}

// ProposeRebalance plans which sessions move, and changes nothing. Errors as of
// ProposeDrain.
func (r *Runner) ProposeRebalance(ctx context.Context, q *kvtierv1.PlanRebalanceRequest) (*kvtierv1.PlanProposal, error) {
	o := q.GetOptions()
	if err := errors.Join(r.ready(), checkOptions(o)); err != nil {
		return nil, err
	}
	for _, x := range []float64{q.GetWeightBytes(), q.GetWeightHotSessions(), q.GetWeightHitTraffic(), q.GetSlack()} {
		if !(x >= 0 && x <= 1e6) {
			return nil, fmt.Errorf("a weight or slack of %v: want 0 to 1,000,000: %w", x, paging.ErrInvalid)
		}
	}
	u, silent, err := r.gather(ctx, o)
	if err != nil {
		return nil, err
	}
	options := toOptions(o)
	options.BytesPerSecond = r.copySpeed(ctx, u, r.cfg.Self, o)
	options.Weights = placement.Weights{Bytes: q.GetWeightBytes(), HotSessions: q.GetWeightHotSessions(), HitTraffic: q.GetWeightHitTraffic()}
	options.Slack, options.MaxMoves = q.GetSlack(), directory.MaxPlanSteps
	if n := q.GetMaxMoves(); n > 0 {
		options.MaxMoves = min(int(n), directory.MaxPlanSteps)
	}
	options.MaxBytes = int64(min(q.GetMaxBytes(), 1<<62)) //nolint:gosec // bounded
	p, err := placement.PlanRebalance(u, options)
	if err != nil {
		return nil, err
	}
	p.Unplaced = append(p.Unplaced, silent...)
	return proposal(p), nil
}

// Apply begins to carry a plan of moves out, and returns its id. Errors:
// paging.ErrInvalid, paging.ErrNoSpace if one runs, paging.ErrUnavailable.
func (r *Runner) Apply(ctx context.Context, steps []*kvtierv1.PlanStep, o *kvtierv1.PlanOptions, who string) ([]byte, error) {
	if err := errors.Join(r.ready(), checkOptions(o)); err != nil {
		return nil, err
	}
	return r.start(ctx, &kvtierv1.PlanRecord{Kind: kvtierv1.PlanKind_PLAN_KIND_REBALANCE, Options: o, Who: who, Steps: steps})
}

// Status tells how a plan is; without an id the rebalance that runs, or the last one.
// Errors: paging.ErrNotFound.
func (r *Runner) Status(ctx context.Context, id []byte) (*kvtierv1.PlanStatus, error) {
	if err := r.ready(); err != nil {
		return nil, err
	}
	var p *directory.Plan
	out := &kvtierv1.PlanStatus{}
	r.directory().Read(func(s *directory.State) {
		if len(id) > 0 {
			p, _ = s.Plan(id)
		} else {
			for _, x := range s.Plans() {
				if x.GetKind() != drainKind && (p == nil || directory.PlanEnded(p) || !directory.PlanEnded(x)) {
					p = x
				}
			}
		}
		if n, ok := s.Node(idOf(p.GetNode())); ok {
			out.NodeName = n.Name
		}
	})
	if p == nil {
		return nil, fmt.Errorf("no such plan is known: %w", paging.ErrNotFound)
	}
	out.Record = p
	if directory.PlanEnded(p) {
		return out, nil
	}
	if leader, ok := r.directory().Leader(); ok {
		if live, err := r.progressAt(ctx, leader, &kvtierv1.GetPlanProgressRequest{Plan: p.GetPlan()}); err == nil {
			out.Live = live
		}
	}
	return out, nil
}

// DrainStatus tells how the drain of a node is that runs, or how the last one ended. Errors:
// paging.ErrNotFound.
func (r *Runner) DrainStatus(ctx context.Context, node placement.NodeID) (*kvtierv1.PlanStatus, error) {
	if err := r.ready(); err != nil {
		return nil, err
	}
	var id []byte
	r.directory().Read(func(s *directory.State) {
		for _, p := range s.Plans() {
			if p.GetKind() == drainKind && idOf(p.GetNode()) == node {
				id = p.GetPlan()
			}
		}
	})
	if id == nil {
		return nil, fmt.Errorf("no drain of node %s is remembered: %w", node.Short(), paging.ErrNotFound)
	}
	return r.Status(ctx, id)
}

// Running tells how the plans are that run, the oldest first, without their steps: what
// of those is done is in the counts.
func (r *Runner) Running(ctx context.Context) ([]*kvtierv1.PlanStatus, error) {
	if err := r.ready(); err != nil {
		return nil, err
	}
	var ids [][]byte
	r.directory().Read(func(s *directory.State) {
		for _, p := range s.Plans() {
			if !directory.PlanEnded(p) {
				ids = append(ids, p.GetPlan())
			}
		}
	})
	out := []*kvtierv1.PlanStatus{}
	for _, id := range ids {
		st, err := r.Status(ctx, id)
		if errors.Is(err, paging.ErrNotFound) || err == nil && directory.PlanEnded(st.GetRecord()) {
			continue // since
		} else if err != nil {
			return nil, err
		}
		p := proto.CloneOf(st.GetRecord())
		p.MovedSessions, p.CopiedBytes = directory.PlanDone(p)
		p.Steps, st.Record = nil, p
		out = append(out, st)
	}
	return out, nil
}

// Cancel ends a plan, without an id the rebalance that runs. Idempotent. Errors:
// paging.ErrNotFound, paging.ErrUnavailable.
func (r *Runner) Cancel(ctx context.Context, id []byte, who string) (*kvtierv1.PlanStatus, error) {
	st, err := r.Status(ctx, id)
	if err != nil {
		return nil, err
	}
	result, err := r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_TurnPlan{TurnPlan: &kvtierv1.TurnPlan{
		Plan: st.GetRecord().GetPlan(), State: kvtierv1.PlanState_PLAN_STATE_CANCELLED, Why: "cancelled", Who: who}}})
	if err != nil {
		return nil, err
	}
	if result == directory.OK {
		for {
			if p := r.plan(st.GetRecord().GetPlan()); p == nil || directory.PlanEnded(p) {
				break
			}
			if !pause(ctx, driveEvery/10) {
				return nil, fmt.Errorf("this node's replica of the directory is behind: %w: %w", paging.ErrUnavailable, ctx.Err())
			}
		}
	}
	return r.Status(ctx, st.GetRecord().GetPlan())
}

// Audit are the records of the audit trail since a time, at most so many of the latest,
// oldest first.
func (r *Runner) Audit(since time.Time, limit int) ([]*directory.AuditRecord, error) {
	if err := r.ready(); err != nil {
		return nil, err
	}
	var out []*directory.AuditRecord
	r.directory().Read(func(s *directory.State) {
		from := s.NowMillis() - time.Since(since).Milliseconds() // the directory's time may lag behind this machine's
		s.Audit(func(x *directory.AuditRecord) {
			if since.IsZero() || x.GetUnixMs() >= from {
				out = append(out, x)
			}
		})
	})
	return out[max(0, len(out)-limit):], nil
}
