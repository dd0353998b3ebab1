package cluster

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// MaxPushBlocks bounds the blocks of one Push; Lacks cuts what it is given.
const MaxPushBlocks = 8192

// Block is what this node has of a block that is to be elsewhere too.
type Block struct {
	Name     paging.BlockHash
	Parts    paging.PartSet
	Position uint32 // in its chain
}

// Lacks asks another node which parts of these blocks it lacks, and sets lacks[i] to
// them; it learns of the namespace by that. Errors: paging.ErrUnavailable, that of ctx,
// or why the node cannot hold such pages (paging.ErrBadLayout among them as
// paging.ErrInvalid).
func (n *Node) Lacks(ctx context.Context, node placement.NodeID, ns *paging.Namespace, blocks []Block, lacks []paging.PartSet) error {
	return n.lacks(ctx, node, ns, blocks, paging.TierNone, lacks)
}

// Unsaved is Lacks for blocks that are to outlive the process of the other node: what it
// has in memory only, though it has a disk, is lacking too. It writes that down at once.
func (n *Node) Unsaved(ctx context.Context, node placement.NodeID, ns *paging.Namespace, blocks []Block, lacks []paging.PartSet) error {
	return n.lacks(ctx, node, ns, blocks, paging.TierNVMe, lacks)
}

func (n *Node) lacks(ctx context.Context, node placement.NodeID, ns *paging.Namespace, blocks []Block, in paging.Tier, lacks []paging.PartSet) error {
	encoded := paging.EncodeNamespace(ns)
	for first := 0; first < len(blocks); first += MaxPushBlocks {
		step := blocks[first:min(first+MaxPushBlocks, len(blocks))]
		req := &kvtierv1.GetMissingPartsRequest{Namespace: encoded, Tier: kvtierv1.Tier(in)}
		for i := range step {
			req.BlockHashes = append(req.BlockHashes, step[i].Name[:]...)
			req.Parts = append(req.Parts, uint64(step[i].Parts))
		}
		resp, err := n.Peer(node).GetMissingParts(ctx, req)
		if err != nil {
			return fmt.Errorf("query missing blocks on node %s: %w", node.Short(), err)
		}
		if len(resp.GetParts()) != len(step) {
			return resultCountError(node, len(resp.GetParts()), len(step))
		}
		for i, parts := range resp.GetParts() {
			lacks[first+i] = paging.PartSet(parts) & step[i].Parts
		}
	}
	return nil
}

// Push has another node copy some parts of at most MaxPushBlocks blocks of this node to
// itself, into its RAM or onto its device, or with tier.NVMe into its RAM and from there at
// once to its disk, if it has one. It returns the bytes that arrived there by this call and
// were verified, and for each block why it is not there (tier.NoReason: it is). Blocks that have not all
// these parts are not asked for. It takes until ctx ends at most. Errors as of Lacks.
func (n *Node) Push(ctx context.Context, node placement.NodeID, ns *paging.Namespace, blocks []Block, parts paging.PartSet, wanted paging.Tier) (bytes int64, why []paging.Reason, err error) {
	q := &kvtierv1.PullBlocksRequest{Namespace: paging.EncodeNamespace(ns), Parts: uint64(parts), Tier: kvtierv1.Tier(wanted)}
	for i := range blocks {
		q.BlockHashes = append(q.BlockHashes, blocks[i].Name[:]...)
		q.Positions = append(q.Positions, blocks[i].Position)
	}
	a, err := n.Peer(node).PullBlocks(ctx, q)
	if err != nil {
		return 0, nil, fmt.Errorf("copy %d blocks to node %s: %w", len(blocks), node.Short(), err)
	}
	if len(a.GetReasons()) != len(blocks) {
		return 0, nil, resultCountError(node, len(a.GetReasons()), len(blocks))
	}
	why = make([]paging.Reason, len(blocks))
	for i, r := range a.GetReasons() {
		why[i] = paging.Reason(r)
	}
	return int64(a.GetBytes()), why, nil
}

// HeldBy asks a peer which parts of each block it holds, and the slowest tier that they are in.
func (n *Node) HeldBy(ctx context.Context, node placement.NodeID, ns paging.NamespaceID, hashes []paging.BlockHash) (parts []paging.PartSet, tiers []paging.Tier, err error) {
	for chunk := range slices.Chunk(hashes, MaxPushBlocks) {
		req := &kvtierv1.GetHeldBlocksRequest{NamespaceId: ns[:], BlockHashes: paging.PackHashes(chunk)}
		resp, err := n.Peer(node).GetHeldBlocks(ctx, req)
		if err != nil {
			return nil, nil, fmt.Errorf("query blocks on node %s: %w", node.Short(), err)
		}
		if len(resp.GetParts()) != len(chunk) || len(resp.GetTiers()) != len(chunk) {
			return nil, nil, resultCountError(node, len(resp.GetParts()), len(chunk))
		}
		for i := range chunk {
			parts = append(parts, paging.PartSet(resp.GetParts()[i]))
			tiers = append(tiers, paging.Tier(resp.GetTiers()[i]))
		}
	}
	return parts, tiers, nil
}

func resultCountError(node placement.NodeID, got, want int) error {
	return fmt.Errorf("node %s returned %d results for %d blocks: %w", node.Short(), got, want, paging.ErrIncompatible)
}

// expectations are holders that told of themselves what the directory may not know yet.
// Each lasts as long as a call of another node, of which there is a bounded number.
type expectations struct {
	mu      sync.RWMutex
	holders map[placement.BlockKey][]directory.Holder
}

// add has blocks expected at a holder until forget is called. alone says of each that no
// other call brings it: of several that do, as for sessions that share blocks, it comes once
// and counts for the first.
func (e *expectations) add(ns paging.NamespaceID, names []paging.BlockHash, h directory.Holder) (alone []bool, forget func()) {
	keys := make([]placement.BlockKey, len(names))
	alone = make([]bool, len(names))
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.holders == nil {
		e.holders = map[placement.BlockKey][]directory.Holder{}
	}
	for i := range names {
		keys[i] = ClaimKey(ns, names[i])
		alone[i] = !slices.ContainsFunc(e.holders[keys[i]], func(o directory.Holder) bool { return o.Parts.Contains(h.Parts) })
		e.holders[keys[i]] = append(e.holders[keys[i]], h)
	}
	return alone, func() {
		e.mu.Lock()
		defer e.mu.Unlock()
		for _, k := range keys {
			rest := e.holders[k]
			if i := slices.Index(rest, h); i >= 0 {
				rest = slices.Delete(slices.Clone(rest), i, i+1)
			}
			if len(rest) == 0 {
				delete(e.holders, k)
			} else {
				e.holders[k] = rest
			}
		}
	}
}

// with appends those who are expected to hold a block to those who claim it, first. It
// changes nothing of holders.
func (e *expectations) with(k placement.BlockKey, holders []directory.Holder) []directory.Holder {
	e.mu.RLock()
	defer e.mu.RUnlock()
	more := e.holders[k]
	if len(more) == 0 {
		return holders
	}
	out := slices.Clone(more)
	for _, h := range holders {
		if !slices.ContainsFunc(more, func(m directory.Holder) bool { return m.Node == h.Node && m.Parts.Contains(h.Parts) }) {
			out = append(out, h)
		}
	}
	return out
}
