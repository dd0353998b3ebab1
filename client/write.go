package client

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// ReserveRequest selects the blocks to write.
type ReserveRequest struct {
	Namespace paging.NamespaceID
	Hashes    []paging.BlockHash // in chain order
	First     int                // chain position of Hashes[0]
	Parts     paging.PartSet     // parts to write; 0 means those of Config.Ranks
	TTL       time.Duration      // time allowed until the commit; default 60 s, maximum 10 min
	Timeout   time.Duration      // time that the node may spend freeing space; default 1 s
	// Durable announces a durable commit. A stored block is then OutcomeExists only if it reaches
	// the disk within Timeout, and OutcomeNotDurable otherwise. WriteBlocks copies it from
	// CommitOptions.
	Durable bool
	// Tier selects the staging area: host memory by default, or device staging for TierHBM (see
	// Config.DeviceStagingBytes).
	Tier Tier
	// Region, if set, already contains the pages, at one entry of Blocks per hash. The reservation
	// then has no memory to fill.
	Region *Region
	Blocks []int
}

// CommitOptions configures a commit. The fences are optional.
type CommitOptions struct {
	Rows      []int      // nil means all open rows
	Durable   bool       // wait until the pages are on disk
	Retention *Retention // nil uses the namespace's default
	// Wait delays the commit until the device has written the pages. If it times out, Commit
	// returns ErrExpired and the rows stay open.
	Wait *Fence
	// Signal is raised when the node has stopped reading the pages, even on failure.
	Signal *Fence
	// Unless cancels the commit. Once it is reached the pages may be overwritten, and rows that the
	// node had not finished reading are OutcomeNotReached. Without it, the pages must not change
	// until Commit returns.
	Unless *Fence
}

// Reservation is writable memory for blocks, to be filled and committed all at once or row by row.
// Different goroutines may work on different rows. It ends when its last row is committed or on
// Abort, which is always safe to defer.
//
// Do not touch the memory from Page after its row was passed to Commit, or after Abort: it is
// reused for other blocks.
type Reservation struct {
	// Outcomes has one entry per requested block. Each OutcomeGranted block has a row.
	Outcomes []Outcome
	// InFlightFor is the time until the other writers of OutcomeInFlight blocks finish or expire.
	InFlightFor time.Duration
	// Parts is the set of parts to fill.
	Parts paging.PartSet

	link   *link
	counts *counts
	token  []byte
	blocks []int // each row's index in the request
	cols   int
	slots  []byte       // packed references: rows × cols
	maps   []*Mapping   // referenced staging memory
	staged *stagedPages // replaces slots and maps in a streamed reservation

	mu         sync.Mutex
	open       []bool // rows not committed yet
	remaining  int
	state      reservationState
	busy       int  // commits in flight
	needsAbort bool // a row expired or failed, so only Abort ends the reservation
}

type reservationState uint8

const (
	reservationOpen     reservationState = iota
	reservationEnded                     // committed or aborted
	reservationOrphaned                  // its attachment is gone
)

// Reserve allocates staging memory for as many leading blocks as fit. A local node also reserves
// their final location, so that Commit cannot run out of space. Outcomes explains the blocks that
// were not granted. The caller must commit or abort the reservation unless it has no rows.
func (c *Client) Reserve(ctx context.Context, r ReserveRequest) (*Reservation, error) {
	packed, err := packHashes(r.Hashes)
	if err != nil {
		return nil, fmt.Errorf("reserve: %w", err)
	}
	l, err := c.currentLink()
	if err != nil {
		return nil, fmt.Errorf("reserve: %w", err)
	}
	l.reservations.addReserving(1)
	defer l.reservations.addReserving(-1)

	a := &Reservation{link: l, counts: &c.counts}
	if err := l.plane.reserve(ctx, a, &r, packed); err != nil {
		return nil, err
	}
	return a, nil
}

