package tier

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file implements Commit for blocks whose source is GPU memory. A page is usually scattered
// over several spans there, such as one per layer. The device gathers them into the page's
// RAM slot and, if there is space, into an HBM slot.

// checkDeviceLocked validates a row whose source is device memory.
func (res *Reservation) checkDeviceLocked(r CommitRow) error {
	switch {
	case res.device == nil:
		return fmt.Errorf("row %d is in device memory, but this node does not manage that device: %w",
			r.Row, paging.ErrInvalid)
	case len(r.Device) != res.parts.Len():
		return fmt.Errorf("row %d with %d pages, want %d: %w", r.Row, len(r.Device), res.parts.Len(), paging.ErrInvalid)
	}

	parts := res.rows[r.Row].parts
	for col, part := range res.parts.All() {
		if got := spanBytes(r.Device[col]); parts.Has(part) && got != int64(res.ns.pageBytes[part]) {
			return fmt.Errorf("part %d of row %d has %d bytes, want %d: %w",
				part, r.Row, got, res.ns.pageBytes[part], paging.ErrInvalid)
		}
	}
	return nil
}

// spanBytes returns the total length of spans.
func spanBytes(spans []Span) (n int64) {
	for _, s := range spans {
		n += s.Bytes
	}
	return n
}

// gatherBatch holds the arguments of one Gather call.
type gatherBatch struct {
	pages []Page
	from  [][]Span
	refs  []Ref // HBM slots; 0 if there was no space
	host  [][]byte
	errs  []error
}

// gatherRows copies the granted device rows into their RAM slots and, space permitting, into HBM
// slots. If a page fails, its row stays open with OutcomeNotReached.
func (res *Reservation) gatherRows(ctx context.Context, rows []CommitRow, out []paging.Outcome) {
	var deviceRows []int
	for i, r := range rows {
		if r.Device != nil && out[i] == paging.OutcomeGranted {
			deviceRows = append(deviceRows, i)
		}
	}
	if len(deviceRows) == 0 {
		return
	}

	h := res.h

	// Build the batch under the lock, and run it after unlocking.
	var batch gatherBatch
	h.mu.Lock()
	for _, i := range deviceRows {
		res.addToGatherLocked(&batch, rows[i])
		h.mu.maybeYield(2 * lookupCost)
	}
	h.mu.Unlock()

	start := time.Now()
	h.cfg.Devices[res.device.device].Gather(batch.pages, batch.from, batch.refs, batch.host, batch.errs)
	h.mu.Lock()
	res.countWaitLocked(StageDevice, start)
	h.mu.Unlock()

	// After an error the device may still be writing. Wait for it, but no longer than ctx or Close
	// allow.
	for _, err := range batch.errs {
		if ioStillPending(err) {
			select {
			case <-paging.PendingIO(err):
			case <-ctx.Done():
			case <-h.lifecycle.ioCtx.Done():
			}
		}
	}

	// Distribute the per-page results to the rows.
	for _, i := range deviceRows {
		row := &res.rows[rows[i].Row]
		for j := range row.sums {
			row.sums[j] = batch.pages[j].Checksum
		}
		errs := batch.errs[:len(row.sums)]
		batch.pages, batch.errs = batch.pages[len(errs):], batch.errs[len(errs):]

		// A row whose slots the device may still write cannot be retried. After any other error, the
		// row is reopened so that the caller can commit it again.
		if pending := slices.IndexFunc(errs, ioStillPending); pending >= 0 {
			out[i] = paging.OutcomeNotReached
			res.quarantineRow(row, errs[pending])
		} else if slices.ContainsFunc(errs, func(err error) bool { return err != nil }) {
			res.reopen(rows[i:i+1], out[i:i+1])
		}
	}
}

// addToGatherLocked adds a row to the batch, allocating HBM slots if possible.
func (res *Reservation) addToGatherLocked(batch *gatherBatch, r CommitRow) {
	row := &res.rows[r.Row]
	if row.deviceSlots == nil {
		res.reserveDeviceLocked(row)
	}

	for i, part := range row.parts.All() {
		var deviceSlot Ref
		if row.deviceSlots != nil {
			deviceSlot = row.deviceSlots[i]
		}

		batch.refs = append(batch.refs, deviceSlot)
		batch.pages = append(batch.pages, Page{Bytes: res.ns.pageBytes[part]})
		batch.from = append(batch.from, r.Device[res.parts.Column(part)])
		batch.host = append(batch.host, res.h.cfg.Arena.Bytes(row.ramSlots[i], res.ns.pageBytes[part]))
		batch.errs = append(batch.errs, nil)
	}
}

// quarantineRow ends a row whose slots the device may still write, and frees them once it is done.
func (res *Reservation) quarantineRow(row *reservationRow, err error) {
	h := res.h
	h.mu.Lock()
	defer h.mu.Unlock()

	h.metrics.GatherErrors++
	row.state = rowFreed
	res.unreserveLocked(row)
	h.lifecycle.afterIOLocked(err, func() { res.releaseSlotsLocked(row) })
}

// compareDevice is compareRow for device memory. It copies the pages to the host one at a time.
func (res *Reservation) compareDevice(r CommitRow) paging.Outcome {
	h, row := res.h, &res.rows[r.Row]
	for i, part := range row.parts.All() {
		pages := []Page{{Bytes: res.ns.pageBytes[part]}}
		from := [][]Span{r.Device[res.parts.Column(part)]}
		buffer := make([]byte, res.ns.pageBytes[part])
		errs := make([]error, 1)
		h.cfg.Devices[res.device.device].Gather(pages, from, []Ref{0}, [][]byte{buffer}, errs)

		h.mu.Lock()
		h.lifecycle.afterIOLocked(errs[0], func() { runtime.KeepAlive(buffer) })
		h.mu.Unlock()
		if errs[0] == nil && pages[0].Checksum != row.sums[i] {
			return paging.OutcomeDuplicateDivergent
		}
	}
	return paging.OutcomeDuplicate
}
