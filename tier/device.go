package tier

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check"
	"github.com/kvtier/kvtier/tier/policy"
)

// A block may have an extra copy in HBM. Its state is kept in a side table, so blocks without one
// cost nothing. HBM copies have their own pins and eviction policy: a lease on HBM pins no RAM, and
// vice versa.
//
// Pages are promoted from RAM, and the RAM copy stays. Before the only copy of a page is evicted
// from HBM, it is offloaded to RAM if there is space.

// deviceState is the Hierarchy's HBM state. Guarded by Hierarchy.mu.
type deviceState struct {
	bytes  int64 // budget
	copies map[blockID]*deviceCopy
	nodes  policy.Blocks // policy metadata, indexed by frame
	frames frames
	queue  fifo[loadItem] // queued promotions and offloads
	work   *sync.Cond     // signalled on new transfers and on Close
}

// deviceCopy is the HBM copy of one block.
type deviceCopy struct {
	parts        paging.PartSet // resident
	bad          paging.PartSet // resident but corrupt; hidden from new readers
	refs         []Ref          // by part
	pins         uint32         // held by leases and transfers
	frame        uint32         // id in the tenant's policy, or 0
	promotions   []*load        // running promotions
	evictPending bool           // evict once unpinned and present in a lower tier
}

// Limits of one device batch: large enough to keep the bus busy, small enough to finish within
// milliseconds.
const (
	deviceBatchPages = 256
	deviceBatchBytes = 64 << 20
	deviceWorkers    = 2 // one prepares a batch while the other waits for the device
)

// devicePartsLocked returns the block's readable parts in HBM.
func (h *Hierarchy) devicePartsLocked(id blockID, b *block) paging.PartSet {
	if !b.flags.has(onDevice) {
		return paging.PartSet{}
	}
	d := h.mu.device.copies[id]
	return d.parts.Minus(d.bad)
}

// ensureDeviceCopyLocked returns the block's HBM entry, creating it if needed. The caller must pin
// it.
func (h *Hierarchy) ensureDeviceCopyLocked(id blockID, b *block) *deviceCopy {
	d := h.mu.device.copies[id]
	if d == nil {
		d = &deviceCopy{refs: make([]Ref, h.namespaceOf(b).parts)}
		h.mu.device.copies[id] = d
		b.flags |= onDevice
	}
	return d
}

// unpinDeviceLocked releases one pin on an HBM copy. This may remove the block.
func (h *Hierarchy) unpinDeviceLocked(id blockID) {
	d := h.mu.device.copies[id]
	check.That(d != nil && d.pins > 0, "unpin of a device copy that is not pinned")
	d.pins--
	if d.pins > 0 {
		return
	}

	// Carry out an eviction that was deferred while the copy was pinned.
	b := h.mu.index.at(id)
	if b.flags.has(dropped) || !d.bad.IsEmpty() || (d.evictPending && b.ram.Union(b.disk).Contains(d.parts)) {
		h.evictDeviceLocked(id, b, false)
		return
	}
	h.onDeviceUnpinnedLocked(id, b, d)
}

// onDeviceUnpinnedLocked makes an unpinned copy evictable, or deletes it if it has no pages.
func (h *Hierarchy) onDeviceUnpinnedLocked(id blockID, b *block, d *deviceCopy) {
	if d.pins > 0 {
		return
	}
	if !d.parts.IsEmpty() {
		h.addToDevicePolicyLocked(id, b, d, 0)
		return
	}
	delete(h.mu.device.copies, id)
	b.flags &^= onDevice
	h.onUnpinnedLocked(id, b)
}

func (h *Hierarchy) addToDevicePolicyLocked(id blockID, b *block, d *deviceCopy, length int) {
	if d.frame == 0 {
		d.frame = h.mu.device.frames.alloc(id)
		h.namespaceOf(b).tenant.devicePolicy.Insert(policy.ID(d.frame), h.accessLocked(id, b, length))
	}
}

