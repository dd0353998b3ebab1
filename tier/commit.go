package tier

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check"
)

// Commit copies rows into their slots, computes their checksums and publishes the blocks. With
// opt.Durable it then waits for the disk, at most until ctx ends.
//
// It returns one outcome per row: Committed, Duplicate or DuplicateDivergent (the row was committed
// earlier), Expired, NotDurable, or NotReached (the row is not open or could not be read). The
// error is paging.ErrClosed, or paging.ErrInvalid for a bad row or length, in which case nothing is
// committed.
func (res *Reservation) Commit(ctx context.Context, rows []CommitRow, opt CommitOptions) ([]paging.Outcome, error) {
	h := res.h
	out := make([]paging.Outcome, len(rows))
	if err := res.claimRows(rows, out, time.Now()); err != nil {
		return nil, err
	}

	// Copy without the lock. Rows in the copying state cannot be freed by an abort or expiry.
	res.copyRows(rows, out)
	res.gatherRows(ctx, rows, out)
	if opt.SourceUnchanged != nil && !opt.SourceUnchanged() {
		res.reopen(rows, out)
	}

	res.expireLateReads(rows, out)

	// Compare repeated commits with the bytes that were stored the first time.
	for i, r := range rows {
		switch {
		case out[i] != paging.OutcomeDuplicate:
		case r.Device != nil:
			out[i] = res.compareDevice(r)
		default:
			out[i] = res.compareRow(r)
		}
	}

	h.mu.Lock()
	w := res.publishLocked(rows, out, opt)
	h.mu.Unlock()

	h.wakeWriter()
	if opt.Durable {
		res.awaitDurable(ctx, w, rows, out)
	}
	return out, nil
}

// checkRowsLocked validates the row indexes, sources and page lengths.
func (res *Reservation) checkRowsLocked(rows []CommitRow) error {
	for _, r := range rows {
		if r.Row < 0 || r.Row >= len(res.rows) {
			return fmt.Errorf("row %d of %d: %w", r.Row, len(res.rows), paging.ErrInvalid)
		}
		if r.Device != nil {
			if err := res.checkDeviceLocked(r); err != nil {
				return err
			}
			continue
		}

		if res.onDevice {
			return fmt.Errorf("row %d was reserved on the device and must be committed from it: %w",
				r.Row, paging.ErrInvalid)
		}
		if n := max(len(r.Src), len(r.From)); n != res.parts.Len() {
			return fmt.Errorf("row %d with %d pages, want %d: %w", r.Row, n, res.parts.Len(), paging.ErrInvalid)
		}

		if r.From != nil {
			continue
		}

		parts := res.rows[r.Row].parts
		for col, part := range res.parts.All() {
			if parts.Has(part) && len(r.Src[col]) != int(res.ns.bytes[part]) {
				return fmt.Errorf("part %d of row %d has %d bytes, want %d: %w",
					part, r.Row, len(r.Src[col]), res.ns.bytes[part], paging.ErrInvalid)
			}
		}
	}
	return nil
}

// claimRows moves open rows to the copying state. It sets out to Granted for rows to copy and to
// Duplicate for rows to compare.
func (res *Reservation) claimRows(rows []CommitRow, out []paging.Outcome, now time.Time) error {
	res.h.mu.Lock()
	defer res.h.mu.Unlock()

	if res.h.mu.closed {
		return paging.ErrClosed
	}
	if err := res.checkRowsLocked(rows); err != nil {
		return err
	}
	if !res.ended && !res.deadline.After(now) {
		res.expired = true
		res.endLocked()
		res.h.mu.metrics.ExpiredReservations++
	}

	for i, r := range rows {
		switch row := &res.rows[r.Row]; {
		case row.state == open:
			row.state = copying
			out[i] = paging.OutcomeGranted
		case row.state == committed:
			out[i] = paging.OutcomeDuplicate
		case res.expired && row.state == freed:
			out[i] = paging.OutcomeExpired
		default:
			out[i] = paging.OutcomeNotReached
		}
	}
	return nil
}

