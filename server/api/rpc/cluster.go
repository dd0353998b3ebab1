package rpc

import (
	"context"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/auth"
)

// clusterService implements kvtierv1.ClusterServiceServer.
type clusterService struct {
	kvtierv1.UnimplementedClusterServiceServer
	locator *locate.Locator
}

// Locate reports, for each node, the length of the prefix of the requested blocks that it holds.
func (s *clusterService) Locate(ctx context.Context, m *kvtierv1.LocateRequest) (*kvtierv1.LocateResponse, error) {
	ns, hashes, err := new(decoder).decodeChain(m)
	if err != nil {
		return nil, err
	}
	parts, err := paging.PartSetFromWords(m.GetParts())
	if err != nil {
		return nil, err
	}
	return s.locator.Locate(ctx, auth.CallerFrom(ctx), ns, hashes, parts, m.GetClaimsOnly())
}
