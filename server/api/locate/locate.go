// Package locate finds out which nodes hold a chain of blocks, for the gRPC, admin and router APIs.
// It combines the local index, direct queries to peers, and the directory's claims. A claim is a
// record that a node holds a block, and may be stale.
package locate

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/aliases"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/cluster"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/topology"
	"github.com/kvtier/kvtier/tier"
)

// Locator answers location queries. It is immutable and safe for concurrent use.
type Locator struct {
	NodeID    ids.NodeID
	NodeName  string
	Hierarchy *tier.Hierarchy
	Cluster   *cluster.Ref // nil on a standalone node
	Aliases   *aliases.Table

	// QueryTimeout limits a query to peers on behalf of a waiting client. Slower peers are omitted.
	QueryTimeout time.Duration
}

// NodeBlocks is what one node holds of each block of a chain.
type NodeBlocks struct {
	Node  topology.NodeInfo
	Parts []paging.PartSet
	Tiers []paging.Tier // slowest tier of each block; nil if only claims are known
}

// Self describes the local node.
func (l *Locator) Self() topology.NodeInfo {
	if l.Cluster.Node() != nil {
		if info, ok := l.Cluster.Node().Members().View().Find(l.NodeID); ok {
			return info
		}
	}
	return topology.NodeInfo{ID: l.NodeID, Name: l.NodeName, Seen: true}
}

// Namespace looks up a namespace locally and then in the directory. It does not check the tenant.
func (l *Locator) Namespace(id paging.NamespaceID) (*paging.Namespace, error) {
	if ns, ok := l.Hierarchy.Namespace(id); ok {
		return ns, nil
	}

	var encoded []byte
	if l.Cluster.Node() != nil {
		l.Cluster.Node().Directory().Read(func(s *dirstate.State) {
			b, _ := s.Namespace(id)
			encoded = slices.Clone(b)
		})
	}
	if encoded == nil {
		return nil, auth.UnknownNamespace(id)
	}
	return paging.DecodeNamespace(encoded)
}

// Namespaces returns the namespaces of all tenants that are known locally or in the directory.
func (l *Locator) Namespaces() map[paging.NamespaceID]*paging.Namespace {
	out := map[paging.NamespaceID]*paging.Namespace{}
	for _, ns := range l.Hierarchy.Namespaces() {
		out[ns.ID()] = ns
	}

	if l.Cluster.Node() == nil {
		return out
	}

	// Copy under the directory's lock and decode outside it.
	encoded := map[paging.NamespaceID][]byte{}
	l.Cluster.Node().Directory().Read(func(s *dirstate.State) {
		s.Namespaces(func(id paging.NamespaceID, b []byte, _ int64) { encoded[id] = slices.Clone(b) })
	})

	for id, b := range encoded {
		if ns, err := paging.DecodeNamespace(b); err == nil && out[id] == nil {
			out[id] = ns
		}
	}
	return out
}

// Locate returns the prefix of hashes that each reachable node holds, longest first. An empty parts
// set means all parts. Blocks in the namespace's siblings count too. With claimsOnly, it trusts the
// directory instead of querying the peers.
func (l *Locator) Locate(
	ctx context.Context,
	caller auth.Caller,
	id paging.NamespaceID,
	hashes []paging.BlockHash,
	parts paging.PartSet,
	claimsOnly bool,
) (*kvtierv1.LocateResponse, error) {
	ns, err := l.Namespace(id)
	if err != nil {
		return nil, err
	}

	// Another tenant's namespace gives the same error as an unknown one, so that its existence is
	// not revealed.
	if ns.Tenant != caller.Tenant && !caller.Admin {
		return nil, auth.UnknownNamespace(id)
	}
	if parts, err = attach.ResolveParts(&ns.Layout, parts); err != nil {
		return nil, err
	}

	prefixLen := func(held []paging.PartSet) int {
		return ns.Layout.UsablePrefix(0, len(held), parts, func(i int) paging.PartSet { return held[i] })
	}

	holdings := l.findHoldings(ctx, id, hashes, claimsOnly)
	for _, sibling := range l.Siblings(ns) {
		holdings = l.AddResharded(ctx, holdings, ns, sibling, hashes, claimsOnly)
	}

	// A fetch can combine several nodes, so the overall prefix may be longer than any single one.
	resp := &kvtierv1.LocateResponse{}
	union := make([]paging.PartSet, len(hashes))
	for _, h := range holdings {
		blocks := prefixLen(h.Parts)
		prefix := &kvtierv1.NodePrefix{
			Node:         h.Node.ID[:],
			Name:         h.Node.Name,
			RpcAddress:   h.Node.RPCAddress,
			UsableBlocks: uint32(blocks),
			UsableTokens: uint64(blocks) * uint64(ns.Layout.BlockTokens),
		}

		if h.Tiers != nil {
			prefix.Tiers = prefixByTier(h.Tiers[:blocks], func(n int) int { return prefixLen(h.Parts[:n]) })
		}

		for i := range union {
			union[i] = union[i].Union(h.Parts[i])
		}
		resp.Nodes = append(resp.Nodes, prefix)
	}

	resp.UsableBlocks = uint32(prefixLen(union))
	slices.SortStableFunc(resp.Nodes, func(a, b *kvtierv1.NodePrefix) int {
		return cmp.Or(cmp.Compare(b.UsableBlocks, a.UsableBlocks), cmp.Compare(a.Name, b.Name))
	})
	return resp, nil
}

