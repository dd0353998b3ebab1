package objectstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"github.com/kvtier/kvtier/tier"
)

// This file uploads a node's granted blocks. It first asks the leader to hold their packs (holds.go), so that nothing
// is uploaded only to be evicted. A use repeats the request, but not the upload.

// A pack that would expire before its grant is replaced once it has 1/replaceDivisor of its maximum age.
const replaceDivisor = 4

// grantStates holds blocks by their tier.StoreState.
type grantStates [tier.StoreKept + 1][]paging.BlockID

// uploadGrants works off a tenant's new grants, for about one poll interval. It also checks one batch of the settled
// ones, because a pack may get lost, and room may appear.
func (s *Store) uploadGrants(ctx context.Context, tenant string) (hasMore bool) {
	h, u := s.node.Hierarchy, &s.uploader
	var blocks []paging.BlockID
	if !u.isStopping() {
		blocks = h.Uploads().TakeSettledGrants(tenant, takeBlocks)
	}

	var problem error
	var results []grantStates
	for start := time.Now(); ; blocks = nil {
		fresh := h.Uploads().TakeNewGrants(tenant, takeBlocks)
		if blocks = append(blocks, fresh...); len(blocks) == 0 || u.rounds.Acquire(ctx, 1) != nil {
			break
		}
		states, err := s.keepGranted(ctx, tenant, blocks)
		u.rounds.Release(1)

		results, problem = append(results, states), err
		if len(fresh) < takeBlocks || err != nil {
			break
		}
		if time.Since(start) >= s.cfg.PollInterval {
			hasMore = len(states[tier.StoreKept]) > 0
			break
		}
	}

	// Only now, or the loop would take the pending blocks again.
	for _, states := range results {
		for state, blocks := range states {
			h.Uploads().SetStoreState(blocks, tier.StoreState(state))
		}
	}
	if ctx.Err() == nil && u.setProblem("grants of "+tenant, problem) {
		s.cfg.Logger.Warn("the object store is failing", "url", s.cfg.URL, "error", problem)
	}
	return hasMore
}

func (s *Store) hasNewGrants(tenant string) bool {
	return slices.Contains(s.node.Hierarchy.Uploads().UploadBacklog().WithNewGrants, tenant)
}

// keepGranted makes one attempt to have granted blocks held and stored. owner is as for upload.
func (s *Store) keepGranted(ctx context.Context, owner string, blocks []paging.BlockID) (states grantStates, _ error) {
	set := s.withAncestors(blocks, s.isStored)
	drafts, _ := s.cutPacks(set, nil /* victims */)
	draftOf := map[paging.BlockID]*draft{}
	for _, d := range drafts {
		for _, id := range d.blocks() {
			draftOf[id] = d
		}
	}

	holds, anchorsOf := s.planHolds(set, draftOf)
	resp, err := s.askLeader(ctx, &kvtierv1.ReservePackRequest{Holds: encodeHolds(holds)})
	if err != nil || len(resp.GetHeld()) != len(holds) {
		return grantStates{tier.StoreUnknown: blocks}, fmt.Errorf("hold granted packs: %w", cmp.Or(err, errNotReady))
	}
	isHeld := map[ids.BlockKey]bool{}
	for i, h := range holds {
		isHeld[h.Anchor] = resp.GetHeld()[i]
	}
	isRefused := func(anchor ids.BlockKey) bool { return !isHeld[anchor] }

	isLastChance := owner == fairslots.Operator || s.uploader.isStopping()
	drafts = slices.DeleteFunc(drafts, func(d *draft) bool {
		d.isHeld = isHeld[d.anchor]
		return !d.isHeld || (d.canWait && !isLastChance)
	})

	// Packs that keep failing must not always be the ones that end the attempt.
	if s.uploader.problem() != nil {
		rand.Shuffle(len(drafts), func(i, j int) { drafts[i], drafts[j] = drafts[j], drafts[i] })
	}
	s.upload(ctx, owner, drafts, nil /* used */)

	for _, id := range blocks {
		state, d := tier.StoreKept, draftOf[id]
		switch {
		case len(anchorsOf[id]) == 0:
			state = tier.StoreUnknown
		case slices.ContainsFunc(anchorsOf[id], isRefused), d != nil && errors.Is(d.err, errTooLarge):
			state = tier.StoreRefused
		case d != nil && d.err != nil:
			state = tier.StorePending
			if !concernsOnePack(d.err) && !errors.Is(d.err, errUntried) {
				err = d.err
			}
		}
		states[state] = append(states[state], id)
	}
	return states, err
}

// planHolds returns the holds that the granted blocks of set need, parents first, and their anchors by block.
func (s *Store) planHolds(
	set blockSet,
	draftOf map[paging.BlockID]*draft,
) (holds []hold, anchorsOf map[paging.BlockID][]ids.BlockKey) {
	anchorsOf = map[paging.BlockID][]ids.BlockKey{}
	indexOf := map[ids.BlockKey]int{}
	for _, b := range set.sorted() {
		if b.GrantSeconds == 0 {
			continue
		}
		need := func(anchor ids.BlockKey, bytes int64) {
			if _, exists := indexOf[anchor]; !exists {
				indexOf[anchor], holds = len(holds), append(holds, hold{Anchor: anchor, Bytes: uint32(bytes)})
			}
			h := &holds[indexOf[anchor]]
			h.Until, h.Seconds = max(h.Until, b.GrantEnd), max(h.Seconds, b.GrantSeconds)
			anchorsOf[b.ID] = append(anchorsOf[b.ID], anchor)
		}

		ns, key := b.ID.Namespace, ids.KeyOfBlock(b.ID)
		s.index.eachCopy(ns, s.node.Hierarchy.Generation(ns), &key, func(p *pack, _ int) { need(p.anchor, p.bytes) })
		if d := draftOf[b.ID]; d != nil && !s.index.isExpired(&d.packID) {
			need(d.anchor, d.bytes)
		}
	}
	return holds, anchorsOf
}

// SaveGrants is Save for granted blocks. It returns those that the store keeps until their grants end.
func (s *Store) SaveGrants(ctx context.Context, blocks []paging.BlockID) (kept []paging.BlockID, _ error) {
	ctx, cancel := s.watchdog.guard(ctx)
	defer cancel()
	release, err := s.uploader.takeOver(ctx)
	if err != nil {
		return nil, context.Cause(ctx)
	}
	defer release()

	// The first attempt proves nothing: a pack may be evicted between its listing and its hold.
	for range saveAttempts {
		kept, err = nil, s.poll(ctx, true /* mustList */)
		if err != nil {
			break
		}
		for batch := range slices.Chunk(blocks, takeBlocks) {
			states, batchErr := s.keepGranted(ctx, fairslots.Operator, batch)
			if kept, err = append(kept, states[tier.StoreKept]...), batchErr; err != nil {
				break
			}
		}
	}
	return kept, cmp.Or(context.Cause(ctx), err)
}

// outlasts reports whether a pack of this age lives for as long as b's grant, or as any pack of b could.
func (a packAge) outlasts(b *tier.BlockState, l tenantLimits) bool {
	if a.maxSeconds == 0 || b.GrantSeconds == 0 || a.lastUsed >= b.LastUsed {
		return true
	}
	return a.lastUsed+min(a.maxSeconds, l.MaxAgeSeconds) >= b.GrantEnd
}

// isYoung reports whether a pack need not be replaced yet.
func (p *pack) isYoung(l tenantLimits) bool {
	return time.Since(p.lastUse) < time.Duration(min(p.age.maxSeconds, l.MaxAgeSeconds))*time.Second/replaceDivisor
}
