package admin

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
)

// InitCluster creates the cluster, unless it exists.
func (s *Service) InitCluster(
	ctx context.Context,
	req *kvtierv1.InitClusterRequest,
) (*kvtierv1.InitClusterResponse, error) {
	if s.Cluster == nil {
		return nil, fmt.Errorf("this node is standalone; restart it with --join: %w", paging.ErrIncompatible)
	}
	if node := s.Cluster.Node(); node != nil {
		return &kvtierv1.InitClusterResponse{Cluster: node.ID()}, nil
	}

	resp, err := s.CreateCluster(ctx, req)
	if resp.GetCreated() {
		// The cluster exists even if this fails.
		_ = s.Cluster.Node().Directory().Audit(
			ctx,
			auth.CallerFrom(ctx).String(),
			"cluster created",
			resp.GetCluster(),
			"",
		)
	}
	return resp, err
}
