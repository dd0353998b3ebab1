package server

import (
	"context"
	"fmt"
	"io"
	"math/bits"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/rpc"
	"github.com/kvtier/kvtier/tier"
)

// maxReservations bounds the open write reservations of one attachment.
const maxReservations = 1024

// reservation is a two-phase write under way: staging slots given to the client, and
// room set aside for them. Guarded by its attachment's mu.
type reservation struct {
	parts    paging.PartSet
	deadline time.Time
	expired  bool
	rows     []reservationRow
	open     int // rows that were neither committed nor given up
	tier     *tier.Reservation
	working  bool     // its staging is working pages on the device
	region   *region  // its pages lie there already; nil: they are staged
	blocks   []uint32 // of the region, per named block
	left     bool     // let go of the region
}

// reservationRow is one granted block.
type reservationRow struct {
	stagedRow
	row   int // index of the block in the Reserve
	state rowState
}

type rowState uint8

const (
	rowOpen rowState = iota
	rowCommitting
	rowDone
)

// stagedRow is staging set aside for one block, one entry per part of the write.
type stagedRow struct {
	places []paging.Location // Extent 0: no page there
	src    [][]byte          // the memory at places; nil: no page there
	spans  [][]tier.Span     // instead of src: where the pages are on the device
	from   []io.ReaderAt     // instead of src: pages in a file of the engine
}

// stage sets staging aside for the pages of these parts, in columns of the parts
// of the write, or for none.
func (s *staging) stage(l *paging.Layout, columns, parts paging.PartSet) (stagedRow, bool) {
	row := stagedRow{places: make([]paging.Location, columns.Len()), src: make([][]byte, columns.Len())}
	column := 0
	for p := columns; p != 0; p &= p - 1 {
		if part := bits.TrailingZeros64(uint64(p)); parts.Has(part) {
			place, ok := s.slots.Alloc(l.Parts[part].PageBytes, 0)
			if !ok {
				s.unstage(row.places)
				return stagedRow{}, false
			}
			row.places[column], row.src[column] = place, s.memory(place, l.Parts[part].PageBytes)
		}
		column++
	}
	return row, true
}

// unstage gives staging slots back.
func (s *staging) unstage(places []paging.Location) {
	if s.slots == nil {
		return
	}
	for _, p := range places {
		if p.Extent != 0 {
			s.slots.Free(p)
		}
	}
}

// rowsIn is about how many blocks of these parts an allocator has room for, at
// least 1: the hierarchy should not make room for what cannot be filled.
func rowsIn(slots *paging.Allocator, l *paging.Layout, parts paging.PartSet) int {
	row := uint64(0)
	for i := range l.Parts {
		if parts.Has(i) && l.Parts[i].BlocksPerPage <= 1 {
			row += roundUnit(l.Parts[i].PageBytes)
		}
	}
	if row == 0 || slots == nil {
		return 1
	}
	return int(max(1, slots.Usage().FreeBytes/row))
}

// bytes is the length of the slot in a column; 0: there is none.
func (r *stagedRow) bytes(i int) uint32 {
	switch {
	case r.places[i].Extent == 0:
		return 0
	case r.spans != nil:
		return uint32(r.spans[i][0].Bytes)
	}
	return uint32(len(r.src[i]))
}

// source finds out where the pages of a reservation are written. endSource follows.
func (a *attachment) source(t *reservation, r *rpc.ReserveRequest) (err error) {
	if r.Region != 0 {
		t.blocks = r.Blocks
		t.region, err = a.useRegion(r.Region, r.Namespace, t.parts, r.Blocks, len(r.Names))
		if err == nil && t.region.file != nil && paging.Tier(r.Tier) == paging.TierHBM {
			a.endUse(t.region)
			err = fmt.Errorf("reserve in tier hbm for region %d, which is not on the device: %w", r.Region, paging.ErrInvalid)
		}
		return err
	}
	if paging.Tier(r.Tier) != paging.TierHBM {
		return nil
	}
	t.working = true
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.device.working == nil {
		return fmt.Errorf("reserve in tier hbm: attach with device_pool and working_bytes: %w", paging.ErrInvalid)
	}
	return nil
}

func (a *attachment) endSource(t *reservation) {
	if t.region != nil {
		a.endUse(t.region)
	}
}

// leaveRegionLocked lets go of the region of a reservation that has ended.
func (a *attachment) leaveRegionLocked(t *reservation) {
	if t.region != nil && !t.left {
		t.left = true
		t.region.busy--
	}
}

// stageLocked finds where the pages of a granted row go.
func (a *attachment) stageLocked(l *paging.Layout, t *reservation, row int) (stagedRow, bool) {
	switch parts := t.tier.Parts(row); {
	case t.region != nil:
		return t.region.stage(t.blocks[row], t.parts, parts), true
	case t.working:
		return a.device.stage(l, t.parts, parts)
	default:
		return a.staging.stage(l, t.parts, parts)
	}
}

