package cluster

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/tier"
)

// This file is the receiver's side of an offer; see tier.OfferKind. The tiers decide what to admit
// and promise. This file adds the checks that need the cluster, and reads the pages.

// OfferBlocks answers a peer's offer. An empty response refuses all of it.
func (s peerService) OfferBlocks(
	ctx context.Context,
	req *kvtierv1.OfferBlocksRequest,
) (*kvtierv1.OfferBlocksResponse, error) {
	n := s.node
	h := n.tier.Load()
	if h == nil {
		return nil, errStarting
	}
	kind, err := decodeOfferKind(req.GetKind())
	if err != nil {
		return nil, err
	}

	// A node that is leaving, or that must not serve pages, cannot keep a promise. A drain gets an error, because it
	// would take a refusal as final, and might succeed although no peer was there to take its blocks.
	if !n.isInPool() || n.cfg.CheckServing() != nil {
		if kind == tier.OfferDrain {
			return nil, fmt.Errorf("node %s is not in service: %w", n.cfg.Name, paging.ErrUnavailable)
		}
		return &kvtierv1.OfferBlocksResponse{}, nil
	}

	// A bandwidth of 0 turns spills off in both directions.
	if kind == tier.OfferSpill && n.SpillBandwidth() == 0 {
		return &kvtierv1.OfferBlocksResponse{}, nil
	}

	// A tenant that is not configured here has no quota, and would take space from those that are. Check
	// before registering its namespace, which would already give it a share.
	ns, err := paging.DecodeNamespace(req.GetNamespace())
	if err != nil {
		return nil, err
	}
	if kind == tier.OfferSpill && !n.admitsTenant(ns.Tenant) {
		return nil, fmt.Errorf("tenant %q is not configured on node %s; add it there to use that node's capacity: %w",
			ns.Tenant, n.cfg.Name, paging.ErrDenied)
	}
	if _, err := h.RegisterNamespace(ns); err != nil {
		return nil, refuseBadLayout(err)
	}
	o, err := decodeOffer(kind, ns, req)
	if err != nil {
		return nil, err
	}

	sender := peer.Caller(ctx)
	switch kind {
	case tier.OfferSpill:
		return s.takeSpill(ctx, h, sender, o)
	case tier.OfferDrain:
		return s.takeDrained(ctx, h, sender, o)
	case tier.OfferPass:
		return &kvtierv1.OfferBlocksResponse{}, h.Cluster().RecordPass(o)
	case tier.OfferHit:
		return &kvtierv1.OfferBlocksResponse{}, h.Cluster().RecordHits(o)
	default:
		// A duplicate or a save asks only about the blocks that are here already.
		kept, err := s.promise(h, sender, o)
		return &kvtierv1.OfferBlocksResponse{Kept: kept}, err
	}
}

// admitsTenant applies Config.AdmitsTenant.
func (n *Node) admitsTenant(tenant string) bool {
	return n.cfg.AdmitsTenant == nil || n.cfg.AdmitsTenant(tenant)
}

// promise reports which blocks of an offer this node promises to keep.
func (s peerService) promise(h *tier.Hierarchy, sender ids.NodeID, o *tier.Offer) (kept []bool, err error) {
	// If two nodes offer each other the same block at once, the one with the higher ID keeps it.
	winsTie := s.node.cfg.ID.String() > sender.String()
	return h.Cluster().PromiseToKeep(o, winsTie)
}

// takeSpill answers a spill, which it admits as a whole or not at all.
func (s peerService) takeSpill(
	ctx context.Context,
	h *tier.Hierarchy,
	sender ids.NodeID,
	o *tier.Offer,
) (*kvtierv1.OfferBlocksResponse, error) {
	n := s.node
	isAdmitted, err := h.Cluster().AdmitsSpill(o)
	if err != nil {
		return nil, err
	}
	if !isAdmitted || !n.wouldClaimSpill(h, o) {
		return &kvtierv1.OfferBlocksResponse{}, nil
	}

	pulled, err := s.pullBlocks(ctx, sender, pullRequestOf(o), o.Blocks)
	if err != nil {
		return nil, err
	}
	n.pool.count(&n.pool.metrics.ReceivedBytes, int64(pulled.GetBytes()))

	kept, err := s.promise(h, sender, o)
	return &kvtierv1.OfferBlocksResponse{Kept: kept, Bytes: pulled.GetBytes()}, err
}

