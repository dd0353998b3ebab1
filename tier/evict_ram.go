package tier

import (
	"errors"

	"github.com/kvtier/kvtier/paging"
)

// evictTries limits the evictions for one allocation. More would only be needed to take space from
// other size classes, which Reclaim does in one step.
const evictTries = 64

// allocRAMLocked allocates a RAM slot for one part, evicting by policy, without blocking. A
// prefetch may only evict less valuable blocks.
func (h *Hierarchy) allocRAMLocked(n *namespace, part int, id blockID, prefetch *PrefetchHandle) (Ref, paging.Reason) {
	var r paging.Reason
	for try := range evictTries {
		ref, err := h.cfg.Arena.Alloc(n.tenant.name, n.bytes[part], id, AnyNUMANode)
		if err == nil {
			n.tenant.reservedBytes += n.slot[part]
			return ref, paging.ReasonNone
		}

		r = paging.ReasonNoSpace
		if errors.Is(err, paging.ErrOverQuota) {
			r = paging.ReasonOverQuota
		}
		if !h.makeRoomLocked(n, part, prefetch, try < evictTries/2) {
			break
		}
	}
	return 0, r
}

// freeReservedLocked frees a slot from allocRAMLocked that was never published.
func (h *Hierarchy) freeReservedLocked(n *namespace, part int, ref Ref) {
	h.cfg.Arena.Free(ref)
	n.tenant.reservedBytes -= n.slot[part]
}

// makeRoomLocked evicts from RAM and reports whether the allocation is worth retrying. If
// manyTriesLeft is set, it accepts a victim that does not itself free a slot of the right size.
func (h *Hierarchy) makeRoomLocked(n *namespace, part int, prefetch *PrefetchHandle, manyTriesLeft bool) bool {
	t := n.tenant
	id := blockID(0)
	if h.evictableBytesLocked() == 0 {
		return false // avoid a slow, futile search
	}
	if t.ram[clean] > 0 || (h.mu.bypass && t.ram[dirty] > 0) {
		id = h.ramVictimLocked(t)
	}

	if id != 0 && prefetch != nil && !h.evictableByPrefetchLocked(id, prefetch) {
		return false
	}
	if id != 0 {
		b := h.mu.index.at(id)
		if h.namespaceOf(b).hasSlot(b.ram, n.slot[part]) ||
			(manyTriesLeft && prefetch == nil && h.layoutHasSlotLocked(b, n.slot[part])) {
			h.evictLocked(id)
			return true
		}
	}

	if prefetch != nil {
		return false
	}

	// No victim has this page size. Take space from another size class, or take an extent from a
	// tenant that exceeds its share.
	owners, ok := h.cfg.Arena.Reclaim(t.name, n.bytes[part], func(owner uint32) bool {
		return owner != 0 && !h.ramEvictionBlockedLocked(owner)
	})

	for _, owner := range owners {
		h.evictLocked(owner)
	}

	if !ok && id != 0 {
		h.evictLocked(id)
		return true
	}
	return ok
}

// evictableBytesLocked returns the RAM that can be evicted now, across all tenants.
func (h *Hierarchy) evictableBytesLocked() (bytes int64) {
	for _, t := range h.mu.tenantList {
		bytes += t.ram[clean]
		if h.mu.bypass {
			bytes += t.ram[dirty]
		}
	}
	return bytes
}

// ramEvictionBlockedLocked reports whether a block cannot be evicted from RAM: it is absent,
// pinned, or dirty with a working disk.
func (h *Hierarchy) ramEvictionBlockedLocked(id blockID) bool {
	b := h.mu.index.at(id)
	return b.ram.IsEmpty() || b.pins > 0 || b.flags.has(dropped) || (h.isDirty(b) && !h.mu.bypass)
}

// recentUseSeconds is how long a hit protects a block from eviction by a prefetch.
const recentUseSeconds = 10

// evictableByPrefetchLocked reports whether prefetch may evict a block.
func (h *Hierarchy) evictableByPrefetchLocked(id blockID, prefetch *PrefetchHandle) bool {
	b := h.mu.index.at(id)
	now := h.nowSeconds()
	return h.priorityOfLocked(id, b, now) <= prefetch.priority && b.lastUsed+recentUseSeconds <= now
}

// evictLocked evicts a block from RAM to free space and counts the eviction.
func (h *Hierarchy) evictLocked(id blockID) {
	b := h.mu.index.at(id)
	n := h.namespaceOf(b)
	if b.ram.IsEmpty() {
		return
	}

	m := &h.mu.metrics
	m.EvictedBlocks++
	m.EvictedBytes += n.slotsOf(b.ram)
	if !b.disk.Union(h.devicePartsLocked(id, b)).Contains(b.ram) {
		m.EvictedUncopied++
	}
	h.evictRAMLocked(id, b, true)
	h.onUnpinnedLocked(id, b)
}

// writebackCanFreeLocked reports whether waiting for write-back can free RAM for a tenant.
func (h *Hierarchy) writebackCanFreeLocked(t *tenant) bool {
	return h.cfg.Durable != nil && !h.mu.bypass && !h.mu.closed && (t.ram[dirty] > 0 || t.writing > 0)
}