// parallelCopyBytes is the amount of copying (a few hundred microseconds) that justifies waking
// another CPU.
const parallelCopyBytes = 2 << 20

// copyRows copies the granted rows whose source is not on the device.
func (res *Reservation) copyRows(rows []CommitRow, out []paging.Outcome) {
	res.h.parallelFor(len(rows), res.bytesOf(rows, out), func(i int) {
		if out[i] == paging.OutcomeGranted && rows[i].Device == nil && res.copyRow(rows[i]) != nil {
			res.reopen(rows[i:i+1], out[i:i+1])
		}
	})
}

// parallelFor calls do for 0 to n-1, which copies the given total of bytes. Large copies also use
// idle CPUs, because one core cannot saturate the memory bus.
func (h *Hierarchy) parallelFor(n int, bytes int64, do func(i int)) {
	var next atomic.Int64
	work := func() {
		for i := next.Add(1) - 1; i < int64(n); i = next.Add(1) - 1 {
			do(int(i))
		}
	}

	var helpers sync.WaitGroup
	for left := bytes / parallelCopyBytes; left > 0; left-- {
		select {
		case h.copiers <- struct{}{}:
			helpers.Go(func() {
				defer func() { <-h.copiers }()
				work()
			})
			continue
		default: // every CPU is already copying
		}
		break
	}
	work()
	helpers.Wait()
}

// bytesOf returns the size of the granted rows.
func (res *Reservation) bytesOf(rows []CommitRow, out []paging.Outcome) (n int64) {
	for i, r := range rows {
		if out[i] == paging.OutcomeGranted {
			n += res.ns.bytesOf(res.rows[r.Row].parts)
		}
	}
	return n
}

// reopen returns granted rows to the open state after their source failed or changed.
func (res *Reservation) reopen(rows []CommitRow, out []paging.Outcome) {
	res.h.mu.Lock()
	defer res.h.mu.Unlock()

	for i, r := range rows {
		if out[i] != paging.OutcomeGranted {
			continue
		}

		row := &res.rows[r.Row]
		out[i], row.state = paging.OutcomeNotReached, open
		res.h.mu.metrics.GatherErrors++
		for n := range row.parts.Len() {
			if at := row.at + n; r.Device != nil && !res.onDevice { // HBM slots that the gather allocated
				res.freeDeviceSlotLocked(res.device[at], res.partAt(r.Row, at))
				res.device[at] = 0
			}
		}

		if res.ended { // an abort during the copy skipped this row
			res.freeRowLocked(row)
		}
	}
}

// copyRow copies a claimed row's pages and records their checksums.
func (res *Reservation) copyRow(r CommitRow) (err error) {
	row := &res.rows[r.Row]
	at := row.at
	for col, part := range res.parts.All() {
		if row.parts.Has(part) {
			slot := res.h.cfg.Arena.Bytes(res.refs[at], res.ns.bytes[part])
			if r.From == nil {
				res.sums[at] = paging.CopyChecksum(slot, r.Src[col])
			} else if res.sums[at], err = readPage(slot, r.From[col]); err != nil {
				return err
			}
			at++
		}
	}
	return nil
}

// compareRow compares a repeated commit with the stored checksums. Unreadable pages count as equal.
func (res *Reservation) compareRow(r CommitRow) paging.Outcome {
	row := &res.rows[r.Row]
	at := row.at
	for col, part := range res.parts.All() {
		if row.parts.Has(part) {
			sum := res.sums[at]
			if r.From == nil {
				sum = paging.Checksum(r.Src[col])
			} else if got, err := readPage(make([]byte, res.ns.bytes[part]), r.From[col]); err == nil {
				sum = got
			}
			if sum != res.sums[at] {
				return paging.OutcomeDuplicateDivergent
			}
			at++
		}
	}
	return paging.OutcomeDuplicate
}

