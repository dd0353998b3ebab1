package tier

import (
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check"
	"github.com/kvtier/kvtier/tier/policy"
)

// This file holds the state transitions of a block. Each part is absent, in RAM, on disk, or both.
// A part that is reserved or being loaded is listed in inflight and stays invisible until it is
// published.
//
// A block's RAM is charged to exactly one of its tenant's classes:
//
//	leased  pinned by a reader, a flush or a load
//	dirty   unpinned, but must be flushed before eviction
//	clean   evictable
type class uint8

const (
	leased class = iota
	dirty
	clean
	classes
)

// tenant holds a tenant's policies and usage. Byte counts are slot sizes.
type tenant struct {
	name                string
	quota               Quota
	ramPolicy           *policy.Policy
	diskPolicy          *policy.Policy
	ram                 [classes]int64
	disk                int64
	reservedBytes       int64 // RAM reserved or being loaded
	pinned              int64 // held by Pin
	prefetchPinned      int64 // held by prefetches
	writing             int   // blocks being flushed
	stalledCalls        int   // calls waiting for write-back
	writingBytes        int64 // bytes being flushed
	dirtyQueue          dirtyQueue
	devicePolicy        *policy.Policy
	device              int64 // resident in HBM
	deviceReservedBytes int64 // HBM reserved or being filled
}

// inflight holds a block's open reservations and loads.
type inflight struct {
	reserved    paging.PartSet // parts held by reservations
	reservation *Reservation   // the most recent reservation
	until       time.Time      // the latest reservation deadline
	loads       []*load
}

// loading returns the parts that are being loaded.
func (f *inflight) loading() (parts paging.PartSet) {
	for _, l := range f.loads {
		parts = parts.Union(l.pending)
	}
	return parts
}

func (h *Hierarchy) tenantOfLocked(name string) (*tenant, error) {
	if t := h.mu.tenants[name]; t != nil {
		return t, nil
	}
	t, err := h.newTenant(name)
	if err != nil {
		return nil, err
	}
	h.mu.tenants[name] = t
	h.mu.tenantList = append(h.mu.tenantList, t)
	return t, nil
}

// storedLocked returns the parts of a block that are in any local tier.
func (h *Hierarchy) storedLocked(id blockID, b *block) paging.PartSet {
	return b.ram.Union(b.disk).Union(h.devicePartsLocked(id, b))
}

// readableLocked is like storedLocked, but ignores an unresponsive disk.
func (h *Hierarchy) readableLocked(id blockID, b *block) paging.PartSet {
	if h.mu.unreadable {
		return b.ram.Union(h.devicePartsLocked(id, b))
	}
	return h.storedLocked(id, b)
}

// namespaceOf returns a block's namespace. Like pagesOf, it is a plain accessor: a *block is only
// valid under h.mu.
func (h *Hierarchy) namespaceOf(b *block) *namespace { return h.mu.namespaces[b.ns] }

func (h *Hierarchy) pagesOf(b *block) []page {
	return h.mu.index.pages(b, h.mu.namespaces[b.ns].parts)
}

// findOrAddBlockLocked returns a block's id, creating an empty record if needed.
func (h *Hierarchy) findOrAddBlockLocked(n *namespace, hash *paging.BlockHash, position int, now uint32) blockID {
	id := h.mu.index.find(n.num, hash)
	if id == 0 {
		id = h.mu.index.insert(n.num, hash, n.parts)
		b := h.mu.index.at(id)
		b.position = uint32(position)
		b.lastUsed = now
		n.blocks++
	}
	return id
}

// isDirty reports whether b must be flushed before it can be evicted from RAM.
func (h *Hierarchy) isDirty(b *block) bool {
	return !b.disk.Contains(b.ram) && h.cfg.Durable != nil && !b.flags.has(discardable|dropped)
}

func (h *Hierarchy) classOf(b *block) class {
	switch {
	case b.pins > 0:
		return leased
	case h.isDirty(b):
		return dirty
	}
	return clean
}

// unchargeLocked subtracts b from its tenant's RAM usage. Bracket every change to a block's class
// or size with unchargeLocked and chargeLocked.
func (h *Hierarchy) unchargeLocked(b *block) {
	if !b.ram.IsEmpty() {
		n := h.namespaceOf(b)
		n.tenant.ram[h.classOf(b)] -= n.slotsOf(b.ram)
	}
}

func (h *Hierarchy) chargeLocked(b *block) {
	if !b.ram.IsEmpty() {
		n := h.namespaceOf(b)
		n.tenant.ram[h.classOf(b)] += n.slotsOf(b.ram)
	}
}

// pinLocked prevents eviction of b's RAM copy.
func (h *Hierarchy) pinLocked(b *block) {
	if b.pins == 0 {
		h.unchargeLocked(b)
		b.pins = 1
		h.chargeLocked(b)
		return
	}
	b.pins++
	check.That(b.pins != 0, "block pin count overflowed")
}