// reserve requests slots in the shared staging area.
func (l *shmPlane) reserve(ctx context.Context, a *Reservation, r *ReserveRequest, packed []byte) error {
	budget := l.client.cfg.CallTimeout + r.Timeout
	if r.Timeout == 0 {
		budget += kvstatus.DefaultReserveTime
	}
	req := &kvtierv1.ReserveRequest{
		Attachment: l.id, NamespaceId: r.Namespace[:], BlockHashes: packed, FirstBlock: uint32(r.First),
		Parts: uint64(r.Parts), Ttl: EncodeDuration(r.TTL), Timeout: EncodeDuration(r.Timeout),
		Reservation: make([]byte, kvstatus.AttachmentBytes), Tier: kvtierv1.Tier(r.Tier), Durable: r.Durable,
	}
	if r.Region != nil {
		if len(r.Blocks) != len(r.Hashes) || r.Region.plane != l {
			return fmt.Errorf("reserve: %d region blocks for %d hashes, or the region's attachment has ended: %w", len(r.Blocks), len(r.Hashes), paging.ErrInvalid)
		}
		req.RegionId, req.RegionBlocks = r.Region.ID, packIndexes(r.Blocks)
	}
	// The client chooses the token, so that it can abort even if the response is lost.
	_, _ = rand.Read(req.Reservation) // never fails
	var resp *kvtierv1.ReserveResponse
	lost := false
	err := l.Unary(ctx, "reserve", budget, func(ctx context.Context) (err error) {
		resp, err = l.Pages.Reserve(ctx, req)
		lost = !Responded(err)
		return err
	})
	if err != nil && lost {
		l.abandonReservation(a, req.GetReservation())
	}
	if err != nil {
		return err
	}

	a.Outcomes = decodeEnums[Outcome](resp.GetOutcomes())
	a.InFlightFor = resp.GetInFlightFor().AsDuration()
	a.Parts = paging.PartSet(resp.GetParts())
	a.token = resp.GetReservation()
	a.slots = resp.GetSlots()
	if err := l.acceptReservation(ctx, a, l.client.namespace(r.Namespace), len(r.Hashes)); err != nil {
		if len(a.token) == kvstatus.AttachmentBytes {
			_ = l.abort(l.Ctx, a) //nolint:contextcheck // best effort, even if ctx has ended
		}
		return fmt.Errorf("reserve: %w", err)
	}
	return nil
}

// acceptReservation validates a grant, references its staging memory and activates it.
func (l *shmPlane) acceptReservation(ctx context.Context, a *Reservation, ns *namespace, requested int) error {
	if len(a.Outcomes) != requested {
		return fmt.Errorf("%d outcomes for %d blocks: %w", len(a.Outcomes), requested, paging.ErrInvalid)
	}
	for i, o := range a.Outcomes {
		if o == OutcomeGranted {
			a.blocks = append(a.blocks, i)
		}
	}
	a.cols = a.Parts.Len()
	want := len(a.blocks) * a.cols * paging.SlotBytes
	usable := want > 0 && len(a.token) == kvstatus.AttachmentBytes
	if len(a.slots) != want || (len(a.blocks) > 0 && !usable) {
		return fmt.Errorf("malformed slot table: %d bytes for %d rows of %d parts: %w", len(a.slots), len(a.blocks), a.cols, paging.ErrInvalid)
	}
	if err := ns.checkLengths(a.slots, a.Parts); err != nil {
		return err
	}
	maps, err := l.extents.Resolve(ctx, a.slots, true, nil)
	if err != nil {
		return err
	}
	if len(a.blocks) > 0 && !l.extents.Ref(maps) {
		return l.Err()
	}
	a.maps = maps
	return a.activate()
}

// activate opens the granted rows and registers the reservation. On failure it frees their memory.
func (a *Reservation) activate() error {
	a.remaining = len(a.blocks)
	if a.remaining == 0 {
		a.state = reservationEnded
		return nil
	}
	a.open = make([]bool, a.remaining)
	for i := range a.open {
		a.open[i] = true
	}
	if !a.link.reservations.add(a) {
		a.link.plane.freeReservation(a)
		return a.link.Err()
	}
	return nil
}

// Rows returns the number of granted blocks.
func (a *Reservation) Rows() int { return len(a.blocks) }

// Block returns the index in the request of a row's block.
func (a *Reservation) Block(row int) int { return a.blocks[row] }