// prefixByTier returns, for each tier, the usable prefix that is in that tier or a faster one. It
// omits tiers for which that is empty. slowest holds the slowest tier of each block, and usableWithin
// returns the usable prefix among a number of leading blocks.
func prefixByTier(slowest []paging.Tier, usableWithin func(blocks int) int) (out []*kvtierv1.TierBlocks) {
	for t := paging.TierHBM; t <= paging.TierNVMe; t++ {
		n := slices.IndexFunc(slowest, func(s paging.Tier) bool { return s > t })
		if n < 0 {
			n = len(slowest)
		}

		// A shorter prefix needs the window pages or the state at its own end.
		n = usableWithin(n)
		if n > 0 {
			out = append(out, &kvtierv1.TierBlocks{Tier: kvtierv1.Tier(t), Blocks: uint32(n)})
		}
	}
	return out
}

// findHoldings returns the reachable nodes that hold any of the blocks, the local one first.
func (l *Locator) findHoldings(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	claimsOnly bool,
) (out []*NodeBlocks) {
	held, tiers, err := l.Hierarchy.StoredParts(ns, hashes, paging.PartSet{})
	if err == nil && slices.ContainsFunc(held, func(p paging.PartSet) bool { return !p.IsEmpty() }) {
		out = append(out, &NodeBlocks{Node: l.Self(), Parts: held, Tiers: tiers})
	}
	switch {
	case l.Cluster.Node() == nil:
		return out
	case claimsOnly:
		return append(out, l.claimedHoldings(ns, hashes)...)
	}
	return append(out, l.VerifiedNodeBlocks(ctx, ns, hashes)...)
}

// claimedHoldings returns the claims of reachable peers, ordered by node ID.
func (l *Locator) claimedHoldings(ns paging.NamespaceID, hashes []paging.BlockHash) []*NodeBlocks {
	byNode := map[ids.NodeID]*NodeBlocks{}
	view := l.Cluster.Node().Members().View()
	l.Cluster.Node().Holders(ns, hashes, func(i int, holders []dirstate.Holder) {
		for _, h := range holders {
			if byNode[h.Node] == nil {
				if h.Node == l.NodeID || !l.Cluster.Node().Reachable(h.Node) {
					continue
				}
				info, _ := view.Find(h.Node)
				byNode[h.Node] = &NodeBlocks{Node: info, Parts: make([]paging.PartSet, len(hashes))}
			}
			byNode[h.Node].Parts[i] = h.Parts
		}
	})

	return slices.SortedFunc(maps.Values(byNode), func(a, b *NodeBlocks) int {
		return slices.Compare(a.Node.ID[:], b.Node.ID[:])
	})
}

// VerifiedNodeBlocks asks each peer that claims any of the blocks what it actually holds, and omits
// the peers that do not respond. This node must be a cluster member.
func (l *Locator) VerifiedNodeBlocks(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
) []*NodeBlocks {
	ctx, cancel := context.WithTimeout(ctx, l.QueryTimeout)
	defer cancel()

	holdings := l.claimedHoldings(ns, hashes)
	var wg sync.WaitGroup
	for _, h := range holdings {
		wg.Go(func() {
			if parts, tiers, err := l.Cluster.Node().QueryStoredParts(ctx, h.Node.ID, ns, hashes); err == nil {
				h.Parts = parts
				h.Tiers = tiers
			}
		})
	}
	wg.Wait()

	// Tiers is set only by a successful query, so this drops the peers that did not respond.
	return slices.DeleteFunc(holdings, func(h *NodeBlocks) bool { return h.Tiers == nil })
}

// QueryPeers calls query concurrently for every reachable peer, with QueryTimeout applied, and waits
// for all calls.
func (l *Locator) QueryPeers(
	ctx context.Context,
	query func(context.Context, ids.NodeID, kvtierv1.PeerServiceClient),
) {
	if l.Cluster.Node() == nil {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, l.QueryTimeout)
	defer cancel()

	var wg sync.WaitGroup
	for _, info := range l.Cluster.Node().Members().View().Nodes {
		if info.ID != l.NodeID && l.Cluster.Node().Reachable(info.ID) {
			wg.Go(func() { query(ctx, info.ID, l.Cluster.Node().Peer(info.ID)) })
		}
	}
	wg.Wait()
}
