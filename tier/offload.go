package tier

import (
	"context"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Tiers evict independently, so HBM may hold the only copy of a page. This file offloads such pages
// to RAM.

// onlyOnDeviceLocked returns the parts of a block that exist only in HBM.
func (h *Hierarchy) onlyOnDeviceLocked(id blockID, b *block) paging.PartSet {
	return h.devicePartsLocked(id, b).Minus(b.ram.Union(b.disk))
}

// offloadToRAMLocked starts copying a block's HBM-only parts to RAM and returns the loads, which
// cannot be cancelled. It returns false if RAM has no space.
func (h *Hierarchy) offloadToRAMLocked(id blockID, b *block) (loads []*load, ok bool) {
	parts := h.onlyOnDeviceLocked(id, b)
	if parts.IsEmpty() {
		return nil, true
	}
	if missing := h.notLoadingLocked(id, parts); !missing.IsEmpty() {
		if _, r := h.startLoadLocked(id, b, missing, paging.PartSet{}, nil); r != paging.ReasonNone {
			return nil, false
		}
	}
	h.keepLoadsLocked(id)
	return h.mu.inflight[id].loads, true
}

// demoteDeviceLocked removes a block from HBM once it is unpinned, offloading HBM-only parts first.
func (h *Hierarchy) demoteDeviceLocked(id blockID, b *block) paging.ItemOutcome {
	if !b.flags.has(onDevice) {
		return paging.ItemAccepted
	}

	loads, ok := h.offloadToRAMLocked(id, b)
	if !ok {
		return paging.ItemRejected
	}
	if d := h.mu.device.copies[id]; d.pins > 0 || len(loads) > 0 {
		d.evictPending = true
		return paging.ItemDeferred
	}
	h.evictDeviceLocked(id, b, false)
	return paging.ItemAccepted
}

// flushHBM offloads HBM-only blocks, hottest first, so that Close can flush them to disk. It uses
// at most a quarter of ctx's remaining time, leaving the rest for write-back. Blocks that do not
// fit in RAM are skipped.
func (h *Hierarchy) flushHBM(ctx context.Context) {
	if h.cfg.Durable == nil {
		return // without a disk, nothing survives shutdown
	}
	if end, bounded := ctx.Deadline(); bounded {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)/4)
		defer cancel()
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	var ids []blockID
	for id := range h.mu.device.copies {
		if !h.onlyOnDeviceLocked(id, h.mu.index.at(id)).IsEmpty() {
			ids = append(ids, id)
		}
	}

	h.sortHottestFirstLocked(ids)
	w := newWaiter()
	for len(ids) > 0 && ctx.Err() == nil && !h.mu.closed {
		b := h.mu.index.at(ids[0]) // the id may have been reused, which is harmless
		loads, ok := h.offloadToRAMLocked(ids[0], b)
		if ok {
			ids = ids[1:]
			for _, l := range loads {
				l.waiters = append(l.waiters, w)
				w.pending++
			}
			continue
		}

		// RAM is full. Running offloads must finish before write-back can free their space.
		if w.pending > 0 {
			h.waitLocked(ctx, w)
			w = newWaiter()
		} else if !h.awaitRoomLocked(ctx, h.namespaceOf(b).tenant) {
			ids = ids[1:]
		}
	}
	h.waitLocked(ctx, w)
}

// waitLocked releases h.mu until w is done or ctx ends.
func (h *Hierarchy) waitLocked(ctx context.Context, w *waiter) {
	if w.pending == 0 {
		return
	}
	h.mu.Unlock()
	defer h.mu.Lock()
	select {
	case <-w.ch:
	case <-ctx.Done():
	}
}