// Reserve implements rpc.Writer.
func (a *attachment) Reserve(ctx context.Context, r *rpc.ReserveRequest, res *rpc.ReserveResult) error {
	if a.node.stopping.Load() {
		return errStopping
	}
	layout, err := a.namespace(r.Namespace)
	if err != nil {
		return err
	}
	parts, err := partsOf(layout, r.Parts, layout.PartsOfRanks(a.ranks))
	if err != nil {
		return err
	}
	t := &reservation{parts: parts, deadline: time.Now().Add(r.TTL)}
	if err := a.source(t, r); err != nil {
		return err
	}
	defer a.endSource(t)
	rows, err := a.mayReserve(layout, t)
	if err != nil {
		return err
	}
	ta, outcomes, retry, err := a.node.hier.Reserve(ctx, tier.ReserveRequest{
		Namespace: r.Namespace, Hashes: r.Names, First: r.First, Parts: parts,
		Want: a.wants(layout, parts), Device: paging.Tier(r.Tier) == paging.TierHBM, MaxRows: rows, Deadline: t.deadline, Durable: r.Durable,
	})
	if err != nil {
		return err
	}
	res.Parts, res.InFlight = parts, retry
	if ta != nil {
		t.tier = ta
		if res.Reservation, err = a.openReservation(layout, t, r.Reservation, outcomes); err != nil {
			ta.Abort()
			return err
		}
	}
	res.Outcomes = make([]byte, len(outcomes))
	for i, o := range outcomes {
		res.Outcomes[i] = byte(o)
	}
	for i := range t.rows {
		res.Slots = t.rows[i].appendSlots(res.Slots)
	}
	return nil
}

// mayReserve refuses what can have no reservation, and tells how many rows staging
// can take about now.
func (a *attachment) mayReserve(l *paging.Layout, t *reservation) (int, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case a.state != attached || a.err != nil:
		return 0, errDetached
	case len(a.reservations) >= maxReservations:
		return 0, fmt.Errorf("%d write reservations are open, the most at once: commit or abort some: %w", maxReservations, paging.ErrUnavailable)
	}
	switch {
	case t.region != nil:
		return 0, nil // no bound
	case t.working:
		return rowsIn(a.device.slots, l, t.parts), nil
	}
	return rowsIn(a.staging.slots, l, t.parts), nil
}

// openReservation finds staging for the granted rows and makes the reservation known. A
// row without staging, and the granted ones after it, are given back. The token
// is chosen, or random without; nil if no row is left.
func (a *attachment) openReservation(l *paging.Layout, t *reservation, chosen *rpc.ID, outcomes []paging.Outcome) (*rpc.ID, error) {
	token := randomID()
	if chosen != nil {
		token = *chosen
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.state != attached || a.err != nil {
		return nil, errDetached
	}
	if _, open := a.reservations[token]; open {
		return nil, fmt.Errorf("reservation %s is open already: choose another token: %w", shortID(token), paging.ErrInvalid)
	}
	full := false
	for i, o := range outcomes {
		if o != paging.OutcomeGranted {
			continue
		}
		var staged stagedRow
		if !full {
			var ok bool
			staged, ok = a.stageLocked(l, t, i)
			full = !ok
		}
		if full {
			t.tier.ReleaseRow(i)
			outcomes[i] = paging.OutcomeStagingFull
			continue
		}
		t.rows = append(t.rows, reservationRow{stagedRow: staged, row: i})
	}
	if len(t.rows) == 0 {
		t.tier.Abort()
		return nil, nil
	}
	t.open = len(t.rows)
	if t.region != nil {
		t.region.busy++ // until the reservation has ended
	}
	a.reservations[token] = t
	return &token, nil
}

// appendSlots packs the staging slots of a row.
func (r *reservationRow) appendSlots(b []byte) []byte {
	for i, p := range r.places {
		b = paging.AppendSlot(b, paging.Slot{Extent: p.Extent, Offset: p.Offset, Bytes: r.bytes(i)})
	}
	return b
}

// wants is the set of parts that make a block of this writer complete: those
// that its group attached on this node.
func (a *attachment) wants(l *paging.Layout, parts paging.PartSet) paging.PartSet {
	if a.group == nil {
		return parts
	}
	return a.group.parts(l) | parts
}

// Commit implements rpc.Writer.
func (a *attachment) Commit(ctx context.Context, r *rpc.CommitRequest) ([]byte, error) {
	fence, err := a.fenced(r.Wait, r.Signal, r.Unless)
	if err != nil {
		return nil, err
	}
	defer fence.end()
	if err := a.known(r.Reservation); err != nil { // before a wait for nothing
		return nil, err
	}
	if err := fence.await(ctx); err != nil {
		return nil, err
	}
	t, rows, err := a.beginCommit(r)
	if err != nil {
		return nil, err
	}
	outcomes := make([]byte, len(rows))
	if t == nil { // it expired
		for i := range outcomes {
			outcomes[i] = byte(paging.OutcomeExpired)
		}
		return outcomes, nil
	}
	opt := commitOptions(r.Durable, r.Retention)
	opt.SourceUnchanged = fence.still(r.Unless)
	if t.region != nil && t.region.file == nil {
		opt.SourceUnchanged = a.stillLent(opt.SourceUnchanged)
	}
	commits := make([]tier.CommitRow, len(rows))
	for i, row := range rows {
		commits[i] = tier.CommitRow{Row: t.rows[row].row, Src: t.rows[row].src, Device: t.rows[row].spans, From: t.rows[row].from}
	}
	got, err := t.tier.Commit(ctx, commits, opt)
	a.endCommit(r.Reservation, t, rows)
	if err != nil {
		return nil, err
	}
	for i, o := range got {
		outcomes[i] = byte(o)
	}
	return outcomes, nil
}

// known is nil for a reservation of the attachment that has not ended.
func (a *attachment) known(token rpc.ID) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.state != attached {
		return errDetached
	}
	if _, ok := a.reservations[token]; !ok {
		return errReservation
	}
	return nil
}

