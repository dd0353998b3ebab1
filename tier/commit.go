package tier

import (
	"context"
	"fmt"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check"
)

// Commit copies the bytes of rows into their slots, sums them as it copies, and
// publishes the blocks. It answers one Outcome per row, in the order of rows:
// Committed, Duplicate or DuplicateDivergent (the row was committed before),
// Expired, NotDurable, NotReached (the row is not open). With Durable it waits
// until the disk has the pages, at most until ctx ends. Errors: paging.ErrInvalid
// (a row or a length is wrong; nothing was committed), paging.ErrClosed.
func (a *Reservation) Commit(ctx context.Context, rows []CommitRow, opt CommitOptions) ([]paging.Outcome, error) {
	h := a.h
	out := make([]paging.Outcome, len(rows))
	if err := a.begin(rows, out, time.Now()); err != nil {
		return nil, err
	}
	a.copyRows(rows, out)
	a.gatherRows(ctx, rows, out)
	if opt.SourceUnchanged != nil && !opt.SourceUnchanged() {
		a.reopen(rows, out)
	}
	a.expireRead(rows, out)
	for i, r := range rows {
		switch {
		case out[i] != paging.OutcomeDuplicate:
		case r.Device != nil:
			out[i] = a.compareDevice(r)
		default:
			out[i] = a.compareRow(r)
		}
	}
	h.mu.Lock()
	w := a.publish(rows, out, opt)
	h.mu.Unlock()
	h.wakeWriter()
	if opt.Durable {
		a.awaitDurable(ctx, w, rows, out)
	}
	return out, nil
}

// checkRows requires Hierarchy.mu.
func (a *Reservation) checkRows(rows []CommitRow) error {
	for _, r := range rows {
		if r.Row < 0 || r.Row >= len(a.rows) {
			return fmt.Errorf("row %d of %d: %w", r.Row, len(a.rows), paging.ErrInvalid)
		}
		if r.Device != nil {
			if err := a.checkDevice(r); err != nil {
				return err
			}
			continue
		}
		if a.onDevice {
			return fmt.Errorf("row %d was reserved on the device and does not lie there: %w", r.Row, paging.ErrInvalid)
		}
		if n := max(len(r.Src), len(r.From)); n != a.parts.Len() {
			return fmt.Errorf("row %d with %d pages, want %d: %w", r.Row, n, a.parts.Len(), paging.ErrInvalid)
		}
		if r.From != nil {
			continue
		}
		parts, col := a.rows[r.Row].parts, 0
		for s := a.parts; s != 0; s &= s - 1 {
			part := bits.TrailingZeros64(uint64(s))
			if parts.Has(part) && len(r.Src[col]) != int(a.ns.bytes[part]) {
				return fmt.Errorf("part %d of row %d has %d bytes, want %d: %w", part, r.Row, len(r.Src[col]), a.ns.bytes[part], paging.ErrInvalid)
			}
			col++
		}
	}
	return nil
}

// begin claims the rows that can be committed: Granted, to be copied; Duplicate,
// to be compared.
func (a *Reservation) begin(rows []CommitRow, out []paging.Outcome, now time.Time) error {
	a.h.mu.Lock()
	defer a.h.mu.Unlock()
	if a.h.mu.closed {
		return paging.ErrClosed
	}
	if err := a.checkRows(rows); err != nil {
		return err
	}
	if !a.ended && !a.deadline.After(now) {
		a.expired = true
		a.end()
		a.h.mu.metrics.ExpiredReservations++
	}
	for i, r := range rows {
		switch row := &a.rows[r.Row]; {
		case row.state == open:
			row.state = copying
			out[i] = paging.OutcomeGranted
		case row.state == committed:
			out[i] = paging.OutcomeDuplicate
		case a.expired && row.state == freed:
			out[i] = paging.OutcomeExpired
		default:
			out[i] = paging.OutcomeNotReached
		}
	}
	return nil
}

// spreadBytes is how much a commit must copy for a second processor to be worth
// its wake-up: a few hundred microseconds of copying.
const spreadBytes = 2 << 20

// copyRows copies the rows that are Granted.
func (a *Reservation) copyRows(rows []CommitRow, out []paging.Outcome) {
	a.h.spread(len(rows), a.bytesOf(rows, out), func(i int) {
		if out[i] == paging.OutcomeGranted && rows[i].Device == nil && a.copyRow(rows[i]) != nil {
			a.reopen(rows[i:i+1], out[i:i+1])
		}
	})
}

// spread calls do with 0 to n-1, which copies so many bytes in all. A long copy is shared
// by the processors that no other uses: one cannot fill the memory bus alone.
func (h *Hierarchy) spread(n int, bytes int64, do func(i int)) {
	var next atomic.Int64
	work := func() {
		for i := next.Add(1) - 1; i < int64(n); i = next.Add(1) - 1 {
			do(int(i))
		}
	}
	var helpers sync.WaitGroup
	for left := bytes / spreadBytes; left > 0; left-- {
		select {
		case h.copiers <- struct{}{}:
			helpers.Go(func() { // owner: this call; exits with the last row; bound: copiers of the Hierarchy
				defer func() { <-h.copiers }()
				work()
			})
			continue
		default: // all processors copy already
		}
		break
	}
	work()
	helpers.Wait()
}

// bytesOf is how much copyRows copies.
func (a *Reservation) bytesOf(rows []CommitRow, out []paging.Outcome) (n int64) {
	for i, r := range rows {
		if out[i] == paging.OutcomeGranted {
			n += a.ns.bytesOf(a.rows[r.Row].parts)
		}
	}
	return n
}

