package client

import (
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
)

// stagingPollInterval limits one wait for this client's other reservations to free staging space.
const stagingPollInterval = 20 * time.Millisecond

// WriteBlocks reserves, fills and commits blocks in batches that fit the staging area, the memory
// that holds pages until they are committed. It calls fill serially for each page that the node
// lacks, with the block's index in r.Hashes. fill must write all of dst and must not retain it. An
// error from fill aborts the batch and is returned. fill may be nil only if r.Region has the pages.
// o.Rows is ignored.
//
// The result has one Outcome per block, even on error. OutcomeExists, OutcomeInFlight and
// OutcomeRepeated mean that no write was needed. OutcomeNoSpace and OutcomeOverQuota stop the write
// and leave the remaining blocks as OutcomeNotReached. WriteBlocks returns ErrNoSpace if a single
// block exceeds the staging area. After a purge of the namespace, the remaining blocks get
// OutcomePurged.
func (c *Client) WriteBlocks(
	ctx context.Context,
	r ReserveRequest,
	o CommitOptions,
	fill func(row, part int, dst []byte) error,
) ([]Outcome, error) {
	outcomes := make([]Outcome, len(r.Hashes))
	if r.Region != nil && len(r.Blocks) != len(r.Hashes) {
		return outcomes, fmt.Errorf("write blocks: %d region blocks for %d hashes: %w",
			len(r.Blocks), len(r.Hashes), paging.ErrInvalid)
	}
	if r.Region == nil && fill == nil {
		return outcomes, fmt.Errorf("write blocks: fill is nil, and no region has the pages: %w", paging.ErrInvalid)
	}

	o.Rows = nil
	r.Durable = r.Durable || o.Durable
	r.Local = r.Local || (o.Retention != nil && (o.Retention.Priority > 0 || o.Retention.LowValue))
	w := &blockWriter{
		client:     c,
		options:    o,
		fill:       fill,
		outcomes:   outcomes,
		beganAfter: r.BeganAfter,
		batchSize:  initialBatchBlocks,
	}
	defer w.releasePollLock()

	// Each batch starts at the first block without a final outcome. writeBatch may advance by less
	// than the batch, or not at all if it had to wait for staging space.
	for w.next < len(r.Hashes) {
		batch := r
		end := min(w.next+w.batchSize, len(r.Hashes))
		batch.Hashes = r.Hashes[w.next:end]
		batch.FirstBlock = r.FirstBlock + w.next
		batch.Parent = paging.ParentOf(r.Parent, r.Hashes, w.next)
		if r.Region != nil {
			batch.Blocks = r.Blocks[w.next:end]
		}
		if err := w.writeBatch(ctx, batch); err != nil {
			return w.outcomes, err
		}

		// Stop if the node has no space for the next block. Only a full staging area is worth
		// waiting for.
		if w.next < len(r.Hashes) && isOutOfSpace(w.outcomes[w.next]) {
			break
		}
	}
	return w.outcomes, nil
}

// Blocks per Reserve call. Hashes that do not fit the staging area must be sent again, so the
// batch size adapts to the number of blocks that fit.
const (
	initialBatchBlocks = 1024
	minBatchBlocks     = 32
	maxBatchBlocks     = paging.MaxCallPages / paging.MaxParts
)

// blockWriter is the state of one WriteBlocks call.
type blockWriter struct {
	client     *Client
	options    CommitOptions
	fill       func(row, part int, dst []byte) error
	outcomes   []Outcome
	next       int // first block without a final outcome
	batchSize  int
	beganAfter *uint64       // nil until the first reservation
	pollLock   chan struct{} // non-nil while this writer holds reservationTable.pollLock
}

// releasePollLock lets the next writer poll for staging space.
func (w *blockWriter) releasePollLock() {
	if w.pollLock != nil {
		<-w.pollLock
		w.pollLock = nil
	}
}

func isOutOfSpace(o Outcome) bool { return o == OutcomeNoSpace || o == OutcomeOverQuota }