// evictDeviceLocked removes an unpinned copy from HBM, which may remove the block. evicted
// distinguishes eviction for space from other removals.
func (h *Hierarchy) evictDeviceLocked(id blockID, b *block, evicted bool) {
	d := h.mu.device.copies[id]
	check.That(d.pins == 0, "evicted a device copy in use")
	if !b.ram.Union(b.disk).Contains(d.parts) {
		h.recordChangeLocked(h.namespaceOf(b), &b.hash)
	}

	h.freeDeviceLocked(b, d, d.parts)
	if d.frame != 0 {
		if o := h.namespaceOf(b).tenant.devicePolicy; evicted {
			o.Evict(policy.ID(d.frame))
		} else {
			o.Remove(policy.ID(d.frame))
		}
		h.mu.device.frames.release(d.frame)
		d.frame = 0
	}

	delete(h.mu.device.copies, id)
	b.flags &^= onDevice
	h.recordIfRemovedLocked(b, evicted)
	h.onUnpinnedLocked(id, b)
}

// freeDeviceLocked frees the HBM slots of the given parts.
func (h *Hierarchy) freeDeviceLocked(b *block, d *deviceCopy, parts paging.PartSet) {
	n := h.namespaceOf(b)
	for _, part := range parts.All() {
		h.cfg.Device.Free(d.refs[part])
		d.refs[part] = 0
		n.tenant.device -= n.slot[part]
	}
	d.parts = d.parts.Minus(parts)
}

// dropDeviceLocked hides a corrupt HBM page from new readers. The copy is removed once it is
// unpinned.
func (h *Hierarchy) dropDeviceLocked(id blockID, b *block, part int) {
	if d := h.mu.device.copies[id]; d != nil && d.parts.Has(part) {
		d.bad = d.bad.With(part)
		h.recordChangeLocked(h.namespaceOf(b), &b.hash)
		h.mu.metrics.DroppedCopies++
		if d.pins == 0 {
			h.evictDeviceLocked(id, b, false)
		}
	}
}

// allocDeviceLocked allocates an HBM slot, evicting by policy, without blocking. On failure it
// returns any offloads whose completion may free space.
func (h *Hierarchy) allocDeviceLocked(n *namespace, part int, id blockID) (ref Ref, offloads []*load, r paging.Reason) {
	for range evictTries {
		ref, err := h.cfg.Device.Alloc(n.tenant.name, n.bytes[part], id, AnyNUMANode)
		if err == nil {
			n.tenant.deviceReservedBytes += n.slot[part]
			return ref, nil, paging.ReasonNone
		}

		r = paging.ReasonNoSpace
		if errors.Is(err, paging.ErrOverQuota) {
			r = paging.ReasonOverQuota
		}

		freed, l := h.makeDeviceRoomLocked(n, part)
		if len(l) > 0 {
			offloads = append(offloads, l...)
		} else if !freed {
			break
		}
	}
	return 0, offloads, r
}

// makeDeviceRoomLocked evicts from HBM and reports whether it freed space. If the victim exists
// only in HBM, it starts offloading it instead and returns those loads.
func (h *Hierarchy) makeDeviceRoomLocked(n *namespace, part int) (freed bool, offloads []*load) {
	id := h.deviceVictimLocked(n.tenant)
	if id == 0 {
		return h.reclaimDeviceLocked(n, part), nil
	}

	b := h.mu.index.at(id)
	d := h.mu.device.copies[id]
	if !h.onlyOnDeviceLocked(id, b).IsEmpty() {
		if offloads, ok := h.offloadToRAMLocked(id, b); ok {
			d.evictPending = true
			return false, offloads
		}
		h.mu.metrics.EvictedUncopied++
	}

	m := &h.mu.metrics
	m.DeviceEvictedBlocks++
	m.DeviceEvictedBytes += h.namespaceOf(b).slotsOf(d.parts)
	if fits := h.namespaceOf(b).hasSlot(d.parts, n.slot[part]); !fits {
		h.reclaimDeviceLocked(n, part) // the victim alone frees no slot of this size
	}
	if d := h.mu.device.copies[id]; d != nil && d.pins == 0 {
		h.evictDeviceLocked(id, b, true)
	}
	return true, nil
}

