package admin

import (
	"bytes"
	"context"
	"fmt"
	"math"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// maxVerifyDetails limits the discrepancies that one response describes.
const maxVerifyDetails = 10

// VerifyClaims compares a node's claims, which are the directory's records of the blocks it holds,
// with the blocks that it actually stores. A request for another node is forwarded to that node.
func (s *Service) VerifyClaims(
	ctx context.Context,
	req *kvtierv1.VerifyClaimsRequest,
) (*kvtierv1.VerifyClaimsResponse, error) {
	peer, err := s.peerFor(req.GetNode())
	switch {
	case err != nil:
		return nil, err
	case peer != nil:
		return peer.VerifyClaims(ctx, req)
	}
	return s.VerifyLocalClaims(ctx, req)
}

// ScrubPages verifies the checksums of one batch of a node's pages, starting at the request's
// cursor. A request for another node is forwarded to that node.
func (s *Service) ScrubPages(
	ctx context.Context,
	req *kvtierv1.ScrubPagesRequest,
) (*kvtierv1.ScrubPagesResponse, error) {
	peer, err := s.peerFor(req.GetNode())
	switch {
	case err != nil:
		return nil, err
	case peer != nil:
		return peer.ScrubPages(ctx, req)
	}
	return s.ScrubLocalPages(ctx, req)
}

// peerFor returns a client for the node that a request names, or nil for this node.
func (s *Service) peerFor(node []byte) (kvtierv1.PeerServiceClient, error) {
	if len(node) == 0 || bytes.Equal(node, s.Identity.Node[:]) {
		return nil, nil //nolint:nilnil // this node
	}

	id, ok := dirstate.DecodeNodeID(node)
	if !ok {
		return nil, invalid("node has %d bytes, want a node id of 16", len(node))
	}
	if s.Cluster.Node() == nil || s.knownNodes()[id] == nil {
		return nil, fmt.Errorf("node %s is not in the cluster: %w", id.Short(), paging.ErrNotFound)
	}
	return s.Cluster.Node().Peer(id), nil
}

// checkDisksLoaded fails while a disk is loading its index. A verification at that time would pass
// without covering all pages.
func (s *Service) checkDisksLoaded() error {
	m := s.Monitor.Snapshot()
	for i := range m.Disks {
		if d := &m.Disks[i]; d.State == storage.Loading {
			return fmt.Errorf("disk %s is still loading; try again later: %w", d.Path, paging.ErrUnavailable)
		}
	}
	return nil
}

// VerifyLocalClaims is VerifyClaims for this node. A standalone node only counts its blocks.
func (s *Service) VerifyLocalClaims(
	ctx context.Context,
	req *kvtierv1.VerifyClaimsRequest,
) (*kvtierv1.VerifyClaimsResponse, error) {
	if err := s.checkDisksLoaded(); err != nil {
		return nil, err
	}

	out := &kvtierv1.VerifyClaimsResponse{}
	if s.Cluster.Node() == nil {
		s.Hierarchy.ScanBlocks(func(tier.BlockState) { out.Blocks++ })
		return out, nil
	}

	report, err := s.Cluster.Node().VerifyClaims(ctx, req.GetRepair())
	if err != nil {
		return nil, err
	}

	out.Blocks = uint64(report.Blocks)
	out.Repaired = uint64(report.Repaired)
	for _, d := range report.Discrepancies {
		if d.Stale() {
			out.StaleClaims++
		} else {
			out.MissingClaims++
		}

		if len(out.Details) < maxVerifyDetails {
			// A directory key cannot be turned back into a block ID.
			out.Details = append(out.Details, fmt.Sprintf("run at directory key %s: %d pages claimed, %d stored",
				d.Key, d.Claimed.Parts.Len()*d.Claimed.Run.Len(), d.Stored.Parts.Len()*d.Stored.Run.Len()))
		}
	}
	return out, nil
}

// ScrubLocalPages is ScrubPages for this node.
func (s *Service) ScrubLocalPages(
	ctx context.Context,
	req *kvtierv1.ScrubPagesRequest,
) (*kvtierv1.ScrubPagesResponse, error) {
	if err := s.checkDisksLoaded(); err != nil {
		return nil, err
	}

	result, err := s.Hierarchy.Scrub(ctx, tier.ScrubRequest{
		Cursor:   req.GetCursor(),
		MaxBytes: int64(min(req.GetMaxBytes(), math.MaxInt64)),
		Repair:   req.GetRepair(),
	})
	if err != nil {
		return nil, err
	}

	out := &kvtierv1.ScrubPagesResponse{
		NextCursor:   result.Next,
		Pages:        uint64(result.Pages),
		Bytes:        uint64(result.Bytes),
		DamagedPages: uint64(len(result.Damaged)),
	}
	for _, page := range result.Damaged {
		if page.Dropped {
			out.Repaired++
		}
		if len(out.Details) < maxVerifyDetails {
			out.Details = append(out.Details, fmt.Sprintf("block %s, part %s, %s %s: %s",
				blockRef(page.Block), page.PartName, page.Tier, page.Location, page.Verdict))
		}
	}
	return out, nil
}

// blockRef formats a block as GetBlock accepts it.
func blockRef(id paging.BlockID) string {
	return id.Namespace.String()[:16] + "/" + id.Hash.String()[:16]
}
