package drain

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/topology"
	"github.com/kvtier/kvtier/server/sessions/placement"
)

// This file is the operator's API. A drain or rebalance takes two calls: ProposeDrain or
// ProposeRebalance computes the steps without changing anything, and Drain or Apply commits them to
// the directory as a plan, which the leader then executes.

// maxOptionDuration limits the durations in PlanOptions.
const maxOptionDuration = 30 * 24 * time.Hour

// checkOptions returns paging.ErrInvalid if an option is out of range.
func checkOptions(opts *kvtierv1.PlanOptions) error {
	limit := uint64(maxOptionDuration.Milliseconds())
	if opts.GetDeadlineMs() > limit || opts.GetHotWindowMs() > limit {
		return fmt.Errorf("deadline and hot window must be at most %v: %w", maxOptionDuration, paging.ErrInvalid)
	}
	if opts.GetNodeBytesPerSecond() > 1<<50 || opts.GetTotalBytesPerSecond() > 1<<50 {
		return fmt.Errorf("bandwidth limit must be at most 1 PiB/s: %w", paging.ErrInvalid)
	}
	return nil
}

// toPlannerOptions converts API options to the input of package placement.
func (r *Runner) toPlannerOptions(opts *kvtierv1.PlanOptions) placement.Options {
	return placement.Options{
		HotWindow:      hotWindowOf(opts.GetHotWindowMs()),
		MaxMigrations:  dirstate.MaxPlanSteps,
		HasObjectStore: r.cfg.ObjectStore != nil,
	}
}

// proposalSteps returns the steps of a proposal in the form that a plan record stores.
func proposalSteps(p *kvtierv1.PlanProposal) []*kvtierv1.PlanStep {
	out := make([]*kvtierv1.PlanStep, len(p.GetSteps()))
	for i, x := range p.GetSteps() {
		out[i] = x.GetStep()
	}
	return out
}

// toProposal converts a plan to its API form, truncated to the steps that fit in a record.
func toProposal(p *placement.Plan) *kvtierv1.PlanProposal {
	out := &kvtierv1.PlanProposal{Truncated: p.Truncated, Bytes: uint64(p.Bytes)}
	if p.ExpectedDuration > 0 {
		out.Expected = durationpb.New(p.ExpectedDuration)
	}

	for i := range p.Migrations {
		m := &p.Migrations[i]
		out.Steps = append(out.Steps, &kvtierv1.PlannedStep{
			Step: &kvtierv1.PlanStep{
				Session:   string(m.Session),
				Epoch:     uint64(m.Epoch),
				From:      bytes.Clone(m.From[:]),
				To:        bytes.Clone(m.To[:]),
				Bytes:     uint64(m.Bytes),
				Rationale: m.Reason,
			},
			RamBytes: uint64(m.Bytes), // pages reach the other tiers from there
		})
	}

	// Cut off the steps that do not fit in a plan record.
	steps := proposalSteps(out)
	fit := dirstate.FitSteps(steps)
	for _, step := range steps[fit:] {
		out.Bytes -= min(out.Bytes, step.GetBytes())
		out.Truncated = true
	}

	out.Steps = out.Steps[:fit]
	for i := range p.Unplaced {
		u := &p.Unplaced[i]
		out.Unplaced = append(out.Unplaced, &kvtierv1.UnplacedData{
			Session:       string(u.Session),
			Node:          bytes.Clone(u.Node[:]),
			Bytes:         uint64(u.Bytes),
			Reason:        u.Reason,
			ToObjectStore: u.ToObjectStore,
		})
	}
	return out
}

