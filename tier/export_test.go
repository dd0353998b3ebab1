package tier

import (
	"fmt"

	"github.com/kvtier/kvtier/paging"
)

// CheckInvariants cross-checks the Hierarchy's internal state and panics on any inconsistency.
func (h *Hierarchy) CheckInvariants() {
	h.mu.Lock()
	defer h.mu.Unlock()

	type sums struct {
		ram                                  [classes]int64
		disk, aside                          int64
		ramBlocks, diskBlocks, writingBlocks int
		device, deviceAside                  int64
		deviceBlocks                         int
	}

	by := map[*tenant]*sums{}
	for _, t := range h.mu.tenantList {
		by[t] = new(sums)
	}

	blocks := map[*namespace]int{}
	devicePages := int64(0)
	live := 0
	pages := int64(0)
	queuedBlocks := map[*tenant]int{}
	hastenedBlocks := 0
	h.mu.index.each(func(id blockID, b *block) {
		n := h.namespaceOf(b)
		s := by[n.tenant]
		live++
		blocks[n]++
		must(b.flags.has(dropped) || h.mu.index.find(b.ns, &b.hash) == id, "block %d is not found by its hash", id)
		must(!b.ram.Union(b.disk).IsEmpty() || b.pins > 0 || b.flags.has(busy|onDevice), "block %d has no page and no use", id)
		must(b.flags.has(busy) == (h.mu.inflight[id] != nil), "block %d: busy", id)
		must(b.flags.has(hasTTL) == has(h.mu.retained, id), "block %d: timed", id)
		must(b.flags.has(incomplete) == has(h.mu.incomplete, id), "block %d: incomplete", id)
		must(b.flags.has(userPinned) == has(h.mu.pinned.byBlock, id), "block %d: held", id)
		must(!b.flags.has(userPinned) || h.mu.pinned.byBlock[id].bytes >= h.namespaceOf(b).slotsOf(b.ram),
			"block %d: parts in RAM that its pin does not count", id)
		must(b.flags.has(prefetchPinned) == has(h.mu.prefetchPins.byBlock, id), "block %d: foreseen", id)
		must((b.policyID != 0) == (!b.ram.IsEmpty() && b.policyID != 0), "block %d is in the RAM policy but has no page", id)
		must(b.ram.IsEmpty() || b.pins > 0 || b.flags.has(dropped) || b.policyID != 0,
			"block %d is resident and unpinned but not in the policy", id)
		must(b.policyID == 0 || h.mu.frames.blocks[b.policyID] == id, "block %d: frame %d", id, b.policyID)
		must(b.flags.has(inDiskPolicy) == (!b.disk.IsEmpty()), "block %d: in the disk policy %v, on disk %x",
			id, b.flags.has(inDiskPolicy), b.disk)
		must(!b.flags.has(writing) || b.pins > 0, "block %d is written and not pinned", id)
		f := h.mu.inflight[id]
		loads := f != nil && len(f.loads) > 0 // then finishLoadLocked queues it
		must(!h.isDirty(b) || loads || b.flags.has(queued|writing|queuedUrgent), "block %d is dirty but not queued", id)
		must(b.flags.has(onDevice) == has(h.mu.device.copies, id), "block %d: on the device", id)
		if d := h.mu.device.copies[id]; d != nil {
			s.device += n.slotsOf(d.parts)
			must(!d.parts.IsEmpty() || d.pins > 0, "block %d: an empty device copy", id)
			must(d.frame == 0 || (h.mu.device.frames.blocks[d.frame] == id && !d.parts.IsEmpty()),
				"block %d: device frame %d", id, d.frame)
			must(d.frame != 0 || d.pins > 0, "block %d: unpinned HBM copy is not in the policy", id)
			if d.frame != 0 {
				s.deviceBlocks++
			}

			var filling paging.PartSet
			for _, l := range d.promotions {
				must(!l.pending.IsEmpty() && !l.pending.Overlaps(d.parts.Union(filling)) && d.pins > 0 && b.pins > 0,
					"block %d: finished or duplicate promotion", id)
				filling = filling.Union(l.pending)
			}

			s.deviceAside += n.slotsOf(filling)
			devicePages += int64(d.parts.Len() + filling.Len())
			for part, ref := range d.refs {
				must(d.parts.Has(part) == (ref != 0), "block %d part %d: device ref %d", id, part, ref)
			}
		}

		if !b.ram.IsEmpty() {
			s.ram[h.classOf(b)] += n.slotsOf(b.ram)
			s.ramBlocks++
		}
		if !b.disk.IsEmpty() {
			s.disk += n.slotsOf(b.disk)
			s.diskBlocks++
		}

		if b.flags.has(writing) {
			s.writingBlocks++
		}
		if b.flags.has(queued) {
			queuedBlocks[n.tenant]++
		}
		if b.flags.has(queuedUrgent) {
			hastenedBlocks++
		}

		for part, p := range h.pagesOf(b) {
			must(b.ram.Has(part) == (p.ram != 0), "block %d part %d: RAM ref %d", id, part, p.ram)
			must(b.disk.Has(part) == (p.disk != 0), "block %d part %d: disk ref %d", id, part, p.disk)
			if p.ram != 0 {
				pages++
			}
		}

		if f := h.mu.inflight[id]; f != nil {
			must(!f.reserved.Overlaps(b.ram), "block %d: a resident part is reserved", id)
			must(!f.loading().Overlaps(b.ram) && !f.loading().Overlaps(f.reserved), "block %d: a resident part is being loaded", id)
			s.aside += n.slotsOf(f.reserved)
			pages += int64(f.reserved.Len())
			for _, l := range f.loads {
				must(!l.pending.IsEmpty() && b.pins > 0, "block %d: a load that ended", id)
				s.aside += n.slotsOf(l.pending)
				pages += int64(l.pending.Len())
			}
		}
	})

	must(live == h.mu.index.live, "index: %d blocks, counted %d", live, h.mu.index.live)
	for _, n := range h.mu.namespaces {
		if n != nil { // nil marks a free number
			must(n.blocks == blocks[n], "namespace: %d blocks, counted %d", n.blocks, blocks[n])
		}
	}

	for t, s := range by {
		must(t.ram == s.ram, "tenant %s: RAM %v, counted %v", t.name, t.ram, s.ram)
		must(t.disk == s.disk, "tenant %s: disk %d, counted %d", t.name, t.disk, s.disk)
		must(
			t.device == s.device && t.deviceReservedBytes == s.deviceAside,
			"tenant %s: device %d and %d, counted %d and %d",
			t.name,
			t.device,
			t.deviceReservedBytes,
			s.device,
			s.deviceAside,
		)
		must(t.devicePolicy.Len() == s.deviceBlocks, "tenant %s: %d blocks in the device order, counted %d",
			t.name, t.devicePolicy.Len(), s.deviceBlocks)
		must(t.reservedBytes == s.aside, "tenant %s: aside %d, counted %d", t.name, t.reservedBytes, s.aside)
		must(t.writing == s.writingBlocks, "tenant %s: writes %d, counted %d", t.name, t.writing, s.writingBlocks)
		must(t.diskPolicy.Len() == s.diskBlocks, "tenant %s: %d blocks in the disk order, counted %d",
			t.name, t.diskPolicy.Len(), s.diskBlocks)
		must(t.ramPolicy.Len() <= s.ramBlocks, "tenant %s: %d blocks in the RAM order, counted %d",
			t.name, t.ramPolicy.Len(), s.ramBlocks)
		must(t.dirtyQueue.live == queuedBlocks[t], "tenant %s: %d blocks queued, counted %d",
			t.name, t.dirtyQueue.live, queuedBlocks[t])
		must(t.dirtyQueue.len() <= 2*t.dirtyQueue.live+sweepAt+1, "tenant %s: queue of %d for %d",
			t.name, t.dirtyQueue.len(), t.dirtyQueue.live)
		must(t.quota.DiskBytes == 0 || t.disk <= t.quota.DiskBytes, "tenant %s: over its quota", t.name)
	}

	must(h.mu.urgent.live == hastenedBlocks, "urgent: %d, counted %d", h.mu.urgent.live, hastenedBlocks)
	if u := h.cfg.Arena.Usage(); u.State == Ready {
		must(u.Pages == pages, "the arena has %d pages, the index %d", u.Pages, pages)
	}
	if h.cfg.Device != nil {
		if u := h.cfg.Device.Usage(); u.State == Ready {
			must(u.Pages == devicePages, "the device has %d pages, the index %d", u.Pages, devicePages)
		}
	}

	m := &h.mu.metrics
	must(m.RequestedBlocks == m.DeviceHitBlocks+m.RAMHitBlocks+m.DiskHitBlocks+m.RemoteHitBlocks+m.MissedBlocks,
		"blocks requested: %+v", *m)
	must(m.RequestedTokens == m.DeviceHitTokens+m.RAMHitTokens+m.DiskHitTokens+m.RemoteHitTokens+m.MissedTokens,
		"tokens requested: %+v", *m)
	ahead := int64(0)
	for _, x := range h.mu.prefetchPins.byBlock {
		if x.counted {
			ahead++
		}
	}

	must(m.PrefetchBlocks == m.PrefetchUseful+m.PrefetchLate+m.PrefetchWasted+ahead, "prefetched, and held %d: %+v",
		ahead, *m)
}