// Page returns the writable, uninitialized memory of a page. It returns nil if the part has no page
// at this block, or the row was committed or aborted.
func (a *Reservation) Page(row, part int) []byte {
	if row < 0 || row >= len(a.blocks) || part < 0 || part >= paging.MaxParts || !a.Parts.Has(part) {
		return nil
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.state == reservationEnded || !a.open[row] {
		return nil
	}
	index := row*a.cols + (a.Parts & paging.AllParts(part)).Len()
	if a.staged != nil {
		return a.staged.pages[index]
	}
	slot, err := paging.DecodeSlot(a.slots[index*paging.SlotBytes:])
	if err != nil || slot.Bytes == 0 {
		return nil
	}
	for _, m := range a.maps {
		if m.ID == slot.Extent {
			return m.Page(slot)
		}
	}
	return nil
}

// Slot returns the location of a page's memory, for use by a device. It returns false if there is
// no such page or the reservation is streamed.
func (a *Reservation) Slot(row, part int) (paging.Slot, bool) {
	if row < 0 || row >= len(a.blocks) || part < 0 || part >= paging.MaxParts || !a.Parts.Has(part) || a.staged != nil {
		return paging.Slot{}, false
	}
	index := row*a.cols + (a.Parts & paging.AllParts(part)).Len()
	s, err := paging.DecodeSlot(a.slots[index*paging.SlotBytes:])
	return s, err == nil && s.Bytes != 0
}

// Commit publishes filled rows, which makes their pages immutable and visible in the namespace. It
// returns one Outcome per row, in the order given, or ErrClosed if a row is not open.
//
// After a failure, the rows can be committed again only if the client is remote, o.Wait timed out
// (ErrExpired), or the node was overloaded (ErrUnavailable with kvstatus.RetryAfter). In all other
// cases the node may have committed them and reassigned their memory: call Abort and reserve the
// missing blocks again.
func (a *Reservation) Commit(ctx context.Context, o CommitOptions) ([]Outcome, error) {
	req, err := o.encode(a.link.plane)
	if err != nil {
		return nil, fmt.Errorf("commit: %w", err)
	}
	rows, err := a.beginCommit(o.Rows)
	if err != nil {
		return nil, fmt.Errorf("commit: %w", err)
	}
	outcomes, err := a.link.plane.commit(ctx, a, rows, &o, req)
	if err == nil && len(outcomes) != len(rows) {
		err = fmt.Errorf("commit: %d outcomes for %d rows: %w", len(outcomes), len(rows), paging.ErrInvalid)
	}
	a.endCommit(rows, outcomes, err)
	if err != nil {
		return nil, err
	}
	return decodeEnums[Outcome](outcomes), nil
}

// encode validates the options and converts them to a request, without the rows.
func (o *CommitOptions) encode(plane dataPlane) (req *kvtierv1.CommitRequest, err error) {
	req = &kvtierv1.CommitRequest{Durable: o.Durable}
	if req.Retention, err = encodeRetention(o.Retention); err != nil {
		return nil, err
	}
	if req.Wait, err = o.Wait.encode(plane); err != nil {
		return nil, err
	}
	if req.Signal, err = o.Signal.encode(plane); err != nil {
		return nil, err
	}
	if req.Unless, err = o.Unless.encode(plane); err != nil {
		return nil, err
	}
	return req, nil
}

// commit has the node copy the rows out of the staging area.
func (l *shmPlane) commit(ctx context.Context, a *Reservation, rows []int, o *CommitOptions, req *kvtierv1.CommitRequest) ([]byte, error) {
	req.Attachment, req.Reservation, req.Rows = l.id, a.token, packIndexes(rows)

	var outcomes []byte
	err := l.Unary(ctx, "commit", o.Wait.waitTimeout()+l.client.cfg.CallTimeout, func(ctx context.Context) error {
		resp, err := l.Pages.Commit(ctx, req)
		outcomes = resp.GetOutcomes()
		return err
	})
	l.client.ensureSignal(o.Signal, err)
	return outcomes, err
}

// beginCommit closes the given rows, or all open rows if rows is nil. On error it changes nothing.
func (a *Reservation) beginCommit(rows []int) ([]int, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.state == reservationOrphaned {
		return nil, fmt.Errorf("the reservation's attachment ended: %w", a.link.Err())
	}
	if a.state == reservationEnded {
		return nil, fmt.Errorf("the reservation has ended: %w", paging.ErrClosed)
	}
	if rows == nil {
		for row, open := range a.open {
			if open {
				rows = append(rows, row)
			}
		}
	}
	if len(rows) == 0 {
		return nil, fmt.Errorf("no row to commit: %w", paging.ErrInvalid)
	}
	for i, row := range rows {
		if row < 0 || row >= len(a.open) || !a.open[row] {
			for _, undo := range rows[:i] {
				a.open[undo] = true
			}
			if row < 0 || row >= len(a.open) {
				return nil, fmt.Errorf("row %d is out of range for %d rows: %w", row, len(a.open), paging.ErrInvalid)
			}
			return nil, fmt.Errorf("row %d is already committed or listed twice: %w", row, paging.ErrClosed)
		}
		a.open[row] = false
	}
	a.busy++
	return rows, nil
}

// endCommit records the result of a commit and ends the reservation after its last row. The node holds
// the staging space of expired and failed rows until Abort.
func (a *Reservation) endCommit(rows []int, outcomes []byte, err error) {
	c := a.counts
	a.mu.Lock()
	a.busy--
	// Rows can be reopened only if the node certainly has not reassigned their memory.
	refused := errors.Is(err, paging.ErrExpired) || errors.Is(err, paging.ErrUnavailable) && kvstatus.RetryAfter(err) > 0
	untouched := a.staged != nil || refused && kvstatus.Told(err)
	for i, row := range rows {
		switch {
		case err != nil && untouched:
			a.open[row] = a.state == reservationOpen
			continue
		case err != nil || Outcome(outcomes[i]) == OutcomeExpired:
			a.needsAbort = true
		default:
			c.committed.Add(1)
		}
		a.remaining--
	}
	finished := a.remaining == 0 && a.busy == 0 && a.state == reservationOpen && !a.needsAbort
	if finished {
		a.state = reservationEnded
	}
	a.mu.Unlock()
	if finished {
		a.free()
		return
	}
	if err == nil {
		a.link.reservations.notifyFreed()
	}
}

// Abort discards all uncommitted rows. It is idempotent. If the node does not respond, the abort is
// delivered when it recovers.
func (a *Reservation) Abort(ctx context.Context) error {
	a.mu.Lock()
	previous := a.state
	a.state = reservationEnded
	a.mu.Unlock()
	if previous == reservationEnded {
		return nil
	}
	a.free()
	if previous == reservationOrphaned {
		return nil
	}
	return a.link.plane.abort(ctx, a)
}

func (l *shmPlane) abort(ctx context.Context, a *Reservation) error {
	req := &kvtierv1.AbortRequest{Attachment: l.id, Reservation: a.token}
	lost := false
	err := l.Unary(ctx, "abort", l.client.cfg.CallTimeout, func(ctx context.Context) error {
		_, err := l.Pages.Abort(ctx, req)
		lost = !Responded(err)
		return err
	})
	if lost {
		l.abandonReservation(a, a.token)
		return nil
	}
	a.link.reservations.notifyFreed()
	if l.Ctx.Err() != nil {
		return nil //nolint:nilerr // the reservation ended with its attachment
	}
	return err
}

// abandonReservation sends a one-way abort after a Reserve or Abort call got no response. It uses
// the same connection, so the node sees the cancellation of that call first.
func (l *shmPlane) abandonReservation(a *Reservation, token []byte) {
	full := false
	l.Mux.Post(func(o *Outbox) {
		if full = len(o.Aborts) >= MaxPendingAborts; !full {
			o.Aborts = append(o.Aborts, token)
		}
	})
	if full {
		l.Fail(fmt.Errorf("%d aborts are queued for an unresponsive node: %w", MaxPendingAborts, paging.ErrUnavailable))
	}
	a.link.reservations.notifyFreed()
}

// orphan records that the attachment has ended. Pages stay writable until Abort but cannot be
// committed.
func (a *Reservation) orphan() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.state == reservationOpen && a.staged == nil {
		a.state = reservationOrphaned
	}
}

// free unregisters the reservation, frees its memory and wakes waiting writers.
func (a *Reservation) free() {
	a.link.reservations.remove(a)
	a.link.plane.freeReservation(a)
	a.link.reservations.notifyFreed()
}

func (l *shmPlane) freeReservation(a *Reservation) {
	a.mu.Lock()
	maps := a.maps
	a.maps = nil
	a.mu.Unlock()
	if len(maps) > 0 {
		l.extents.Unref(maps)
	}
}

func (l *reservationTable) addReserving(n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.reserving += n
}

// notifyFreed wakes the writers that are waiting for staging space.
func (l *reservationTable) notifyFreed() {
	l.mu.Lock()
	defer l.mu.Unlock()
	close(l.freed)
	l.freed = make(chan struct{})
}
