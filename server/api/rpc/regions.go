package rpc

import (
	"context"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A region is an engine's memory file that is registered with the node, so that a commit can read
// pages from it without staging.

// RegisterRegion registers an engine's memory file.
func (p *pagesService) RegisterRegion(
	ctx context.Context,
	m *kvtierv1.RegisterRegionRequest,
) (*kvtierv1.RegisterRegionResponse, error) {
	att := callFrom(ctx).attachment
	ns, err := decodeNamespaceID(m.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if n := len(m.GetParts()); n > paging.MaxParts {
		return nil, invalid("parts has %d entries, at most %d", n, paging.MaxParts)
	}

	region, err := att.RegisterRegion(ctx, ns, m)
	if err != nil {
		return nil, err
	}
	return &kvtierv1.RegisterRegionResponse{RegionId: region}, nil
}
