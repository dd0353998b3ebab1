package admin

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	dirstate "github.com/kvtier/kvtier/server/directory/state"
	"github.com/kvtier/kvtier/server/plans"
)

const (
	planPollInterval = 200 * time.Millisecond
	// minimum update rate when nothing changes
	planReportInterval = time.Second
)

// planRunner returns the plan runner, or an error if the node is in no cluster.
func (s *Service) planRunner() (*plans.Runner, error) {
	if _, err := s.Cluster.Require(); err != nil {
		return nil, err
	}
	return s.Plans, nil
}

// DrainNode moves all sessions and blocks off a node and streams the progress.
func (s *Service) DrainNode(m *kvtierv1.DrainNodeRequest, stream kvtierv1.AdminService_DrainNodeServer) error {
	return s.Attachments.RunUntilShutdown(stream.Context(), func(ctx context.Context) error {
		return s.drain(ctx, m, stream)
	})
}

func (s *Service) drain(
	ctx context.Context,
	m *kvtierv1.DrainNodeRequest,
	stream kvtierv1.AdminService_DrainNodeServer,
) error {
	r, err := s.planRunner()
	if err != nil {
		return err
	}

	node, err := s.Sessions.FindNode(m.GetNode())
	if err != nil {
		return err
	}

	p, err := r.ProposeDrain(ctx, node, m.GetOptions())
	if err != nil {
		return err
	}

	proposal := &kvtierv1.DrainNodeResponse{Message: &kvtierv1.DrainNodeResponse_Proposal{Proposal: p}}
	if err := stream.Send(proposal); err != nil || m.GetDryRun() {
		return err
	}

	id, err := r.Drain(ctx, node, p, m.GetOptions(), auth.CallerFrom(ctx).String())
	if err != nil {
		return err
	}
	return streamPlanStatus(ctx, r, id, stream)
}

// streamPlanStatus sends a plan's status until it finishes.
func streamPlanStatus(
	ctx context.Context,
	r *plans.Runner,
	id []byte,
	stream kvtierv1.AdminService_DrainNodeServer,
) error {
	tick := time.NewTicker(planPollInterval)
	defer tick.Stop()

	var last time.Time
	var before *kvtierv1.PlanStatus
	for {
		st, err := r.Status(ctx, id)
		if err != nil {
			return err
		}

		ended := dirstate.PlanEnded(st.GetRecord())
		if ended || time.Since(last) >= planReportInterval || !proto.Equal(st, before) {
			last = time.Now()
			before = st
			update := &kvtierv1.DrainNodeResponse{Message: &kvtierv1.DrainNodeResponse_Status{Status: st}}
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
	m *kvtierv1.UndrainNodeRequest,
) (*kvtierv1.UndrainNodeResponse, error) {
	r, err := s.planRunner()
	if err != nil {
		return nil, err
	}

	node, err := s.Sessions.FindNode(m.GetNode())
	if err != nil {
		return nil, err
	}

	// The drain may have been started through another node just now.
	if err := s.Cluster.Node().Directory().Barrier(ctx); err != nil {
		return nil, err
	}

	out := &kvtierv1.UndrainNodeResponse{Node: node[:], Name: node.Short()}
	s.Cluster.Node().Directory().Read(func(st *dirstate.State) {
		if n, ok := st.Node(node); ok && n.Name != "" {
			out.Name = n.Name
		}
		out.WasCordoned, _ = st.NodeCordoned(node)
	})
	return out, r.Undrain(ctx, node, auth.CallerFrom(ctx).String())
}

// PlanRebalance proposes session migrations without starting them.
func (s *Service) PlanRebalance(
	ctx context.Context,
	m *kvtierv1.PlanRebalanceRequest,
) (*kvtierv1.PlanRebalanceResponse, error) {
	r, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	p, err := r.ProposeRebalance(ctx, m)
	return &kvtierv1.PlanRebalanceResponse{Proposal: p}, err
}

// ApplyPlan starts a plan.
func (s *Service) ApplyPlan(ctx context.Context, m *kvtierv1.ApplyPlanRequest) (*kvtierv1.ApplyPlanResponse, error) {
	r, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	id, err := r.Apply(ctx, m.GetSteps(), m.GetOptions(), auth.CallerFrom(ctx).String())
	return &kvtierv1.ApplyPlanResponse{Plan: id}, err
}

// GetPlan returns the status of a plan, or of a node's drain.
func (s *Service) GetPlan(ctx context.Context, m *kvtierv1.GetPlanRequest) (*kvtierv1.GetPlanResponse, error) {
	r, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	if m.GetNode() != "" {
		node, err := s.Sessions.FindNode(m.GetNode())
		if err != nil {
			return nil, err
		}
		st, err := r.DrainStatus(ctx, node)
		return &kvtierv1.GetPlanResponse{Status: st}, err
	}
	st, err := r.Status(ctx, m.GetPlan())
	return &kvtierv1.GetPlanResponse{Status: st}, err
}

// ListPlans lists the running plans and, on request, those that ended recently.
func (s *Service) ListPlans(ctx context.Context, m *kvtierv1.ListPlansRequest) (*kvtierv1.ListPlansResponse, error) {
	r, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	if err := s.awaitCaughtUp(ctx); err != nil {
		return nil, err
	}
	all, err := r.List(ctx, m.GetIncludeEnded())
	return &kvtierv1.ListPlansResponse{Plans: all}, err
}

// CancelPlan stops a plan.
func (s *Service) CancelPlan(ctx context.Context, m *kvtierv1.CancelPlanRequest) (*kvtierv1.CancelPlanResponse, error) {
	r, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	st, err := r.Cancel(ctx, m.GetPlan(), auth.CallerFrom(ctx).String())
	return &kvtierv1.CancelPlanResponse{Status: st}, err
}

// Limits of ListAudit.
const (
	defaultAuditPage = 100
	maxAuditPage     = 10_000
)

// ListAudit returns audit log records.
func (s *Service) ListAudit(ctx context.Context, m *kvtierv1.ListAuditRequest) (*kvtierv1.ListAuditResponse, error) {
	r, err := s.planRunner()
	if err != nil {
		return nil, err
	}
	if err := s.awaitCaughtUp(ctx); err != nil {
		return nil, err
	}

	limit := int(m.GetLimit())
	if limit == 0 {
		limit = defaultAuditPage
	}
	if limit > maxAuditPage {
		return nil, fmt.Errorf("limit is %d, at most %d: %w", limit, maxAuditPage, paging.ErrInvalid)
	}

	var since time.Time
	if m.GetSince() != nil {
		since = m.GetSince().AsTime()
	}
	records, err := r.Audit(since, limit)
	return &kvtierv1.ListAuditResponse{Records: records}, err
}
