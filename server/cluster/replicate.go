package cluster

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// This file has the calls around a copy between nodes. The source asks which parts the target lacks
// (MissingParts) and then makes the target fetch them (copy.go). The target's side is called a pull; see pull.go.

// MaxCallBlocks is the most blocks in one call to a peer. The methods of Node split larger inputs themselves.
const MaxCallBlocks = 8192

// Block describes some parts of a block to copy.
type Block struct {
	Namespace *paging.Namespace // only Copy needs it
	Hash      paging.BlockHash
	Parts     paging.PartSet
	Position  uint32 // in its chain
}

// MissingParts sets missing[i] to the parts of blocks[i] that a peer does not hold. It also
// registers the namespace there, and returns paging.ErrRefused if the peer refuses it.
func (n *Node) MissingParts(
	ctx context.Context,
	node ids.NodeID,
	ns *paging.Namespace,
	blocks []Block,
	missing []paging.PartSet,
) error {
	return n.queryMissing(ctx, node, ns, blocks, paging.TierNone, missing)
}

// UnflushedParts is like MissingParts, but on a peer with a disk it also reports parts that are
// only in memory. The peer starts flushing them.
func (n *Node) UnflushedParts(
	ctx context.Context,
	node ids.NodeID,
	ns *paging.Namespace,
	blocks []Block,
	missing []paging.PartSet,
) error {
	return n.queryMissing(ctx, node, ns, blocks, paging.TierNVMe, missing)
}

// queryMissing implements MissingParts and UnflushedParts.
func (n *Node) queryMissing(
	ctx context.Context,
	node ids.NodeID,
	ns *paging.Namespace,
	blocks []Block,
	requiredTier paging.Tier,
	missing []paging.PartSet,
) error {
	encoded := paging.EncodeNamespace(ns)
	for first := 0; first < len(blocks); first += MaxCallBlocks {
		chunk := blocks[first:min(first+MaxCallBlocks, len(blocks))]
		req := &kvtierv1.GetMissingPartsRequest{Namespace: encoded, Tier: kvtierv1.Tier(requiredTier)}
		offered := make([]paging.PartSet, len(chunk))
		for i := range chunk {
			req.BlockHashes = append(req.BlockHashes, chunk[i].Hash[:]...)
			offered[i] = chunk[i].Parts
		}
		req.Parts = paging.EncodePartSets(offered)

		resp, err := n.Peer(node).GetMissingParts(ctx, req)
		if err != nil {
			return fmt.Errorf("query missing blocks on node %s: %w", node.Short(), err)
		}
		sets, err := paging.DecodePartSets(resp.GetParts(), len(chunk))
		if err != nil {
			return resultCountError(node, len(resp.GetParts()), len(chunk))
		}

		// Ignore any parts in the response that were not offered.
		for i, parts := range sets {
			missing[first+i] = parts.Intersect(chunk[i].Parts)
		}
	}
	return nil
}

// PullFrom fetches consecutive blocks, starting at chain position first, from a peer into RAM, as
// for a migration. The directory need not list them yet. It returns a reason per block; see CopyOptions.OnBatch.
func (n *Node) PullFrom(
	ctx context.Context,
	source ids.NodeID,
	ns *paging.Namespace,
	first uint32,
	hashes []paging.BlockHash,
) (reasons []paging.Reason, err error) {
	parts := slices.Repeat([]paging.PartSet{ns.Layout.AllParts()}, len(hashes))

	// Most blocks have no window pages or states. Asking for those would evict blocks here to make room for
	// pages that never arrive.
	if trailing := ns.Layout.TrailingParts(); !trailing.IsEmpty() {
		held, _, err := n.QueryStoredParts(ctx, source, ns.ID(), hashes)
		if err != nil {
			return nil, err
		}
		for i := range parts {
			lacking := ns.Layout.PagesAt(int(first)+i, trailing).Minus(held[i])
			parts[i] = parts[i].Minus(lacking)
		}
	}

	// A pull has one set of parts. Group the blocks by theirs, in the order of first appearance.
	var sets []paging.PartSet
	rowsOf := map[paging.PartSet][]int{}
	for i, set := range parts {
		if rowsOf[set] == nil {
			sets = append(sets, set)
		}
		rowsOf[set] = append(rowsOf[set], i)
	}

	reasons = make([]paging.Reason, len(hashes))
	for _, set := range sets {
		for rows := range slices.Chunk(rowsOf[set], MaxCallBlocks) {
			req := &kvtierv1.PullBlocksRequest{
				Namespace: paging.EncodeNamespace(ns),
				Parts:     set.Words(),
				Tier:      kvtierv1.Tier_TIER_RAM,
			}
			for _, i := range rows {
				req.BlockHashes = append(req.BlockHashes, hashes[i][:]...)
				req.Positions = append(req.Positions, first+uint32(i))
			}

			resp, err := peerService{node: n}.pullBlocks(ctx, source, req, nil)
			if err != nil {
				return nil, err
			}
			for k, r := range resp.GetReasons() {
				reasons[rows[k]] = paging.Reason(r)
			}
		}
	}
	return reasons, nil
}