// ProposeDrain plans a drain without starting it. The plan is empty if the node went down during a
// running drain. It returns paging.ErrInvalid for bad options, and paging.ErrUnavailable if the
// node is down, or there is neither a target nor an object store. It returns ErrStopped if there is
// nothing left to drain.
func (r *Runner) ProposeDrain(
	ctx context.Context,
	node ids.NodeID,
	opts *kvtierv1.PlanOptions,
) (*kvtierv1.PlanProposal, error) {
	if err := errors.Join(r.checkReady(), checkOptions(opts)); err != nil {
		return nil, err
	}

	// The operator may just have restarted or undrained a node, and the local replica may not show that yet.
	// A node that is cut off still plans from what it knows, but it must not vouch for a drained node.
	catchUpErr := r.catchUp(ctx)
	if rec := r.nodeRecord(node); catchUpErr != nil && rec.Drained() {
		return nil, catchUpErr
	}
	if err := r.checkRepeatable(ctx, node); err != nil {
		return nil, err
	}

	usage, notes, err := r.gatherDrainUsage(ctx, opts, node)
	if err != nil {
		return nil, err
	}

	p, err := placement.PlanDrain(usage, node, r.toPlannerOptions(opts))
	switch {
	case errors.Is(err, placement.ErrUnknownNode) && r.findActivePlan(drainKind, node) != nil:
		return &kvtierv1.PlanProposal{}, nil // the drain is paused and will replan when the node is back
	case errors.Is(err, placement.ErrUnknownNode):
		return nil, fmt.Errorf("the node is down; see \"kvtier nodes\": %w", paging.ErrUnavailable)
	case errors.Is(err, placement.ErrNoTarget):
		return nil, fmt.Errorf("%w: %w", err, paging.ErrUnavailable)
	case err != nil:
		return nil, err
	}

	// The estimate assumes that the peers take every block.
	if rate := r.estimateCopyRate(ctx, usage, opts); rate > 0 && len(p.Unplaced) > 0 && !p.Unplaced[0].ToObjectStore {
		limitMs := cmp.Or(int64(opts.GetDeadlineMs()), defaultOfferTime.Milliseconds())
		p.ExpectedDuration = time.Duration(min(1+p.Unplaced[0].Bytes*1000/rate, limitMs)) * time.Millisecond
	}
	p.Unplaced = append(p.Unplaced, notes...)
	return toProposal(p), nil
}

// estimateCopyRate estimates the bytes per second between two nodes, capped by the options, or returns 0. It probes
// the link from here to any live peer.
func (r *Runner) estimateCopyRate(ctx context.Context, u *placement.Usage, opts *kvtierv1.PlanOptions) (speed int64) {
	isPeer := func(n placement.NodeUsage) bool {
		return n.ID != r.cfg.Self && n.Status == topology.Up && !n.DirectoryOnly
	}
	if i := slices.IndexFunc(u.Nodes, isPeer); i >= 0 {
		speed = int64(r.cluster.EstimateBandwidth(ctx, u.Nodes[i].ID))
	}

	for _, limit := range []uint64{opts.GetNodeBytesPerSecond(), opts.GetTotalBytesPerSecond()} {
		if limit > 0 && (speed == 0 || int64(limit) < speed) {
			speed = int64(limit)
		}
	}
	return speed
}

// Drain starts a proposed drain and returns its plan ID. If the node is already draining, it
// applies the non-zero options to that plan instead. It returns paging.ErrUnavailable without a
// quorum or if the node is down.
func (r *Runner) Drain(
	ctx context.Context,
	node ids.NodeID,
	p *kvtierv1.PlanProposal,
	opts *kvtierv1.PlanOptions,
	requester string,
) ([]byte, error) {
	// A replica that lags could show a finished drain as running, and the caller would get its outdated result.
	if err := r.catchUp(ctx); err != nil {
		return nil, err
	}

	// A second request for the same node joins the running drain instead of failing.
	if id := r.findActivePlan(drainKind, node); id != nil {
		return id, r.updateOptions(ctx, id, opts, requester)
	}

	if err := r.reopenDrain(ctx, node); err != nil {
		return nil, err
	}
	id, err := r.startPlan(ctx, &kvtierv1.PlanRecord{
		Kind:      drainKind,
		Node:      node[:],
		Options:   opts,
		Requester: requester,
		Steps:     proposalSteps(p),
	})
	if errors.Is(err, paging.ErrNoSpace) {
		if other := r.findActivePlan(drainKind, node); other != nil {
			return other, r.updateOptions(ctx, other, opts, requester) // a concurrent request started it
		}
	}
	return id, err
}

