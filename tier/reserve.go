package tier

import (
	"context"
	"fmt"
	"math/bits"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Reservation is room set aside for blocks that somebody is writing. It ends with
// Abort or at its deadline; what was committed by then stays.
type Reservation struct {
	// Immutable.
	h        *Hierarchy
	ns       *namespace
	first    int
	parts    paging.PartSet
	want     paging.PartSet
	deadline time.Time
	onDevice bool // slots are set aside on the device too

	// Guarded by Hierarchy.mu.
	rows    []reservationRow
	refs    []Ref    // slots set aside, in the order of rows and parts
	sums    []uint64 // what was committed to them
	device  []Ref    // as refs: slots on the device of rows that come from there; nil: none did
	short   bool     // the device had no room for a row
	expired bool
	ended   bool
}

// reservationRow is one named block.
type reservationRow struct {
	id    blockID
	epoch uint32         // of the block, when it was committed
	parts paging.PartSet // set aside for it
	at    int            // where its slots start in refs
	state rowState
}

type rowState uint8

const (
	refused   rowState = iota // nothing was set aside
	open                      // may be committed
	copying                   // a Commit copies it; nobody else frees its slots
	committed                 // published
	freed                     // its slots were given back
)

// Reserve sets RAM aside for blocks, so that Commit cannot fail for room, and
// answers one Outcome per name. Blocks that are being written or stored, and not
// only on a disk that answers no reader, are passed over; the first one without room
// ends it. It waits for room at most until ctx ends, and only where writing dirty
// blocks down can make some. Room on the device, with Device, is not waited for. With
// Durable it waits, at most until ctx ends, for the disk to have the blocks that
// exist; they are NotDurable where it has not.
//
// retryAfter is how long the blocks that are BeingWritten may take. The Reservation
// is nil if nothing was granted. Errors: paging.ErrUnknownNamespace,
// paging.ErrInvalid, paging.ErrExpired (Deadline has passed), paging.ErrClosed.
func (h *Hierarchy) Reserve(ctx context.Context, req ReserveRequest) (a *Reservation, out []paging.Outcome, retryAfter time.Duration, err error) {
	now := time.Now()
	h.mu.Lock()
	defer h.mu.Unlock()
	a, err = h.newReservation(req, now)
	if err != nil {
		return nil, nil, 0, err
	}
	out = make([]paging.Outcome, len(req.Hashes))
	granted := 0
	for i := range req.Hashes {
		if req.MaxRows > 0 && granted == req.MaxRows {
			out[i] = a.refusal(i, &req.Hashes[i], paging.OutcomeStagingFull, now, &retryAfter)
			continue
		}
		for {
			out[i] = a.reserveRow(i, &req.Hashes[i], now, &retryAfter)
			if out[i] != paging.OutcomeNoSpace && out[i] != paging.OutcomeOverQuota || !a.awaitRoom(ctx) {
				break
			}
		}
		if out[i] == paging.OutcomeGranted {
			granted++
		}
		if out[i] == paging.OutcomeNoSpace || out[i] == paging.OutcomeOverQuota {
			break
		}
	}
	m := &h.mu.metrics
	m.Reserves++
	m.ReservedBlocks += int64(granted)
	if granted > 0 {
		a.sums = make([]uint64, len(a.refs))
		h.mu.reservations[a] = struct{}{}
	}
	if req.Durable {
		a.awaitExisting(ctx, req.Hashes, out)
	}
	if granted == 0 {
		return nil, out, retryAfter, nil
	}
	return a, out, retryAfter, nil
}

// awaitExisting has the blocks that Exist written down, waits for the disk, and corrects the
// outcomes of those that it does not have. It unlocks while it waits.
func (a *Reservation) awaitExisting(ctx context.Context, names []paging.BlockHash, out []paging.Outcome) {
	h, w := a.h, newWaiter()
	var late []int
	for i := range names {
		id, missing := a.notOnDisk(i, &names[i])
		if out[i] != paging.OutcomeExists || missing == 0 {
			continue
		}
		late = append(late, i)
		if b := h.mu.index.at(id); id != 0 && b.ram.Contains(missing) && h.awaitDisk(id, b, w) {
			h.hasten(id, b)
		}
	}
	if w.left > 0 {
		h.mu.Unlock()
		select {
		case <-w.ch:
		case <-ctx.Done():
		}
		h.mu.Lock()
	}
	for _, i := range late {
		if id, missing := a.notOnDisk(i, &names[i]); missing != 0 {
			h.forgetWaiter(id, w)
			out[i] = paging.OutcomeNotDurable
			h.mu.metrics.NotDurableBlocks++
		}
	}
}

// notOnDisk is the pages of a named block that the disk does not have. id is 0 for one that
// is not stored, or no more.
func (a *Reservation) notOnDisk(i int, name *paging.BlockHash) (id blockID, missing paging.PartSet) {
	missing = a.ns.pagesAt(a.first+i, a.parts)
	if id = a.h.mu.index.find(a.ns.num, name); id != 0 {
		missing &^= a.h.mu.index.at(id).disk
	}
	return id, missing
}

func (h *Hierarchy) newReservation(req ReserveRequest, now time.Time) (*Reservation, error) {
	n, err := h.namespaceLocked(req.Namespace)
	if err != nil {
		return nil, err
	}
	if req.Device && h.cfg.Device == nil {
		return nil, fmt.Errorf("reserve on the device of a node that has none: %w", paging.ErrInvalid)
	}
	setDefault(&req.Parts, n.all)
	setDefault(&req.Want, req.Parts)
	if err := n.check(len(req.Hashes), req.First, req.Parts); err != nil {
		return nil, err
	}
	if !n.all.Contains(req.Want) {
		return nil, fmt.Errorf("wanted part set %#x of a layout with %d parts: %w", uint64(req.Want), n.parts, paging.ErrInvalid)
	}
	if !req.Deadline.After(now) {
		return nil, fmt.Errorf("deadline of the reservation: %w", paging.ErrExpired)
	}
	n.used = uint32(now.Unix())
	return &Reservation{h: h, ns: n, first: req.First, parts: req.Parts, want: req.Want | req.Parts,
		deadline: req.Deadline, onDevice: req.Device, rows: make([]reservationRow, len(req.Hashes))}, nil
}

// refusal is why a row is not reserved whatever room there is, else otherwise.
func (a *Reservation) refusal(i int, name *paging.BlockHash, otherwise paging.Outcome, now time.Time, retryAfter *time.Duration) paging.Outcome {
	at := a.ns.pagesAt(a.first+i, a.parts)
	if at == 0 {
		return paging.OutcomeExists // no page lies at this position
	}
	id := a.h.mu.index.find(a.ns.num, name)
	if id == 0 {
		return otherwise
	}
	b := a.h.mu.index.at(id)
	missing := at &^ a.h.readable(id, b)
	if missing == 0 {
		return paging.OutcomeExists
	}
	f := a.h.mu.inflight[id]
	if f == nil {
		return otherwise
	}
	if f.filling()&missing != 0 { // another node's copy is on its way
		*retryAfter = max(*retryAfter, arrivesWithin)
		return paging.OutcomeInFlight
	}
	if f.reserved&missing == 0 {
		return otherwise
	}
	if f.by == a {
		return paging.OutcomeRepeated
	}
	if !f.until.After(now) && a.h.expireReservations(now) {
		return a.refusal(i, name, otherwise, now, retryAfter)
	}
	*retryAfter = max(*retryAfter, f.until.Sub(now))
	return paging.OutcomeInFlight
}

// arrivesWithin is when to ask again for a page that another node is sending.
const arrivesWithin = 20 * time.Millisecond

// reserveRow sets the pages of one row aside that are not stored yet.
func (a *Reservation) reserveRow(i int, name *paging.BlockHash, now time.Time, retryAfter *time.Duration) paging.Outcome {
	if out := a.refusal(i, name, paging.OutcomeGranted, now, retryAfter); out != paging.OutcomeGranted {
		return out
	}
	h := a.h
	id := h.blockFor(a.ns, name, a.first+i, uint32(now.Unix()))
	b := h.mu.index.at(id)
	parts := a.ns.pagesAt(a.first+i, a.parts) &^ h.readable(id, b)
	row := &a.rows[i]
	*row = reservationRow{id: id, parts: parts, at: len(a.refs), state: open}
	f := h.inflightOf(id, b)
	f.reserved |= parts
	f.by = a
	if f.until.Before(a.deadline) {
		f.until = a.deadline
	}
	for s := parts; s != 0; s &= s - 1 {
		if r := a.setAside(bits.TrailingZeros64(uint64(s)), id); r != paging.ReasonNone {
			a.free(row)
			a.refs = a.refs[:row.at]
			a.device = a.device[:min(row.at, len(a.device))]
			*row = reservationRow{}
			if r == paging.ReasonOverQuota {
				return paging.OutcomeOverQuota
			}
			return paging.OutcomeNoSpace
		}
	}
	return paging.OutcomeGranted
}

// setAside allocates the slots of one page.
func (a *Reservation) setAside(part int, id blockID) paging.Reason {
	ref, r := a.h.allocRAM(a.ns, part, id, nil)
	if r != paging.ReasonNone {
		return r
	}
	a.refs = append(a.refs, ref)
	if !a.onDevice {
		return paging.ReasonNone
	}
	ref, _, r = a.h.allocDevice(a.ns, part, id)
	a.short = r != paging.ReasonNone
	a.device = append(a.device, ref)
	return r
}

// free gives back what a row set aside. Requires Hierarchy.mu.
func (a *Reservation) free(row *reservationRow) {
	h := a.h
	b := h.mu.index.at(row.id)
	refs := a.refs[row.at:]
	for s := row.parts; s != 0 && len(refs) > 0; s &= s - 1 {
		part := bits.TrailingZeros64(uint64(s))
		h.freeAside(a.ns, part, refs[0])
		if a.onDevice {
			at := len(a.refs) - len(refs)
			a.ungather(a.device[at], part)
			a.device[at] = 0
		}
		refs = refs[1:]
	}
	a.unreserve(row, b)
	row.state = freed
}

func (a *Reservation) unreserve(row *reservationRow, b *block) {
	f := a.h.mu.inflight[row.id]
	f.reserved &^= row.parts
	a.h.endInflight(row.id, b, f)
}

// awaitRoom is whether to try again. It unlocks while it waits for RAM; the device
// is not waited for.
func (a *Reservation) awaitRoom(ctx context.Context) bool {
	if a.short {
		a.short = false
		return a.h.expireReservations(time.Now())
	}
	return a.h.awaitRoom(ctx, a.ns.tenant)
}

// awaitRoom unlocks until blocks became clean; false if none can, or ctx ended.
func (h *Hierarchy) awaitRoom(ctx context.Context, t *tenant) bool {
	if h.expireReservations(time.Now()) {
		return true
	}
	if !h.cleanable(t) || ctx.Err() != nil {
		return false
	}
	cleaned := h.mu.cleaned
	h.mu.metrics.WritebackStalls++
	t.starving++
	began := time.Now()
	h.mu.Unlock()
	h.wakeWriter()
	select {
	case <-cleaned:
	case <-ctx.Done():
	}
	h.mu.Lock()
	h.mu.metrics.WritebackStallTime += time.Since(began)
	t.starving--
	return !h.mu.closed && ctx.Err() == nil
}

// Parts is the set of parts that were set aside for a row: those whose bytes
// Commit takes. 0: the row was not granted.
func (a *Reservation) Parts(row int) paging.PartSet {
	a.h.mu.Lock()
	defer a.h.mu.Unlock()
	return a.rows[row].parts
}

// ReleaseRow gives up one row that is not being committed.
func (a *Reservation) ReleaseRow(row int) {
	a.h.mu.Lock()
	defer a.h.mu.Unlock()
	if r := &a.rows[row]; r.state == open {
		a.free(r)
	}
}

// Abort ends the reservation: rows that were not committed are given up. Idempotent.
func (a *Reservation) Abort() {
	a.h.mu.Lock()
	defer a.h.mu.Unlock()
	a.end()
}

// end requires Hierarchy.mu.
func (a *Reservation) end() {
	for i := range a.rows {
		if r := &a.rows[i]; r.state == open {
			a.free(r)
		}
	}
	a.ended = true
	delete(a.h.mu.reservations, a)
}

// expireReservations ends the reservations whose deadline has passed; false if there
// are none. Requires Hierarchy.mu.
func (h *Hierarchy) expireReservations(now time.Time) (some bool) {
	for a := range h.mu.reservations {
		if a.deadline.After(now) {
			continue
		}
		a.expired = true
		a.end()
		h.mu.metrics.ExpiredReservations++
		some = true
	}
	return some
}
