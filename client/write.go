package client

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvtier/kvtier/client/internal/shmmap"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// ReserveRequest selects the blocks to write.
type ReserveRequest struct {
	Namespace  paging.NamespaceID
	Hashes     []paging.BlockHash // in chain order
	FirstBlock int                // chain position of Hashes[0]
	Parent     paging.BlockHash   // the block before Hashes[0], if any, so that a prompt is evicted from its end
	Parts      paging.PartSet     // parts to write; empty means those of Config.Ranks
	TTL        time.Duration      // time allowed until the commit; default 60 s, maximum 10 min
	Timeout    time.Duration      // time that the node may spend freeing space; default 1 s
	// Durable announces that the commit will wait for the disk. A stored block is then
	// OutcomeExists only if it reaches the disk within Timeout, and OutcomeNotDurable otherwise.
	// WriteBlocks copies it from CommitOptions.
	Durable bool
	// Handover announces that another engine is about to read the blocks. They are evicted after the
	// tenant's others for a minute.
	Handover bool

	// Local stores the blocks on this node even if a peer has them. Otherwise those get OutcomeExists. Set it if
	// the priority of the commit must apply to them. Durable and Handover imply it.
	Local bool
	// Region, if set, already contains the pages, at one entry of Blocks per hash. The reservation
	// then has no memory to fill.
	Region *Region
	Blocks []int
	// BeganAfter, if set, is Reservation.BeganAfter of an earlier part of the same write. If the
	// namespace has been purged since, the blocks are not stored and get OutcomePurged.
	BeganAfter *uint64
}

// CommitOptions configures a commit.
type CommitOptions struct {
	Rows      []int      // nil means all open rows
	Durable   bool       // wait until the pages are on disk
	Retention *Retention // nil uses the namespace's default
	// AbortFence, if set, cancels the commit. Once it is reached the pages may be overwritten, and rows
	// that the node had not finished reading are OutcomeNotReached. Without it, the pages must not change
	// until Commit returns.
	AbortFence *Fence
}

// Reservation is writable memory for blocks, to be filled and committed all at once or row by row.
// A row is one reserved block. Different goroutines may work on different rows. The reservation ends
// when its last row is committed or on Abort, which is always safe to defer.
//
// Do not touch the memory from Page after its row was passed to Commit, or after Abort: it is
// reused for other blocks.
type Reservation struct {
	// Outcomes has one entry per requested block. Each OutcomeReserved block has a row.
	Outcomes []Outcome
	// InFlightFor is the time until the other writers of OutcomeInFlight blocks finish or expire.
	InFlightFor time.Duration
	// Parts is the set of parts to fill.
	Parts paging.PartSet
	// BeganAfter is the generation of the node's latest purge when the write began.
	BeganAfter uint64

	link     *link
	counts   *clientCounters
	token    []byte            // identifies the reservation to the node
	blocks   []int             // each row's index in the request
	cols     int               // number of parts
	slots    []byte            // encoded page locations, rows × cols of them
	mappings []*shmmap.Mapping // referenced staging memory
	staged   *stagedPages      // replaces slots and mappings in a remote reservation

	mu            sync.Mutex
	open          []bool // rows not committed yet
	remainingRows int    // rows without a final outcome
	state         reservationState
	activeCommits int
	needsAbort    bool // a row expired or failed, so only Abort ends the reservation
}

// reservationState is the stage of a Reservation's lifecycle.
type reservationState uint8

const (
	reservationOpen     reservationState = iota
	reservationEnded                     // committed or aborted
	reservationOrphaned                  // its attachment is gone
)

// Reserve allocates staging memory for as many leading blocks as fit. A local node also reserves
// their final location, so that Commit cannot run out of space. Outcomes explains the blocks that
// were not reserved. The caller must commit or abort the reservation unless it has no rows.
func (c *Client) Reserve(ctx context.Context, r ReserveRequest) (*Reservation, error) {
	packed, err := packHashes(r.Hashes)
	if err != nil {
		return nil, fmt.Errorf("reserve: %w", err)
	}

	l, err := c.currentLink()
	if err != nil {
		return nil, fmt.Errorf("reserve: %w", err)
	}

	l.reservations.addActiveCalls(1)
	defer l.reservations.addActiveCalls(-1)

	res := &Reservation{link: l, counts: &c.counts}
	if err := l.transport.reserve(ctx, res, &r, packed); err != nil {
		return nil, err
	}
	return res, nil
}

// activate opens the reserved rows and registers the reservation. On failure it frees their memory.
func (res *Reservation) activate() error {
	res.remainingRows = len(res.blocks)
	if res.remainingRows == 0 {
		res.state = reservationEnded
		return nil
	}

	res.open = make([]bool, res.remainingRows)
	for i := range res.open {
		res.open[i] = true
	}

	if !res.link.reservations.add(res) {
		res.link.transport.freeReservation(res)
		return res.link.Err()
	}
	return nil
}

// Rows returns the number of reserved blocks.
func (res *Reservation) Rows() int { return len(res.blocks) }

// Block returns the index in the request of a row's block.
func (res *Reservation) Block(row int) int { return res.blocks[row] }

// Page returns the writable, uninitialized memory of a page. It returns nil if the part has no page
// at this block, or the row was committed or aborted.
func (res *Reservation) Page(row, part int) []byte {
	if row < 0 || row >= len(res.blocks) || !res.Parts.Has(part) {
		return nil
	}

	res.mu.Lock()
	defer res.mu.Unlock()

	if res.state == reservationEnded || !res.open[row] {
		return nil
	}

	// A remote reservation has private buffers, and a local one has slots in staging memory.
	index := row*res.cols + res.Parts.Column(part)
	if res.staged != nil {
		return res.staged.pages[index]
	}

	slot, err := paging.DecodeSlot(res.slots[index*paging.SlotBytes:])
	if err != nil || slot.Bytes == 0 {
		return nil
	}

	for _, m := range res.mappings {
		if m.ID == slot.Extent {
			return m.Page(slot)
		}
	}
	return nil
}