// updateOptions applies the non-zero options to a running plan.
func (r *Runner) updateOptions(ctx context.Context, id []byte, opts *kvtierv1.PlanOptions, requester string) error {
	var now int64
	var p *dirstate.Plan
	r.directory().Read(func(s *dirstate.State) {
		now = s.NowMillis()
		p, _ = s.Plan(id)
	})

	// Merge into a new message, because the plan's record is shared and must not be modified.
	next := &kvtierv1.PlanOptions{}
	proto.Merge(next, p.GetOptions())
	proto.Merge(next, opts) // skips zero fields
	if p == nil || proto.Size(next) == 0 || proto.Equal(next, p.GetOptions()) {
		return nil
	}
	if elapsed := now - p.GetStartedUnixMs(); opts.GetDeadlineMs() > 0 && elapsed >= int64(opts.GetDeadlineMs()) {
		return fmt.Errorf("the deadline counts from the start of the drain, which was %v ago: %w",
			time.Duration(elapsed)*time.Millisecond, paging.ErrInvalid)
	}

	// A rejection only means that the plan has just ended.
	_, err := r.propose(ctx, &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetPlanOptions{
			SetPlanOptions: &kvtierv1.SetPlanOptions{Plan: id, Options: next, Requester: requester},
		},
	})
	return err
}

// findActivePlan returns the ID of the running rebalance, or of node's running drain, or nil.
func (r *Runner) findActivePlan(kind kvtierv1.PlanKind, node ids.NodeID) (id []byte) {
	r.directory().Read(func(s *dirstate.State) {
		for _, p := range s.Plans() {
			if !dirstate.PlanEnded(p) && p.GetKind() == kind && (kind != drainKind || toNodeID(p.GetNode()) == node) {
				id = p.GetPlan()
			}
		}
	})
	return id
}

// startPlan gives p a random ID, commits it to the directory and waits until the local replica
// shows it.
func (r *Runner) startPlan(ctx context.Context, p *kvtierv1.PlanRecord) ([]byte, error) {
	p.Plan = make([]byte, 16)
	_, _ = rand.Read(p.Plan) // never fails
	result, err := r.propose(ctx, &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_StartPlan{StartPlan: &kvtierv1.StartPlan{Plan: p}},
	})
	if err != nil {
		return nil, err
	}

	// Wait for the replica on success, so that the caller's next Status call finds the plan.
	switch result {
	case dirstate.OK:
		return p.GetPlan(), r.awaitPlan(ctx, p.GetPlan())
	case dirstate.Full:
		return nil, fmt.Errorf(
			"a plan of this kind is already running; see \"kvtier rebalance status\" or \"kvtier nodes\": %w",
			paging.ErrNoSpace)
	case dirstate.Stale:
		return nil, fmt.Errorf("cannot drain a node that is down or has left: %w", paging.ErrUnavailable)
	case dirstate.Unknown:
		return nil, fmt.Errorf("the node is not in the cluster: %w", paging.ErrNotFound)
	}

	return nil, fmt.Errorf(
		"the directory rejected the plan (%v); the limits are %d steps, %d KiB and one step per session: %w",
		result, dirstate.MaxPlanSteps, dirstate.MaxPlanBytes>>10, paging.ErrInvalid)
}

// awaitPlan waits until the local replica reflects a plan.
func (r *Runner) awaitPlan(ctx context.Context, id []byte) error {
	for r.plan(id) == nil {
		if !sleep(ctx, driveInterval/10) {
			return fmt.Errorf("the local directory replica is behind: %w: %w", paging.ErrUnavailable, ctx.Err())
		}
	}
	return nil
}

// Undrain returns a draining or drained node to service. It is idempotent, and returns
// paging.ErrNotFound or paging.ErrUnavailable.
func (r *Runner) Undrain(ctx context.Context, node ids.NodeID, requester string) error {
	if err := r.checkReady(); err != nil {
		return err
	}

	result, err := r.propose(ctx, &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_UndrainNode{
			UndrainNode: &kvtierv1.UndrainNode{Node: node[:], Requester: requester},
		},
	})
	switch {
	case err != nil:
		return err
	case result != dirstate.OK:
		return fmt.Errorf("node %s is not in the cluster: %w", node.Short(), paging.ErrNotFound)
	}
	return nil
}

