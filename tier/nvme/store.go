package nvme

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/pebbledb"
	"github.com/kvtier/kvtier/tier/storage"
)

// maxRunBytes limits how many adjacent pages are coalesced into one write. Larger writes are no
// faster.
const maxRunBytes = 512 << 10

// storeCall tracks one call to Store.
//
// Store splits the pages into runs of adjacent slots. A writer goroutine writes each run, and the
// committer then syncs it and adds its records to the index. If Store is interrupted, it marks the
// call as abandoned and returns. The remaining runs are then freed in the background.
type storeCall struct {
	src     [][]byte
	records []record // one per page; ref is set once it has a slot
	owners  []uint32
	next    storage.Ref // the unit after the latest slot

	mu          sync.Mutex
	refs        []storage.Ref // refs of the durable pages
	err         error         // first error
	pending     int           // pages without a result
	srcReaders  int           // runs whose src may still be read
	abandoned   bool          // Store has returned, or is about to
	done        chan struct{} // closed when pending reaches 0
	srcReleased chan struct{} // set if abandoned; closed when srcReaders reaches 0
}

// run is a sequence of one call's pages that are adjacent in a segment.
type run struct {
	call         *storeCall
	seg          *segment
	offset       int64
	bytes        int64 // rounded up to whole 4 KiB units
	first, end   int   // the run's pages are call.records[first:end]
	syncFailures int32 // value of seg.syncFailures when the write began
}

// Store implements storage.Durable. Slots of pages that are not durable when ctx ends are freed in the
// background.
func (t *Tier) Store(
	ctx context.Context,
	pages []storage.Page,
	src [][]byte,
	owners []uint32,
	refs []storage.Ref,
) error {
	call, err := t.newStoreCall(pages, src, owners, refs)
	if err != nil || len(pages) == 0 {
		return err
	}
	t.submitStore(ctx, call)
	return t.awaitStore(ctx, call, refs)
}

// newStoreCall validates the arguments of Store and builds each page's record.
func (t *Tier) newStoreCall(
	pages []storage.Page,
	src [][]byte,
	owners []uint32,
	refs []storage.Ref,
) (*storeCall, error) {
	count := len(pages)
	if len(src) != count || len(owners) != count || len(refs) != count {
		return nil, fmt.Errorf("store %d pages from %d sources, %d owners, %d refs: %w",
			count, len(src), len(owners), len(refs), paging.ErrInvalid)
	}

	records := make([]record, count)
	t.mu.Lock()
	defer t.mu.Unlock()

	if err := t.stateErrorLocked(); err != nil {
		return nil, err
	}

	for i := range pages {
		refs[i] = 0
		page := &pages[i]
		if len(src[i]) != int(page.Bytes) || page.Bytes < paging.MinPageBytes || page.Bytes > paging.MaxPageBytes {
			return nil, fmt.Errorf("store: page has %d bytes but its source has %d: %w",
				page.Bytes, len(src[i]), paging.ErrInvalid)
		}

		if page.ID.Part < 0 || page.ID.Part >= paging.MaxParts || owners[i] >= badSlotOwner {
			return nil, fmt.Errorf("store: invalid part %d or owner %d: %w", page.ID.Part, owners[i], paging.ErrInvalid)
		}

		// A record names its namespace by number. The caller must register an unknown namespace with
		// PutNamespace and retry.
		number, ok := t.namespaceNumbers[namespaceKeyOf(page)]
		if !ok {
			return nil, fmt.Errorf("store into %s: %w", page.ID.Namespace.Short(), paging.ErrUnknownNamespace)
		}

		records[i] = newRecord(page, number, 0)
	}
	return &storeCall{
		src: src, records: records, owners: owners,
		refs: make([]storage.Ref, count), pending: count, done: make(chan struct{}),
	}, nil
}

