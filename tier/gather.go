package tier

import (
	"context"
	"fmt"
	"math/bits"

	"github.com/kvtier/kvtier/paging"
)

// checkDevice checks the pages of a row that lie on the device. Requires
// Hierarchy.mu.
func (a *Reservation) checkDevice(r CommitRow) error {
	switch {
	case a.h.cfg.Device == nil:
		return fmt.Errorf("row %d lies on a device, and there is none: %w", r.Row, paging.ErrInvalid)
	case len(r.Device) != a.parts.Len():
		return fmt.Errorf("row %d with %d pages, want %d: %w", r.Row, len(r.Device), a.parts.Len(), paging.ErrInvalid)
	}
	parts, col := a.rows[r.Row].parts, 0
	for s := a.parts; s != 0; s &= s - 1 {
		part := bits.TrailingZeros64(uint64(s))
		if got := spanBytes(r.Device[col]); parts.Has(part) && got != int64(a.ns.bytes[part]) {
			return fmt.Errorf("part %d of row %d has %d bytes, want %d: %w", part, r.Row, got, a.ns.bytes[part], paging.ErrInvalid)
		}
		col++
	}
	return nil
}

func spanBytes(spans []Span) (n int64) {
	for _, s := range spans {
		n += s.Bytes
	}
	return n
}

// gathering is the pages of a commit that come from the device, in one batch.
type gathering struct {
	rows  []int // index of the row of each page, in the call
	at    []int // its place in Reservation.refs
	pages []Page
	from  [][]Span
	refs  []Ref // on the device; 0: there was no room
	host  [][]byte
	errs  []error
}

// gatherRows copies the rows that lie on the device and are Granted: to slots on
// the device, if it has room for them, and to their slots in RAM. A row of which a
// page fails stays open, and its outcome is NotReached. A device that goes on after an
// error is waited for until ctx ends; then the rows that it may still write are given up.
func (a *Reservation) gatherRows(ctx context.Context, rows []CommitRow, out []paging.Outcome) {
	h := a.h
	var g gathering
	h.mu.Lock()
	for i, r := range rows {
		if r.Device != nil && out[i] == paging.OutcomeGranted {
			a.gatherRow(&g, i, r)
		}
	}
	h.mu.Unlock()
	if len(g.pages) == 0 {
		return
	}
	h.cfg.Device.Gather(g.pages, g.from, g.refs, g.host, g.errs)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(h.ctx, cancel)() //nolint:contextcheck // the end of the Hierarchy
	for _, err := range g.errs {
		if late(err) {
			select {
			case <-paging.PendingIO(err):
			case <-ctx.Done():
			}
		}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if a.device == nil {
		a.device = make([]Ref, len(a.refs))
	}
	lost := a.inUse(&g, rows)
	failed := map[int]bool{}
	for i, row := range g.rows {
		failed[row] = failed[row] || g.errs[i] != nil
	}
	for i, row := range g.rows {
		if failed[row] {
			if a.onDevice { // still set aside: the row can be committed again
				continue
			}
			a.ungather(g.refs[i], a.partAt(rows[row].Row, g.at[i]))
			continue
		}
		a.sums[g.at[i]], a.device[g.at[i]] = g.pages[i].Sum, g.refs[i]
	}
	for row := range failed {
		if failed[row] {
			out[row] = paging.OutcomeNotReached
			r := &a.rows[rows[row].Row]
			r.state = open
			if a.ended || lost[row] { // meanwhile, or with its slots: nobody else gives it back
				a.free(r)
			}
			h.mu.metrics.GatherErrors++
		}
	}
}

// inUse takes the slots that the device may still write to from their rows, which are
// lost with them. Requires Hierarchy.mu.
func (a *Reservation) inUse(g *gathering, rows []CommitRow) (lost map[int]bool) {
	var u inUse
	lost = map[int]bool{}
	for i, at := range g.at {
		if !late(g.errs[i]) {
			continue
		}
		if g.refs[i] != 0 {
			a.ns.tenant.deviceAside -= a.ns.slot[a.partAt(rows[g.rows[i]].Row, at)]
		}
		u.errs, u.slots, u.device = append(u.errs, g.errs[i]), append(u.slots, a.refs[at]), append(u.device, g.refs[i])
		g.refs[i], a.refs[at], a.device[at] = 0, 0, 0
		lost[g.rows[i]] = true
	}
	a.h.keepFor(u)
	return lost
}

// gatherRow sets slots on the device aside for the pages of a row. Requires
// Hierarchy.mu.
func (a *Reservation) gatherRow(g *gathering, i int, r CommitRow) {
	row := &a.rows[r.Row]
	at, col := row.at, 0
	for s := a.parts; s != 0; s &= s - 1 {
		if part := bits.TrailingZeros64(uint64(s)); row.parts.Has(part) {
			var ref Ref
			if a.onDevice {
				ref = a.device[at]
			} else if got, _, why := a.h.allocDevice(a.ns, part, row.id); why == paging.ReasonNone {
				ref = got
			}
			g.rows, g.at, g.refs = append(g.rows, i), append(g.at, at), append(g.refs, ref)
			g.pages, g.from = append(g.pages, Page{Bytes: a.ns.bytes[part]}), append(g.from, r.Device[col])
			g.host, g.errs = append(g.host, a.h.cfg.Arena.Bytes(a.refs[at], a.ns.bytes[part])), append(g.errs, nil)
			at++
		}
		col++
	}
}

// compareDevice is compareRow for a row that lies on the device: its pages come
// down one at a time. What cannot be read counts as equal.
func (a *Reservation) compareDevice(r CommitRow) paging.Outcome {
	row := &a.rows[r.Row]
	at, col := row.at, 0
	for s := a.parts; s != 0; s &= s - 1 {
		if part := bits.TrailingZeros64(uint64(s)); row.parts.Has(part) {
			pages, errs := []Page{{Bytes: a.ns.bytes[part]}}, make([]error, 1)
			page := make([]byte, a.ns.bytes[part])
			a.h.cfg.Device.Gather(pages, r.Device[col:col+1], []Ref{0}, [][]byte{page}, errs)
			if late(errs[0]) {
				a.h.mu.Lock()
				a.h.keepFor(inUse{errs: errs, memory: page})
				a.h.mu.Unlock()
			}
			if errs[0] == nil && pages[0].Sum != a.sums[at] {
				return paging.OutcomeDuplicateDivergent
			}
			at++
		}
		col++
	}
	return paging.OutcomeDuplicate
}

// partAt is the part whose page lies at a place of refs.
func (a *Reservation) partAt(row, at int) int {
	parts := a.rows[row].parts
	for range at - a.rows[row].at {
		parts &= parts - 1
	}
	return bits.TrailingZeros64(uint64(parts))
}

// ungather gives a slot on the device back. Requires Hierarchy.mu.
func (a *Reservation) ungather(ref Ref, part int) {
	if ref != 0 {
		a.h.cfg.Device.Free(ref)
		a.ns.tenant.deviceAside -= a.ns.slot[part]
	}
}

// publishDevice makes a page resident on the device that a commit brought.
func (h *Hierarchy) publishDevice(id blockID, b *block, part int, ref Ref) {
	n := h.of(b)
	n.tenant.deviceAside -= n.slot[part]
	if d := h.mu.device.of[id]; b.flags.has(dropped) || d != nil && d.parts.Has(part) { // a damaged one that is still read
		h.cfg.Device.Free(ref)
		return
	}
	d := h.copyOf(id, b)
	d.pins++
	d.refs[part] = ref
	d.parts = d.parts.With(part)
	n.tenant.device += n.slot[part]
	h.unpinDevice(id)
}