func has[V any](m map[blockID]V, id blockID) bool {
	_, ok := m[id]
	return ok
}

func must(ok bool, format string, args ...any) {
	if !ok {
		panic(fmt.Sprintf(format, args...))
	}
}

// Resident returns a block's parts in RAM and on disk.
func (h *Hierarchy) Resident(id paging.BlockID) (ram, disk paging.PartSet) {
	h.mu.Lock()
	defer h.mu.Unlock()
	n := h.mu.byID[id.Namespace]
	if b := h.mu.index.find(n.num, &id.Hash); b != 0 {
		return h.mu.index.at(b).ram, h.mu.index.at(b).disk
	}
	return paging.PartSet{}, paging.PartSet{}
}

// OnDevice returns a block's parts in HBM.
func (h *Hierarchy) OnDevice(id paging.BlockID) paging.PartSet {
	h.mu.Lock()
	defer h.mu.Unlock()
	if b := h.mu.index.find(h.mu.byID[id.Namespace].num, &id.Hash); b != 0 {
		return h.devicePartsLocked(b, h.mu.index.at(b))
	}
	return paging.PartSet{}
}

// IndexBytesPerBlock returns the index and policy memory per block.
func (h *Hierarchy) IndexBytesPerBlock() float64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return float64(h.mu.index.bytes()) / float64(h.mu.index.live)
}
