package nvme

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check"
	"github.com/kvtier/kvtier/tier"
)

// Reserved owner ids.
const (
	deadOwner    = ^uint32(0)    // freed, but its record is not deleted yet
	badSlotOwner = deadOwner - 1 // a write to the slot failed
)

// segment is an open, preallocated file.
type segment struct {
	id           paging.ExtentID
	file         file
	bytes        int64
	syncFailures atomic.Int32
}

// space tracks segment and slot allocation. Guarded by Tier.mu.
type space struct {
	alloc       *paging.Allocator
	segments    map[paging.ExtentID]*segment
	nextSegment paging.ExtentID
	lastSegment paging.ExtentID // segment of the latest allocation
	segmentSize int64           // size of the next segment
	emptySince  map[paging.ExtentID]time.Time

	heldBytes     int64 // all segment files, including one being created
	pages         int64
	pageBytes     int64
	inFlightBytes int64
	deadBytes     int64      // freed pages whose records are not deleted yet
	readBytes     int64      // freed pages that are still being read
	dropBytes     int64      // segments being deleted
	dropped       []*segment // segments waiting for the preallocator to delete them

	running map[*read]struct{}    // queued or running reads
	pinned  map[tier.Ref]int32    // reads per slot
	deleted map[tier.Ref]struct{} // deleted from the index but still pinned
	waiting int                   // Store calls waiting for space

	badSlots     []paging.Location // slots owned by badSlotOwner
	badSlotBytes int64             // page bytes of those slots

	growing     bool // a segment is being created
	growID      paging.ExtentID
	growBytes   int64
	growStop    string    // why growth is paused, or ""
	growAt      time.Time // when to try again
	growBackoff backoff.ExponentialBackOff

	changed chan struct{} // closed and replaced when space may have been freed

	numbers    map[paging.NamespaceID]uint32
	namespaces map[uint32]namespace
	nextNumber uint32
}

func (s *space) init(segmentBytes int64) {
	s.alloc = paging.NewAllocator(paging.AllocatorConfig{WholeExtents: true})
	s.segments = map[paging.ExtentID]*segment{}
	s.nextSegment = 1
	s.segmentSize = segmentBytes
	s.emptySince = map[paging.ExtentID]time.Time{}
	s.running = map[*read]struct{}{}
	s.pinned = map[tier.Ref]int32{}
	s.deleted = map[tier.Ref]struct{}{}
	s.changed = make(chan struct{})
	s.numbers = map[paging.NamespaceID]uint32{}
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
	for _, id := range s.alloc.EmptyExtents() {
		n += s.segments[id].bytes
	}
	return n
}

// mayGrowLocked reports whether another segment can be added, possibly by replacing empty ones that
// are too small.
func (t *Tier) mayGrowLocked() bool {
	return t.growing || t.dropBytes > 0 ||
		(t.growStop == "" && t.heldBytes-t.emptyBytesLocked()+t.segmentSize <= t.cfg.BudgetBytes)
}

// allocSlot allocates a slot for a page. It waits as long as space is on its way, from pending
// deletes or a new segment. beforeWait, if set, is called before each wait.
func (t *Tier) allocSlot(
	ctx context.Context,
	bytes, owner uint32,
	beforeWait func(),
) (paging.Location, *segment, error) {
	waited := false
	defer func() {
		if waited {
			t.mu.Lock()
			t.waiting--
			t.mu.Unlock()
		}
	}()

	for {
		t.mu.Lock()
		if err := t.stateErrorLocked(); err != nil {
			t.mu.Unlock()
			return paging.Location{}, nil, err
		}
		if p, ok := t.alloc.Alloc(uint64(bytes), owner); ok {
			s := t.segments[p.Extent]
			t.inFlightBytes += int64(bytes)
			newSegment := p.Extent != t.lastSegment
			t.lastSegment = p.Extent
			t.mu.Unlock()
			if newSegment { // an empty segment may have been used up
				wake(t.growNow)
			}
			return p, s, nil
		}

		t.raiseSegmentLocked(int64(bytes))
		if int64(bytes) > t.segmentSize || (t.deadBytes == 0 && !t.mayGrowLocked()) {
			t.mu.Unlock()
			return paging.Location{}, nil, fmt.Errorf("no free slot of %d bytes (segments use %d of %d bytes): %w",
				bytes, t.heldBytes, t.cfg.BudgetBytes, paging.ErrNoSpace)
		}

		if !waited {
			waited = true
			t.waiting++
		}

		changed := t.changed
		bypassed := t.bypassed
		t.mu.Unlock()

		// Trigger everything that can produce space.
		wake(t.growNow)
		wake(t.maintainNow)
		t.queue.expedite()
		if beforeWait != nil {
			beforeWait()
		}

		select {
		case <-changed:
		case <-bypassed:
		case <-t.closing:
		case <-ctx.Done():
			return paging.Location{}, nil, fmt.Errorf("wait for a slot: %w: %w", context.Cause(ctx), paging.ErrExpired)
		}
	}
}