// submitStore allocates slots and sends the pages to the writers. Once a page finds no slot, pages
// of at least that size fail immediately.
func (t *Tier) submitStore(ctx context.Context, call *storeCall) {
	smallestFailedBytes := uint32(math.MaxUint32) // size of the smallest page that found no slot
	for i := 0; i < len(call.records); {
		if call.records[i].bytes >= smallestFailedBytes {
			call.fail(i, i+1, paging.ErrNoSpace)
			i++
			continue
		}

		// A lack of space fails only this page, because a smaller one may still fit. Any other error
		// fails all the remaining pages.
		r, err := t.allocRun(ctx, call, i)
		switch {
		case err == nil:
			i = r.end
			t.sendToWriter(ctx, r)
		case errors.Is(err, paging.ErrNoSpace):
			smallestFailedBytes = call.records[i].bytes
			call.fail(i, i+1, err)
			i++
		default:
			call.fail(i, len(call.records), err)
			return
		}
	}
}

// sendToWriter passes a run to a writer, or fails it.
func (t *Tier) sendToWriter(ctx context.Context, r *run) {
	// Count the run as a reader of src before handing it over, so that an interrupted Store knows
	// that the buffers are still in use.
	r.call.mu.Lock()
	r.call.srcReaders++
	r.call.mu.Unlock()

	var err error
	select {
	case t.writes <- r:
		return
	case <-ctx.Done():
		err = fmt.Errorf("wait for a writer: %w: %w", context.Cause(ctx), paging.ErrExpired)
	case <-t.bypassChan():
		err = t.bypassError()
	case <-t.closing:
		err = paging.ErrClosed
	}
	r.call.releaseSource()
	t.failRun(r, err)
}

// awaitStore waits for every page's result, or until the call is interrupted.
func (t *Tier) awaitStore(ctx context.Context, call *storeCall, refs []storage.Ref) error {
	var cause error
	select {
	case <-call.done:
	case <-ctx.Done():
		cause = fmt.Errorf("store: %w: %w", context.Cause(ctx), paging.ErrExpired)
	case <-t.bypassChan():
		cause = t.bypassError()
	case <-t.closing:
		cause = paging.ErrClosed
	}

	call.mu.Lock()
	defer call.mu.Unlock()

	copy(refs, call.refs)
	if call.pending == 0 {
		return call.err
	}

	// The call was interrupted. If a writer may still be reading src, the error tells the caller
	// how to wait until the buffers can be reused.
	call.abandoned = true
	if call.err != nil {
		cause = call.err
	}
	if call.srcReaders == 0 {
		return cause
	}
	call.srcReleased = make(chan struct{})
	return paging.WithPendingIO(cause, call.srcReleased)
}

// fail records that pages[first:end] were not stored.
func (c *storeCall) fail(first, end int, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil {
		c.err = err
	}
	c.finishPagesLocked(end - first)
}

// markStored records that a run is durable. It returns false if the call was abandoned.
func (c *storeCall) markStored(r *run) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := r.first; i < r.end && !c.abandoned; i++ {
		c.refs[i] = c.records[i].ref
	}
	c.finishPagesLocked(r.end - r.first)
	return !c.abandoned
}

func (c *storeCall) finishPagesLocked(pages int) {
	c.pending -= pages
	if c.pending == 0 {
		close(c.done)
	}
}

func (c *storeCall) isAbandoned() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.abandoned
}

// releaseSource records that one run has stopped reading src.
func (c *storeCall) releaseSource() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.srcReaders--
	if c.srcReaders == 0 && c.srcReleased != nil {
		close(c.srcReleased)
	}
}

// failRun fails an uncommitted run and frees its slots.
func (t *Tier) failRun(r *run, err error) {
	t.mu.Lock()
	for i := r.first; i < r.end; i++ {
		t.freeUncommittedLocked(r.call.records[i].ref, r.call.records[i].bytes)
	}
	t.mu.Unlock()
	r.call.fail(r.first, r.end, err)
}

// If slots with write errors exceed 1/badSlotDivisor of the budget, the disk is at fault rather
// than the slots.
const badSlotDivisor = 16