// unpinLocked releases one pin. Releasing the last one may remove the block.
func (h *Hierarchy) unpinLocked(id blockID, b *block) {
	check.That(b.pins > 0, "unpin of a block that is not pinned")
	if b.pins > 1 {
		b.pins--
		return
	}
	h.unchargeLocked(b)
	b.pins = 0
	h.chargeLocked(b)
	h.onUnpinnedLocked(id, b)
}

// onUnpinnedLocked makes an unpinned block evictable, or carries out a deferred drop or demotion.
// It does nothing while the block is pinned.
func (h *Hierarchy) onUnpinnedLocked(id blockID, b *block) {
	if b.pins > 0 {
		return
	}
	if b.flags.has(dropped) {
		if b.flags.has(onDevice) {
			if h.mu.device.copies[id].pins == 0 {
				h.evictDeviceLocked(id, b, false) // calls onUnpinnedLocked again
			}
		} else if !b.flags.has(busy) {
			h.evictRAMLocked(id, b, false)
			h.removeLocked(id, b)
		}
		return
	}

	if !b.ram.IsEmpty() {
		if b.flags.has(demotePending) && b.disk.Contains(b.ram) {
			h.evictRAMLocked(id, b, false)
		} else {
			h.addToRAMPolicyLocked(id, b, 0)
			h.unblockLocked(b)
		}
	}

	// A block without pages or pending writes needs no record.
	if b.ram.Union(b.disk).IsEmpty() && !b.flags.has(busy|onDevice) {
		h.mu.index.unlink(id)
		h.removeLocked(id, b)
	}
}

// removeLocked frees the record of an unused, unlinked block.
func (h *Hierarchy) removeLocked(id blockID, b *block) {
	check.That(b.ram.Union(b.disk).IsEmpty() && b.pins == 0 && !b.flags.has(busy|writing|onDevice), "removed a block in use")
	h.clearSideTablesLocked(id, b)
	n := h.namespaceOf(b)
	n.blocks--
	if b.flags.has(queued) {
		n.tenant.dirtyQueue.live--
	}
	if b.flags.has(queuedUrgent) {
		h.mu.urgent.live--
	}
	h.notifyFlushWaitersLocked(id)
	h.mu.index.remove(id, n.parts)
}

// publishLocked makes a committed or loaded page visible in RAM.
func (h *Hierarchy) publishLocked(b *block, part int, ref Ref, sum uint64) {
	check.That(!b.ram.Has(part), "published a part twice")
	h.unchargeLocked(b)
	p := &h.pagesOf(b)[part]
	p.ram = ref
	p.sum = sum
	b.ram = b.ram.With(part)
	h.chargeLocked(b)
	h.recordChangeLocked(h.namespaceOf(b), &b.hash)
}

// invalidateDiskCopyLocked drops a page's disk copy if the page was rewritten with different bytes.
// Both versions are valid, but the index has only one checksum per page.
func (h *Hierarchy) invalidateDiskCopyLocked(id blockID, b *block, part int, sum uint64) {
	if b.disk.Has(part) && h.pagesOf(b)[part].sum != sum {
		h.dropDiskLocked(id, b, paging.PartsOf(part), false)
	}
}

// publishDiskLocked records that a page is on disk.
func (h *Hierarchy) publishDiskLocked(id blockID, b *block, part int, ref Ref) {
	check.That(!b.disk.Has(part), "a part was written to disk twice")
	n := h.namespaceOf(b)
	h.unchargeLocked(b)
	h.pagesOf(b)[part].disk = ref
	b.disk = b.disk.With(part)
	h.chargeLocked(b)
	h.recordChangeLocked(n, &b.hash)
	n.tenant.disk += n.slot[part]
	h.addToDiskPolicyLocked(id, b, 0)
}

// evictRAMLocked frees a block's RAM pages. evicted distinguishes eviction for space from other
// removals.
func (h *Hierarchy) evictRAMLocked(id blockID, b *block, evicted bool) {
	if b.ram.IsEmpty() {
		return
	}

	h.unchargeLocked(b)
	pages := h.pagesOf(b)
	for _, part := range b.ram.All() {
		p := &pages[part]
		h.cfg.Arena.Free(p.ram)
		p.ram = 0
	}

	b.ram = paging.PartSet{}
	h.recordChangeLocked(h.namespaceOf(b), &b.hash)
	h.recordIfRemovedLocked(b, evicted)
	if b.flags.has(warm) {
		h.hitDiskLocked(id, b, 0, b.lastUsed) // the disk policy has not seen the RAM hits
	}
	h.removeFromRAMPolicyLocked(b, evicted)
	b.flags &^= demotePending | discardable
}

