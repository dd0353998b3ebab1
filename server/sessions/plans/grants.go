package plans

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
)

// This file hands a draining node's grants over. A copy is not enough for a granted block: a peer must admit the
// grant and have the block in its last tier, or the object store must hold it.

const (
	maxGrantBatchBytes = 1 << 30          // large, because each batch waits for its target's disks
	arrivalTimeout     = 30 * time.Second // per attempt, for engines to store the prompts that were granted last
)

// finishGrants places the grants as they are at the end of an attempt. It returns the blocks that are placed, the
// others, and a description for the operator.
func (e *evacuation) finishGrants(ctx context.Context) (placed []paging.BlockID, left []unreplicatedBlock, _ string) {
	isLoading := func() bool { return e.r.tier.Recovering() && len(e.r.tier.GrantEnds()) > 0 }
	blocks, absent := e.scanGrants()
	for start := time.Now(); len(absent) > 0 || isLoading(); blocks, absent = e.scanGrants() {
		if time.Since(start) >= arrivalTimeout || !sleep(ctx, time.Second) {
			break
		}
	}
	if isLoading() { // their number is unknown, but must fail the attempt
		return nil, append(blocks, unreplicatedBlock{}), "a disk that may hold granted blocks is still loading"
	}

	var notes []string
	left = e.placeGrants(ctx, blocks)
	e.awaitClaims(ctx, without(blocks, idsOf(left)))
	if len(left) > 0 && e.r.cfg.ObjectStore != nil {
		ctx, cancel := e.whileActive(ctx)
		defer cancel()
		kept, err := e.r.cfg.ObjectStore.SaveGrants(ctx, idsOf(left))
		left = without(left, kept)
		notes = append(notes, units.Count(len(kept), "granted block")+" went to the object store")
		if err != nil {
			notes = append(notes, "object store: "+err.Error())
		}
	}

	if len(left) > 0 {
		tenants, namespaces := map[string]bool{}, e.r.newReplicaFinder().namespaces
		for i := range left {
			if ns := namespaces[left[i].id.Namespace]; ns != nil {
				tenants[ns.Tenant] = true
			}
		}
		notes = append(notes, fmt.Sprintf("no other node accepts the grants of %s of tenant %s; "+
			"add a node, raise the tenant's quota, or wait until they end",
			units.Count(len(left), "block"), strings.Join(slices.Sorted(maps.Keys(tenants)), ", ")))
	}
	if len(absent) > 0 {
		notes = append(notes, "still waiting for an engine or a disk to deliver "+
			units.Count(len(absent), "granted block")+"; try again later")
	}
	return idsOf(without(blocks, idsOf(left))), append(left, absent...), strings.Join(notes, "; ")
}

// scanGrants returns the granted blocks that can be copied, hottest first, and the others.
func (e *evacuation) scanGrants() (blocks, absent []unreplicatedBlock) {
	granted, namespaces := e.r.tier.GrantedBlocks(), e.r.newReplicaFinder().namespaces
	for i := range granted {
		b := &granted[i]
		switch ns, parts := namespaces[b.ID.Namespace], b.Parts.Minus(b.Pageless); {
		case ns == nil:
		case parts.IsEmpty():
			absent = append(absent, newUnreplicatedBlock(ns, b, ns.Layout.AllParts()))
		default:
			blocks = append(blocks, newUnreplicatedBlock(ns, b, parts))
		}
	}
	sortHottestFirst(blocks)
	return blocks, absent
}

// placeGrants offers granted blocks to the peers, and returns those that none has taken. A repeated call copies
// nothing again, but confirms the grants and passes their renewals on.
func (e *evacuation) placeGrants(ctx context.Context, blocks []unreplicatedBlock) (left []unreplicatedBlock) {
	if len(blocks) == 0 {
		return nil
	}
	finder := e.r.newReplicaFinder()
	finder.dropUnresponsive(ctx)
	preferred, lessDurable := finder.peersByDurability()

	ctx, cancel := e.whileActive(ctx)
	defer cancel()
	isFull := map[refusal]bool{}
	for _, work := range makeBatches(finder, blocks, maxGrantBatchBytes, maxGrantBatchBytes) {
		if work.ns == nil {
			continue // purged meanwhile
		}

		work.blocks = e.offerGrants(ctx, preferred, work, isFull)
		work.blocks = e.offerGrants(ctx, lessDurable, work, isFull)
		left = append(left, work.blocks...)
	}
	return left
}

