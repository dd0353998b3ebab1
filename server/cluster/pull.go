package cluster

import (
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

const (
	// pullRAMDivisor limits the pages that one pull pins to 1/pullRAMDivisor of RAM, leaving room
	// for local engines. Four migrations with two calls each pin at most half.
	pullRAMDivisor = 16
	// spaceTimeout is how long a pull waits for space without progress. Space appears as earlier
	// pages are flushed to disk.
	spaceTimeout       = 2 * time.Second
	spaceRetryInterval = 20 * time.Millisecond
)

// pull is the target's side of ReplicateTo.
type pull struct {
	h         *tier.Hierarchy
	namespace paging.NamespaceID
	hashes    []paging.BlockHash
	positions []uint32
	parts     paging.PartSet
	target    paging.Tier
	placement tier.Placement
	reasons   []byte // a paging.Reason per block
}

// run fetches the blocks in chunks that fit this node's RAM. Once a chunk runs out of space, the
// remaining blocks fail with the same reason.
func (p *pull) run(ctx context.Context, size func(i int) int64) error {
	limit := p.h.RAMBytes() / pullRAMDivisor
	var chunk []int
	var bytes int64
	full := paging.ReasonNone
	for i := range p.hashes {
		if len(chunk) > 0 && bytes+size(i) > limit {
			var err error
			if full, err = p.fetchChunk(ctx, chunk); err != nil {
				return err
			}
			chunk = chunk[:0]
			bytes = 0
		}

		if full != paging.ReasonNone {
			p.reasons[i] = byte(full)
			continue
		}
		chunk = append(chunk, i)
		bytes += size(i)
	}

	if len(chunk) == 0 {
		return nil
	}
	_, err := p.fetchChunk(ctx, chunk)
	return err
}

// fetchChunk fetches the given blocks, retrying as long as space keeps appearing. If it gives up,
// full is the reason.
func (p *pull) fetchChunk(ctx context.Context, rows []int) (full paging.Reason, err error) {
	var refused []int
	deadline := time.Now().Add(spaceTimeout)
	for {
		refused, full, err = p.tryFetch(ctx, rows)
		switch {
		case err != nil:
			return full, err
		case len(refused) == 0:
			return paging.ReasonNone, nil
		case len(refused) < len(rows):
			deadline = time.Now().Add(spaceTimeout)
		case time.Now().After(deadline):
			return full, nil
		}

		rows = refused
		timer := time.NewTimer(spaceRetryInterval)
		select {
		case <-timer.C:
		case <-ctx.Done():
			timer.Stop()
			return full, nil // report the partial result
		}
	}
}

// tryFetch makes one attempt and returns the blocks that did not fit.
func (p *pull) tryFetch(ctx context.Context, rows []int) (refused []int, full paging.Reason, err error) {
	hashes := make([]paging.BlockHash, len(rows))
	positions := make([]uint32, len(rows))
	for k, i := range rows {
		hashes[k], positions[k] = p.hashes[i], p.positions[i]
		p.reasons[i] = byte(paging.ReasonNone)
	}

	req := tier.FetchRequest{
		Namespace: p.namespace,
		Hashes:    hashes,
		Mode:      tier.ModeSet,
		Positions: positions,
		Migration: true,
		NUMANodes: p.placement.NUMANodes,
	}
	fetch := func(target paging.Tier, to tier.DeviceParts) (*tier.PinnedPages, error) {
		req.Target, req.Device, req.Parts = target, to.Device, to.Parts
		return p.h.Fetch(ctx, req)
	}

	if p.target == paging.TierHBM && len(p.placement.Devices) == 0 {
		return nil, 0, fmt.Errorf("the target has no HBM tier for these pages: %w", paging.ErrInvalid)
	}
	inRAM, err := fetch(paging.TierRAM, tier.DeviceParts{Parts: p.parts})
	if err != nil {
		return nil, 0, err
	}
	defer inRAM.Release()

	for _, miss := range inRAM.Misses {
		for k := miss.Block; k < miss.Block+miss.Count; k++ {
			p.reasons[rows[k]] = byte(miss.Reason)
			if miss.Reason == paging.ReasonNoSpace || miss.Reason == paging.ReasonOverQuota {
				refused = append(refused, rows[k])
				full = miss.Reason
			}
		}
	}
	if p.target != paging.TierHBM {
		return refused, full, nil
	}

	// The blocks have arrived either way, so a full or failed device does not fail the pull.
	for _, device := range p.placement.Devices {
		promoted, err := fetch(paging.TierHBM, device)
		if err != nil {
			return nil, 0, err
		}
		promoted.Release()
	}
	return refused, full, nil
}

// PlacementFunc returns where parts of a namespace are needed on this node.
type PlacementFunc func(ns *paging.Namespace, parts paging.PartSet) tier.Placement

// SetPlacement sets how incoming blocks are assigned to devices. Until then, they cannot target HBM.
func (n *Node) SetPlacement(place PlacementFunc) { n.placement.Store(&place) }
