package admin

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/drain"
)

// This file serves the calls for plans, and the audit log. A plan is the recorded steps and
// progress of a drain or a rebalance. Package drain does the work.

const (
	// planPollInterval is how often DrainNode checks the progress of its plan.
	planPollInterval = 200 * time.Millisecond
	// planReportInterval is how often DrainNode sends the status even if it has not changed.
	planReportInterval = time.Second
)

// planRunner returns the plan runner, or an error if the node is not in a cluster.
func (s *Service) planRunner() (*drain.Runner, error) {
	if _, err := s.Cluster.Require(); err != nil {
		return nil, err
	}
	return s.Plans, nil
}

// DrainNode moves all sessions and blocks off a node and streams the progress.
func (s *Service) DrainNode(req *kvtierv1.DrainNodeRequest, stream kvtierv1.AdminService_DrainNodeServer) error {
	return s.Attachments.RunUntilShutdown(stream.Context(), func(ctx context.Context) error {
		return s.drain(ctx, req, stream)
	})
}

// drain sends the proposed plan and, unless the request is a dry run, starts the plan and streams
// its status.
func (s *Service) drain(
	ctx context.Context,
	req *kvtierv1.DrainNodeRequest,
	stream kvtierv1.AdminService_DrainNodeServer,
) error {
	runner, err := s.planRunner()
	if err != nil {
		return err
	}

	node, err := s.Sessions.FindNode(req.GetNode())
	if err != nil {
		return err
	}

	p, err := runner.ProposeDrain(ctx, node, req.GetOptions())
	if errors.Is(err, drain.ErrStopped) {
		return nil // an empty stream, so that scripts can repeat the command
	}
	if err != nil {
		return err
	}

	proposal := &kvtierv1.DrainNodeResponse{Message: &kvtierv1.DrainNodeResponse_Proposal{Proposal: p}}
	if err := stream.Send(proposal); err != nil || req.GetDryRun() {
		return err
	}

	id, err := runner.Drain(ctx, node, p, req.GetOptions(), auth.CallerFrom(ctx).String())
	if err != nil {
		return err
	}
	return streamPlanStatus(ctx, runner, id, stream)
}

// streamPlanStatus sends a plan's status until it finishes.
func streamPlanStatus(
	ctx context.Context,
	runner *drain.Runner,
	id []byte,
	stream kvtierv1.AdminService_DrainNodeServer,
) error {
	tick := time.NewTicker(planPollInterval)
	defer tick.Stop()

	var lastSentAt time.Time
	var lastSent *kvtierv1.PlanStatus
	for {
		status, err := runner.Status(ctx, id)
		if err != nil {
			return err
		}

		// Send every change, and repeat an unchanged status once per planReportInterval.
		ended := dirstate.PlanEnded(status.GetRecord())
		if ended || time.Since(lastSentAt) >= planReportInterval || !proto.Equal(status, lastSent) {
			lastSentAt = time.Now()
			lastSent = status
			update := &kvtierv1.DrainNodeResponse{Message: &kvtierv1.DrainNodeResponse_Status{Status: status}}
			if err := stream.Send(update); err != nil || ended {
				return err
			}
		}

		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// UndrainNode returns a draining or drained node to service.
func (s *Service) UndrainNode(
	ctx context.Context,
	req *kvtierv1.UndrainNodeRequest,
) (*kvtierv1.UndrainNodeResponse, error) {
	runner, err := s.planRunner()
	if err != nil {
		return nil, err
	}

	node, err := s.Sessions.FindNode(req.GetNode())
	if err != nil {
		return nil, err
	}

	// Bring the local replica up to date, because another node may have just started the drain.
	if err := s.Cluster.Node().Directory().Barrier(ctx); err != nil {
		return nil, err
	}

	out := &kvtierv1.UndrainNodeResponse{Node: node[:], Name: node.Short()}
	s.Cluster.Node().Directory().Read(func(state *dirstate.State) {
		if n, ok := state.Node(node); ok && n.Name != "" {
			out.Name = n.Name
		}
		out.WasCordoned, _ = state.NodeCordoned(node)
	})
	return out, runner.Undrain(ctx, node, auth.CallerFrom(ctx).String())
}

// PlanRebalance proposes session migrations without starting them.
func (s *Service) PlanRebalance(
	ctx context.Context,
	req *kvtierv1.PlanRebalanceRequest,
) (*kvtierv1.PlanRebalanceResponse, error) {
	runner, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	p, err := runner.ProposeRebalance(ctx, req)
	return &kvtierv1.PlanRebalanceResponse{Proposal: p}, err
}

// ApplyPlan starts a plan.
func (s *Service) ApplyPlan(ctx context.Context, req *kvtierv1.ApplyPlanRequest) (*kvtierv1.ApplyPlanResponse, error) {
	runner, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	id, err := runner.Apply(ctx, req.GetSteps(), req.GetOptions(), auth.CallerFrom(ctx).String())
	return &kvtierv1.ApplyPlanResponse{Plan: id}, err
}

// GetPlan returns the status of a plan, or of a node's drain.
func (s *Service) GetPlan(ctx context.Context, req *kvtierv1.GetPlanRequest) (*kvtierv1.GetPlanResponse, error) {
	runner, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	if req.GetNode() != "" {
		node, err := s.Sessions.FindNode(req.GetNode())
		if err != nil {
			return nil, err
		}
		status, err := runner.DrainStatus(ctx, node)
		return &kvtierv1.GetPlanResponse{Status: status}, err
	}
	status, err := runner.Status(ctx, req.GetPlan())
	return &kvtierv1.GetPlanResponse{Status: status}, err
}

// ListPlans lists the running plans and, on request, those that ended recently.
func (s *Service) ListPlans(ctx context.Context, req *kvtierv1.ListPlansRequest) (*kvtierv1.ListPlansResponse, error) {
	runner, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	if err := s.awaitCaughtUp(ctx); err != nil {
		return nil, err
	}
	all, err := runner.List(ctx, req.GetIncludeEnded())
	return &kvtierv1.ListPlansResponse{Plans: all}, err
}

// CancelPlan stops a plan.
func (s *Service) CancelPlan(
	ctx context.Context,
	req *kvtierv1.CancelPlanRequest,
) (*kvtierv1.CancelPlanResponse, error) {
	runner, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	status, err := runner.Cancel(ctx, req.GetPlan(), auth.CallerFrom(ctx).String())
	return &kvtierv1.CancelPlanResponse{Status: status}, err
}

// Limits of ListAudit.
const (
	defaultAuditLimit = 100
	maxAuditLimit     = 15_000
)

// ListAudit returns audit log records.
func (s *Service) ListAudit(ctx context.Context, req *kvtierv1.ListAuditRequest) (*kvtierv1.ListAuditResponse, error) {
	runner, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	if err := s.awaitCaughtUp(ctx); err != nil {
		return nil, err
	}

	limit := int(req.GetLimit())
	if limit == 0 {
		limit = defaultAuditLimit
	}
	if limit > maxAuditLimit {
		return nil, fmt.Errorf("limit is %d, at most %d: %w", limit, maxAuditLimit, paging.ErrInvalid)
	}

	var since time.Time
	if req.GetSince() != nil {
		since = req.GetSince().AsTime()
	}
	records, err := runner.Audit(since, limit)
	return &kvtierv1.ListAuditResponse{Records: records}, err
}