// publishLocked makes the copied rows visible. For a durable commit it returns a waiter that is
// done when their flush has ended; otherwise nil.
func (res *Reservation) publishLocked(rows []CommitRow, out []paging.Outcome, opt CommitOptions) (w *waiter) {
	h := res.h

	// Most policies want the tail first, so that the head of a chain is evicted last.
	order := make([]int, len(rows))
	for i := range order {
		order[i] = i
	}

	slices.SortFunc(order, func(i, j int) int { return rows[j].Row - rows[i].Row })
	if h.headFirst {
		slices.Reverse(order)
	}

	now := h.nowSeconds()
	if opt.Durable {
		w = newWaiter()
	}

	for _, i := range order {
		switch out[i] {
		case paging.OutcomeGranted:
			out[i] = paging.OutcomeCommitted
			res.publishRowLocked(&res.rows[rows[i].Row], opt, now, w)
		case paging.OutcomeDuplicate:
			h.mu.metrics.DuplicateBlocks++

			// A retry may request durability that the first commit did not.
			row := &res.rows[rows[i].Row]
			if b := h.mu.index.at(
				row.id,
			); w != nil && b.epoch == row.epoch && !b.disk.Contains(row.parts) &&
				h.addFlushWaiterLocked(row.id, b, w) {
				h.scheduleUrgentFlushLocked(row.id, b)
			}
		case paging.OutcomeDuplicateDivergent:
			h.mu.metrics.DivergentBlocks++
		}
	}
	return w
}

func (res *Reservation) publishRowLocked(row *reservationRow, opt CommitOptions, now uint32, w *waiter) {
	h := res.h
	b := h.mu.index.at(row.id)
	h.pinLocked(b)
	m := &h.mu.metrics
	at := row.at
	for _, part := range row.parts.All() {
		res.ns.tenant.reservedBytes -= res.ns.slot[part]
		h.invalidateDiskCopyLocked(row.id, b, part, res.sums[at])
		h.publishLocked(b, part, res.refs[at], res.sums[at])
		if res.device != nil && res.device[at] != 0 {
			h.publishDeviceLocked(row.id, b, part, res.device[at])
		}
		m.CommittedPages++
		m.CommittedBytes += int64(res.ns.bytes[part])
		at++
	}

	m.CommittedBlocks++
	check.That(row.state == copying, "published a row that was not copied")
	row.state = committed
	row.epoch = b.epoch
	res.unreserveLocked(row, b)
	b.lastUsed = now
	if opt.Retention != nil && !b.flags.has(dropped) {
		h.retainLocked(row.id, b, *opt.Retention, now)
	}

	h.chargePinLocked(row.id, b)
	h.updateCompletenessLocked(row.id, b, res.ns.pagesAt(int(b.position), res.want), now)
	h.addToRAMPolicyLocked(row.id, b, res.first+len(res.rows))

	// Durable and high-priority blocks skip the flush delay.
	h.queueDirtyLocked(row.id, b)
	if w != nil && h.addFlushWaiterLocked(row.id, b, w) {
		h.scheduleUrgentFlushLocked(row.id, b)
	} else if b.priority >= urgentFlushPriority {
		h.scheduleUrgentFlushLocked(row.id, b)
	}
	h.unpinLocked(row.id, b)
}

// urgentFlushPriority is the lowest retention priority that triggers an immediate flush.
const urgentFlushPriority = 50

// awaitDurable waits for the flush and marks rows that did not reach the disk as NotDurable.
func (res *Reservation) awaitDurable(ctx context.Context, w *waiter, rows []CommitRow, out []paging.Outcome) {
	h := res.h
	h.mu.Lock()
	waiting := w.pending > 0
	h.mu.Unlock()

	if waiting {
		select {
		case <-w.ch:
		case <-ctx.Done():
		}
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	for i, r := range rows {
		if out[i] != paging.OutcomeCommitted && out[i] != paging.OutcomeDuplicate {
			continue
		}
		row := &res.rows[r.Row]
		h.removeFlushWaiterLocked(row.id, w)

		// A different epoch means that the block was removed and its id reused.
		if b := h.mu.index.at(row.id); b.epoch != row.epoch || !b.disk.Contains(row.parts) {
			out[i] = paging.OutcomeNotDurable
			h.mu.metrics.NotDurableBlocks++
		}
	}
}