// ProposeRebalance plans a rebalance without starting it. While another plan is moving sessions, the proposal
// only says so. It returns paging.ErrInvalid for bad options.
func (r *Runner) ProposeRebalance(
	ctx context.Context,
	req *kvtierv1.PlanRebalanceRequest,
) (*kvtierv1.PlanProposal, error) {
	opts := req.GetOptions()
	if err := errors.Join(r.checkReady(), checkOptions(opts)); err != nil {
		return nil, err
	}

	factors := []float64{req.GetWeightBytes(), req.GetWeightHotSessions(), req.GetWeightHitTraffic(), req.GetSlack()}
	for _, factor := range factors {
		if !(factor >= 0 && factor <= 1e6) { // also rejects NaN
			return nil, fmt.Errorf("invalid weight or slack %v: must be 0 to 1,000,000: %w", factor, paging.ErrInvalid)
		}
	}

	// As in ProposeDrain, a node that is cut off plans from what it knows. Applying the plan needs a quorum.
	_ = r.catchUp(ctx)

	// The loads are about to change, and a rebalance would take bandwidth from a drain. This is no error, so that
	// a rebalance can run on a schedule.
	if reason := r.reasonToPostponeRebalance(); reason != "" {
		return toProposal(&placement.Plan{Unplaced: []placement.UnplacedData{{Node: r.cfg.Self, Reason: reason}}}), nil
	}

	// Idle sessions bring no load, so their sizes matter only if bytes are to be evened out.
	window := hotWindowOf(opts.GetHotWindowMs())
	if req.GetWeightBytes() > 0 {
		window = endlessWindow
	}

	// Nodes that do not report their usage are planned as down, and are listed in the proposal.
	usage, notes, err := r.gatherUsage(ctx, opts, window)
	if err != nil {
		return nil, err
	}

	options := r.toPlannerOptions(opts)
	options.BytesPerSecond = r.estimateCopyRate(ctx, usage, opts)
	options.Weights = placement.Weights{
		Bytes:       req.GetWeightBytes(),
		HotSessions: req.GetWeightHotSessions(),
		HitTraffic:  req.GetWeightHitTraffic(),
	}

	options.Slack = req.GetSlack()
	if n := req.GetMaxMigrations(); n > 0 {
		options.MaxMigrations = min(int(n), dirstate.MaxPlanSteps)
	}

	options.MaxBytes = int64(min(req.GetMaxBytes(), 1<<62))
	p, err := placement.PlanRebalance(usage, options)
	if err != nil {
		return nil, err
	}
	p.Unplaced = append(p.Unplaced, notes...)
	return toProposal(p), nil
}

// reasonToPostponeRebalance names a plan that a new rebalance must wait for, or returns "".
func (r *Runner) reasonToPostponeRebalance() string {
	for _, p := range r.activePlans() {
		switch {
		case p.GetKind() != drainKind:
			return "another rebalance is running; plan again when it has ended"
		case p.GetState() == planRunning: // a paused drain may wait forever for its node
			return r.nodeRecord(toNodeID(p.GetNode())).Name + " is being drained; plan again when that has ended"
		}
	}
	return ""
}

// Apply starts a rebalance and returns its plan ID. It returns paging.ErrInvalid,
// paging.ErrUnavailable, or paging.ErrNoSpace if one is already running.
func (r *Runner) Apply(
	ctx context.Context,
	steps []*kvtierv1.PlanStep,
	opts *kvtierv1.PlanOptions,
	requester string,
) ([]byte, error) {
	if err := errors.Join(r.checkReady(), checkOptions(opts)); err != nil {
		return nil, err
	}
	return r.startPlan(ctx, &kvtierv1.PlanRecord{
		Kind:      kvtierv1.PlanKind_PLAN_KIND_REBALANCE,
		Options:   opts,
		Requester: requester,
		Steps:     steps,
	})
}

// Status returns a plan's record and progress, or paging.ErrNotFound. An empty ID selects the
// running or most recent rebalance.
func (r *Runner) Status(ctx context.Context, id []byte) (*kvtierv1.PlanStatus, error) {
	if err := r.checkReady(); err != nil {
		return nil, err
	}

	var p *dirstate.Plan
	out := &kvtierv1.PlanStatus{StaleReason: r.directory().StaleReason()}
	r.directory().Read(func(s *dirstate.State) {
		if len(id) > 0 {
			p, _ = s.Plan(id)
		} else {
			// Prefer a running rebalance, and otherwise take the last one.
			for _, plan := range s.Plans() {
				if plan.GetKind() != drainKind && (p == nil || dirstate.PlanEnded(p) || !dirstate.PlanEnded(plan)) {
					p = plan
				}
			}
		}

		if n, ok := s.Node(toNodeID(p.GetNode())); ok {
			out.NodeName = n.Name
		}
	})

	if p == nil {
		return nil, fmt.Errorf("no such plan: %w", paging.ErrNotFound)
	}

	// Add the current round to the totals in a copy, because the record is shared with the directory.
	out.Record = proto.CloneOf(p)
	out.Record.MigratedSessions, out.Record.CopiedBytes = dirstate.PlanTotals(p)
	if dirstate.PlanEnded(p) {
		return out, nil
	}

	// Only the leader has live progress. The record is still useful without it.
	if leader, ok := r.directory().Leader(); ok {
		live, err := r.getPlanProgress(ctx, leader, &kvtierv1.GetPlanProgressRequest{Plan: p.GetPlan()})
		if err == nil {
			out.Live = live
		}
	}
	return out, nil
}

