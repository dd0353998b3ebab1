package drainrebalance

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/internal/fairslots"
)

// This file hands a draining node's grants over. A copy is not enough for a granted block: a peer must admit the
// grant and have the block in its last tier, or the object store must hold it.

const (
	maxGrantBatchBytes = 1 << 30          // large, because each batch waits for its target's disks
	arrivalTimeout     = 30 * time.Second // per attempt, for engines to store the prompts that were granted last
	maxGrantRetries    = 5                // a second apart, at the end of an attempt
)

// finishGrants places the grants as they are at the end of an attempt. It returns the blocks that are placed, the
// others, and a description for the operator.
func (e *evacuation) finishGrants(ctx context.Context) (placed []paging.BlockID, left []unreplicatedBlock, _ string) {
	blocks, absent := e.scanGrants()
	for start := time.Now(); len(absent) > 0; blocks, absent = e.scanGrants() {
		e.reportGrants(len(absent), "an engine or a disk has not delivered all granted blocks")
		if time.Since(start) >= arrivalTimeout || !sleep(ctx, time.Second) {
			break
		}
	}

	// A busy node gets here at its deadline, so no further attempt would follow a brief refusal. For example, a peer
	// takes no copy of a block that is in the last second of its maximum age.
	left, storeNote := e.placeGrants(ctx, blocks)
	for retries := 0; len(left) > 0 && retries < maxGrantRetries && sleep(ctx, time.Second); retries++ {
		left, storeNote = e.placeGrants(ctx, left)
	}

	var notes []string
	if len(left) > 0 {
		tenants, namespaces := map[string]bool{}, e.r.newReplicaFinder().namespaces
		for i := range left {
			if ns := namespaces[left[i].id.Namespace]; ns != nil {
				tenants[ns.Tenant] = true
			}
		}
		notes = append(notes, fmt.Sprintf("no other node accepts the grants of %s of tenant %s; "+
			"add a node, raise the tenant's quota, give it the same max-age and ram-only everywhere, "+
			"or wait until they end",
			units.Count(len(left), "block"), strings.Join(slices.Sorted(maps.Keys(tenants)), ", ")))
	}
	if len(absent) > 0 {
		notes = append(notes, "still waiting for an engine or a disk to deliver "+
			units.Count(len(absent), "granted block")+"; try again later")
	}
	return idsOf(without(blocks, idsOf(left))), append(left, absent...), joinNotes(append(notes, storeNote)...)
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

// unmoved returns those of blocks that neither a peer nor the object store has ever taken.
func (e *evacuation) unmoved(blocks []unreplicatedBlock) []unreplicatedBlock {
	return slices.DeleteFunc(slices.Clone(blocks), func(b unreplicatedBlock) bool {
		return e.backlog.hasMoved(b.id) || e.backlog.outcomeOf(b.id).inStore
	})
}

// reportGrants publishes how many granted blocks have not moved, so that a drain that fails at its deadline says so.
func (e *evacuation) reportGrants(blocks int, reason string) {
	e.updateProgress(func(p *kvtierv1.EvacuateResponse) { p.RemainingBlocks, p.Reason = uint64(blocks), reason })
}

// placeGrants hands granted blocks to the peers, or else to the object store. It returns those that nothing has taken,
// and what the store did. A repeated call copies nothing again, but confirms the grants and passes their renewals on.
func (e *evacuation) placeGrants(ctx context.Context, blocks []unreplicatedBlock) (left []unreplicatedBlock, _ string) {
	e.reportGrants(len(e.unmoved(blocks)), "grants were still moving")
	defer func() {
		e.reportGrants(len(e.unmoved(left)),
			"no other node has accepted the grants; check the tenants' quotas, kvtier nodes and kvtier tiers")
	}()
	if len(blocks) == 0 {
		return nil, ""
	}

	finder := e.r.newReplicaFinder()
	finder.dropUnresponsive(ctx)
	e.retryUnreachable()
	isFull := map[refusal]bool{}
	for _, work := range makeBatches(finder, blocks, maxGrantBatchBytes) {
		targets := e.chooseTargets(finder, work.blocks)
		for _, isDurable := range []bool{true, false} {
			isOther := func(t *target) bool { return finder.isDurable(t.id) != isDurable }
			work.blocks = e.offerGrants(ctx, slices.DeleteFunc(slices.Clone(targets), isOther), work, isFull)
		}
		left = append(left, work.blocks...)
	}
	if len(left) == 0 || e.r.cfg.ObjectStore == nil {
		return left, ""
	}

	kept, err := e.r.cfg.ObjectStore.SaveGrants(ctx, idsOf(left))
	for _, id := range kept {
		e.backlog.update(id, func(o *outcome) { *o = outcome{inStore: true} })
	}
	note := units.Count(len(kept), "granted block") + " went to the object store"
	if err != nil {
		note += "; object store: " + err.Error()
	}
	return without(left, kept), note
}

// refusal is a namespace whose grants a peer does not take.
type refusal struct {
	ns *paging.Namespace
	to *target
}

// offerGrants offers a batch to some peers, and returns the blocks that none has taken. It updates isFull.
func (e *evacuation) offerGrants(
	ctx context.Context,
	targets []*target,
	work batch,
	isFull map[refusal]bool,
) []unreplicatedBlock {
	// Peers that have a copy come first, in a fixed order, so that a repeated call does not give a second one the grant.
	byID := func(a, b *target) int { return slices.Compare(a.id[:], b.id[:]) }
	for _, to := range slices.SortedFunc(slices.Values(targets), byID) {
		work.blocks = e.confirmGrants(ctx, to, work)
	}

	for _, to := range targets {
		for key := (refusal{work.ns, to}); len(work.blocks) > 0 && !isFull[key] && e.faultOf(to) == 0; {
			before := len(work.blocks)

			// The confirmation shows what has arrived, whatever the error.
			_ = e.r.cluster.Copy(ctx, toClusterBlocks(work.ns, work.blocks), cluster.CopyOptions{
				To:      to.id,
				Purpose: kvtierv1.CopyPurpose_COPY_PURPOSE_DRAIN,
				Tier:    paging.TierNVMe,
				Owner:   fairslots.Operator,
				OnBatch: func(_ int, bytes int64, reasons []paging.Reason) error {
					e.countCopied(uint64(bytes))
					if slices.Contains(reasons, paging.ReasonNoSpace) {
						return paging.ErrNoSpace
					}
					return nil
				},
			})
			work.blocks = e.confirmGrants(ctx, to, work)
			isFull[key] = len(work.blocks) == before
		}
	}
	return work.blocks
}

// confirmGrants passes the grants of a batch to a peer's copies, and waits until those are in its last tier. It
// returns the blocks that still need a place.
func (e *evacuation) confirmGrants(ctx context.Context, to *target, work batch) []unreplicatedBlock {
	if len(work.blocks) == 0 || e.faultOf(to) != 0 {
		return work.blocks
	}

	// A block whose grant has ended meanwhile needs no place.
	ns := work.ns.ID()
	grants, isRefused := e.r.tier.Grants(ns, hashesOf(work.blocks)), map[paging.BlockHash]bool{}
	for _, g := range grants {
		isRefused[g.Hash] = false
	}
	for _, g := range e.r.cluster.CopySettings(ctx, to.id, ns, grants) {
		isRefused[g.Hash] = true
	}
	var accepted, left []unreplicatedBlock
	for _, b := range work.blocks {
		if refused, isGranted := isRefused[b.id.Hash]; refused {
			left = append(left, b)
		} else if isGranted {
			accepted = append(accepted, b)
		}
	}

	unflushed := e.awaitFlush(ctx, to, work.ns, accepted)
	for _, b := range without(accepted, idsOf(unflushed)) {
		e.backlog.markMoved(b.id, &to.id)
	}
	return append(unflushed, left...)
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