// reopen gives up on rows that were Granted and whose pages could not be read, or may have
// changed meanwhile.
func (a *Reservation) reopen(rows []CommitRow, out []paging.Outcome) {
	a.h.mu.Lock()
	defer a.h.mu.Unlock()
	for i, r := range rows {
		if out[i] != paging.OutcomeGranted {
			continue
		}
		row := &a.rows[r.Row]
		out[i], row.state = paging.OutcomeNotReached, open
		a.h.mu.metrics.GatherErrors++
		for n := range row.parts.Len() {
			if at := row.at + n; r.Device != nil && !a.onDevice { // slots that the gather had found there
				a.ungather(a.device[at], a.partAt(r.Row, at))
				a.device[at] = 0
			}
		}
		if a.ended { // meanwhile: nobody else gives it back
			a.free(row)
		}
	}
}

// copyRow copies and sums the pages of a row that is claimed.
func (a *Reservation) copyRow(r CommitRow) (err error) {
	row := &a.rows[r.Row]
	at, col := row.at, 0
	for s := a.parts; s != 0; s &= s - 1 {
		if part := bits.TrailingZeros64(uint64(s)); row.parts.Has(part) {
			slot := a.h.cfg.Arena.Bytes(a.refs[at], a.ns.bytes[part])
			if r.From == nil {
				a.sums[at] = paging.CopyChecksum(slot, r.Src[col])
			} else if a.sums[at], err = readPage(slot, r.From[col]); err != nil {
				return err
			}
			at++
		}
		col++
	}
	return nil
}

// compareRow compares the pages of a row that was committed before. What cannot be read
// counts as equal.
func (a *Reservation) compareRow(r CommitRow) paging.Outcome {
	row := &a.rows[r.Row]
	at, col := row.at, 0
	for s := a.parts; s != 0; s &= s - 1 {
		if part := bits.TrailingZeros64(uint64(s)); row.parts.Has(part) {
			sum := a.sums[at]
			if r.From == nil {
				sum = paging.Checksum(r.Src[col])
			} else if got, err := readPage(make([]byte, a.ns.bytes[part]), r.From[col]); err == nil {
				sum = got
			}
			if sum != a.sums[at] {
				return paging.OutcomeDuplicateDivergent
			}
			at++
		}
		col++
	}
	return paging.OutcomeDuplicate
}

// publish makes the copied rows visible, in the order that the RAM policy wants:
// mostly from the tail, so that the head of the chain is the last to be evicted. Requires Hierarchy.mu. w ends when the disk
// has what is to be durable; nil if nothing is.
func (a *Reservation) publish(rows []CommitRow, out []paging.Outcome, opt CommitOptions) (w *waiter) {
	h := a.h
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
			a.publishRow(&a.rows[rows[i].Row], opt, now, w)
		case paging.OutcomeDuplicate:
			h.mu.metrics.DuplicateBlocks++
			row := &a.rows[rows[i].Row]
			if b := h.mu.index.at(row.id); w != nil && b.epoch == row.epoch && !b.disk.Contains(row.parts) && h.awaitDisk(row.id, b, w) {
				h.hasten(row.id, b)
			}
		case paging.OutcomeDuplicateDivergent:
			h.mu.metrics.DivergentBlocks++
		}
	}
	return w
}

func (a *Reservation) publishRow(row *reservationRow, opt CommitOptions, now uint32, w *waiter) {
	h := a.h
	b := h.mu.index.at(row.id)
	h.pin(b)
	m := &h.mu.metrics
	at := row.at
	for s := row.parts; s != 0; s &= s - 1 {
		part := bits.TrailingZeros64(uint64(s))
		a.ns.tenant.aside -= a.ns.slot[part]
		h.outdate(row.id, b, part, a.sums[at])
		h.publish(b, part, a.refs[at], a.sums[at])
		if a.device != nil && a.device[at] != 0 {
			h.publishDevice(row.id, b, part, a.device[at])
		}
		m.CommittedPages++
		m.CommittedBytes += int64(a.ns.bytes[part])
		at++
	}
	m.CommittedBlocks++
	check.That(row.state == copying, "published a row that was not copied")
	row.state = committed
	row.epoch = b.epoch
	a.unreserve(row, b)
	b.used = now
	if opt.Retention != nil && !b.flags.has(dropped) {
		h.retain(row.id, b, *opt.Retention, now)
	}
	h.chargePin(row.id, b)
	h.assemble(row.id, b, a.ns.pagesAt(int(b.position), a.want), now)
	h.enterRAMOrder(row.id, b, a.first+len(a.rows))
	h.queueDirty(row.id, b)
	if w != nil && h.awaitDisk(row.id, b, w) {
		h.hasten(row.id, b)
	} else if b.priority >= hastenPriority {
		h.hasten(row.id, b)
	}
	h.unpin(row.id, b)
}

// hastenPriority is the retention priority from which on a block is written down at once.
const hastenPriority = 50

// awaitDurable waits for the disk and corrects the outcomes of rows that it did
// not take in time.
func (a *Reservation) awaitDurable(ctx context.Context, w *waiter, rows []CommitRow, out []paging.Outcome) {
	h := a.h
	h.mu.Lock()
	waiting := w.left > 0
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
		row := &a.rows[r.Row]
		h.forgetWaiter(row.id, w)
		if b := h.mu.index.at(row.id); b.epoch != row.epoch || !b.disk.Contains(row.parts) {
			out[i] = paging.OutcomeNotDurable
			h.mu.metrics.NotDurableBlocks++
		}
	}
}