// dropDiskLocked removes parts of a block from the disk. Parts still in RAM become dirty again,
// unless the block is discardable. The caller must call onUnpinnedLocked afterwards.
func (h *Hierarchy) dropDiskLocked(id blockID, b *block, parts paging.PartSet, evicted bool) {
	parts = parts.Intersect(b.disk)
	if parts.IsEmpty() {
		return
	}

	h.unchargeLocked(b)
	n := h.namespaceOf(b)
	pages := h.pagesOf(b)
	for _, part := range parts.All() {
		p := &pages[part]
		h.cfg.Durable.Free(p.disk)
		p.disk = 0
	}

	b.disk = b.disk.Minus(parts)
	h.recordChangeLocked(n, &b.hash)
	h.recordIfRemovedLocked(b, evicted)
	n.tenant.disk -= n.slotsOf(parts)
	if b.disk.IsEmpty() {
		h.removeFromDiskPolicyLocked(id, b, evicted)
	}
	h.chargeLocked(b)
	h.queueDirtyLocked(id, b)
}

// markDiscardableLocked lets a block be evicted without a flush, until its next hit.
func (h *Hierarchy) markDiscardableLocked(b *block) {
	h.unchargeLocked(b)
	b.flags |= discardable
	h.chargeLocked(b)
}

// dropLocked hides a block and removes it from the disk. It returns false if freeing its memory has
// to wait for current users.
func (h *Hierarchy) dropLocked(id blockID, b *block) (freedNow bool) {
	h.pinLocked(b) // keep the record alive while its other pins are released
	h.endPinLocked(id, b)
	h.unpinUnusedPrefetchLocked(id, b)
	h.mu.index.unlink(id)
	h.notifyFlushWaitersLocked(id)
	h.recordChangeLocked(h.namespaceOf(b), &b.hash)
	h.unchargeLocked(b)
	b.flags |= dropped
	h.chargeLocked(b)
	h.dropDiskLocked(id, b, b.disk, false)
	freedNow = b.pins == 1 && !b.flags.has(busy) && (!b.flags.has(onDevice) || h.mu.device.copies[id].pins == 0)
	h.unpinLocked(id, b)
	return freedNow
}

// touchLocked records a hit in the RAM policy, or in the disk policy if the block is not in RAM.
func (h *Hierarchy) touchLocked(id blockID, b *block, t *tenant, length int, now uint32) {
	switch {
	case b.policyID != 0:
		b.flags |= warm
		t.ramPolicy.Hit(policy.ID(b.policyID), b.hit(length, now))
	case !b.ram.IsEmpty():
		h.addToRAMPolicyLocked(id, b, length)
	default:
		h.hitDiskLocked(id, b, length, now)
	}
	h.countUseLocked(id, b, now)
}

// countUseLocked records a hit without updating a policy.
func (h *Hierarchy) countUseLocked(id blockID, b *block, now uint32) {
	b.lastUsed = now
	if b.hits != 255 {
		b.hits++
	}
	if b.flags.has(slowHitFlags) {
		h.touchSlowLocked(id, b, now)
	}
}

// slowHitFlags are the flags that need extra work on a hit.
const slowHitFlags = hasTTL | discardable | prefetchPinned | queued

// touchSlowLocked updates retention, prefetch and write-back state after a hit.
func (h *Hierarchy) touchSlowLocked(id blockID, b *block, now uint32) {
	if b.flags.has(hasTTL) {
		h.refreshRetentionLocked(id, b, now)
	}
	if b.flags.has(prefetchPinned) && h.unpinPrefetchLocked(id, b) {
		h.mu.metrics.PrefetchUseful++
	}
	if b.flags.has(discardable) {
		// The block is in use again, so it deserves a disk copy after all.
		h.unchargeLocked(b)
		b.flags &^= discardable
		h.chargeLocked(b)
		h.queueDirtyLocked(id, b)
	}

	// A block that is reused is worth flushing early.
	if b.flags.has(queued) && b.hits >= 2 {
		h.scheduleUrgentFlushLocked(id, b)
	}
}

// inflightOfLocked returns a block's inflight entry, creating it if needed.
func (h *Hierarchy) inflightOfLocked(id blockID, b *block) *inflight {
	f := h.mu.inflight[id]
	if f == nil {
		f = new(inflight)
		h.mu.inflight[id] = f
		b.flags |= busy
	}
	return f
}

// endInflightLocked deletes the entry once it has no reservations or loads.
func (h *Hierarchy) endInflightLocked(id blockID, b *block, f *inflight) {
	if f.reserved.IsEmpty() && len(f.loads) == 0 {
		delete(h.mu.inflight, id)
		b.flags &^= busy
		h.onUnpinnedLocked(id, b)
	}
}
