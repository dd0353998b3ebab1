package tier

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// loadToRAMLocked loads the fetch's missing pages from disk, HBM or peers, and updates usable, pins
// and reasons. It releases h.mu while waiting. The loop terminates because each round either waits
// for progress, bounded by ctx, or permanently gives up a row.
func (f *fetch) loadToRAMLocked(ctx context.Context) {
	for {
		if f.req.Resident {
			f.markRemainingMissedLocked(paging.ReasonTimeout)
			return
		}
		if err := ctx.Err(); err != nil {
			f.markRemainingMissedLocked(reasonOfContext(err))
			return
		}

		stalled := f.startLoadsLocked()
		if len(f.remoteItems) > 0 {
			// The peer fetch releases the lock. Keep other callers from cancelling our loads until
			// we are registered as a waiter.
			for _, x := range f.waits {
				x.l.keepers++
			}
			f.h.fetchRemoteLocked(ctx, f.ns, f.remoteItems)
			for _, x := range f.waits {
				x.l.keepers--
			}
			clear(f.remoteItems)
			f.remoteItems = f.remoteItems[:0]
		}

		if len(f.waits) > 0 || stalled {
			f.awaitLoadsLocked(ctx, stalled)
			if f.h.mu.closed {
				f.markRemainingMissedLocked(paging.ReasonStopping)
				return
			}

			// Unpinned blocks may have changed while the lock was released.
			f.replanLocked()
		}

		if f.residentInRAMLocked() {
			return
		}
	}
}

func reasonOfContext(err error) paging.Reason {
	if errors.Is(err, context.Canceled) {
		return paging.ReasonCancelled
	}
	return paging.ReasonTimeout
}

// replanLocked recomputes the usable rows and their pins.
func (f *fetch) replanLocked() {
	f.findAllLocked()
	f.usable = f.planLocked()
	f.pinRowsLocked()
}

// markRemainingMissedLocked limits the fetch to resident pages and reports the rest as misses with
// reason r.
func (f *fetch) markRemainingMissedLocked(r paging.Reason) {
	if f.req.Mode == ModeSet {
		for i := range f.usable {
			if !f.missingFromRAMLocked(i).IsEmpty() || (f.wantHBM && !f.missingFromHBMLocked(i).IsEmpty()) {
				f.reasons[i] = r
			}
		}
		f.replanLocked()
		return
	}

	before := f.usable
	f.req.Resident = true
	f.replanLocked()
	for i := f.usable; i < before; i++ {
		if f.reasons[i] == paging.ReasonNone {
			f.reasons[i] = r
		}
	}
}

// startLoadsLocked starts or joins a load for every missing page and records it in f.waits. Rows
// without space become misses. It returns true if the caller should wait for write-back to free
// space.
func (f *fetch) startLoadsLocked() (stalled bool) {
	f.waits = f.waits[:0]
	for i := 0; i < f.usable; i++ {
		missing := f.missingFromRAMLocked(i)
		if missing.IsEmpty() {
			continue
		}
		if f.allocFailures >= maxAllocFailures && !f.notLoadingLocked(i).IsEmpty() {
			f.markMissedLocked(i, f.allocFailReason)
			continue
		}

		r := f.loadRowLocked(i, missing)

		// If RAM is full, try the remedies from cheapest to most expensive.
		switch {
		case r == paging.ReasonNone:
		case r == paging.ReasonInFlight:
			f.markMissedLocked(i, r)
		case f.spilled && f.h.writebackCanFreeLocked(f.ns.tenant):
			return true // wait for the flush that we already requested
		case f.req.Mode == ModePrefix && f.shrinkPrefixLocked(i):
			i--
		case f.h.writebackCanFreeLocked(f.ns.tenant):
			return true
		case f.req.Mode == ModePrefix && f.spillTailLocked(i):
			return true
		case f.req.Mode == ModePrefix && len(f.waits) > 0:
			return false // let the running loads finish first
		default:
			f.recordAllocFailure(r, f.h.mu.index.at(f.ids[i]).ram)
			f.markMissedLocked(i, r)
		}
	}
	return false
}

// maxAllocFailures limits failed allocations in one set fetch or retention call, since each may
// scan the whole tier. After that, only blocks that need no allocation succeed.
const maxAllocFailures = 16

// recordAllocFailure counts a failed allocation in a set fetch. If the block has resident parts,
// the count is reset: unpinning them may free space for the next block.
func (f *fetch) recordAllocFailure(r paging.Reason, resident paging.PartSet) {
	switch {
	case f.req.Mode == ModePrefix || (r != paging.ReasonNoSpace && r != paging.ReasonOverQuota):
	case !resident.IsEmpty():
		f.allocFailures = 0
	default:
		f.allocFailures++
		f.allocFailReason = r
	}
}