// reclaimDeviceLocked evicts a set of copies to take space from another size class or tenant.
func (h *Hierarchy) reclaimDeviceLocked(n *namespace, part int) bool {
	owners, ok := h.cfg.Device.Reclaim(n.tenant.name, n.bytes[part], func(owner uint32) bool {
		d := h.mu.device.copies[owner]
		b := h.mu.index.at(owner)
		return d != nil && d.pins == 0 && b.ram.Union(b.disk).Contains(d.parts)
	})

	for _, owner := range owners {
		if d := h.mu.device.copies[owner]; d != nil && d.pins == 0 {
			b := h.mu.index.at(owner)
			h.mu.metrics.DeviceEvictedBlocks++
			h.mu.metrics.DeviceEvictedBytes += h.namespaceOf(b).slotsOf(d.parts)
			h.evictDeviceLocked(owner, b, true)
		}
	}
	return ok
}

// deviceVictimLocked returns the tenant's next HBM victim, or 0.
func (h *Hierarchy) deviceVictimLocked(t *tenant) blockID {
	now := time.Now().Unix()
	for range victimCallsFor(t.devicePolicy) {
		frame, ok := t.devicePolicy.Victim(now, func(frame policy.ID) bool {
			return h.mu.device.copies[h.mu.device.frames.blocks[frame]].pins > 0
		})
		if ok {
			return h.mu.device.frames.blocks[frame]
		}
	}
	return 0
}

// startPromotionLocked allocates HBM slots for RAM-resident parts and queues their copies.
func (h *Hierarchy) startPromotionLocked(
	id blockID,
	b *block,
	parts paging.PartSet,
) (l *load, offloads []*load, r paging.Reason) {
	n := h.namespaceOf(b)
	d := h.ensureDeviceCopyLocked(id, b)
	if d.bad.Overlaps(parts) {
		return nil, nil, paging.ReasonCorrupt // the corrupt copy is still pinned
	}

	l = &load{id: id, parts: parts, pending: parts, demanded: true, toHBM: true}
	h.pinLocked(b)
	d.pins++
	for _, part := range parts.All() {
		var ref Ref
		ref, offloads, r = h.allocDeviceLocked(n, part, id)
		if r != paging.ReasonNone {
			for _, it := range l.items {
				h.freeDeviceReservedLocked(n, it)
			}
			h.unpinDeviceLocked(id)
			h.unpinLocked(id, b)
			return nil, offloads, r
		}
		l.items = append(l.items, loadItem{l: l, part: part, ram: h.pagesOf(b)[part].ram, device: ref})
	}

	d.promotions = append(d.promotions, l)
	h.queueDeviceTransfersLocked(l)
	return l, nil, paging.ReasonNone
}

func (h *Hierarchy) freeDeviceReservedLocked(n *namespace, it loadItem) {
	h.cfg.Device.Free(it.device)
	n.tenant.deviceReservedBytes -= n.slot[it.part]
}

// queueDeviceTransfersLocked queues the items of l that involve the device.
func (h *Hierarchy) queueDeviceTransfersLocked(l *load) {
	for _, it := range l.items {
		if it.device != 0 {
			h.mu.device.queue.push(it)
		}
	}
	h.mu.device.work.Signal()
}

// deviceBatch is a batch of transfers in one direction, owned by one device worker.
type deviceBatch struct {
	items []loadItem
	pages []Page
	host  [][]byte
	refs  []Ref
	errs  []error
}

// fillLocked refills the batch from the queue, stopping where the direction changes.
func (b *deviceBatch) fillLocked(h *Hierarchy) {
	clear(b.items)
	clear(b.host)
	*b = deviceBatch{items: b.items[:0], pages: b.pages[:0], host: b.host[:0], refs: b.refs[:0], errs: b.errs[:0]}
	q := &h.mu.device.queue
	var bytes int64
	for q.len() > 0 && len(b.items) < deviceBatchPages && bytes < deviceBatchBytes {
		it := q.items[q.head]
		if it.started() { // cancelled
			q.pop()
			continue
		}
		if len(b.items) > 0 && it.l.toHBM != b.items[0].l.toHBM {
			break
		}

		q.pop()
		it.l.started = it.l.started.With(it.part)
		blk := h.mu.index.at(it.l.id)
		n := h.namespaceOf(blk)
		p := Page{ID: paging.PageID{BlockID: paging.BlockID{Namespace: n.id, Hash: blk.hash}, Part: it.part},
			Bytes: n.bytes[it.part], Sum: h.pagesOf(blk)[it.part].sum}

		b.items = append(b.items, it)
		b.pages = append(b.pages, p)
		b.refs = append(b.refs, it.device)
		b.errs = append(b.errs, nil)
		b.host = append(b.host, h.cfg.Arena.Bytes(it.ram, p.Bytes))
		bytes += int64(p.Bytes)
	}
}

