package sessions

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// MaxPrefetchTTL is the longest time for which a hint keeps a session in RAM.
const MaxPrefetchTTL = 10 * time.Minute

// Hint acts on what a router or an agent framework knows about a session's future. It removes no
// page, and does not wait for any to load.
func (s *Service) Hint(ctx context.Context, req *kvtierv1.HintSessionRequest) (*kvtierv1.HintSessionResponse, error) {
	// The owner serves the next request.
	fullName, _, err := s.parseRequest(req.GetTenant(), req.GetSession(), nil)
	if err != nil {
		return nil, err
	}
	owner, err := s.records.findOwner(ctx, fullName)
	if err != nil {
		return nil, err
	}
	if owner != s.cfg.Self {
		resp, err := s.cluster.Peer(owner).HintSession(ctx, req)
		return resp, s.forwardError(owner, fullName, err)
	}

	rec := s.records.get(fullName)
	if rec == nil {
		return nil, notFound(fullName)
	}
	hashes, err := s.hashes.readAll(ctx, rec)
	if err != nil {
		return nil, err
	}

	resp := &kvtierv1.HintSessionResponse{Blocks: uint64(len(hashes))}
	if req.GetEnded() {
		_, err := s.CloseSession(ctx, &kvtierv1.CloseSessionRequest{
			Tenant: req.GetTenant(), Session: req.GetSession(), Requester: req.GetRequester(),
		})
		if err != nil {
			return nil, err
		}
		for _, ns := range s.familyIDs(rec) {
			lowered, _ := s.tier.LowerChain(ns, hashes) // fails only if no block is here
			resp.AffectedBlocks = max(resp.AffectedBlocks, uint64(lowered))
		}
		return resp, nil
	}

	if len(hashes) == 0 {
		return resp, nil
	}

	// The prefetch ends by itself, and stays within the tenant's budget for prefetches.
	prefetch, err := s.tier.Prefetch(tier.PrefetchRequest{ //nolint:contextcheck // it outlives the call
		Namespace: namespaceOf(rec),
		Hashes:    hashes[:min(len(hashes), paging.MaxCallBlocks)],
		Deadline:  time.Now().Add(min(req.GetTtl().AsDuration(), MaxPrefetchTTL)),
	})
	if errors.Is(err, paging.ErrUnknownNamespace) {
		return resp, nil // no engine on this node could use the pages
	} else if err != nil {
		return nil, fmt.Errorf("prefetch session %q: %w", req.GetSession(), err)
	}
	resp.AffectedBlocks = uint64(prefetch.ResidentBlocks + prefetch.AdmittedBlocks)
	return resp, nil
}
