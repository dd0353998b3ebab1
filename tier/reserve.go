package tier

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Reservation holds slots for blocks that a caller is writing. It ends on Abort or at its deadline.
// Committed rows stay in the cache.
type Reservation struct {
	// Immutable.
	h        *Hierarchy
	ns       *namespace
	first    int
	parts    paging.PartSet
	want     paging.PartSet
	deadline time.Time
	onDevice bool // HBM slots are reserved too

	// Guarded by Hierarchy.mu.
	rows       []reservationRow
	refs       []Ref    // RAM slots, ordered by row and then part
	sums       []uint64 // checksums of committed pages, parallel to refs
	device     []Ref    // HBM slots, parallel to refs; nil if there are none
	deviceFull bool     // the last allocation failed in HBM rather than RAM
	expired    bool
	ended      bool
}

// reservationRow is the state of one requested block.
type reservationRow struct {
	id    blockID
	epoch uint32         // the block's epoch at commit
	parts paging.PartSet // reserved parts
	at    int            // index of the first slot in refs
	state rowState
}

type rowState uint8

const (
	refused   rowState = iota // nothing was reserved
	open                      // may be committed
	copying                   // being committed; only that Commit may free the slots
	committed                 // published
	freed                     // slots were released
)

// Reserve allocates RAM for blocks, so that Commit cannot run out of space, and returns one outcome
// per hash. It skips blocks that are already readable or being written, and stops at the first
// block that does not fit.
//
// It waits for space only if write-back can free some, and never for HBM. With req.Durable it also
// waits for existing blocks to be flushed, and reports NotDurable if they are not. ctx bounds both
// waits.
//
// The Reservation is nil if nothing was granted. retryAfter estimates when in-flight blocks will be
// done. Errors are paging.ErrUnknownNamespace, paging.ErrInvalid, paging.ErrExpired (the deadline
// has passed) and paging.ErrClosed.
func (h *Hierarchy) Reserve(
	ctx context.Context,
	req ReserveRequest,
) (res *Reservation, out []paging.Outcome, retryAfter time.Duration, err error) {
	now := time.Now()
	h.mu.Lock()
	defer h.mu.Unlock()

	res, err = h.newReservationLocked(req, now)
	if err != nil {
		return nil, nil, 0, err
	}

	out = make([]paging.Outcome, len(req.Hashes))
	granted := 0
	for i := range req.Hashes {
		if req.MaxRows > 0 && granted == req.MaxRows {
			out[i] = res.skipReasonLocked(i, &req.Hashes[i], paging.OutcomeStagingFull, now, &retryAfter)
			continue
		}

		for {
			out[i] = res.reserveRowLocked(i, &req.Hashes[i], now, &retryAfter)
			if (out[i] != paging.OutcomeNoSpace && out[i] != paging.OutcomeOverQuota) || !res.awaitRoomLocked(ctx) {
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
		res.sums = make([]uint64, len(res.refs))
		h.mu.reservations[res] = struct{}{}
	}
	if req.Durable {
		res.flushExistingLocked(ctx, req.Hashes, out)
	}

	if granted == 0 {
		return nil, out, retryAfter, nil
	}
	return res, out, retryAfter, nil
}

// flushExistingLocked flushes the blocks with outcome Exists and marks those that do not reach the
// disk as NotDurable. It releases h.mu while waiting.
func (res *Reservation) flushExistingLocked(ctx context.Context, hashes []paging.BlockHash, out []paging.Outcome) {
	h, w := res.h, newWaiter()
	var unflushed []int
	for i := range hashes {
		id, missing := res.notOnDiskLocked(i, &hashes[i])
		if out[i] != paging.OutcomeExists || missing.IsEmpty() {
			continue
		}
		unflushed = append(unflushed, i)
		if b := h.mu.index.at(id); id != 0 && b.ram.Contains(missing) && h.addFlushWaiterLocked(id, b, w) {
			h.scheduleUrgentFlushLocked(id, b)
		}
	}

	if w.pending > 0 {
		h.mu.Unlock()
		select {
		case <-w.ch:
		case <-ctx.Done():
		}
		h.mu.Lock()
	}

	for _, i := range unflushed {
		if id, missing := res.notOnDiskLocked(i, &hashes[i]); !missing.IsEmpty() {
			h.removeFlushWaiterLocked(id, w)
			out[i] = paging.OutcomeNotDurable
			h.mu.metrics.NotDurableBlocks++
		}
	}
}

// notOnDiskLocked returns the requested parts of row i that are not on disk. id is 0 if the block
// is not stored.
func (res *Reservation) notOnDiskLocked(i int, hash *paging.BlockHash) (id blockID, missing paging.PartSet) {
	missing = res.ns.pagesAt(res.first+i, res.parts)
	id = res.h.mu.index.find(res.ns.num, hash)
	if id != 0 {
		missing = missing.Minus(res.h.mu.index.at(id).disk)
	}
	return id, missing
}

func (h *Hierarchy) newReservationLocked(req ReserveRequest, now time.Time) (*Reservation, error) {
	n, err := h.namespaceLocked(req.Namespace)
	if err != nil {
		return nil, err
	}
	if req.Device && h.cfg.Device == nil {
		return nil, fmt.Errorf("cannot reserve HBM: this node has no device: %w", paging.ErrInvalid)
	}

	req.Parts = cmp.Or(req.Parts, n.all)
	req.Want = cmp.Or(req.Want, req.Parts)
	if err := n.check(len(req.Hashes), req.First, req.Parts); err != nil {
		return nil, err
	}
	if !n.all.Contains(req.Want) {
		return nil, fmt.Errorf("wanted part set %v is invalid for a layout with %d parts: %w",
			req.Want, n.parts, paging.ErrInvalid)
	}

	if !req.Deadline.After(now) {
		return nil, fmt.Errorf("reservation deadline: %w", paging.ErrExpired)
	}

	n.used = uint32(now.Unix())
	return &Reservation{h: h, ns: n, first: req.First, parts: req.Parts, want: req.Want.Union(req.Parts),
		deadline: req.Deadline, onDevice: req.Device, rows: make([]reservationRow, len(req.Hashes))}, nil
}

// skipReasonLocked returns why row i should not be written, regardless of space. If it should be
// written, it returns fallback.
func (res *Reservation) skipReasonLocked(
	i int,
	hash *paging.BlockHash,
	fallback paging.Outcome,
	now time.Time,
	retryAfter *time.Duration,
) paging.Outcome {
	at := res.ns.pagesAt(res.first+i, res.parts)
	if at.IsEmpty() {
		return paging.OutcomeExists // the layout has no page at this position
	}

	id := res.h.mu.index.find(res.ns.num, hash)
	if id == 0 {
		return fallback
	}

	b := res.h.mu.index.at(id)
	missing := at.Minus(res.h.readableLocked(id, b))
	if missing.IsEmpty() {
		return paging.OutcomeExists
	}

	f := res.h.mu.inflight[id]
	if f == nil {
		return fallback
	}
	if f.loading().Overlaps(missing) { // a copy is already being loaded
		*retryAfter = max(*retryAfter, loadRetryDelay)
		return paging.OutcomeInFlight
	}

	if !f.reserved.Overlaps(missing) {
		return fallback
	}
	if f.reservation == res {
		return paging.OutcomeRepeated
	}

	// The other writer may have missed its deadline since the last Tick.
	if !f.until.After(now) && res.h.expireReservationsLocked(now) {
		return res.skipReasonLocked(i, hash, fallback, now, retryAfter)
	}
	*retryAfter = max(*retryAfter, f.until.Sub(now))
	return paging.OutcomeInFlight
}

// loadRetryDelay is the suggested retry delay for a page that is being loaded.
const loadRetryDelay = 20 * time.Millisecond

// reserveRowLocked reserves the pages of row i that are not stored yet.
func (res *Reservation) reserveRowLocked(
	i int,
	hash *paging.BlockHash,
	now time.Time,
	retryAfter *time.Duration,
) paging.Outcome {
	if out := res.skipReasonLocked(i, hash, paging.OutcomeGranted, now, retryAfter); out != paging.OutcomeGranted {
		return out
	}

	h := res.h
	id := h.findOrAddBlockLocked(res.ns, hash, res.first+i, uint32(now.Unix()))
	b := h.mu.index.at(id)
	parts := res.ns.pagesAt(res.first+i, res.parts).Minus(h.readableLocked(id, b))
	row := &res.rows[i]
	*row = reservationRow{id: id, parts: parts, at: len(res.refs), state: open}
	f := h.inflightOfLocked(id, b)
	f.reserved = f.reserved.Union(parts)
	f.reservation = res
	if f.until.Before(res.deadline) {
		f.until = res.deadline
	}

	for _, part := range parts.All() {
		if r := res.reserveSlotsLocked(part, id); r != paging.ReasonNone {
			// A row is all or nothing, so roll back its earlier parts.
			res.freeRowLocked(row)
			res.refs = res.refs[:row.at]
			res.device = res.device[:min(row.at, len(res.device))]
			*row = reservationRow{}
			if r == paging.ReasonOverQuota {
				return paging.OutcomeOverQuota
			}
			return paging.OutcomeNoSpace
		}
	}
	return paging.OutcomeGranted
}

// reserveSlotsLocked allocates one page's RAM slot and, if requested, its HBM slot.
func (res *Reservation) reserveSlotsLocked(part int, id blockID) paging.Reason {
	ref, r := res.h.allocRAMLocked(res.ns, part, id, nil)
	if r != paging.ReasonNone {
		return r
	}

	res.refs = append(res.refs, ref)
	if !res.onDevice {
		return paging.ReasonNone
	}

	ref, _, r = res.h.allocDeviceLocked(res.ns, part, id)
	res.deviceFull = r != paging.ReasonNone
	res.device = append(res.device, ref)
	return r
}

// freeRowLocked releases a row's slots.
func (res *Reservation) freeRowLocked(row *reservationRow) {
	h := res.h
	b := h.mu.index.at(row.id)
	refs := res.refs[row.at:]
	for _, part := range row.parts.All() {
		if len(refs) == 0 {
			break
		}
		h.freeReservedLocked(res.ns, part, refs[0])
		if res.onDevice {
			at := len(res.refs) - len(refs)
			res.freeDeviceSlotLocked(res.device[at], part)
			res.device[at] = 0
		}
		refs = refs[1:]
	}
	res.unreserveLocked(row, b)
	row.state = freed
}

func (res *Reservation) unreserveLocked(row *reservationRow, b *block) {
	f := res.h.mu.inflight[row.id]
	f.reserved = f.reserved.Minus(row.parts)
	res.h.endInflightLocked(row.id, b, f)
}

// awaitRoomLocked reports whether a failed allocation is worth retrying. It may release h.mu to
// wait for RAM, but never waits for HBM.
func (res *Reservation) awaitRoomLocked(ctx context.Context) bool {
	if res.deviceFull {
		res.deviceFull = false
		return res.h.expireReservationsLocked(time.Now())
	}
	return res.h.awaitRoomLocked(ctx, res.ns.tenant)
}

// awaitRoomLocked releases h.mu until write-back frees space. It returns false if that cannot
// happen or ctx ends.
func (h *Hierarchy) awaitRoomLocked(ctx context.Context, t *tenant) bool {
	if h.expireReservationsLocked(time.Now()) {
		return true
	}
	if !h.writebackCanFreeLocked(t) || ctx.Err() != nil {
		return false
	}

	cleaned := h.mu.cleaned
	h.mu.metrics.WritebackStalls++
	t.stalledCalls++
	start := time.Now()
	h.mu.Unlock()

	h.wakeWriter()
	select {
	case <-cleaned:
	case <-ctx.Done():
	}

	h.mu.Lock()
	h.mu.metrics.WritebackStallTime += time.Since(start)
	t.stalledCalls--
	return !h.mu.closed && ctx.Err() == nil
}

// Parts returns the parts reserved for a row, which Commit must supply. It is 0 if the row was not
// granted.
func (res *Reservation) Parts(row int) paging.PartSet {
	res.h.mu.Lock()
	defer res.h.mu.Unlock()
	return res.rows[row].parts
}

// ReleaseRow frees one row if it is still open.
func (res *Reservation) ReleaseRow(row int) {
	res.h.mu.Lock()
	defer res.h.mu.Unlock()
	if r := &res.rows[row]; r.state == open {
		res.freeRowLocked(r)
	}
}

// Abort ends the reservation and frees its open rows. It is idempotent.
func (res *Reservation) Abort() {
	res.h.mu.Lock()
	defer res.h.mu.Unlock()
	res.endLocked()
}

// endLocked frees the open rows and unregisters the reservation.
func (res *Reservation) endLocked() {
	for i := range res.rows {
		if r := &res.rows[i]; r.state == open {
			res.freeRowLocked(r)
		}
	}
	res.ended = true
	delete(res.h.mu.reservations, res)
}

// expireReservationsLocked ends overdue reservations and reports whether there were any.
func (h *Hierarchy) expireReservationsLocked(now time.Time) (expired bool) {
	for res := range h.mu.reservations {
		if res.deadline.After(now) {
			continue
		}
		res.expired = true
		res.endLocked()
		h.mu.metrics.ExpiredReservations++
		expired = true
	}
	return expired
}