// takeDrained answers the offer of a draining node. A block that it declines for lack of room gets
// neither a promise nor a miss reason.
func (s peerService) takeDrained(
	ctx context.Context,
	h *tier.Hierarchy,
	sender ids.NodeID,
	o *tier.Offer,
) (*kvtierv1.OfferBlocksResponse, error) {
	// The sender gives no pages to a node with laxer limits, so refuse before evicting anything for them.
	if _, limits := h.LimitsOf(o.Namespace.ID()); !limits.Satisfies(o.Limits) {
		return &kvtierv1.OfferBlocksResponse{}, nil
	}

	// The blocks that are here already need no room. Promising them first gives them the offered
	// worth, so that they are not evicted for the rest of the offer.
	kept, err := s.promise(h, sender, o)
	if err != nil {
		return nil, err
	}
	var missing []tier.OfferedBlock
	var indexInOffer []int // of each missing block
	for i, isKept := range kept {
		if !isKept {
			missing = append(missing, o.Blocks[i])
			indexInOffer = append(indexInOffer, i)
		}
	}

	admitted, victimIdle, err := h.Cluster().AdmitDrain(o.WithBlocks(missing))
	if err != nil {
		return nil, err
	}
	resp := &kvtierv1.OfferBlocksResponse{
		Kept:         kept,
		Reasons:      make([]byte, len(kept)),
		VictimIdleMs: uint64(victimIdle.Milliseconds()),
	}
	if admitted == 0 {
		return resp, nil
	}

	wanted := o.WithBlocks(missing[:admitted])
	pulled, err := s.pullBlocks(ctx, sender, pullRequestOf(wanted), wanted.Blocks)
	if err != nil {
		return nil, err
	}
	resp.Bytes = pulled.GetBytes()
	for i, reason := range pulled.GetReasons() {
		resp.Reasons[indexInOffer[i]] = reason
	}

	// Check the whole offer again, because writes during the transfer may have evicted any block of it.
	resp.Kept, err = s.promise(h, sender, o)
	return resp, err
}

// wouldClaimSpill reports whether the directory would list the blocks of an offer, going by the first one.
// Otherwise no other node could find them here.
func (n *Node) wouldClaimSpill(h *tier.Hierarchy, o *tier.Offer) bool {
	tenant := slices.IndexFunc(h.Tenants(), func(t tier.TenantUsage) bool { return t.Tenant == o.Namespace.Tenant })
	return n.WouldClaim(&tier.BlockState{
		Parts:    o.Parts,
		LastUsed: uint32(time.Now().Add(-o.Blocks[0].Idle).Unix()),
		Position: o.Blocks[0].Position,
		Tenant:   uint32(tenant),
	})
}

// pullRequestOf returns the request that fetches the blocks of an offer.
func pullRequestOf(o *tier.Offer) *kvtierv1.PullBlocksRequest {
	req := &kvtierv1.PullBlocksRequest{
		Namespace:   paging.EncodeNamespace(o.Namespace),
		BlockHashes: paging.PackHashes(o.Hashes()),
		Parts:       o.Parts.Words(),
		Tier:        kvtierv1.Tier_TIER_RAM, // write-back takes them from there, like any block
	}
	for i := range o.Blocks {
		req.Positions = append(req.Positions, o.Blocks[i].Position)
		req.ParentHashes = append(req.ParentHashes, o.Blocks[i].Parent[:]...)
	}
	return req
}
