package nvme

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/kvtier/kvtier/internal/check"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file tracks the tier's space. A slot is in flight from its allocation until its record is
// committed, and then holds a stored page. Free marks the slot as dead. It becomes free space once
// the record has been deleted durably and no read is using the slot.

// A slot's owner is normally the number by which the caller identifies its block. These two values
// are reserved for slots without a stored page.
const (
	deadOwner    = ^uint32(0)    // freed, but its record is not deleted yet
	badSlotOwner = deadOwner - 1 // a write to the slot failed, or it is being erased
)

// segment is an open, preallocated file.
type segment struct {
	id           paging.ExtentID
	file         file
	bytes        int64
	writtenSlot  storage.Ref  // some slot that has been written, or 0; guarded by Tier.mu
	syncFailures atomic.Int32 // failed syncs, each of which invalidates the uncommitted writes
}

// space tracks segment and slot allocation. Guarded by Tier.mu.
type space struct {
	alloc       *allocator
	segments    map[paging.ExtentID]*segment
	nextSegment paging.ExtentID
	segmentSize int64 // size of the next segment
	emptySince  map[paging.ExtentID]time.Time

	allocatedBytes   int64      // all segment files, including one being created
	pages            int64      // stored pages
	pageBytes        int64      // total size of the stored pages
	inFlightBytes    int64      // pages that have a slot but are not committed yet
	deadBytes        int64      // freed pages whose records are not deleted yet
	pinnedDeadBytes  int64      // freed pages that are still being read
	deletingBytes    int64      // segments being deleted
	segmentsToDelete []*segment // segments waiting for the preallocator to delete them
	isRecalling      bool       // recalled segments may still take space; see reserve.go

	runningReads       map[*read]struct{}       // queued or running reads
	readPins           map[storage.Ref]int32    // number of reads that use each slot
	deletedWhilePinned map[storage.Ref]struct{} // slots that the last read must free
	waitingStores      int                      // Store calls waiting for space

	badSlots     []storage.Ref // slots taken out of service after a write error
	badSlotBytes int64         // page bytes of those slots

	growing         bool            // a segment is being created
	growID          paging.ExtentID // number of that segment
	growBytes       int64           // size of that segment
	growPauseReason string          // why growth is paused, or ""
	growRetryAt     time.Time       // when to try again
	growBackoff     backoff.ExponentialBackOff

	changed chan struct{} // closed and replaced when space may have been freed

	namespaceNumbers    map[namespaceKey]uint32
	namespaces          map[uint32]namespace // by number
	nextNamespaceNumber uint32
}

func (s *space) init(segmentBytes int64) {
	s.alloc = newAllocator()
	s.segments = map[paging.ExtentID]*segment{}
	s.nextSegment = 1
	s.segmentSize = segmentBytes
	s.emptySince = map[paging.ExtentID]time.Time{}
	s.runningReads = map[*read]struct{}{}
	s.readPins = map[storage.Ref]int32{}
	s.deletedWhilePinned = map[storage.Ref]struct{}{}
	s.changed = make(chan struct{})
	s.namespaceNumbers = map[namespaceKey]uint32{}
	s.namespaces = map[uint32]namespace{}
}

// notifySpaceLocked wakes the Store calls that wait for space.
func (s *space) notifySpaceLocked() {
	close(s.changed)
	s.changed = make(chan struct{})
}

// emptyBytesLocked returns the total size of the empty segments.
func (s *space) emptyBytesLocked() int64 {
	var n int64
	for _, id := range s.alloc.emptySegments() {
		n += s.segments[id].bytes
	}
	return n
}

// mayGrowLocked reports whether waiting may produce more space: a segment is being created or deleted,
// or the budget allows another one, possibly in place of empty ones that are too small.
func (t *Tier) mayGrowLocked() bool {
	return t.growing || t.deletingBytes > 0 ||
		(t.growPauseReason == "" && t.allocatedBytes-t.emptyBytesLocked()+t.segmentSize <= t.cfg.BudgetBytes)
}