// quarantineRun fails a run after a write error. Its slots would be the next ones allocated, so
// they stay out of service until a restart, or until the whole disk turns out to be failing.
func (t *Tier) quarantineRun(r *run, err error) {
	t.mu.Lock()
	for _, rec := range r.call.records[r.first:r.end] {
		t.inFlightBytes -= int64(rec.bytes)
		t.badSlotBytes += int64(rec.bytes)
		t.alloc.slotAt(rec.ref).owner = badSlotOwner
		t.badSlots = append(t.badSlots, rec.ref)
	}

	if t.badSlotBytes > t.cfg.BudgetBytes/badSlotDivisor {
		t.releaseBadSlotsLocked()
	}
	t.mu.Unlock()
	r.call.fail(r.first, r.end, err)
}

// writer writes runs until Close.
func (t *Tier) writer(timer *ioTimer) {
	for {
		var r *run
		select {
		case r = <-t.writes:
		case <-t.closing:
			return
		}

		// Skip the write if Store has already returned, since the pages would only be deleted again.
		if r.call.isAbandoned() {
			r.call.releaseSource()
			t.failRun(r, paging.ErrExpired)
			continue
		}

		// A written run goes to the committer. After a failure, the slots are reused only if they
		// cannot have caused the error, as with a shutdown or a full disk.
		err := t.writeRun(timer, r)
		r.call.releaseSource()
		switch {
		case err == nil:
			t.queue.add(r)
		case errors.Is(err, paging.ErrClosed), pebbledb.IsFull(err):
			t.failRun(r, err)
		default:
			t.quarantineRun(r, err)
		}
	}
}

// writeRun writes a run's bytes without syncing them.
func (t *Tier) writeRun(timer *ioTimer, r *run) error {
	r.syncFailures = r.seg.syncFailures.Load()
	bufs := r.call.src[r.first:r.end]

	start := time.Now()
	var err error
	if len(bufs) == 1 {
		err = t.writeChunks(timer, r, bufs[0])
	} else {
		err = t.writeAt(timer, r.seg, bufs, r.offset, r.bytes)
	}
	if err != nil {
		return t.handleWriteError(r.seg, err)
	}

	t.writeFailures.Store(0)
	t.counters.writes.Add(1)
	t.counters.writeBytes.Add(r.bytes)
	t.counters.writeTime.observe(time.Since(start))
	return nil
}

// writeChunks writes one page in pieces of at most writeChunkBytes.
func (t *Tier) writeChunks(timer *ioTimer, r *run, b []byte) error {
	var vec [1][]byte
	for off := 0; off < len(b); off += writeChunkBytes {
		vec[0] = b[off:min(off+writeChunkBytes, len(b))]
		if err := t.writeAt(timer, r.seg, vec[:], r.offset+int64(off), int64(len(vec[0]))); err != nil {
			return err
		}
	}
	return nil
}

// writeAt performs one write as soon as the pacer allows it.
func (t *Tier) writeAt(timer *ioTimer, s *segment, bufs [][]byte, offset, bytes int64) error {
	if !t.pacer.beginWrite(bytes) {
		return paging.ErrClosed
	}
	timer.begin()
	err := s.file.WriteAt(bufs, offset)
	timer.end()
	t.pacer.endWrite(bytes)
	return err
}

// maxWriteFailures is the number of consecutive write errors that triggers a bypass.
const maxWriteFailures = 3

// handleWriteError counts and classifies a write error, and bypasses the disk if needed.
func (t *Tier) handleWriteError(s *segment, err error) error {
	if errors.Is(err, paging.ErrClosed) {
		return err
	}
	t.counters.writeErrors.Add(1)
	err = segmentError("write", s.id, err)
	if pebbledb.IsFull(err) || t.writeFailures.Add(1) >= maxWriteFailures {
		t.bypass(err.Error())
	}
	return err
}