var errReservation = fmt.Errorf("reservation: it was ended, or is another attachment's: %w", paging.ErrNotFound)

// beginCommit marks the rows as being committed. A nil reservation with rows is one
// whose deadline has passed: its rows were given up.
func (a *attachment) beginCommit(r *rpc.CommitRequest) (*reservation, []uint32, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.state != attached {
		return nil, nil, errDetached
	}
	t, ok := a.reservations[r.Reservation]
	if !ok {
		return nil, nil, errReservation
	}
	rows := r.Rows
	if len(rows) == 0 {
		rows = t.openRows()
	}
	if err := t.checkRows(rows); err != nil {
		return nil, nil, err
	}
	if t.expired || !time.Now().Before(t.deadline) {
		a.doneLocked(r.Reservation, t, rows)
		return nil, rows, nil
	}
	for _, row := range rows {
		t.rows[row].state = rowCommitting
	}
	a.staging.busy++
	return t, rows, nil
}

func (t *reservation) openRows() []uint32 {
	rows := make([]uint32, 0, len(t.rows))
	for i := range t.rows {
		if t.rows[i].state == rowOpen {
			rows = append(rows, uint32(i))
		}
	}
	return rows
}

// checkRows refuses rows that are not open, and those named twice.
func (t *reservation) checkRows(rows []uint32) error {
	named := make([]bool, len(t.rows))
	for _, row := range rows {
		switch {
		case int(row) >= len(t.rows):
			return fmt.Errorf("row %d: the reservation has %d: %w", row, len(t.rows), paging.ErrInvalid)
		case t.rows[row].state != rowOpen || named[row]:
			return fmt.Errorf("row %d was committed already: %w", row, paging.ErrInvalid)
		}
		named[row] = true
	}
	return nil
}

// endCommit gives back the staging of rows whose write has ended.
func (a *attachment) endCommit(token rpc.ID, t *reservation, rows []uint32) {
	a.mu.Lock()
	a.staging.busy--
	a.doneLocked(token, t, rows)
	var over []stagingExtent
	var device []tier.SharedMemory
	if a.staging.closing {
		over, device = a.takeMemoryLocked()
	}
	a.mu.Unlock()
	if over != nil || device != nil {
		a.handing.Lock() // their descriptors may be on their way
		defer a.handing.Unlock()
		a.node.freeStaging(over)
		a.node.freeDevice(device)
	}
}

// doneLocked ends rows: their staging may be used again. The reservation ends with
// its last row. Requires mu.
func (a *attachment) doneLocked(token rpc.ID, t *reservation, rows []uint32) {
	for _, row := range rows {
		r := &t.rows[row]
		if r.state == rowDone {
			continue
		}
		r.state = rowDone
		t.open--
		if t.working {
			a.device.unstage(r.places)
		} else {
			a.staging.unstage(r.places)
		}
	}
	if t.open == 0 {
		t.tier.Abort() // what was committed stays
		a.leaveRegionLocked(t)
		if a.reservations[token] == t {
			delete(a.reservations, token)
		}
	}
}

// Abort implements rpc.Writer.
func (a *attachment) Abort(token rpc.ID) error {
	a.mu.Lock()
	t, ok := a.reservations[token]
	if ok {
		delete(a.reservations, token)
		a.doneLocked(token, t, t.openRows())
	}
	a.mu.Unlock()
	if ok {
		t.tier.Abort()
	}
	return nil
}
