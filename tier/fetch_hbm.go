package tier

import (
	"context"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check"
)

// A fetch that targets HBM first loads missing pages into RAM, like any other, and then promotes
// them. Each row is pinned in RAM until it is granted, and in HBM as soon as any of its pages is
// there.

// onDeviceLocked returns the parts of row i that are in HBM.
func (f *fetch) onDeviceLocked(i int) paging.PartSet {
	if f.ids[i] == 0 {
		return paging.PartSet{}
	}
	return f.h.devicePartsLocked(f.ids[i], f.h.mu.index.at(f.ids[i]))
}

// missingFromHBMLocked returns the parts of row i that must be promoted.
func (f *fetch) missingFromHBMLocked(i int) paging.PartSet {
	if !f.pins[i] {
		return paging.PartSet{}
	}
	return f.wantedLocked(i).Minus(f.onDeviceLocked(i))
}

// residentInHBMLocked reports whether the fetch needs no more promotions.
func (f *fetch) residentInHBMLocked() bool {
	if !f.wantHBM {
		return true
	}
	for i := range f.usable {
		if !f.missingFromHBMLocked(i).IsEmpty() {
			return false
		}
	}
	return true
}

// pinDeviceLocked brings the fetch's HBM pins in line with its row pins.
func (f *fetch) pinDeviceLocked() {
	if f.wantHBM {
		for i := range f.ids {
			f.pinDeviceRowLocked(i)
		}
	}
}

// pinDeviceRowLocked is pinDeviceLocked for a single row.
func (f *fetch) pinDeviceRowLocked(i int) {
	id := f.ids[i]
	want := f.pins[i] && f.h.mu.index.at(id).flags.has(onDevice)
	if want && !f.deviceIDs.has(i) {
		f.h.mu.device.copies[id].pins++
		f.deviceIDs.set(i, id)
	} else if !f.pins[i] && f.deviceIDs.has(i) {
		id := f.deviceIDs[i]
		f.deviceIDs[i] = 0
		f.h.unpinDeviceLocked(id)
	}
}

// deviceRows maps rows to block ids, with 0 for unset rows.
type deviceRows []blockID

func (r deviceRows) has(i int) bool { return i < len(r) && r[i] != 0 }

func (r *deviceRows) set(i int, id blockID) {
	for len(*r) <= i {
		*r = append(*r, 0)
	}
	(*r)[i] = id
}

// promoteToHBMLocked copies the pinned rows to HBM, releasing h.mu while waiting. Each round either
// waits for progress or permanently gives up a row.
func (f *fetch) promoteToHBMLocked(ctx context.Context) {
	f.allocFailures = 0 // failures in RAM do not predict failures in HBM
	for !f.residentInHBMLocked() {
		if err := ctx.Err(); err != nil || f.req.Resident {
			r := paging.ReasonTimeout
			if err != nil {
				r = reasonOfContext(err)
			}
			f.markRemainingMissedLocked(r)
			return
		}

		if !f.residentInRAMLocked() { // with a sliding window, a shorter prefix needs different pages
			f.loadToRAMLocked(ctx)
			continue
		}

		f.startPromotionsLocked()
		if len(f.waits) == 0 {
			continue
		}

		f.awaitLoadsLocked(ctx, false)
		if f.h.mu.closed {
			f.markRemainingMissedLocked(paging.ReasonStopping)
			return
		}
		f.replanLocked()
	}
}

// startPromotionsLocked starts or joins a promotion for every missing page and records it in
// f.waits. Rows without space become misses.
func (f *fetch) startPromotionsLocked() {
	f.waits = f.waits[:0]
	for i := 0; i < f.usable; i++ {
		absent := f.missingFromHBMLocked(i)
		if absent.IsEmpty() {
			continue
		}
		if !f.missingFromRAMLocked(i).IsEmpty() {
			return // not in RAM yet
		}
		if f.allocFailures >= maxAllocFailures && !f.notPromotingLocked(i, absent).IsEmpty() {
			f.markMissedLocked(i, f.allocFailReason)
			continue
		}

		r := f.promoteRowLocked(i, absent)
		switch {
		case r == paging.ReasonNone:
		case len(f.waits) > 0:
			return // let the running transfers finish first
		case f.req.Mode == ModePrefix && f.usable > i+1 && f.shrinks < maxShrinks:
			f.shrinks++
			f.markMissedLocked(i+1+(f.usable-i-1)/2, r) // give up half of the tail to make space for the head
			i--
		default:
			f.recordAllocFailure(r, f.onDeviceLocked(i))
			f.markMissedLocked(i, r)
		}
	}
}

