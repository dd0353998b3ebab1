package tier

import (
	"context"
	"math/bits"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check"
)

// A Fetch that wants pages on the device brings what is nowhere near into RAM like
// any other, and then copies what is in RAM only. A row that it wants is pinned in
// RAM until it is granted, and on the device from the moment that anything of it
// is there.

// onDevice is what of row i lies on the device.
func (f *fetch) onDevice(i int) paging.PartSet {
	if f.ids[i] == 0 {
		return 0
	}
	return f.h.deviceParts(f.ids[i], f.h.mu.index.at(f.ids[i]))
}

// absent is the set of pages of row i that have to be copied to the device.
func (f *fetch) absent(i int) paging.PartSet {
	if !f.pins[i] {
		return 0
	}
	return f.wanted(i) &^ f.onDevice(i)
}

// raised reports whether nothing has to be copied to the device.
func (f *fetch) raised() bool {
	if !f.up {
		return true
	}
	for i := range f.usable {
		if f.absent(i) != 0 {
			return false
		}
	}
	return true
}

// pinDevice pins on the device exactly the rows that are pinned and have
// something there.
func (f *fetch) pinDevice() {
	if f.up {
		for i := range f.ids {
			f.pinDeviceRow(i)
		}
	}
}

// pinDeviceRow is pinDevice for the only row that has changed.
func (f *fetch) pinDeviceRow(i int) {
	id := f.ids[i]
	want := f.pins[i] && f.h.mu.index.at(id).flags.has(onDevice)
	if want && !f.deviceIDs.has(i) {
		f.h.mu.device.of[id].pins++
		f.deviceIDs.set(i, id)
	} else if !f.pins[i] && f.deviceIDs.has(i) {
		id := f.deviceIDs[i]
		f.deviceIDs[i] = 0
		f.h.unpinDevice(id)
	}
}

// deviceRows are the blocks that a fetch pinned on the device, by row; 0: none.
type deviceRows []blockID

func (r deviceRows) has(i int) bool { return i < len(r) && r[i] != 0 }

func (r *deviceRows) set(i int, id blockID) {
	for len(*r) <= i {
		*r = append(*r, 0)
	}
	(*r)[i] = id
}

// raise copies the pinned rows to the device. It unlocks while it waits. Each
// round waits for something or gives something up for good.
func (f *fetch) raise(ctx context.Context) {
	f.vain = 0 // that RAM had no room for some says nothing of the device
	for !f.raised() {
		if err := ctx.Err(); err != nil || f.req.Resident {
			r := paging.ReasonTimeout
			if err != nil {
				r = reasonOfContext(err)
			}
			f.giveUp(r)
			return
		}
		if !f.resident() { // a shorter prefix can need other pages
			f.bringUp(ctx)
			continue
		}
		f.startFills()
		if len(f.waits) == 0 {
			continue
		}
		f.await(ctx, false)
		if f.h.mu.closed {
			f.giveUp(paging.ReasonStopping)
			return
		}
		f.replan()
	}
}

// startFills sees to it that every page that is not on the device is being copied
// there, and notes the copies in waits. It gives up rows for which there is no
// room.
func (f *fetch) startFills() {
	f.waits = f.waits[:0]
	for i := 0; i < f.usable; i++ {
		absent := f.absent(i)
		if absent == 0 {
			continue
		}
		if f.missing(i) != 0 {
			return // not in RAM yet
		}
		if f.vain >= maxVain && f.unfilled(i, absent) != 0 {
			f.refuse(i, f.noRoom)
			continue
		}
		r := f.fillRow(i, absent)
		switch {
		case r == paging.ReasonNone:
		case len(f.waits) > 0:
			return // first see what those bring
		case f.req.Mode == ModePrefix && f.usable > i+1 && f.shrinks < maxShrinks:
			f.shrinks++
			f.refuse(i+1+(f.usable-i-1)/2, r) // what the end of the prefix holds serves its head
			i--
		default:
			f.inVain(r, f.onDevice(i))
			f.refuse(i, r)
		}
	}
}

// unfilled is the subset of parts of row i that nobody copies to the device yet.
func (f *fetch) unfilled(i int, parts paging.PartSet) paging.PartSet {
	if f.h.mu.index.at(f.ids[i]).flags.has(onDevice) {
		for _, l := range f.h.mu.device.of[f.ids[i]].fills {
			parts &^= l.open
		}
	}
	return parts
}

// fillRow starts or joins the copies of some parts of a row.
func (f *fetch) fillRow(i int, parts paging.PartSet) paging.Reason {
	h := f.h
	id := f.ids[i]
	b := h.mu.index.at(id)
	f.filled.set(i, id)
	if b.flags.has(onDevice) {
		for _, l := range h.mu.device.of[id].fills {
			if l.open&parts != 0 {
				f.waits = append(f.waits, wait{i, l, true})
				parts &^= l.open
			}
		}
	}
	if parts == 0 {
		return paging.ReasonNone
	}
	l, lowering, r := h.startFill(id, b, parts)
	for _, x := range lowering {
		f.waits = append(f.waits, wait{-1, x, true})
	}
	if r == paging.ReasonNone {
		f.waits = append(f.waits, wait{i, l, false})
	}
	f.pinDeviceRow(i)
	return r
}

// grantDevice hands a row over on the device and lets its RAM go; it reports from
// where it was served.
func (f *fetch) grantDevice(hold *PinnedPages, i int) paging.Tier {
	h := f.h
	id := f.ids[i]
	b := h.mu.index.at(id)
	d := h.mu.device.of[id]
	pages := h.pagesOf(b)
	parts, at := f.wanted(i), i*hold.Columns
	for s := f.parts; s != 0; s &= s - 1 {
		if part := bits.TrailingZeros64(uint64(s)); parts.Has(part) {
			check.That(d.parts.Has(part), "granted a page that is not on the device")
			hold.refs[at] = d.refs[part]
			hold.Slots[at] = paging.Slot{Bytes: f.ns.bytes[part], Sum: pages[part].sum}
		}
		at++
	}
	h.touchDevice(id, b, d, f.chain(), f.now)
	if f.from[i] == paging.TierNVMe {
		h.hitDisk(id, b, f.chain(), f.now)
	}
	hold.ids[i] = id
	f.deviceIDs[i] = 0 // the pin is the Hold's now
	h.unpin(id, b)
	switch {
	case f.from[i] > paging.TierRAM:
		return f.from[i]
	case f.filled.has(i):
		return paging.TierRAM
	}
	return paging.TierHBM
}

// Damaged says that a page of the hold, which must not be released yet, reached an engine
// damaged, and tells whether the copy here is to blame: nobody else gets that. On the device it
// always is; in RAM it is summed again, as the device may have spoilt what it copied.
func (hold *PinnedPages) Damaged(row, column int) bool {
	h := hold.h
	if hold.arena == h.cfg.Arena {
		bad := paging.Checksum(hold.Page(row, column)) != hold.Slots[row*hold.Columns+column].Sum
		if bad {
			hold.damaged(row)
		}
		return bad
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	id, part := hold.ids[row], 0
	for s := hold.Parts; s != 0; s &= s - 1 {
		if part = bits.TrailingZeros64(uint64(s)); column == 0 {
			break
		}
		column--
	}
	h.mu.metrics.CorruptPages++
	h.dropDevice(id, h.mu.index.at(id), part)
	return true
}

// releaseDevice gives up what a Hold has on the device.
func (hold *PinnedPages) releaseDevice() {
	for _, id := range hold.ids {
		if id != 0 {
			hold.h.unpinDevice(id)
		}
	}
}