// allocRunLocked allocates adjacent slots for the call's page with index first, and for as many of
// the following pages as fit in one write. It returns nil if not even the first page gets a slot.
func (t *Tier) allocRunLocked(call *storeCall, first int) *run {
	// Continue after the call's previous page if possible, so that the two can be read together.
	if !t.alloc.allocAt(call.next, call.records[first].bytes, call.owners[first]) {
		call.next = t.alloc.alloc(call.records[first].bytes, call.owners[first])
	}
	if call.next == 0 {
		return nil
	}

	// Extend the run page by page, until it reaches the size limit or the next slot is taken.
	at := locationOf(call.next)
	r := &run{call: call, seg: t.segments[at.Extent], offset: int64(at.Offset), first: first, end: first}
	for ; r.end < len(call.records); r.end++ {
		rec := &call.records[r.end]
		size := int64(roundUp(int(rec.bytes)))
		if r.end > first && (r.bytes+size > maxRunBytes || !t.alloc.allocAt(call.next, rec.bytes, call.owners[r.end])) {
			break
		}
		rec.ref = call.next
		call.next += unitsOf(rec.bytes)
		r.bytes += size
		t.inFlightBytes += int64(rec.bytes)
	}

	if at.Offset == 0 { // an empty segment may have been used up
		wake(t.growNow)
	}
	return r
}

// allocRun is like allocRunLocked, but waits as long as pending deletes or a new segment may
// provide space.
func (t *Tier) allocRun(ctx context.Context, call *storeCall, first int) (*run, error) {
	bytes := call.records[first].bytes
	waited := false
	defer func() {
		if waited {
			t.mu.Lock()
			t.waitingStores--
			t.mu.Unlock()
		}
	}()

	for {
		t.mu.Lock()
		if err := t.stateErrorLocked(); err != nil {
			t.mu.Unlock()
			return nil, err
		}
		if r := t.allocRunLocked(call, first); r != nil {
			t.mu.Unlock()
			return r, nil
		}

		// Fail if no segment can hold the page, or if no more space is expected.
		t.raiseSegmentSizeLocked(int64(bytes))
		if int64(bytes) > t.segmentSize || (t.deadBytes == 0 && !t.mayGrowLocked()) {
			allocated := t.allocatedBytes
			t.mu.Unlock()
			return nil, fmt.Errorf("no free slot of %d bytes (segments use %d of %d bytes): %w",
				bytes, allocated, t.cfg.BudgetBytes, paging.ErrNoSpace)
		}

		// Register as a waiter, which makes deletes urgent and lets empty segments that are too small
		// be replaced.
		if !waited {
			waited = true
			t.waitingStores++
		}

		// Read the channels before unlocking, so that a notification after the failed attempt is not
		// missed.
		changed := t.changed
		bypassed := t.bypassed // closed when the disk is taken out of service
		t.mu.Unlock()

		// Trigger everything that can produce space.
		wake(t.growNow)
		wake(t.maintainNow)
		t.queue.expedite()

		select {
		case <-changed:
		case <-bypassed:
		case <-t.closing:
		case <-ctx.Done():
			return nil, fmt.Errorf("wait for a slot: %w: %w", context.Cause(ctx), paging.ErrExpired)
		}
	}
}

// raiseSegmentSizeLocked makes future segments large enough for a page of the given size.
func (t *Tier) raiseSegmentSizeLocked(bytes int64) {
	if need := int64(roundUp(int(bytes))); need > t.segmentSize && need <= t.cfg.BudgetBytes {
		t.segmentSize = need
	}
}