// writeBatch writes the leading blocks that fit the staging area, or waits for space.
func (w *blockWriter) writeBatch(ctx context.Context, r ReserveRequest) error {
	r.BeganAfter = w.beganAfter
	res, freed, err := w.client.reserveAndWatch(ctx, r)
	if err != nil {
		return err
	}
	w.beganAfter = new(res.BeganAfter)
	defer res.Abort(context.WithoutCancel(ctx)) //nolint:errcheck // the node expires it anyway

	// Record the blocks that need no write, up to the first one for which there was no space.
	decidedBlocks := len(res.Outcomes)
	for i, out := range res.Outcomes {
		if out == OutcomeStagingFull || out == OutcomeNotReached || isOutOfSpace(out) {
			decidedBlocks = i
			if isOutOfSpace(out) {
				w.outcomes[w.next+i] = out
			}
			break
		}
		if out != OutcomeReserved {
			w.outcomes[w.next+i] = out
		}
	}

	// Not even the first block fits in the staging area, so wait before trying again.
	if res.Rows() == 0 && decidedBlocks == 0 && !isOutOfSpace(res.Outcomes[0]) {
		return w.waitForStaging(ctx, res.link, freed)
	}

	w.releasePollLock()
	if err := w.fillAndCommit(ctx, &r, res); err != nil {
		return err
	}

	// Size the next batch by how many blocks fitted this time.
	w.next += decidedBlocks
	w.batchSize = min(max(2*decidedBlocks, minBatchBlocks), maxBatchBlocks)
	return nil
}

// fillAndCommit fills and commits the rows of one reservation.
func (w *blockWriter) fillAndCommit(ctx context.Context, r *ReserveRequest, res *Reservation) error {
	if res.Rows() == 0 {
		return nil
	}

	for row := range res.Rows() {
		for _, part := range res.Parts.All() {
			if dst := res.Page(row, part); dst != nil {
				if err := w.fill(w.next+res.Block(row), part, dst); err != nil {
					return fmt.Errorf("fill block %s: %w", r.Hashes[res.Block(row)].Short(), err)
				}
			}
		}
	}

	committed, err := res.Commit(ctx, w.options)
	if err != nil {
		return err
	}

	for row, out := range committed {
		w.outcomes[w.next+res.Block(row)] = out
	}
	return nil
}

// reserveAndWatch calls Reserve and also returns a channel that is closed when staging space is
// freed. The channel is obtained first, so that no wake-up is lost.
func (c *Client) reserveAndWatch(ctx context.Context, r ReserveRequest) (*Reservation, <-chan struct{}, error) {
	l, err := c.currentLink()
	if err != nil {
		return nil, nil, fmt.Errorf("reserve: %w", err)
	}
	freed := l.reservations.nextFreed()
	res, err := c.Reserve(ctx, r)
	return res, freed, err
}

// waitForStaging waits for another reservation to free staging space. Only one writer polls at a
// time, and the others queue behind it.
func (w *blockWriter) waitForStaging(ctx context.Context, l *link, freed <-chan struct{}) error {
	// Become the polling writer first. The poll lock belongs to a link, so after a reconnect the
	// old one is released and the new one acquired.
	if w.pollLock != l.reservations.pollLock {
		w.releasePollLock()
		select {
		case l.reservations.pollLock <- struct{}{}:
			w.pollLock = l.reservations.pollLock
			return nil // space may have been freed while queueing
		case <-ctx.Done():
			return fmt.Errorf("wait for staging: %w", conn.ContextError(ctx))
		case <-l.Ctx.Done():
			return fmt.Errorf("wait for staging: %w", l.Err())
		}
	}

	wasIdle := !l.reservations.hasReservations()
	timer := time.NewTimer(stagingPollInterval)
	defer timer.Stop()

	select {
	case <-freed:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait for staging: %w", conn.ContextError(ctx))
	case <-l.Ctx.Done():
		return fmt.Errorf("wait for staging: %w", l.Err())
	case <-timer.C:
	}

	// select picks any ready case, so the timer can win although space was freed.
	select {
	case <-freed:
		return nil
	default:
	}

	// If no other reservation holds space, waiting longer cannot help.
	if wasIdle && !l.reservations.hasReservations() {
		return fmt.Errorf("staging area is smaller than one block: raise Config.StagingBytes: %w", paging.ErrNoSpace)
	}
	return nil
}