// detachPendingLocked removes from a finished batch the buffers that the device may still access.
func (b *deviceBatch) detachPendingLocked(h *Hierarchy) (u pendingBuffers) {
	for i, err := range b.errs {
		if !ioStillPending(err) {
			continue
		}

		u.errs = append(u.errs, err)
		if it := &b.items[i]; it.l.toHBM {
			h.pinLocked(h.mu.index.at(it.l.id))
			u.blocks = append(u.blocks, it.l.id)
			u.device = append(u.device, it.device)
			it.device = 0
		} else {
			u.slots = append(u.slots, it.ram)
			it.ram = 0
		}
	}
	return u
}

// corruptInRAM returns the blocks whose promotion failed because the RAM copy is corrupt, as
// opposed to the transfer.
func (b *deviceBatch) corruptInRAM() (ids []blockID) {
	for i, err := range b.errs {
		if errors.Is(err, paging.ErrCorrupt) && paging.Checksum(b.host[i]) != b.pages[i].Sum {
			ids = append(ids, b.items[i].l.id)
		}
	}
	return ids
}

// deviceWorker runs promotions and offloads until Close.
func (h *Hierarchy) deviceWorker() {
	var b deviceBatch
	h.mu.Lock()
	defer h.mu.Unlock()

	for {
		b.fillLocked(h)
		switch {
		case len(b.items) == 0 && h.mu.closed:
			return
		case len(b.items) == 0:
			h.mu.device.work.Wait()
		case h.mu.closed:
			for i := range b.errs {
				b.errs[i] = paging.ErrClosed
			}
			h.finishDeviceBatchLocked(&b)
		default:
			h.mu.Unlock()
			var damaged []blockID
			if b.items[0].l.toHBM {
				h.cfg.Device.Fill(b.pages, b.host, b.refs, b.errs)
				damaged = b.corruptInRAM()
			} else {
				h.cfg.Device.LoadAll(b.pages, b.refs, b.host, b.errs)
			}

			h.mu.Lock()
			h.quarantineLocked(b.detachPendingLocked(h))
			for _, id := range damaged {
				if blk := h.mu.index.at(id); !blk.flags.has(dropped) {
					h.dropLocked(id, blk)
				}
			}
			h.finishDeviceBatchLocked(&b)
		}
	}
}

// finishDeviceBatchLocked records the result of each transfer.
func (h *Hierarchy) finishDeviceBatchLocked(b *deviceBatch) {
	for i, it := range b.items {
		if it.l.toHBM {
			h.finishPagePromotionLocked(it, b.errs[i])
		} else {
			if b.errs[i] == nil {
				h.mu.metrics.OffloadedPages++
				h.mu.metrics.OffloadedBytes += int64(b.pages[i].Bytes)
			}
			h.finishPageLoadLocked(it, b.errs[i])
		}
	}
}

// finishPagePromotionLocked publishes a promoted page, or frees its slot on error.
func (h *Hierarchy) finishPagePromotionLocked(it loadItem, err error) {
	l := it.l
	b := h.mu.index.at(l.id)
	n := h.namespaceOf(b)
	d := h.mu.device.copies[l.id]
	m := &h.mu.metrics
	if err == nil && !b.flags.has(dropped) {
		d.refs[it.part] = it.device
		d.parts = d.parts.With(it.part)
		n.tenant.deviceReservedBytes -= n.slot[it.part]
		n.tenant.device += n.slot[it.part]
		m.PromotedPages++
		m.PromotedBytes += int64(n.bytes[it.part])
	} else {
		h.freeDeviceReservedLocked(n, it)
		switch {
		case err == nil:
			l.reason = paging.ReasonNotFound
		case errors.Is(err, paging.ErrCorrupt):
			l.reason = paging.ReasonCorrupt
			m.CorruptPages++
		case errors.Is(err, paging.ErrClosed):
			l.reason = paging.ReasonStopping
		default:
			l.reason = paging.ReasonIO
			m.LoadErrors++
		}
	}

	l.pending = l.pending.Without(it.part)
	if l.pending.IsEmpty() {
		h.finishPromotionLocked(l)
	}
}