// notPromotingLocked returns the subset of parts that have no promotion yet.
func (f *fetch) notPromotingLocked(i int, parts paging.PartSet) paging.PartSet {
	if f.h.mu.index.at(f.ids[i]).flags.has(onDevice) {
		for _, l := range f.h.mu.device.copies[f.ids[i]].promotions {
			parts = parts.Minus(l.pending)
		}
	}
	return parts
}

// promoteRowLocked starts or joins promotions for parts of row i.
func (f *fetch) promoteRowLocked(i int, parts paging.PartSet) paging.Reason {
	h := f.h
	id := f.ids[i]
	b := h.mu.index.at(id)
	f.promoted.set(i, id)
	if b.flags.has(onDevice) {
		for _, l := range h.mu.device.copies[id].promotions {
			if l.pending.Overlaps(parts) {
				f.waits = append(f.waits, loadWait{i, l, true})
				parts = parts.Minus(l.pending)
			}
		}
	}

	if parts.IsEmpty() {
		return paging.ReasonNone
	}

	l, offloads, r := h.startPromotionLocked(id, b, parts)

	// Also wait for the offloads that will free space. They belong to no row.
	for _, x := range offloads {
		f.waits = append(f.waits, loadWait{-1, x, true})
	}

	if r == paging.ReasonNone {
		f.waits = append(f.waits, loadWait{i, l, false})
	}
	f.pinDeviceRowLocked(i)
	return r
}

// grantDeviceLocked adds row i's HBM slots to the result, releases its RAM pin and returns its
// source tier.
func (f *fetch) grantDeviceLocked(pinned *PinnedPages, i int) paging.Tier {
	h := f.h
	id := f.ids[i]
	b := h.mu.index.at(id)
	d := h.mu.device.copies[id]
	pages := h.pagesOf(b)
	parts := f.wantedLocked(i)
	at := i * pinned.Columns
	for _, part := range f.parts.All() {
		if parts.Has(part) {
			check.That(d.parts.Has(part), "granted a page that is not on the device")
			pinned.refs[at] = d.refs[part]
			pinned.Slots[at] = paging.Slot{Bytes: f.ns.bytes[part], Sum: pages[part].sum}
		}
		at++
	}

	h.touchDeviceLocked(id, b, d, f.chainLength(), f.now)
	if f.from[i] == paging.TierNVMe {
		h.hitDiskLocked(id, b, f.chainLength(), f.now)
	}

	pinned.ids[i] = id
	f.deviceIDs[i] = 0 // the result now owns the pin
	h.unpinLocked(id, b)
	switch {
	case f.from[i] > paging.TierRAM:
		return f.from[i]
	case f.promoted.has(i):
		return paging.TierRAM
	}
	return paging.TierHBM
}

// Damaged reports that a page reached an engine corrupted. It returns true, and drops the cached
// copy, if that copy is at fault. An HBM copy is always blamed. A RAM copy is verified first, since
// the transfer may have caused the damage. Call it before Release.
func (pinned *PinnedPages) Damaged(row, column int) bool {
	h := pinned.h
	if pinned.arena == h.cfg.Arena {
		bad := paging.Checksum(pinned.Page(row, column)) != pinned.Slots[row*pinned.Columns+column].Sum
		if bad {
			pinned.dropCorruptRow(row)
		}
		return bad
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	id, part := pinned.ids[row], pinned.Parts.PartAt(column)

	h.mu.metrics.CorruptPages++
	h.dropDeviceLocked(id, h.mu.index.at(id), part)
	return true
}

// releaseDeviceLocked releases the HBM pins.
func (pinned *PinnedPages) releaseDeviceLocked() {
	for _, id := range pinned.ids {
		if id != 0 {
			pinned.h.unpinDeviceLocked(id)
		}
	}
}
