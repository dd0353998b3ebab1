package drain

import (
	"context"
	"errors"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// PeerService returns a server that handles the plan methods of the PeerService and leaves all
// others to next.
func (r *Runner) PeerService(next kvtierv1.PeerServiceServer) kvtierv1.PeerServiceServer {
	return peerService{PeerServiceServer: next, runner: r}
}

// peerService serves the plan RPCs that nodes send to each other. The embedded server handles all
// other methods.
type peerService struct {
	kvtierv1.PeerServiceServer
	runner *Runner
}

func (p peerService) GetNodeUsage(
	ctx context.Context,
	req *kvtierv1.GetNodeUsageRequest,
) (*kvtierv1.GetNodeUsageResponse, error) {
	return p.runner.localUsage(ctx, req)
}

func (p peerService) Evacuate(ctx context.Context, req *kvtierv1.EvacuateRequest) (*kvtierv1.EvacuateResponse, error) {
	return p.runner.evacuateLocal(ctx, req)
}

func (p peerService) GetPlanProgress(
	_ context.Context,
	req *kvtierv1.GetPlanProgressRequest,
) (*kvtierv1.PlanProgress, error) {
	return p.runner.localProgress(req)
}

// getNodeUsage returns the usage of node, which may be the local node. It sizes the sessions used within window.
func (r *Runner) getNodeUsage(
	ctx context.Context,
	node ids.NodeID,
	window time.Duration,
) (*kvtierv1.GetNodeUsageResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, usageTimeout)
	defer cancel()

	req := &kvtierv1.GetNodeUsageRequest{HotWindowMs: uint64(window.Milliseconds())}
	if node == r.cfg.Self {
		return r.localUsage(ctx, req)
	}
	return r.cluster.Peer(node).GetNodeUsage(ctx, req)
}

// requestEvacuation starts or polls the evacuation of node, which may be the local node.
func (r *Runner) requestEvacuation(
	ctx context.Context,
	node ids.NodeID,
	req *kvtierv1.EvacuateRequest,
) (*kvtierv1.EvacuateResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	if node == r.cfg.Self {
		return r.evacuateLocal(ctx, req)
	}
	return r.cluster.Peer(node).Evacuate(ctx, req)
}

// getPlanProgress returns a plan's progress from node, which may be the local node.
func (r *Runner) getPlanProgress(
	ctx context.Context,
	node ids.NodeID,
	req *kvtierv1.GetPlanProgressRequest,
) (*kvtierv1.PlanProgress, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	if node == r.cfg.Self {
		return r.localProgress(req)
	}
	return r.cluster.Peer(node).GetPlanProgress(ctx, req)
}

// ping returns an error unless the Runner of node responds.
func (r *Runner) ping(ctx context.Context, node ids.NodeID) error {
	_, err := r.getPlanProgress(ctx, node, &kvtierv1.GetPlanProgressRequest{})
	if errors.Is(err, paging.ErrNotFound) { // the request names no plan
		return nil
	}
	return err
}