// offerGrants offers a batch to some peers, and returns the blocks that none has taken. It updates isFull.
func (e *evacuation) offerGrants(
	ctx context.Context,
	peers []ids.NodeID,
	work batch,
	isFull map[refusal]bool,
) []unreplicatedBlock {
	// Peers that have a copy come first, and then those that have received the least.
	for _, to := range peers {
		work.blocks = e.confirmGrants(ctx, to, work)
	}
	targets := slices.Clone(peers)
	slices.SortStableFunc(targets, func(a, b ids.NodeID) int { return cmp.Compare(e.sent[a], e.sent[b]) })

	for _, to := range targets {
		for target := (refusal{work.ns.ID(), to}); len(work.blocks) > 0 && !isFull[target] && !e.failingDisks[to]; {
			before := len(work.blocks)
			e.copyTo(ctx, to, work)
			work.blocks = e.confirmGrants(ctx, to, work)
			isFull[target] = len(work.blocks) == before
		}
	}
	return work.blocks
}

// confirmGrants passes the grants of a batch to a peer's copies, and waits until those are in its last tier. It
// returns the blocks that still need a place.
func (e *evacuation) confirmGrants(ctx context.Context, to ids.NodeID, work batch) []unreplicatedBlock {
	if len(work.blocks) == 0 || e.failingDisks[to] {
		return work.blocks
	}
	ns, hashes := work.ns.ID(), make([]paging.BlockHash, len(work.blocks))
	for i := range hashes {
		hashes[i] = work.blocks[i].id.Hash
	}

	grants, isLeft := e.r.tier.Grants(ns, hashes), map[paging.BlockHash]bool{}
	for _, refused := range e.r.cluster.CopySettings(ctx, to, ns, grants) {
		isLeft[refused.Hash] = true
	}
	var pending []cluster.Block
	for _, g := range grants {
		if !isLeft[g.Hash] {
			pending = append(pending, cluster.Block{Hash: g.Hash, Parts: work.parts})
		}
	}

	// The peer's copy of a hybrid model's block may lack parts that this one has.
	incomplete, pending := splitMissing(ctx, e.r.cluster.MissingParts, to, work.ns, pending)
	for deadline := time.Now().Add(flushTimeout); len(pending) > 0 && !e.failingDisks[to]; {
		var flushed []cluster.Block
		pending, flushed = splitMissing(ctx, e.r.cluster.UnflushedParts, to, work.ns, pending)
		if len(flushed) > 0 {
			deadline = time.Now().Add(flushTimeout)
		} else if !sleep(ctx, claimPollInterval) || time.Now().After(deadline) {
			e.failingDisks[to] = true
		}
	}

	for _, b := range slices.Concat(incomplete, pending) {
		isLeft[b.Hash] = true
	}
	return slices.DeleteFunc(work.blocks, func(b unreplicatedBlock) bool { return !isLeft[b.id.Hash] })
}

// splitMissing divides blocks by a peer's answer to a query. Without an answer, all are missing.
func splitMissing(
	ctx context.Context,
	query func(context.Context, ids.NodeID, *paging.Namespace, []cluster.Block, []paging.PartSet) error,
	peer ids.NodeID,
	ns *paging.Namespace,
	blocks []cluster.Block,
) (missing, held []cluster.Block) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	parts := make([]paging.PartSet, len(blocks))
	err := query(ctx, peer, ns, blocks, parts)
	for i, b := range blocks {
		if err == nil && parts[i].IsEmpty() {
			held = append(held, b)
		} else {
			missing = append(missing, b)
		}
	}
	return missing, held
}

func idsOf(blocks []unreplicatedBlock) []paging.BlockID {
	list := make([]paging.BlockID, len(blocks))
	for i := range blocks {
		list[i] = blocks[i].id
	}
	return list
}

// without returns a copy of blocks that lacks the excluded ones.
func without(blocks []unreplicatedBlock, excluded []paging.BlockID) []unreplicatedBlock {
	isExcluded := make(map[paging.BlockID]bool, len(excluded))
	for _, id := range excluded {
		isExcluded[id] = true
	}
	return slices.DeleteFunc(slices.Clone(blocks), func(b unreplicatedBlock) bool { return isExcluded[b.id] })
}