// raiseSegmentLocked makes future segments large enough for a page of the given size.
func (t *Tier) raiseSegmentLocked(bytes int64) {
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
func (t *Tier) freeUncommittedLocked(p paging.Location, bytes uint32) {
	t.inFlightBytes -= int64(bytes)
	t.alloc.Free(p)
	t.notifySpaceLocked()
}

// releaseBadSlotsLocked returns the slots that had write errors to service.
func (t *Tier) releaseBadSlotsLocked() {
	for _, p := range t.badSlots {
		t.alloc.Free(p)
	}
	t.badSlots = nil
	t.badSlotBytes = 0
	t.notifySpaceLocked()
}

// Free implements tier.Tier. The records are deleted by the next group commit.
func (t *Tier) Free(refs ...tier.Ref) {
	t.mu.Lock()
	closed := t.state == tier.Closed
	t.mu.Unlock()
	if !closed {
		t.queueDeletes(refs)
	}
}

// queueDeletes marks pages dead and queues their records for deletion. It also works during Close.
func (t *Tier) queueDeletes(refs []tier.Ref) {
	t.mu.Lock()
	dead := make([]tier.Ref, 0, len(refs))
	for _, r := range refs {
		if r != 0 && t.markDeadLocked(r) {
			dead = append(dead, r)
		}
	}
	urgent := t.waiting > 0
	t.mu.Unlock()
	t.queue.remove(dead, urgent)
}

// markDeadLocked turns a stored page into a dead slot.
func (t *Tier) markDeadLocked(r tier.Ref) bool {
	p := locationOf(r)
	bytes := t.alloc.PageSize(p)
	if owner, used := t.alloc.Owner(p); !used || owner == deadOwner {
		check.That(false, "free of %v, which holds no page", p)
		return false
	}
	t.alloc.SetOwner(p, deadOwner)
	t.pages--
	t.pageBytes -= int64(bytes)
	t.deadBytes += int64(bytes)
	return true
}

// finishDeletes frees the slots whose records are durably deleted.
func (t *Tier) finishDeletes(refs []tier.Ref) {
	if len(refs) == 0 {
		return
	}

	t.mu.Lock()
	defer t.mu.Unlock()

	for _, r := range refs {
		p := locationOf(r)
		if owner, used := t.alloc.Owner(p); !used || owner != deadOwner {
			continue // a record that recovery dropped without claiming its slot
		}

		bytes := t.alloc.PageSize(p)
		t.deadBytes -= int64(bytes)

		// The last reader frees a pinned slot.
		if t.pinned[r] > 0 {
			t.deleted[r] = struct{}{}
			t.readBytes += int64(bytes)
			continue
		}
		t.alloc.Free(p)
	}
	t.notifySpaceLocked()
}

// pinLocked prevents reuse of a slot during a read.
func (t *Tier) pinLocked(r tier.Ref, bytes uint32) (*segment, error) {
	p := locationOf(r)
	stored := t.alloc.PageSize(p)
	if owner, used := t.alloc.Owner(p); !used || owner == deadOwner {
		return nil, fmt.Errorf("no page at %d: %w", uint64(r), paging.ErrNotFound)
	}
	if stored != uint64(bytes) {
		return nil, fmt.Errorf("stored page has %d bytes, but %d were requested: %w", stored, bytes, paging.ErrInvalid)
	}
	t.pinned[r]++
	return t.segments[p.Extent], nil
}

func (t *Tier) unpinLocked(r tier.Ref) {
	t.pinned[r]--
	if t.pinned[r] > 0 {
		return
	}
	delete(t.pinned, r)
	if _, ok := t.deleted[r]; ok {
		delete(t.deleted, r)
		t.readBytes -= int64(t.alloc.PageSize(locationOf(r)))
		t.alloc.Free(locationOf(r))
		t.notifySpaceLocked()
	}
}

// Reclaim implements tier.Durable.
func (t *Tier) Reclaim(bytes uint32, movable func(owner uint32) bool) ([]uint32, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.raiseSegmentLocked(int64(bytes))
	chosen := map[uint32]bool{}
	pick := func(size int64) bool {
		owners, ok := t.alloc.Reclaim(uint64(size), func(owner uint32) bool {
			return owner == deadOwner || (owner != badSlotOwner && !chosen[owner] && movable(owner))
		})
		for _, o := range owners {
			if o != deadOwner {
				chosen[o] = true
			}
		}
		return ok
	}

	if !pick(int64(bytes)) && !t.reclaimSegmentsLocked(int64(bytes), pick) {
		return nil, false
	}

	owners := make([]uint32, 0, len(chosen))
	for o := range chosen {
		owners = append(owners, o)
	}
	return owners, true
}

// reclaimSegmentsLocked selects enough segments to replace with a larger one, for a page that fits
// in none of them.
func (t *Tier) reclaimSegmentsLocked(bytes int64, pick func(size int64) bool) bool {
	need := t.heldBytes + t.segmentSize - t.cfg.BudgetBytes
	empty := map[paging.ExtentID]bool{}
	for _, id := range t.alloc.EmptyExtents() {
		empty[id] = true
		need -= t.segments[id].bytes
	}

	for id, s := range t.segments {
		if need <= 0 {
			return true
		}
		if s.bytes >= bytes || empty[id] {
			continue
		}
		if !pick(s.bytes) {
			return false
		}
		need -= s.bytes
	}
	return need <= 0
}

// takeDropped returns and clears the list of segments to delete.
func (t *Tier) takeDropped() []*segment {
	t.mu.Lock()
	defer t.mu.Unlock()
	segments := t.dropped
	t.dropped = nil
	return segments
}

// dropSegments deletes segment files.
func (t *Tier) dropSegments(clock *ioClock, segments []*segment) {
	for _, s := range segments {
		clock.begin()
		err := errors.Join(s.file.Close(), t.vol.Remove(segmentName(s.id)))
		clock.end()
		if err != nil {
			t.log.Warn("failed to delete segment", "segment", uint32(s.id), "error", err)
		}

		t.mu.Lock()
		t.heldBytes -= s.bytes
		t.dropBytes -= s.bytes
		t.notifySpaceLocked()
		t.mu.Unlock()
		t.counters.segmentsRemoved.Add(1)
	}
}

// dropEmptyLocked queues empty segments for deletion if they are idle and exceed the preallocation
// target, or if a larger segment needs their budget.
func (t *Tier) dropEmptyLocked(now time.Time) {
	empty := t.alloc.EmptyExtents()
	seen := make(map[paging.ExtentID]time.Time, len(empty))
	var total int64
	for _, id := range empty {
		since, ok := t.emptySince[id]
		if !ok {
			since = now
		}
		seen[id] = since
		total += t.segments[id].bytes
	}

	t.emptySince = seen
	over := t.heldBytes + t.segmentSize - t.cfg.BudgetBytes
	for _, id := range empty {
		s := t.segments[id]
		idle := total-s.bytes >= t.cfg.PreallocateBytes && now.Sub(seen[id]) >= t.cfg.idleTimeout
		tooSmall := t.waiting > 0 && over > 0 && s.bytes < t.segmentSize
		if !idle && !tooSmall {
			continue
		}
		if err := t.alloc.RemoveExtent(id); err != nil {
			continue
		}

		delete(t.segments, id)
		delete(t.emptySince, id)
		total -= s.bytes
		over -= s.bytes
		t.dropBytes += s.bytes
		t.dropped = append(t.dropped, s)
	}
}

// addSegmentLocked makes a segment available for allocation.
func (t *Tier) addSegmentLocked(s *segment) error {
	if err := t.alloc.AddExtent(s.id, 0, uint64(s.bytes)); err != nil {
		return fmt.Errorf("add %s: %w", filepath.Base(segmentName(s.id)), err)
	}
	t.segments[s.id] = s
	return nil
}
