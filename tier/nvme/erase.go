package nvme

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

const (
	// eraseStepBytes limits how much free space Erase withholds from writers at a time.
	eraseStepBytes    = 16 << 20
	erasePollInterval = 10 * time.Millisecond
)

// Erase implements storage.Durable. It zeroes all free space, so that the bytes of freed pages cannot
// be read from the disk, and scrubs their block hashes from the index. After the first call, it visits
// only the zones in which a slot was freed.
//
// Space that a Store allocates in the meantime is skipped, because the Store overwrites all of it.
// A failed write may leave old bytes there, so any write error also fails Erase.
func (t *Tier) Erase(ctx context.Context) error {
	t.eraseMu.Lock()
	defer t.eraseMu.Unlock()

	t.mu.Lock()
	err := t.stateErrorLocked()
	if err == nil {
		t.workers.Add(1) // Close must not release the files during the erase
		defer t.workers.Done()
	}
	ids := slices.Sorted(maps.Keys(t.segments))
	t.mu.Unlock()
	if err != nil {
		return err
	}

	writeErrors := t.counters.writeErrors.Load()
	if err := t.eraseBadSlots(); err != nil {
		return err
	}
	for _, id := range ids {
		if err := t.eraseSegment(ctx, id); err != nil {
			return err
		}
	}
	if err := t.awaitSegmentDeletion(ctx); err != nil {
		return err
	}
	if t.counters.writeErrors.Load() != writeErrors {
		return fmt.Errorf("a write failed during the erase: %w", paging.ErrIO)
	}

	// Stop waiting for a hung disk when the tier is closed.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-t.closing:
			cancel()
		case <-ctx.Done():
		}
	}()
	return t.index.Scrub(ctx)
}

// awaitSegmentDeletion waits until the files of retired segments are gone. Overwriting a large disk takes long, so
// its empty segments are usually retired before their turn. A recalled segment is not overwritten at all.
func (t *Tier) awaitSegmentDeletion(ctx context.Context) error {
	for {
		t.mu.Lock()
		err, isPending := t.stateErrorLocked(), t.deletingBytes > 0 || t.isRecalling
		t.mu.Unlock()
		if err != nil || !isPending {
			return err
		}

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(erasePollInterval):
		}
	}
}

// eraseBadSlots zeroes the slots that are out of service after a write error. They stay out of service.
func (t *Tier) eraseBadSlots() (err error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Taking them off the list keeps them from being released meanwhile.
	bad, badBytes := t.badSlots, t.badSlotBytes
	t.badSlots, t.badSlotBytes = nil, 0
	for i := 0; i < len(bad) && err == nil; i++ {
		at := locationOf(bad[i])
		seg, bytes := t.segments[at.Extent], roundUp(int(t.alloc.slotAt(bad[i]).bytes))
		t.mu.Unlock()
		if err = cmp.Or(seg.file.Zero(int64(at.Offset), int64(bytes)), seg.file.Sync()); err != nil {
			seg.syncFailures.Add(1)
			err = segmentError("erase", at.Extent, err)
		}
		t.mu.Lock()
	}
	t.badSlots, t.badSlotBytes = append(t.badSlots, bad...), t.badSlotBytes+badBytes
	return err
}

// eraseSegment zeroes the free space of one segment, in steps of at most eraseStepBytes.
func (t *Tier) eraseSegment(ctx context.Context, id paging.ExtentID) (err error) {
	if err := t.awaitDeletes(ctx, id); err != nil {
		return err
	}

	zones := t.resetUnerased(id, false)
	defer func() {
		if err != nil {
			t.resetUnerased(id, true)
		}
	}()

	// Each step allocates the range that it zeroes as a temporary slot. That keeps writers out of
	// the range and prevents the deletion of the segment.
	var current storage.Ref
	defer func() { t.releaseErased(current) }()

	var seg *segment
	for from := refOf(paging.Location{Extent: id}); ctx.Err() == nil; {
		next, bytes, nextSeg, err := t.allocFreeSpace(from, zones)
		if err != nil {
			return err
		}
		if next == 0 {
			break
		}

		t.releaseErased(current)
		current, seg, from = next, nextSeg, next+unitsOf(bytes)
		if err := seg.file.Zero(int64(locationOf(next).Offset), int64(bytes)); err != nil {
			return segmentError("erase", id, err)
		}
	}

	if seg == nil || ctx.Err() != nil {
		return ctx.Err()
	}

	// The kernel reports a write-back error to only one sync. Record it, so that the committer does
	// not treat earlier writes to this segment as durable.
	if err := seg.file.Sync(); err != nil {
		seg.syncFailures.Add(1)
		return segmentError("sync", id, err)
	}
	return nil
}

// resetUnerased sets all of a segment's segmentSlots.unerased, and returns the previous values.
func (t *Tier) resetUnerased(id paging.ExtentID, to bool) (zones []bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if s := t.alloc.segments[id]; s != nil {
		zones, s.unerased = s.unerased, slices.Repeat([]bool{to}, len(s.unerased))
	}
	return zones
}

// awaitDeletes waits until the slots of a segment's freed pages have become free space. That
// happens once their records are deleted and their running reads have ended.
func (t *Tier) awaitDeletes(ctx context.Context, id paging.ExtentID) error {
	// Wait only for the slots that are dead now. Including pages that are freed later could keep a
	// busy disk waiting forever.
	var dead []storage.Ref
	t.mu.Lock()
	if s := t.alloc.segments[id]; s != nil {
		for r, slot := range s.slotsFrom(s.bounds.start) {
			if slot.owner == deadOwner {
				dead = append(dead, r)
			}
		}
	}
	t.mu.Unlock()

	for {
		t.mu.Lock()
		err := t.stateErrorLocked()
		dead = slices.DeleteFunc(dead, func(r storage.Ref) bool {
			slot := t.alloc.slotAt(r)
			return slot == nil || slot.owner != deadOwner
		})
		t.mu.Unlock()
		if err != nil || len(dead) == 0 {
			return err
		}

		// Have the pending deletes committed now instead of after their usual delay.
		t.queue.expedite()
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(erasePollInterval):
		}
	}
}

// allocFreeSpace allocates the first free space at or after from in the given zones of the same segment.
// It returns ref 0 if there is none.
func (t *Tier) allocFreeSpace(from storage.Ref, zones []bool) (r storage.Ref, bytes uint32, seg *segment, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	id := locationOf(from).Extent
	h, ok := t.alloc.holeFrom(from)
	for start := refOf(paging.Location{Extent: id}); ok && locationOf(h.start).Extent == id; {
		zone := (h.start - start) / zoneUnits
		if zones[zone] {
			break
		}
		h, ok = t.alloc.holeFrom(start + (zone+1)*zoneUnits)
	}
	if err := t.stateErrorLocked(); err != nil || !ok || locationOf(h.start).Extent != id {
		return 0, 0, nil, err
	}

	// Dead bytes are space that will be free soon. Counting the slot among them makes a Store wait
	// for it instead of failing with ErrNoSpace.
	bytes = uint32(min(int64(h.units())*paging.UnitBytes, eraseStepBytes))
	t.alloc.allocAt(h.start, bytes, badSlotOwner)
	t.deadBytes += int64(bytes)
	return h.start, bytes, t.segments[id], nil
}

// releaseErased frees a slot returned by allocFreeSpace. It ignores ref 0.
func (t *Tier) releaseErased(r storage.Ref) {
	if r == 0 {
		return
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	t.deadBytes -= int64(t.alloc.slotAt(r).bytes)
	t.alloc.freeErased(r)
	t.notifySpaceLocked()
}
