package cluster

import (
	"context"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// Bounds of how a node takes in what another one pushes to it.
const (
	// pullShare is which part of RAM, one in so many, the pages of one call hold at a time:
	// a node with little takes them in small steps, and its engines find room meanwhile. The
	// eight calls of four moves at a time hold half of it.
	pullShare = 16
	// roomWithin is how long room is waited for that nothing is gained in: what was taken
	// in before leaves RAM once the disk has it.
	roomWithin = 2 * time.Second
	roomEvery  = 20 * time.Millisecond
)

// pull is blocks that this node copies to itself.
type pull struct {
	h      *tier.Hierarchy
	id     paging.NamespaceID
	names  []paging.BlockHash
	at     []uint32 // positions
	parts  paging.PartSet
	wanted paging.Tier
	why    []byte // for each block, why it is not here
}

// all brings all blocks, as many at a time as this node has room for, whatever the asker
// has put into one call, until one step finds no room at all.
func (p *pull) all(ctx context.Context, size func(i int) int64) error {
	most := p.h.RAMBytes() / pullShare
	var step []int
	var bytes int64
	full := paging.ReasonNone
	for i := range p.names {
		if len(step) > 0 && bytes+size(i) > most {
			var err error
			if full, err = p.bring(ctx, step); err != nil {
				return err
			}
			step, bytes = step[:0], 0
		}
		if full != paging.ReasonNone {
			p.why[i] = byte(full)
			continue
		}
		step, bytes = append(step, i), bytes+size(i)
	}
	if len(step) == 0 {
		return nil
	}
	_, err := p.bring(ctx, step)
	return err
}

// bring brings some blocks, and waits for room as long as there comes some. full is why
// there is none.
func (p *pull) bring(ctx context.Context, rows []int) (full paging.Reason, err error) {
	var refused []int
	until := time.Now().Add(roomWithin)
	for {
		refused, full, err = p.fetch(ctx, rows)
		switch {
		case err != nil:
			return full, err
		case len(refused) == 0:
			return paging.ReasonNone, nil
		case len(refused) < len(rows):
			until = time.Now().Add(roomWithin)
		case time.Now().After(until):
			return full, nil
		}
		rows = refused
		timer := time.NewTimer(roomEvery)
		select {
		case <-timer.C:
		case <-ctx.Done():
			timer.Stop()
			return full, nil // what is here is told
		}
	}
}

// fetch brings what fits of some blocks, and returns those for which there is no room, and
// why not.
func (p *pull) fetch(ctx context.Context, rows []int) (refused []int, full paging.Reason, err error) {
	names, at := make([]paging.BlockHash, len(rows)), make([]uint32, len(rows))
	for k, i := range rows {
		names[k], at[k] = p.names[i], p.at[i]
		p.why[i] = byte(paging.ReasonNone)
	}
	hold, err := p.h.Fetch(ctx, tier.FetchRequest{Namespace: p.id, Hashes: names, Parts: p.parts, Mode: tier.ModeSet, Target: p.wanted, Positions: at, Migration: true})
	if err != nil {
		return nil, 0, err
	}
	defer hold.Release()
	for _, s := range hold.Misses {
		for k := s.Block; k < s.Block+s.Count; k++ {
			p.why[rows[k]] = byte(s.Reason)
			if s.Reason == paging.ReasonNoSpace || s.Reason == paging.ReasonOverQuota {
				refused, full = append(refused, rows[k]), s.Reason
			}
		}
	}
	return refused, full, nil
}
