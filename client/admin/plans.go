package admin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A plan is the recorded list of steps of a drain or a rebalance, together with their progress.
// Each step migrates a session. A drain is planned again, in a new round, until
// the node has nothing left to move.

// MaxTimeout is the longest PlanOptions.Timeout. Use it to lift a drain's default limit.
const MaxTimeout = 30 * 24 * time.Hour

// PlanOptions limits the execution of a drain or rebalance. A zero rate or timeout means no limit,
// except that a drain then offers ordinary blocks for ten minutes only.
type PlanOptions struct {
	NodeBytesPerSecond  int64         // sent or received per node
	TotalBytesPerSecond int64         // across all nodes
	Timeout             time.Duration // the plan then stops and reports the unfinished work
	HotWindow           time.Duration // data used this recently is hot; default 1 min
}

func (o PlanOptions) encode() *kvtierv1.PlanOptions {
	return &kvtierv1.PlanOptions{
		NodeBytesPerSecond:  uint64(max(0, o.NodeBytesPerSecond)),
		TotalBytesPerSecond: uint64(max(0, o.TotalBytesPerSecond)),
		DeadlineMs:          uint64(max(0, o.Timeout.Milliseconds())),
		HotWindowMs:         uint64(max(0, o.HotWindow.Milliseconds())),
	}
}

// PlanEnded reports whether a plan is done, has failed or was cancelled.
func PlanEnded(p *kvtierv1.PlanStatus) bool { return p.GetRecord().GetEndedUnixMs() > 0 }

// CopiedBytes returns the bytes that a plan has copied in all rounds. The leader's live progress is
// more recent than the directory's record.
func CopiedBytes(p *kvtierv1.PlanStatus) uint64 {
	return max(p.GetRecord().GetCopiedBytes(), p.GetLive().GetDoneBytes())
}

// Drain migrates a node's sessions, offers its blocks to its peers, and removes it from
// service. A drain that is done may have left blocks behind; see the record's RemainingBytes and Left.
// It calls report with the proposal first and then with each status update, and returns
// the final status. A dry run only reports the proposal. report may be nil.
//
// A drained node that is running is drained again. If it has stopped cleanly, Drain reports nothing, and returns
// neither a status nor an error.
//
// The call has no timeout other than ctx. The drain continues if ctx ends.
func (c *Client) Drain(
	ctx context.Context,
	node string,
	o PlanOptions,
	dryRun bool,
	report func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus),
) (last *kvtierv1.PlanStatus, err error) {
	if report == nil {
		report = func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {}
	}

	stream, err := c.service.DrainNode(ctx, &kvtierv1.DrainNodeRequest{Node: node, DryRun: dryRun, Options: o.encode()})
	for err == nil {
		var m *kvtierv1.DrainNodeResponse
		if m, err = stream.Recv(); err != nil {
			break
		}
		if p := m.GetProposal(); p != nil {
			report(p, nil)
			continue
		}
		last = m.GetStatus()
		report(nil, last)
	}

	if errors.Is(err, io.EOF) {
		return last, nil
	}
	return last, fmt.Errorf("drain %s: %w", node, kvstatus.Err(err))
}

// DrainStatus returns the status of a node's current or most recent drain.
func (c *Client) DrainStatus(ctx context.Context, node string) (*kvtierv1.PlanStatus, error) {
	resp, err := callUnary(ctx, c, "drain of "+node, c.service.GetPlan, &kvtierv1.GetPlanRequest{Node: node})
	return resp.GetStatus(), err
}

// Undrain returns a draining or drained node to service. It is idempotent.
func (c *Client) Undrain(ctx context.Context, node string) (*kvtierv1.UndrainNodeResponse, error) {
	return callUnary(ctx, c, "undrain "+node, c.service.UndrainNode, &kvtierv1.UndrainNodeRequest{Node: node})
}

// RebalanceRequest configures a rebalance.
type RebalanceRequest struct {
	// A node's load is a weighted sum of its session bytes, its recently used sessions and its cache
	// hits. If all weights are 0, the plan evens out the recently used sessions.
	BytesWeight, HotSessionsWeight, HitTrafficWeight float64

	Slack         float64 // tolerated fraction above a node's share; default 0.1
	MaxMigrations int     // default and maximum 2,048
	MaxBytes      int64   // 0 means no limit
	Options       PlanOptions
}

// minPlanningTimeout exceeds the time for which a planning node waits for the directory and for slow nodes.
const minPlanningTimeout = time.Minute

// PlanRebalance proposes session migrations without starting them. Unless ctx has a deadline, it waits for at
// least a minute.
func (c *Client) PlanRebalance(ctx context.Context, r RebalanceRequest) (*kvtierv1.PlanProposal, error) {
	ctx, cancel := conn.WithDefaultTimeout(ctx, max(c.timeout, minPlanningTimeout))
	defer cancel()

	resp, err := callUnary(ctx, c, "plan a rebalance", c.service.PlanRebalance, &kvtierv1.PlanRebalanceRequest{
		WeightBytes:       r.BytesWeight,
		WeightHotSessions: r.HotSessionsWeight,
		WeightHitTraffic:  r.HitTrafficWeight,
		Slack:             r.Slack,
		MaxMigrations:     uint32(max(0, r.MaxMigrations)),
		MaxBytes:          uint64(max(0, r.MaxBytes)),
		Options:           r.Options.encode(),
	})
	return resp.GetProposal(), err
}

// ApplyPlan starts the given migrations in order and returns the plan's ID. It returns ErrNoSpace
// if a rebalance is already running.
func (c *Client) ApplyPlan(ctx context.Context, steps []*kvtierv1.PlanStep, o PlanOptions) (id []byte, err error) {
	resp, err := callUnary(ctx, c, "apply a plan", c.service.ApplyPlan,
		&kvtierv1.ApplyPlanRequest{Steps: steps, Options: o.encode()})
	return resp.GetPlan(), err
}

// Plan returns a plan's status. An empty id selects the current or most recent rebalance.
func (c *Client) Plan(ctx context.Context, id []byte) (*kvtierv1.PlanStatus, error) {
	resp, err := callUnary(ctx, c, "plan", c.service.GetPlan, &kvtierv1.GetPlanRequest{Plan: id})
	return resp.GetStatus(), err
}

// Plans lists the running drains and rebalances, oldest first, without their steps.
func (c *Client) Plans(ctx context.Context) ([]*kvtierv1.PlanStatus, error) {
	resp, err := callUnary(ctx, c, "plans", c.service.ListPlans, &kvtierv1.ListPlansRequest{})
	return resp.GetPlans(), err
}

// CancelPlan cancels a plan. An empty id selects the running rebalance. It is idempotent.
func (c *Client) CancelPlan(ctx context.Context, id []byte) (*kvtierv1.PlanStatus, error) {
	resp, err := callUnary(ctx, c, "cancel a plan", c.service.CancelPlan, &kvtierv1.CancelPlanRequest{Plan: id})
	return resp.GetStatus(), err
}

// Audit returns the latest limit records (default 100) after since, oldest first. A zero since
// includes all retained records.
func (c *Client) Audit(ctx context.Context, since time.Time, limit int) ([]*kvtierv1.AuditRecord, error) {
	req := &kvtierv1.ListAuditRequest{Limit: uint32(max(0, limit))}
	if !since.IsZero() {
		req.Since = timestamppb.New(since)
	}

	resp, err := callUnary(ctx, c, "audit", c.service.ListAudit, req)
	return resp.GetRecords(), err
}