// markMissedLocked reports row i as a miss. In ModePrefix, all later rows miss too.
func (f *fetch) markMissedLocked(i int, r paging.Reason) {
	if f.req.Mode == ModeSet {
		f.reasons[i] = r
		f.pins[i] = false
		f.h.unpinLocked(f.ids[i], f.h.mu.index.at(f.ids[i]))
		if f.wantHBM {
			f.pinDeviceRowLocked(i)
		}
		return
	}

	before := f.usable
	f.limit = i
	f.replanLocked()
	for i := f.usable; i < before; i++ {
		f.reasons[i] = r
	}
}

// maxShrinks limits how often a fetch shortens its prefix. Each time costs a pass over all rows,
// and once is normally enough.
const maxShrinks = 32

// shrinkPrefixLocked gives up clean rows at the tail of the prefix to make space for row i. A
// prefix larger than RAM is thus served from its head. It returns false if that would free nothing.
func (f *fetch) shrinkPrefixLocked(i int) bool {
	end, room := f.findCutLocked(i, func(b *block) bool { return !f.h.isDirty(b) || f.h.mu.bypass })
	f.shrinks++
	if room == 0 || f.shrinks > maxShrinks {
		return false
	}
	f.markMissedLocked(end, paging.ReasonNoSpace)
	return true
}

// spillTailLocked is like shrinkPrefixLocked for dirty rows. It schedules their flush, after which
// their space can be reused.
func (f *fetch) spillTailLocked(i int) bool {
	end, room := f.findCutLocked(i, f.h.isDirty)
	if room == 0 || f.h.mu.bypass {
		return false
	}

	f.spilled = true
	tail := slices.Clone(f.ids[end:f.usable])
	f.markMissedLocked(end, paging.ReasonNoSpace)
	for _, id := range tail {
		if id != 0 { // 0 means that only a peer has the block
			f.h.scheduleUrgentFlushLocked(id, f.h.mu.index.at(id))
		}
	}
	return true
}

// findCutLocked returns where to cut the prefix so that its tail frees enough space for the rows
// from i up to the cut, and how many bytes that frees. Only evictable rows that no other caller has
// pinned count.
func (f *fetch) findCutLocked(i int, evictable func(*block) bool) (end int, room int64) {
	var need int64
	for r := i; r < f.usable; r++ {
		need += f.ns.slotsOf(f.notLoadingLocked(r))
	}

	for end = f.usable; end > i+1 && room < need; {
		end--
		if !f.pins[end] {
			continue
		}
		need -= f.ns.slotsOf(f.notLoadingLocked(end))
		if b := f.h.mu.index.at(f.ids[end]); b.pins == 1 && evictable(b) {
			room += f.ns.slotsOf(b.ram)
		}
	}
	return end, room
}

// notLoadingLocked returns the missing parts of row i that have no load yet.
func (f *fetch) notLoadingLocked(i int) paging.PartSet {
	return f.h.notLoadingLocked(f.ids[i], f.missingFromRAMLocked(i))
}

// notLoadingLocked returns the subset of parts that have no load yet.
func (h *Hierarchy) notLoadingLocked(id blockID, parts paging.PartSet) paging.PartSet {
	if f := h.mu.inflight[id]; f != nil {
		parts = parts.Minus(f.loading())
	}
	return parts
}

// loadRowLocked starts or joins loads for parts of row i. It returns ReasonNone on success.
func (f *fetch) loadRowLocked(i int, parts paging.PartSet) paging.Reason {
	h := f.h
	id := f.ids[i]
	b := h.mu.index.at(id)
	f.from[i] = max(f.from[i], h.localSourceLocked(id, b, parts))
	if !f.partsToFetchRemotelyLocked(i, b, parts).IsEmpty() {
		f.from[i] = paging.TierRemote
	}

	// Join loads that are already running. A prefetch that we now wait for gets demand priority.
	if b.flags.has(busy) {
		for _, l := range h.mu.inflight[id].loads {
			if l.pending.Overlaps(parts) {
				f.waits = append(f.waits, loadWait{i, l, true})
				if !l.demanded {
					if h.unpinPrefetchLocked(id, b) {
						h.mu.metrics.PrefetchLate++
					}
					h.mu.loads.demand(l)
				}
				parts = parts.Minus(l.pending)
			}
		}
	}

	if parts.IsEmpty() {
		return paging.ReasonNone
	}

	l, r := h.startLoadLocked(id, b, parts, f.partsToFetchRemotelyLocked(i, b, parts), nil)
	if r == paging.ReasonNone {
		f.waits = append(f.waits, loadWait{i, l, false})
		for _, it := range l.items {
			if it.disk == 0 && it.device == 0 {
				f.remoteItems = append(f.remoteItems, it)
			}
		}
	}
	return r
}