// DrainStatus returns the status of a node's most recent drain, or paging.ErrNotFound.
func (r *Runner) DrainStatus(ctx context.Context, node ids.NodeID) (*kvtierv1.PlanStatus, error) {
	if err := r.checkReady(); err != nil {
		return nil, err
	}

	var id []byte
	r.directory().Read(func(s *dirstate.State) {
		for _, p := range s.Plans() {
			if p.GetKind() == drainKind && toNodeID(p.GetNode()) == node {
				id = p.GetPlan()
			}
		}
	})

	if id == nil {
		return nil, fmt.Errorf("no drain of node %s is on record: %w", node.Short(), paging.ErrNotFound)
	}
	return r.Status(ctx, id)
}

// List returns the running plans and, if includeEnded is set, the retained ones that have ended. They
// are oldest first and have no steps.
func (r *Runner) List(ctx context.Context, includeEnded bool) ([]*kvtierv1.PlanStatus, error) {
	if err := r.checkReady(); err != nil {
		return nil, err
	}

	var ids [][]byte
	r.directory().Read(func(s *dirstate.State) {
		for _, p := range s.Plans() {
			if includeEnded || !dirstate.PlanEnded(p) {
				ids = append(ids, p.GetPlan())
			}
		}
	})

	out := []*kvtierv1.PlanStatus{}
	for _, id := range ids {
		st, err := r.Status(ctx, id)
		if errors.Is(err, paging.ErrNotFound) || (!includeEnded && err == nil && dirstate.PlanEnded(st.GetRecord())) {
			continue // it has just ended
		} else if err != nil {
			return nil, err
		}

		st.Record.Steps = nil
		out = append(out, st)
	}
	return out, nil
}

// Cancel stops a plan; an empty ID selects the running rebalance. It is idempotent, and returns
// paging.ErrNotFound or paging.ErrUnavailable.
func (r *Runner) Cancel(ctx context.Context, id []byte, requester string) (*kvtierv1.PlanStatus, error) {
	st, err := r.Status(ctx, id)
	if err != nil {
		return nil, err
	}

	result, err := r.propose(ctx, &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetPlanState{SetPlanState: &kvtierv1.SetPlanState{
			Plan:      st.GetRecord().GetPlan(),
			State:     kvtierv1.PlanState_PLAN_STATE_CANCELLED,
			Reason:    "cancelled",
			Requester: requester,
		}},
	})
	if err != nil {
		return nil, err
	}

	// Wait for the local replica, so that the returned status shows the cancellation.
	if result == dirstate.OK {
		for {
			if p := r.plan(st.GetRecord().GetPlan()); p == nil || dirstate.PlanEnded(p) {
				break
			}
			if !sleep(ctx, driveInterval/10) {
				return nil, fmt.Errorf("the local directory replica is behind: %w: %w",
					paging.ErrUnavailable, ctx.Err())
			}
		}
	}
	return r.Status(ctx, st.GetRecord().GetPlan())
}

// Audit returns the newest audit records since a time, at most limit of them, oldest first.
func (r *Runner) Audit(since time.Time, limit int) ([]*dirstate.AuditRecord, error) {
	if err := r.checkReady(); err != nil {
		return nil, err
	}

	var out []*dirstate.AuditRecord
	r.directory().Read(func(s *dirstate.State) {
		from := s.NowMillis() - time.Since(since).Milliseconds() // convert to the directory's clock, which may lag
		s.Audit(func(rec *dirstate.AuditRecord) {
			if since.IsZero() || rec.GetUnixMs() >= from {
				out = append(out, rec)
			}
		})
	})
	return out[max(0, len(out)-limit):], nil
}
