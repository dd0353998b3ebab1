package tier

import "github.com/kvtier/kvtier/paging"

// makeDiskRoom evicts about the given number of bytes from the disk for the batch's unwritten
// pages. It reports whether it evicted anything.
func (h *Hierarchy) makeDiskRoom(b *batch, bytes int64) (evicted bool) {
	h.mu.Lock()
	defer h.mu.Unlock()

	target := h.mu.metrics.DiskEvictedBytes + bytes // one victim can make space for several pages
	for i := range b.pages {
		if b.refs[i] != 0 || h.mu.metrics.DiskEvictedBytes >= target {
			continue
		}
		if h.freeDiskSlotLocked(h.namespaceOf(h.mu.index.at(b.owners[i])), b.pages[i].ID.Part) {
			evicted = true
		}
	}
	return evicted
}

// freeDiskSlotLocked evicts blocks from the disk to free a slot for the given part.
func (h *Hierarchy) freeDiskSlotLocked(n *namespace, part int) bool {
	t := h.diskDonorLocked(n.tenant)
	id := h.diskVictimLocked(t)
	for tries := 0; id != 0 && tries < evictTries && h.layoutHasSlotLocked(h.mu.index.at(id), n.slot[part]); tries++ {
		b := h.mu.index.at(id)
		fits := h.namespaceOf(b).hasSlot(b.disk, n.slot[part])
		h.evictDiskLocked(id, b)
		if fits {
			return true
		}
		id = h.diskVictimLocked(t)
	}

	// No victim has a slot of this size, so take space from another size class.
	owners, ok := h.cfg.Durable.Reclaim(n.bytes[part], func(owner uint32) bool {
		return owner != 0 && !h.diskEvictionBlockedLocked(owner)
	})

	for _, owner := range owners {
		h.evictDiskLocked(owner, h.mu.index.at(owner))
	}

	if !ok && id != 0 {
		h.evictDiskLocked(id, h.mu.index.at(id))
	}
	return ok || id != 0
}

// layoutHasSlotLocked reports whether b's layout has pages of this slot size. b itself may lack
// such a page, because pages can span positions and a crash can leave a partial block. Evicting b
// and trying the next victim is then much cheaper than reclaiming another size class.
func (h *Hierarchy) layoutHasSlotLocked(b *block, slot int64) bool {
	n := h.namespaceOf(b)
	return n.hasSlot(n.all, slot)
}

// fitsDiskQuotaLocked evicts the tenant's own blocks until parts fit in its disk quota, and reports
// whether they do.
func (h *Hierarchy) fitsDiskQuotaLocked(n *namespace, parts paging.PartSet) bool {
	t := n.tenant
	for t.quota.DiskBytes > 0 && t.disk+t.writingBytes+n.slotsOf(parts) > t.quota.DiskBytes {
		id := h.diskVictimLocked(t)
		if id == 0 {
			return false
		}
		h.evictDiskLocked(id, h.mu.index.at(id))
	}
	return true
}

// diskDonorLocked picks the tenant to evict from: t if it has reached its quota or fair share,
// otherwise the largest user.
func (h *Hierarchy) diskDonorLocked(t *tenant) *tenant {
	if t.quota.DiskBytes > 0 && t.disk >= t.quota.DiskBytes {
		return t
	}

	largest := t
	var total, sharers int64
	for _, x := range h.mu.tenantList {
		if x.disk > largest.disk {
			largest = x
		}
		total += x.disk
		if x.disk > 0 || x == t {
			sharers++
		}
	}

	if t.disk >= total/sharers {
		return t
	}
	return largest
}

// diskEvictionBlockedLocked reports whether a block's disk copy is absent or in use.
func (h *Hierarchy) diskEvictionBlockedLocked(id blockID) bool {
	b := h.mu.index.at(id)
	return b.disk.IsEmpty() || b.flags.has(writing|busy|dropped) || (len(h.mu.peerReaders) > 0 && h.mu.peerReaders[id] > 0)
}

// evictDiskLocked evicts a block from the disk. Any RAM copy stays, but is not flushed again unless
// it gets a hit.
func (h *Hierarchy) evictDiskLocked(id blockID, b *block) {
	if b.disk.IsEmpty() {
		return
	}
	m := &h.mu.metrics
	m.DiskEvictedBlocks++
	m.DiskEvictedBytes += h.namespaceOf(b).slotsOf(b.disk)
	if !b.ram.IsEmpty() {
		h.markDiscardableLocked(b)
	}
	h.dropDiskLocked(id, b, b.disk, true)
	h.onUnpinnedLocked(id, b)
}