// QueryStoredParts asks a peer which parts of each block it holds, and the slowest tier that they
// are in.
func (n *Node) QueryStoredParts(
	ctx context.Context,
	node ids.NodeID,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
) (parts []paging.PartSet, tiers []paging.Tier, err error) {
	for chunk := range slices.Chunk(hashes, MaxCallBlocks) {
		req := &kvtierv1.GetHeldBlocksRequest{NamespaceId: ns[:], BlockHashes: paging.PackHashes(chunk)}
		resp, err := n.Peer(node).GetHeldBlocks(ctx, req)
		if err != nil {
			return nil, nil, fmt.Errorf("query blocks on node %s: %w", node.Short(), err)
		}
		sets, err := paging.DecodePartSets(resp.GetParts(), len(chunk))
		if err != nil || len(resp.GetTiers()) != len(chunk) {
			return nil, nil, resultCountError(node, len(resp.GetParts()), len(chunk))
		}

		for i := range chunk {
			parts = append(parts, sets[i])
			tiers = append(tiers, paging.Tier(resp.GetTiers()[i]))
		}
	}
	return parts, tiers, nil
}

// resultCountError reports a peer response with the wrong number of results.
func resultCountError(node ids.NodeID, got, want int) error {
	return fmt.Errorf("node %s returned %d results for %d blocks: %w", node.Short(), got, want, paging.ErrIncompatible)
}

// pullSources records the sources of running pulls as block holders, because the local directory
// replica may not list their blocks yet.
type pullSources struct {
	mu      sync.RWMutex
	holders map[ids.BlockKey][]dirstate.Holder
}

// add registers holder for the blocks until remove is called. first[i] reports that no other
// running pull covers block i, so that a block shared by concurrent migrations is counted once.
func (s *pullSources) add(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	holder dirstate.Holder,
) (first []bool, remove func()) {
	keys := make([]ids.BlockKey, len(hashes))
	first = make([]bool, len(hashes))
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.holders == nil {
		s.holders = map[ids.BlockKey][]dirstate.Holder{}
	}

	for i := range hashes {
		keys[i] = ClaimKey(ns, hashes[i])
		first[i] = !slices.ContainsFunc(s.holders[keys[i]],
			func(o dirstate.Holder) bool { return o.Parts.Contains(holder.Parts) })
		s.holders[keys[i]] = append(s.holders[keys[i]], holder)
	}

	// Concurrent pulls may have added equal entries, so each removes only one.
	return first, func() {
		s.mu.Lock()
		defer s.mu.Unlock()

		for _, k := range keys {
			remaining := s.holders[k]
			if i := slices.Index(remaining, holder); i >= 0 {
				remaining = slices.Delete(slices.Clone(remaining), i, i+1)
			}
			if len(remaining) == 0 {
				delete(s.holders, k)
			} else {
				s.holders[k] = remaining
			}
		}
	}
}

// prepend returns a block's pull sources followed by holders, which it does not modify.
func (s *pullSources) prepend(k ids.BlockKey, holders []dirstate.Holder) []dirstate.Holder {
	s.mu.RLock()
	defer s.mu.RUnlock()

	sources := s.holders[k]
	if len(sources) == 0 {
		return holders
	}

	// Pull sources come first. A holder that one of them already covers is left out.
	out := slices.Clone(sources)
	for _, h := range holders {
		if !slices.ContainsFunc(sources,
			func(m dirstate.Holder) bool { return m.Node == h.Node && m.Parts.Contains(h.Parts) }) {
			out = append(out, h)
		}
	}
	return out
}

// has reports whether a block is being pulled from a node.
func (s *pullSources) has(k ids.BlockKey, node ids.NodeID) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return slices.ContainsFunc(s.holders[k], func(h dirstate.Holder) bool { return h.Node == node })
}
