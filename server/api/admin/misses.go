package admin

import (
	"context"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// maxListedMisses limits the misses in one response.
const maxListedMisses = 100

// newestMisses sorts misses, newest first, and returns as many as a response may hold.
func newestMisses(all []*kvtierv1.PromptMiss) []*kvtierv1.PromptMiss {
	slices.SortStableFunc(all, func(a, b *kvtierv1.PromptMiss) int {
		return b.GetAt().AsTime().Compare(a.GetAt().AsTime())
	})
	return all[:min(len(all), maxListedMisses)]
}

// ListLocalMisses lists the recent misses of the selected namespaces on this node only.
func (s *Service) ListLocalMisses(req *kvtierv1.ListMissesRequest) (*kvtierv1.ListMissesResponse, error) {
	selection, err := s.decodeSelection(req.GetSelector())
	if err != nil {
		return nil, err
	}

	node := s.Locator.Self().Name
	var all []*kvtierv1.PromptMiss
	for _, m := range s.Hierarchy.RecentMisses(selection, maxListedMisses) {
		all = append(all, &kvtierv1.PromptMiss{
			At:           timestamppb.New(m.At),
			Node:         node,
			NamespaceId:  m.Block.Namespace[:],
			Tenant:       m.Namespace.Tenant,
			Model:        m.Namespace.Layout.Model,
			BlockHash:    m.Block.Hash[:],
			Position:     uint32(m.Position),
			PromptBlocks: uint32(m.PromptBlocks),
			Reason:       kvtierv1.Reason(m.Reason),
		})
	}
	return &kvtierv1.ListMissesResponse{Misses: all}, nil
}

// ListMisses lists the recent misses of the selected namespaces on all nodes.
func (s *Service) ListMisses(
	ctx context.Context,
	req *kvtierv1.ListMissesRequest,
) (*kvtierv1.ListMissesResponse, error) {
	out, err := s.ListLocalMisses(req)
	if err != nil {
		return nil, err
	}

	list := func(ctx context.Context, peer kvtierv1.PeerServiceClient) (*kvtierv1.ListMissesResponse, error) {
		return peer.ListLocalMisses(ctx, req)
	}
	for _, r := range callPeers(ctx, s, list) {
		if r.err != nil {
			out.UnreachableNodes = append(out.UnreachableNodes, r.node.GetName())
		}
		out.Misses = append(out.Misses, r.value.GetMisses()...)
	}

	slices.Sort(out.UnreachableNodes)
	out.Misses = newestMisses(out.GetMisses())
	return out, nil
}