// Commit publishes filled rows, which makes their pages immutable and visible in the namespace. It
// returns one Outcome per row, in the order given, or ErrClosed if a row is not open.
//
// After a failure, the rows can be committed again only if the client is remote, or the node was
// overloaded (ErrUnavailable with kvstatus.RetryAfter). In all other cases the node
// may have committed them and reassigned their memory: call Abort and reserve the
// missing blocks again.
func (res *Reservation) Commit(ctx context.Context, o CommitOptions) ([]Outcome, error) {
	req, err := o.encode(res.link.transport)
	if err != nil {
		return nil, fmt.Errorf("commit: %w", err)
	}

	rows, err := res.beginCommit(o.Rows)
	if err != nil {
		return nil, fmt.Errorf("commit: %w", err)
	}

	outcomes, err := res.link.transport.commit(ctx, res, rows, &o, req)
	if err == nil && len(outcomes) != len(rows) {
		err = fmt.Errorf("commit: %d outcomes for %d rows: %w", len(outcomes), len(rows), paging.ErrInvalid)
	}

	res.endCommit(rows, outcomes, err)
	if err != nil {
		return nil, err
	}
	return decodeEnums[Outcome](outcomes), nil
}

// encode validates the options and converts them to a request, without the rows.
func (o *CommitOptions) encode(transport pageTransport) (req *kvtierv1.CommitRequest, err error) {
	req = &kvtierv1.CommitRequest{Durable: o.Durable}
	if req.Retention, err = encodeRetention(o.Retention); err != nil {
		return nil, err
	}

	if req.AbortFence, err = o.AbortFence.encode(transport); err != nil {
		return nil, err
	}
	return req, nil
}

// beginCommit closes the given rows, or all open rows if rows is nil. On error it changes nothing.
func (res *Reservation) beginCommit(rows []int) ([]int, error) {
	res.mu.Lock()
	defer res.mu.Unlock()

	if res.state == reservationOrphaned {
		return nil, fmt.Errorf("the reservation's attachment ended: %w", res.link.Err())
	}
	if res.state == reservationEnded {
		return nil, fmt.Errorf("the reservation has ended: %w", paging.ErrClosed)
	}
	if rows == nil {
		for row, open := range res.open {
			if open {
				rows = append(rows, row)
			}
		}
	}

	if len(rows) == 0 {
		return nil, fmt.Errorf("no row to commit: %w", paging.ErrInvalid)
	}

	// Close the rows one by one, which also detects a row that is listed twice. On an error, reopen
	// those that were already closed.
	for i, row := range rows {
		if row < 0 || row >= len(res.open) || !res.open[row] {
			for _, closedRow := range rows[:i] {
				res.open[closedRow] = true
			}
			if row < 0 || row >= len(res.open) {
				return nil, fmt.Errorf("row %d is out of range for %d rows: %w", row, len(res.open), paging.ErrInvalid)
			}
			return nil, fmt.Errorf("row %d is already committed or listed twice: %w", row, paging.ErrClosed)
		}
		res.open[row] = false
	}
	res.activeCommits++
	return rows, nil
}

// endCommit records the result of a commit and ends the reservation after its last row. The node
// holds the staging space of expired and failed rows until Abort.
func (res *Reservation) endCommit(rows []int, outcomes []byte, err error) {
	res.mu.Lock()
	res.activeCommits--

	// Rows can be reopened only if the node certainly has not reassigned their memory.
	refused := errors.Is(err, paging.ErrUnavailable) && kvstatus.RetryAfter(err) > 0
	canRetry := res.staged != nil || (refused && kvstatus.FromNode(err))
	for i, row := range rows {
		switch {
		case err != nil && canRetry:
			res.open[row] = res.state == reservationOpen
			continue
		case err != nil || Outcome(outcomes[i]) == OutcomeExpired:
			res.needsAbort = true
		default:
			res.counts.committedRows.Add(1)
		}
		res.remainingRows--
	}

	// The last commit to finish ends the reservation. Any other successful commit has freed staging
	// space, so it wakes the writers that wait for it.
	finished := res.remainingRows == 0 && res.activeCommits == 0 && res.state == reservationOpen && !res.needsAbort
	if finished {
		res.state = reservationEnded
	}
	res.mu.Unlock()

	if finished {
		res.free()
		return
	}
	if err == nil {
		res.link.reservations.notifyFreed()
	}
}

// Abort discards all uncommitted rows. It is idempotent. If the node does not respond, the abort is
// delivered when it recovers.
func (res *Reservation) Abort(ctx context.Context) error {
	res.mu.Lock()
	previous := res.state
	res.state = reservationEnded
	res.mu.Unlock()

	if previous == reservationEnded {
		return nil
	}

	res.free()
	if previous == reservationOrphaned {
		return nil
	}
	return res.link.transport.abort(ctx, res)
}

// orphan records that the attachment has ended. Pages stay writable until Abort but cannot be
// committed.
func (res *Reservation) orphan() {
	res.mu.Lock()
	defer res.mu.Unlock()
	if res.state == reservationOpen && res.staged == nil {
		res.state = reservationOrphaned
	}
}

// free unregisters the reservation, frees its memory and wakes waiting writers.
func (res *Reservation) free() {
	res.link.reservations.remove(res)
	res.link.transport.freeReservation(res)
	res.link.reservations.notifyFreed()
}