// partsToFetchRemotelyLocked returns the subset of parts that must come from peers.
func (f *fetch) partsToFetchRemotelyLocked(i int, b *block, parts paging.PartSet) paging.PartSet {
	if f.localFailed[i] {
		return parts
	}
	return parts.Minus(b.disk.Union(f.h.devicePartsLocked(f.ids[i], b)))
}

// awaitLoadsLocked waits for the loads in f.waits and records their failures. If stalled is set, it
// also returns when write-back frees space. It releases h.mu while waiting.
func (f *fetch) awaitLoadsLocked(ctx context.Context, stalled bool) {
	h := f.h
	w := newWaiter()
	for _, x := range f.waits {
		if !x.l.pending.IsEmpty() {
			x.l.waiters = append(x.l.waiters, w)
			w.pending++
		}
	}

	if w.pending > 0 || len(f.waits) == 0 { // otherwise every load has already finished
		f.waitLocked(ctx, w, stalled)
	}

	for _, x := range f.waits {
		if x.l.reason != paging.ReasonNone && x.row >= 0 {
			f.reasons[x.row] = x.missReason()
		}
		if x.l.pending.IsEmpty() {
			continue
		}
		x.l.removeWaiter(w)
		if ctx.Err() != nil {
			h.cancelLoadLocked(x.l)
		}
	}

	// A peer may have a good copy of what the local disk could not deliver.
	for _, x := range f.waits {
		if x.row >= 0 && x.l.readsDisk() && isDiskFault(f.reasons[x.row]) && f.retryOnPeersLocked(x.row) {
			f.reasons[x.row] = paging.ReasonNone
		}
	}
}

// waitLocked releases h.mu until w is done, ctx ends or, if stalled, write-back frees space.
func (f *fetch) waitLocked(ctx context.Context, w *waiter, stalled bool) {
	h := f.h
	loaded, cleaned := w.ch, h.mu.cleaned
	if w.pending == 0 {
		loaded = nil
	}

	waits := &h.mu.metrics.LoadWaits
	waited := &h.mu.metrics.LoadWaitTime
	if stalled {
		waits = &h.mu.metrics.WritebackStalls
		waited = &h.mu.metrics.WritebackStallTime
		f.ns.tenant.stalledCalls++
		defer func() { f.ns.tenant.stalledCalls-- }()
	} else {
		cleaned = nil
	}

	*waits++
	start := time.Now()
	h.mu.Unlock()

	if stalled {
		h.wakeWriter()
	}

	select {
	case <-loaded:
	case <-cleaned:
	case <-ctx.Done():
	case <-h.ctx.Done():
	}
	h.mu.Lock()
	*waited += time.Since(start)
}

// missReason returns why the load failed. It returns ReasonNone if another caller started the load
// and then gave up, so that this fetch tries again.
func (x loadWait) missReason() paging.Reason {
	if r := x.l.reason; !x.joined || (r != paging.ReasonCancelled && r != paging.ReasonTimeout) {
		return r
	}
	return paging.ReasonNone
}

// isDiskFault reports whether r indicates a bad or unreadable disk copy.
func isDiskFault(r paging.Reason) bool {
	return r == paging.ReasonCorrupt || r == paging.ReasonIdentity || r == paging.ReasonIO
}

// startLoadLocked allocates RAM slots for parts of a block and queues the disk and HBM reads. The
// caller fetches the remote subset from peers. prefetch is nil for a demand load.
func (h *Hierarchy) startLoadLocked(
	id blockID,
	b *block,
	parts, remote paging.PartSet,
	prefetch *PrefetchHandle,
) (*load, paging.Reason) {
	n := h.namespaceOf(b)
	if b.flags.has(busy) && h.mu.inflight[id].reserved.Overlaps(parts) {
		return nil, paging.ReasonInFlight
	}

	l := &load{id: id, parts: parts, pending: parts, started: remote, demanded: prefetch == nil}

	// Pin the block so that allocating its slots cannot evict it.
	h.pinLocked(b)
	for _, part := range parts.All() {
		ref, r := h.allocRAMLocked(n, part, id, prefetch)
		if r != paging.ReasonNone {
			for _, it := range l.items {
				h.freeReservedLocked(n, it.part, it.ram)
			}
			h.unpinLocked(id, b)
			return nil, r
		}
		l.items = append(l.items, loadItem{l: l, part: part, ram: ref})
	}

	// Prefer HBM to the disk as the source.
	pages := h.pagesOf(b)
	for i := range l.items {
		if part := l.items[i].part; !remote.Has(part) && !h.useDeviceSourceLocked(l, &l.items[i]) {
			l.items[i].disk = pages[part].disk
		}
	}

	f := h.inflightOfLocked(id, b)
	f.loads = append(f.loads, l)
	if l.fromHBM {
		h.queueDeviceTransfersLocked(l)
	}

	for range h.mu.loads.push(l, prefetch) {
		h.mu.work.Signal()
	}
	return l, paging.ReasonNone
}