// finishPromotionLocked notifies a promotion's waiters and releases its pins.
func (h *Hierarchy) finishPromotionLocked(l *load) {
	d := h.mu.device.copies[l.id]
	d.promotions = slices.DeleteFunc(d.promotions, func(x *load) bool { return x == l })
	for _, w := range l.waiters {
		w.done()
	}
	l.waiters = nil
	h.unpinDeviceLocked(l.id)
	h.unpinLocked(l.id, h.mu.index.at(l.id))
}

// cancelPromotionLocked cancels a promotion that has not started.
func (h *Hierarchy) cancelPromotionLocked(l *load) {
	n := h.namespaceOf(h.mu.index.at(l.id))
	l.started = l.parts
	l.reason = paging.ReasonCancelled
	l.pending = paging.PartSet{}
	for _, it := range l.items {
		h.freeDeviceReservedLocked(n, it)
	}
	h.finishPromotionLocked(l)
}

// openDevice initializes the HBM state.
func (h *Hierarchy) openDevice() {
	x := &h.mu.device
	x.work = sync.NewCond(&h.mu)
	x.copies = make(map[blockID]*deviceCopy)
	if h.cfg.Device != nil {
		x.bytes = h.cfg.Device.Usage().BudgetBytes
	}
}

// startDeviceWorkers starts the transfer goroutines. Close joins them.
func (h *Hierarchy) startDeviceWorkers() {
	if h.cfg.Device == nil {
		return
	}
	for range deviceWorkers {
		h.workers.Go(h.deviceWorker)
	}
}

// deviceLimit returns the most HBM that a tenant may use, in bytes.
func (h *Hierarchy) deviceLimit(t *tenant) int64 {
	return max(1, effectiveLimit(h.mu.device.bytes, t.quota.DeviceBytes))
}

// touchDeviceLocked records an HBM hit. The hit also counts for the lower tier, whose copy would
// otherwise look cold. That update adds 50% to the cost of a hit, so it happens at most once per
// second per block.
func (h *Hierarchy) touchDeviceLocked(id blockID, b *block, d *deviceCopy, length int, now uint32) {
	t := h.namespaceOf(b).tenant
	d.evictPending = false // a hit cancels a pending eviction
	if d.frame != 0 {
		t.devicePolicy.Hit(policy.ID(d.frame), b.hit(length, now))
	} else {
		h.addToDevicePolicyLocked(id, b, d, length)
	}
	if b.lastUsed == now {
		h.countUseLocked(id, b, now)
	} else {
		h.touchLocked(id, b, t, length, now)
	}
}

func (h *Hierarchy) initDevicePolicy(t *tenant) (err error) {
	if t.devicePolicy, err = policy.New(h.cfg.RAMPolicy, h.deviceLimit(t), &h.mu.device.nodes); err != nil {
		return fmt.Errorf("tier: device policy: %w", err)
	}
	return nil
}

// localSourceLocked returns the tier to load parts from: HBM if it has them all, otherwise the
// disk.
func (h *Hierarchy) localSourceLocked(id blockID, b *block, parts paging.PartSet) paging.Tier {
	if h.devicePartsLocked(id, b).Contains(parts) {
		return paging.TierHBM
	}
	return paging.TierNVMe
}

// useDeviceSourceLocked makes HBM the source of a load item and pins it. It returns false if HBM
// lacks the page.
func (h *Hierarchy) useDeviceSourceLocked(l *load, it *loadItem) bool {
	b := h.mu.index.at(l.id)
	if !h.devicePartsLocked(l.id, b).Has(it.part) {
		return false
	}
	d := h.mu.device.copies[l.id]
	it.device = d.refs[it.part]
	if !l.fromHBM {
		l.fromHBM = true
		d.pins++
	}
	return true
}

// deviceRefLocked returns a page's HBM ref, or 0.
func (h *Hierarchy) deviceRefLocked(id blockID, b *block, part int) Ref {
	if !h.devicePartsLocked(id, b).Has(part) {
		return 0
	}
	return h.mu.device.copies[id].refs[part]
}
