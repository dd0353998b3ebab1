package tier

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
)

// checkDeviceLocked validates a row whose source is device memory.
func (res *Reservation) checkDeviceLocked(r CommitRow) error {
	switch {
	case res.h.cfg.Device == nil:
		return fmt.Errorf("row %d is in device memory, but this node has no device: %w", r.Row, paging.ErrInvalid)
	case len(r.Device) != res.parts.Len():
		return fmt.Errorf("row %d with %d pages, want %d: %w", r.Row, len(r.Device), res.parts.Len(), paging.ErrInvalid)
	}

	parts := res.rows[r.Row].parts
	for col, part := range res.parts.All() {
		if got := spanBytes(r.Device[col]); parts.Has(part) && got != int64(res.ns.bytes[part]) {
			return fmt.Errorf("part %d of row %d has %d bytes, want %d: %w",
				part, r.Row, got, res.ns.bytes[part], paging.ErrInvalid)
		}
	}
	return nil
}

func spanBytes(spans []Span) (n int64) {
	for _, s := range spans {
		n += s.Bytes
	}
	return n
}

// gatherBatch holds the pages of one commit that come from device memory.
type gatherBatch struct {
	rows  []int // per page: index into the commit's rows
	at    []int // per page: index into Reservation.refs
	pages []Page
	from  [][]Span
	refs  []Ref // HBM slots; 0 if there was no space
	host  [][]byte
	errs  []error
}

// gatherRows copies the granted device rows into their RAM slots and, space permitting, into HBM
// slots. If a page fails, its row stays open with outcome NotReached.
func (res *Reservation) gatherRows(ctx context.Context, rows []CommitRow, out []paging.Outcome) {
	h := res.h
	var g gatherBatch
	h.mu.Lock()
	for i, r := range rows {
		if r.Device != nil && out[i] == paging.OutcomeGranted {
			res.gatherRowLocked(&g, i, r)
		}
	}
	h.mu.Unlock()

	if len(g.pages) == 0 {
		return
	}

	h.cfg.Device.Gather(g.pages, g.from, g.refs, g.host, g.errs)

	// After an error the device may still be writing. Wait for it, but no longer than ctx or Close
	// allow.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(h.ctx, cancel)() //nolint:contextcheck // also cancel on Close

	for _, err := range g.errs {
		if ioStillPending(err) {
			select {
			case <-paging.PendingIO(err):
			case <-ctx.Done():
			}
		}
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	if res.device == nil {
		res.device = make([]Ref, len(res.refs))
	}

	// Rows whose slots the device may still write cannot be retried.
	lost := res.quarantineRowsLocked(&g, rows)
	failed := map[int]bool{}
	for i, row := range g.rows {
		failed[row] = failed[row] || g.errs[i] != nil
	}

	for i, row := range g.rows {
		if failed[row] {
			if res.onDevice { // the slot stays reserved for a retry
				continue
			}
			res.freeDeviceSlotLocked(g.refs[i], res.partAt(rows[row].Row, g.at[i]))
			continue
		}
		res.sums[g.at[i]], res.device[g.at[i]] = g.pages[i].Sum, g.refs[i]
	}

	for row := range failed {
		if failed[row] {
			out[row] = paging.OutcomeNotReached
			r := &res.rows[rows[row].Row]
			r.state = open
			if res.ended || lost[row] { // no other code will free this row
				res.freeRowLocked(r)
			}
			h.mu.metrics.GatherErrors++
		}
	}
}

// quarantineRowsLocked quarantines the slots that the device may still write, and returns the
// affected rows.
func (res *Reservation) quarantineRowsLocked(g *gatherBatch, rows []CommitRow) (lost map[int]bool) {
	var u pendingBuffers
	lost = map[int]bool{}
	for i, at := range g.at {
		if !ioStillPending(g.errs[i]) {
			continue
		}
		if g.refs[i] != 0 {
			res.ns.tenant.deviceReservedBytes -= res.ns.slot[res.partAt(rows[g.rows[i]].Row, at)]
		}

		u.errs = append(u.errs, g.errs[i])
		u.slots = append(u.slots, res.refs[at])
		u.device = append(u.device, g.refs[i])
		g.refs[i], res.refs[at], res.device[at] = 0, 0, 0
		lost[g.rows[i]] = true
	}
	res.h.quarantineLocked(u)
	return lost
}

// gatherRowLocked adds a row to the batch, allocating HBM slots where possible.
func (res *Reservation) gatherRowLocked(g *gatherBatch, i int, r CommitRow) {
	row := &res.rows[r.Row]
	at := row.at
	for col, part := range res.parts.All() {
		if row.parts.Has(part) {
			var ref Ref
			if res.onDevice {
				ref = res.device[at]
			} else if got, _, reason := res.h.allocDeviceLocked(res.ns, part, row.id); reason == paging.ReasonNone {
				ref = got
			}

			g.rows = append(g.rows, i)
			g.at = append(g.at, at)
			g.refs = append(g.refs, ref)
			g.pages = append(g.pages, Page{Bytes: res.ns.bytes[part]})
			g.from = append(g.from, r.Device[col])
			g.host = append(g.host, res.h.cfg.Arena.Bytes(res.refs[at], res.ns.bytes[part]))
			g.errs = append(g.errs, nil)
			at++
		}
	}
}

// compareDevice is compareRow for device memory. It copies the pages to the host one at a time.
func (res *Reservation) compareDevice(r CommitRow) paging.Outcome {
	row := &res.rows[r.Row]
	at := row.at
	for col, part := range res.parts.All() {
		if row.parts.Has(part) {
			pages := []Page{{Bytes: res.ns.bytes[part]}}
			errs := make([]error, 1)
			page := make([]byte, res.ns.bytes[part])
			res.h.cfg.Device.Gather(pages, r.Device[col:col+1], []Ref{0}, [][]byte{page}, errs)
			if ioStillPending(errs[0]) {
				res.h.mu.Lock()
				res.h.quarantineLocked(pendingBuffers{errs: errs, memory: page})
				res.h.mu.Unlock()
			}

			if errs[0] == nil && pages[0].Sum != res.sums[at] {
				return paging.OutcomeDuplicateDivergent
			}
			at++
		}
	}
	return paging.OutcomeDuplicate
}

// partAt returns the part number for an index into refs.
func (res *Reservation) partAt(row, at int) int {
	return res.rows[row].parts.PartAt(at - res.rows[row].at)
}

// freeDeviceSlotLocked frees a reserved HBM slot. ref may be 0.
func (res *Reservation) freeDeviceSlotLocked(ref Ref, part int) {
	if ref != 0 {
		res.h.cfg.Device.Free(ref)
		res.ns.tenant.deviceReservedBytes -= res.ns.slot[part]
	}
}

// publishDeviceLocked makes a committed page visible in HBM.
func (h *Hierarchy) publishDeviceLocked(id blockID, b *block, part int, ref Ref) {
	n := h.namespaceOf(b)
	n.tenant.deviceReservedBytes -= n.slot[part]

	// The part can already be present if a corrupt copy is still pinned.
	if d := h.mu.device.copies[id]; b.flags.has(dropped) || (d != nil && d.parts.Has(part)) {
		h.cfg.Device.Free(ref)
		return
	}

	d := h.ensureDeviceCopyLocked(id, b)
	d.pins++
	d.refs[part] = ref
	d.parts = d.parts.With(part)
	n.tenant.device += n.slot[part]
	h.unpinDeviceLocked(id)
}