// wake signals c without blocking.
func wake(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// freeUncommittedLocked frees a slot that has no record.
func (t *Tier) freeUncommittedLocked(r storage.Ref, bytes uint32) {
	t.inFlightBytes -= int64(bytes)
	t.alloc.free(r)
	t.notifySpaceLocked()
}

// releaseBadSlotsLocked returns the slots that had write errors to service.
func (t *Tier) releaseBadSlotsLocked() {
	for _, r := range t.badSlots {
		t.alloc.free(r)
	}
	t.badSlots = nil
	t.badSlotBytes = 0
	t.notifySpaceLocked()
}

// Free implements storage.Tier. The records are deleted by the next group commit.
func (t *Tier) Free(refs ...storage.Ref) {
	t.mu.Lock()
	closed := t.state == storage.Closed
	t.mu.Unlock()
	if !closed {
		t.queueDeletes(refs)
	}
}

// queueDeletes marks pages dead and queues their records for deletion. It also works during Close.
func (t *Tier) queueDeletes(refs []storage.Ref) {
	t.mu.Lock()
	dead := make([]storage.Ref, 0, len(refs))
	for _, r := range refs {
		if r != 0 && t.markDeadLocked(r) {
			dead = append(dead, r)
		}
	}
	urgent := t.waitingStores > 0
	t.mu.Unlock()
	t.queue.remove(dead, urgent)
}

// pageAtLocked returns the slot at r if it holds a page that has not been freed, or nil.
func (s *space) pageAtLocked(r storage.Ref) *slot {
	if slot := s.alloc.slotAt(r); slot != nil && slot.owner < badSlotOwner {
		return slot
	}
	return nil
}

// markDeadLocked turns a stored page into a dead slot. It returns false if r holds no page.
func (t *Tier) markDeadLocked(r storage.Ref) bool {
	s := t.pageAtLocked(r)
	if s == nil {
		check.That(false, "free of %v, which holds no page", locationOf(r))
		return false
	}
	s.owner = deadOwner
	t.pages--
	t.pageBytes -= int64(s.bytes)
	t.deadBytes += int64(s.bytes)
	return true
}

// finishDeletes frees the slots whose records are durably deleted.
func (t *Tier) finishDeletes(refs []storage.Ref) {
	if len(refs) == 0 {
		return
	}

	t.mu.Lock()
	defer t.mu.Unlock()

	for _, r := range refs {
		s := t.alloc.slotAt(r)
		if s == nil || s.owner != deadOwner {
			continue // a record that recovery dropped without allocating its slot
		}

		bytes := s.bytes
		t.deadBytes -= int64(bytes)

		// The last reader frees a pinned slot.
		if t.readPins[r] > 0 {
			t.deletedWhilePinned[r] = struct{}{}
			t.pinnedDeadBytes += int64(bytes)
			continue
		}
		t.alloc.free(r)
	}
	t.notifySpaceLocked()
}

// pinLocked prevents reuse of a slot during a read.
func (t *Tier) pinLocked(r storage.Ref, bytes uint32) error {
	s := t.pageAtLocked(r)
	if s == nil {
		return fmt.Errorf("no page at %d: %w", uint64(r), paging.ErrNotFound)
	}
	if s.bytes != bytes {
		return fmt.Errorf("stored page has %d bytes, but %d were requested: %w", s.bytes, bytes, paging.ErrInvalid)
	}
	t.readPins[r]++
	return nil
}

// unpinLocked undoes pinLocked. It frees the slot if its record was deleted during the reads.
func (t *Tier) unpinLocked(r storage.Ref) {
	t.readPins[r]--
	if t.readPins[r] > 0 {
		return
	}
	delete(t.readPins, r)
	if _, ok := t.deletedWhilePinned[r]; ok {
		delete(t.deletedWhilePinned, r)
		t.pinnedDeadBytes -= int64(t.alloc.slotAt(r).bytes)
		t.alloc.free(r)
		t.notifySpaceLocked()
	}
}

// Reclaim implements storage.Durable. It returns the owners whose pages the caller must free to make
// room for a page of the given size.
func (t *Tier) Reclaim(bytes uint32, evictable func(owner uint32) bool) ([]uint32, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.raiseSegmentSizeLocked(int64(bytes))

	// Dead slots will become free without the caller's help. They count as available, but are left
	// out of the returned owners.
	mayFree := func(owner uint32) bool { return owner == deadOwner || (owner != badSlotOwner && evictable(owner)) }
	owners, ok := t.alloc.reclaim(bytes, mayFree)
	if !ok {
		owners, ok = t.reclaimSegmentsLocked(int64(bytes), mayFree)
	}

	slices.Sort(owners)
	return slices.DeleteFunc(slices.Compact(owners), func(owner uint32) bool { return owner == deadOwner }), ok
}

// reclaimSegmentsLocked makes room for a page that is larger than the existing segments. It selects
// enough small segments that deleting them frees the budget for a larger one, and returns the
// owners of their slots.
func (t *Tier) reclaimSegmentsLocked(bytes int64, mayFree func(owner uint32) bool) (owners []uint32, ok bool) {
	if bytes > t.segmentSize || t.growPauseReason != "" {
		return nil, false
	}

	// excessBytes is how far a new segment would exceed the budget after the empty segments are
	// deleted.
	excessBytes := t.allocatedBytes - t.emptyBytesLocked() + t.segmentSize - t.cfg.BudgetBytes
	for id, s := range t.alloc.segments {
		if excessBytes <= 0 || s.slotCount == 0 || t.segments[id].bytes >= bytes {
			continue
		}

		// A segment only helps if every one of its slots can be freed.
		var found []uint32
		for _, slot := range s.slotsFrom(s.bounds.start) {
			if !mayFree(slot.owner) {
				break
			}
			found = append(found, slot.owner)
		}
		if len(found) == s.slotCount {
			owners = append(owners, found...)
			excessBytes -= t.segments[id].bytes
		}
	}
	if excessBytes > 0 {
		return nil, false
	}
	return owners, true
}

// takeSegmentsToDelete returns and clears the list of segments to delete.
func (t *Tier) takeSegmentsToDelete() []*segment {
	t.mu.Lock()
	defer t.mu.Unlock()
	segments := t.segmentsToDelete
	t.segmentsToDelete = nil
	return segments
}

// deleteSegments deletes segment files.
func (t *Tier) deleteSegments(timer *ioTimer, segments []*segment) {
	for _, s := range segments {
		timer.begin()
		err := errors.Join(s.file.Close(), t.vol.Remove(segmentName(s.id)))
		timer.end()
		if err != nil {
			t.log.Warn("failed to delete segment", "segment", uint32(s.id), "error", err)
		}

		t.mu.Lock()
		t.allocatedBytes -= s.bytes
		t.deletingBytes -= s.bytes
		t.notifySpaceLocked()
		t.mu.Unlock()
		t.counters.segmentsRemoved.Add(1)
	}
}

// retireEmptySegmentsLocked queues empty segments for deletion if they are idle and exceed the
// preallocation target, if a larger segment needs their budget, or if they are recalled.
func (t *Tier) retireEmptySegmentsLocked(now time.Time) {
	// Update the time since which each segment has been empty.
	empty := t.alloc.emptySegments()
	emptySince := make(map[paging.ExtentID]time.Time, len(empty))
	var emptyBytes int64
	for _, id := range empty {
		since, ok := t.emptySince[id]
		if !ok {
			since = now
		}
		emptySince[id] = since
		emptyBytes += t.segments[id].bytes
	}

	t.emptySince = emptySince

	// Remove the segments from the allocator now. The preallocator deletes their files later,
	// without the lock, and they count against the budget until then.
	excessBytes := t.allocatedBytes + t.segmentSize - t.cfg.BudgetBytes
	for _, id := range empty {
		s := t.segments[id]
		idle := emptyBytes-s.bytes >= t.cfg.PreallocateBytes && now.Sub(emptySince[id]) >= t.cfg.idleTimeout
		tooSmall := t.waitingStores > 0 && excessBytes > 0 && s.bytes < t.segmentSize
		if !idle && !tooSmall && !t.alloc.isRecalled(id) {
			continue
		}

		t.alloc.removeSegment(id)
		delete(t.segments, id)
		delete(t.emptySince, id)
		emptyBytes -= s.bytes
		excessBytes -= s.bytes
		t.deletingBytes += s.bytes
		t.segmentsToDelete = append(t.segmentsToDelete, s)
	}
}

// addSegmentLocked makes a segment available for allocation.
func (t *Tier) addSegmentLocked(s *segment) {
	t.alloc.addSegment(s.id, s.bytes)
	t.segments[s.id] = s
}
