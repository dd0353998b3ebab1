package tier

import (
	"context"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy"
)

// This file keeps an ordinary save from duplicating a peer's blocks. An engine saves a prefix that it has found in its
// own cache, since it cannot know who has stored it.
//
// A claim in the directory is only a hint, so the node offers the blocks to their holder, as it would later do with the
// duplicates. The holder confirms them and counts the save as a use. The node then remembers them as borrowed, so that a
// later session or priority reads them; see refetch.go.

// maxIdle is an idle time that the holder of an offered block does not take for a recent use.
const maxIdle = 30 * 24 * time.Hour

// maxUseReports limits the calls of reportUse that one tenant has under way.
const maxUseReports = 16

// isOrdinary reports whether a peer's copy is enough for a write.
func (req *ReserveRequest) isOrdinary() bool { return !req.Local && !req.Durable && !req.Handover }

// reportUse tells the holders of a prompt's blocks, in the background, that an engine here has found them in its own
// cache. Otherwise they would evict a prefix that is in use, and that this node has not saved.
func (h *Hierarchy) reportUse(ns paging.NamespaceID, hashes []paging.BlockHash) {
	h.mu.Lock()
	defer h.mu.Unlock()

	n, err := h.namespaceLocked(ns)
	if err != nil || n.tenant.borrows.IsUnused() || n.tenant.useReports.Load() >= maxUseReports {
		return
	}
	req := &ReserveRequest{Namespace: ns, Hashes: slices.Clone(hashes)}
	n.tenant.useReports.Add(1)
	h.lifecycle.workers.Go(func() {
		defer n.tenant.useReports.Add(-1)
		h.askPeersToKeep(h.lifecycle.requestCtx, req)
	})
}

// askPeersToKeep returns the blocks of a save that peers have promised to keep. It takes at most half of ctx's time.
func (h *Hierarchy) askPeersToKeep(ctx context.Context, req *ReserveRequest) map[paging.BlockHash]bool {
	if h.cfg.Peers == nil || !req.isOrdinary() || len(req.Hashes) > paging.MaxCallBlocks {
		return nil
	}
	claimed := make([]paging.PartSet, len(req.Hashes))
	h.cfg.Peers.Locate(req.Namespace, req.Hashes, claimed)
	if !slices.ContainsFunc(claimed, func(parts paging.PartSet) bool { return !parts.IsEmpty() }) {
		return nil
	}

	ctx, cancel := context.WithDeadline(ctx, writebackDeadline(ctx, time.Now()))
	defer cancel()
	kept := map[paging.BlockHash]bool{}
	for _, o := range h.offersOfSave(req, claimed) {
		for _, hash := range h.cfg.Peers.AskToKeep(ctx, o) {
			kept[hash] = true
		}
	}
	return kept
}

// offersOfSave returns the blocks of a save that may be left to the peers that claim them, grouped by their parts.
func (h *Hierarchy) offersOfSave(req *ReserveRequest, claimed []paging.PartSet) map[paging.PartSet]Offer {
	h.mu.Lock()
	defer h.mu.Unlock()

	// An offer does not restart a maximum age, so the holder would let the blocks expire early. Nor does it say
	// where the prompt ends, so the holder might evict the sliding-window pages or recurrent states that a hit needs.
	n, err := h.namespaceLocked(req.Namespace)
	if err != nil || n.tenant.quota.MaxAge > 0 || !n.windowedParts.IsEmpty() || req.FirstBlock < 0 {
		return nil
	}

	// Every TP rank saves the same blocks, and the holder should count one use.
	var idle time.Duration
	if !n.partsOrAll(req.Parts).Has(0) {
		idle = maxIdle
	}

	offers := map[paging.PartSet]Offer{}
	for i := range req.Hashes {
		h.mu.maybeYield(2 * lookupCost)
		hash, parts := &req.Hashes[i], n.pagesAt(req.FirstBlock+i, n.allParts)
		if parts.IsEmpty() || !claimed[i].Contains(parts) || isPartialHash(hash) {
			continue
		}
		if read, _ := n.tenant.borrows.Find(policyKey(n, hash)); read.IsWanted || h.catalog.index.find(n, hash) != nil {
			continue
		}
		o := Offer{Namespace: n.spec, Generation: n.generation, Parts: parts, Blocks: offers[parts].Blocks}
		o.Blocks = append(o.Blocks, OfferedBlock{Hash: *hash, Idle: idle})
		offers[parts] = o
	}
	return offers
}

// leaveToPeerLocked records that row i is not stored because a peer keeps it. It reports whether the block is saved so
// often that the node should have its own copy.
func (res *Reservation) leaveToPeerLocked(i int, hash *paging.BlockHash, now time.Time) (isPopular bool) {
	h, n := res.h, res.ns
	key, history := policyKey(n, hash), &n.tenant.borrows
	use := hit{now: uint32(now.Unix()), otherRank: !res.parts.Has(0)}
	if !isNewRequest(history, key, use) {
		return false
	}

	h.metrics.SkippedBlocks++
	h.borrowVersion.Add(1)
	save := policy.Borrow{
		Length: int32(res.first + len(res.rows)), Second: use.now,
		Position: uint32(res.first + i), OtherRank: use.otherRank,
	}
	if isPopular = history.Add(key, save, n.blockSlotBytes, h.catalog.ram.shares[n.tenant.num].limit); isPopular {
		h.catalog.metrics.Adoptions[adoptRepeat]++
	}
	return isPopular
}

// distrustPeersLocked makes the next save store the blocks that peers claim, from the first row that has failed to load.
// The engine computes them now, and would otherwise have to do so for every request.
func (f *fetch) distrustPeersLocked() {
	if f.peerParts == nil || f.req.Migration {
		return
	}

	hasFailed, ramBytes := false, f.h.catalog.ram.shares[f.ns.tenant.num].limit
	for i := range f.rows {
		hasFailed = hasFailed || f.rows[i].reason != paging.ReasonNone
		if hasFailed && !f.rows[i].ready && f.isOnPeer(i) {
			f.maybeYieldLocked()
			failed := policy.Borrow{Second: f.now, Position: uint32(f.position(i)), IsWanted: true}
			f.ns.tenant.borrows.Add(policyKey(f.ns, &f.req.Hashes[i]), failed, f.ns.blockSlotBytes, ramBytes)
		}
	}
}
