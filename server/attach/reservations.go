package attach

import (
	"context"
	"io"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// This file implements writes, which have two phases. Reserve allocates space in a tier and a staging
// slot (memory that the engine can write) for each page. The engine fills the slots, and Commit then
// copies the pages into the tier. A row is one block of the write, and its columns are the parts.

// stagedRow locates the source pages of one block, with one entry per part of the write. Only one
// of src and readers is set.
type stagedRow struct {
	locations []paging.Location // Extent is 0 where there is no page
	src       [][]byte          // pages in staging, or in a mapped region
	readers   []io.ReaderAt     // pages in a region that is not mapped
}

// estimateFreeRows returns about how many blocks fit in the allocator, at least 1. It keeps the
// tier from evicting for blocks that could not be staged anyway.
func estimateFreeRows(slots *paging.Allocator, l *paging.Layout, parts paging.PartSet) int {
	// Count the parts whose pages cover the fewest blocks, which are in the most rows.
	rowBytes, span := uint64(0), uint32(math.MaxUint32)
	for _, i := range parts.All() {
		part := &l.Parts[i]
		if part.BlocksPerPage < span {
			rowBytes, span = 0, part.BlocksPerPage
		}
		if part.BlocksPerPage == span {
			rowBytes += roundUpToUnit(part.PageBytes)
		}
	}
	if rowBytes == 0 || slots == nil {
		return 1
	}
	return min(int(max(1, slots.Usage().FreeBytes/rowBytes)), maxMessageRows(parts))
}

// slotBytes returns the size of the slot in column i, or 0 if there is none.
func (r *stagedRow) slotBytes(i int) uint32 {
	if r.locations[i].Extent == 0 {
		return 0
	}
	return uint32(len(r.src[i]))
}

// stageLocked assigns source memory to a reserved row. It returns false if staging is full.
func (a *Attachment) stageLocked(l *paging.Layout, rsv *reservation, row int) (stagedRow, bool) {
	parts := rsv.space.Parts(row)
	if rsv.region != nil {
		return rsv.region.locateRow(rsv.blocks[row], rsv.parts, parts), true
	}
	return a.staging.allocRow(l, rsv.parts, parts)
}

// ReserveRequest asks for space to write blocks. Zero Parts means the parts of the attachment's
// ranks. Reserve fills in ExpectedParts and MaxRows.
type ReserveRequest struct {
	tier.ReserveRequest
	Token  *ID      // chosen by the client; nil for a random one
	Region uint32   // region that already holds the pages; 0 to stage them
	Blocks []uint32 // region block for each block hash
}

// Reserve allocates staging slots and tier space for as many leading blocks as fit.
func (a *Attachment) Reserve(ctx context.Context, r *ReserveRequest) (*kvtierv1.ReserveResponse, error) {
	if err := a.mgr.CheckServing(); err != nil {
		return nil, err
	}

	layout, err := a.resolveLayout(r.Namespace)
	if err != nil {
		return nil, err
	}

	req := r.ReserveRequest
	req.Engine = a.user()
	if req.Parts, err = resolvePartsOr(layout, r.Parts, layout.PartsOfRanks(a.ranks)); err != nil {
		return nil, err
	}

	rsv := &reservation{parts: req.Parts, deadline: r.Deadline, costPages: requestCostPages(len(req.Hashes))}
	if r.Region != 0 { // pages in a region need no staging
		rsv.blocks = r.Blocks
		if rsv.region, err = a.regions.find(r.Region, r.Namespace, rsv.parts, r.Blocks, len(r.Hashes)); err != nil {
			return nil, err
		}
	} else if a.autoStaging {
		a.ensureStagingForBlock(ctx, layout, req.Parts)
	} else if a.lazyStaging {
		if err := a.ensureStaging(ctx, layout, req.Parts); err != nil {
			return nil, err
		}
	}

	// Reserve tier space first. Only the blocks that are not stored yet need staging.
	req.NUMANodes = a.preferredNUMANodes(req.Namespace, layout)
	req.ExpectedParts = a.requiredParts(layout, req.Parts)
	if req.MaxRows, err = a.admitReservation(layout, rsv); err != nil {
		return nil, err
	}

	space, outcomes, inFlightFor, err := a.mgr.hier.Reserve(ctx, req)
	if err != nil {
		return nil, err
	}

	resp := &kvtierv1.ReserveResponse{Parts: req.Parts.Words()}
	if inFlightFor != 0 {
		resp.InFlightFor = durationpb.New(inFlightFor)
	}

	// There is no reservation if no block was reserved, for example because all are stored.
	if space != nil {
		rsv.space = space
		if resp.Reservation, err = a.openReservation(layout, rsv, r.Token, outcomes); err != nil {
			space.Abort()
			return nil, err
		}
	}

	resp.Outcomes = AppendEnums(nil, outcomes)
	for i := range rsv.rows {
		resp.Slots = rsv.rows[i].appendSlots(resp.Slots)
	}
	return resp, nil
}

// admitReservation checks the attachment's limits and returns about how many rows can be staged.
func (a *Attachment) admitReservation(l *paging.Layout, rsv *reservation) (int, error) {
	a.mu.Lock()
	defer a.mu.Unlock()

	if !a.isActiveLocked() {
		return 0, errDetached
	}
	if err := a.reservations.checkLimit(); err != nil {
		return 0, err
	}

	if rsv.region != nil {
		return maxMessageRows(rsv.parts), nil // no staging is needed
	}
	return estimateFreeRows(a.staging.slots, l, rsv.parts), nil
}

// openReservation stages the reserved rows, registers the reservation and returns its token, or nil
// if no row could be staged. It updates outcomes for the rows that did not fit.
func (a *Attachment) openReservation(
	l *paging.Layout,
	rsv *reservation,
	clientToken *ID,
	outcomes []paging.Outcome,
) ([]byte, error) {
	token := randomID()
	if clientToken != nil {
		token = *clientToken
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	if !a.isActiveLocked() {
		return nil, errDetached
	}
	if err := a.reservations.add(token, rsv); err != nil {
		return nil, err
	}

	// After the first row that does not fit, give up all later rows too: a chain of blocks with a
	// gap cannot be used as a prefix.
	stagingFull := false
	for i, o := range outcomes {
		if o != paging.OutcomeReserved {
			continue
		}

		var staged stagedRow
		if !stagingFull {
			var ok bool
			staged, ok = a.stageLocked(l, rsv, i)
			stagingFull = !ok
		}
		if stagingFull {
			rsv.space.ReleaseRow(i)
			outcomes[i] = paging.OutcomeStagingFull
			continue
		}
		rsv.rows = append(rsv.rows, reservationRow{stagedRow: staged, row: i})
	}

	if len(rsv.rows) == 0 {
		rsv.space.Abort()
		a.reservations.remove(token, rsv)
		return nil, nil
	}

	rsv.unfinishedRows = len(rsv.rows)
	return token[:], nil
}

// appendSlots encodes the row's staging slots into b.
func (r *reservationRow) appendSlots(b []byte) []byte {
	for i, p := range r.locations {
		b = paging.AppendSlot(b, paging.Slot{Extent: p.Extent, Offset: p.Offset, Bytes: r.slotBytes(i)})
	}
	return b
}

// requiredParts returns the parts that make a block complete: those of all the group's ranks on
// this node.
func (a *Attachment) requiredParts(l *paging.Layout, parts paging.PartSet) paging.PartSet {
	if a.group == nil {
		return parts
	}
	return a.group.parts(l).Union(parts)
}

// CommitRequest publishes rows of a reservation.
type CommitRequest struct {
	tier.CommitOptions
	Reservation ID
	Rows        []uint32 // empty means all open rows
	AbortFence  *Fence   // optional; if reached, the pages may have been overwritten and are discarded
}

// Commit copies rows into the cache, publishes them and returns an outcome for each row.
func (a *Attachment) Commit(ctx context.Context, r *CommitRequest) ([]byte, error) {
	// The abort fence is checked after the copy, so that torn pages are never published.
	opt := r.CommitOptions
	if r.AbortFence != nil {
		notReached, err := a.fences.acquire(r.AbortFence)
		if err != nil {
			return nil, err
		}
		defer a.fences.release()
		opt.SourceUnchanged = notReached
	}

	rsv, rows, err := a.beginCommit(r)
	if err != nil {
		return nil, err
	}

	outcomes := make([]byte, len(rows))
	if rsv == nil { // expired
		for i := range outcomes {
			outcomes[i] = byte(paging.OutcomeExpired)
		}
		return outcomes, nil
	}

	commits := make([]tier.CommitRow, len(rows))
	for i, row := range rows {
		commits[i] = tier.CommitRow{
			Row:  rsv.rows[row].row,
			Src:  rsv.rows[row].src,
			From: rsv.rows[row].readers,
		}
	}

	// The copy runs without the lock. The rows are finished whether or not it succeeds.
	committed, err := rsv.space.Commit(ctx, commits, opt)
	a.endCommit(r.Reservation, rsv, rows)
	if err != nil {
		return nil, err
	}
	return AppendEnums(outcomes[:0], committed), nil
}

// beginCommit marks the rows as being committed, which keeps their source memory mapped until
// endCommit. If the reservation has expired, it frees the rows and returns them with a nil
// reservation.
func (a *Attachment) beginCommit(r *CommitRequest) (*reservation, []uint32, error) {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.state != attached {
		return nil, nil, errDetached
	}

	rsv, err := a.reservations.get(r.Reservation)
	if err != nil {
		return nil, nil, err
	}

	rows := r.Rows
	if len(rows) == 0 {
		rows = rsv.openRows()
	}
	if err := rsv.checkRows(rows); err != nil {
		return nil, nil, err
	}

	// The commit shows that the client has finished writing, so even expired rows can now be
	// reused.
	if rsv.expired || !time.Now().Before(rsv.deadline) {
		a.finishRowsLocked(r.Reservation, rsv, rows)
		return nil, rows, nil
	}

	for _, row := range rows {
		rsv.rows[row].state = rowCommitting
	}
	a.staging.commits++
	return rsv, rows, nil
}

// endCommit frees the staging slots of committed rows.
func (a *Attachment) endCommit(token ID, rsv *reservation, rows []uint32) {
	a.mu.Lock()
	a.staging.commits--
	a.finishRowsLocked(token, rsv, rows)

	// If the attachment was freed during the copy, the last commit frees its memory.
	var unused []stagingExtent
	var regions []*region
	if a.staging.closing {
		unused, regions = a.takeMemoryLocked()
	}
	a.mu.Unlock()

	if unused != nil || regions != nil {
		a.sendFDMu.Lock()
		defer a.sendFDMu.Unlock()
		a.mgr.memory.freeStaging(unused)
		a.mgr.memory.freeRegions(regions)
	}
}

// finishRowsLocked makes the rows' staging slots reusable. The reservation ends with its last row.
func (a *Attachment) finishRowsLocked(token ID, rsv *reservation, rows []uint32) {
	for _, row := range rows {
		r := &rsv.rows[row]
		if r.state == rowDone {
			continue
		}
		r.state = rowDone
		rsv.unfinishedRows--
		a.staging.freeSlots(r.locations)
	}

	if rsv.unfinishedRows == 0 {
		rsv.space.Abort() // does not affect committed rows
		a.reservations.remove(token, rsv)
	}
}

// Abort discards the uncommitted rows of a reservation. Unknown tokens are ignored.
func (a *Attachment) Abort(token ID) {
	a.mu.Lock()
	rsv, err := a.reservations.get(token)
	if err != nil {
		a.mu.Unlock()
		return
	}

	// Rows that are being committed keep their staging slots until endCommit.
	a.reservations.remove(token, rsv)
	a.finishRowsLocked(token, rsv, rsv.openRows())
	a.mu.Unlock()

	rsv.space.Abort()
}
