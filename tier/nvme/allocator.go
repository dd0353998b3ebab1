package nvme

import (
	"cmp"
	"iter"
	"maps"
	"slices"

	"github.com/google/btree"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// allocator assigns space in segment files to pages. It only computes addresses and does no I/O. It
// is not safe for concurrent use.
//
// Space is measured in units of 4 KiB. A slot is the range of units that holds one page, and a hole
// is a range of free units. A ref (storage.Ref) is the address of a unit: within a segment, ref+n is n
// units after ref. Each slot records an owner, a number by which the caller identifies its block.
//
// Unlike the slab allocator of the memory tiers, it has no size classes. A freed slot merges with
// the adjacent holes, and pages of any size can use the result. The whole state can therefore be
// rebuilt from the page records, and the pages of one write can be adjacent even if their sizes
// differ. The allocator needs about 13 bytes of memory per page.
type allocator struct {
	segments     map[paging.ExtentID]*segmentSlots
	holesByStart *btree.BTreeG[hole]
	holesBySize  *btree.BTreeG[hole]
	usedBytes    int64             // total size of all slots, including padding
	recalled     []paging.ExtentID // segments that have no holes, however empty they are; see recall
	cursor       storage.Ref       // where the next reclaim begins
}

// hole is a maximal run of free units in a segment.
type hole struct{ start, end storage.Ref }

func (h hole) units() storage.Ref { return h.end - h.start }

// segmentSlots holds a segment's slots in disk order. The segment is divided into zones of
// zoneUnits units, each with a sorted list of the slots that start in it. This bounds the cost of
// an insertion.
type segmentSlots struct {
	bounds     hole // spans the entire segment
	slotCount  int
	isRecalled bool
	zones      [][]slot
	unerased   []bool // by zone: its free space may hold bytes of pages
}

const zoneUnits = 8192

// slot is the space of one page.
type slot struct {
	unit  uint32 // offset in the segment
	bytes uint32 // page size
	owner uint32
}

// unitsOf returns the length of the slot for a page, as a distance between refs.
func unitsOf[T uint32 | int64](bytes T) storage.Ref {
	return storage.Ref(roundUp(int(bytes)) / paging.UnitBytes)
}

func newAllocator() *allocator {
	const degree = 32
	return &allocator{
		segments:     map[paging.ExtentID]*segmentSlots{},
		holesByStart: btree.NewG(degree, func(a, b hole) bool { return a.start < b.start }),
		holesBySize: btree.NewG(degree, func(a, b hole) bool {
			return cmp.Or(cmp.Compare(a.units(), b.units()), cmp.Compare(a.start, b.start)) < 0
		}),
	}
}

// addSegment adds a new segment of at most maxSegmentBytes.
func (a *allocator) addSegment(id paging.ExtentID, bytes int64) {
	start := refOf(paging.Location{Extent: id})
	bounds := hole{start, start + unitsOf(bytes)}
	a.segments[id] = &segmentSlots{bounds: bounds, zones: make([][]slot, bounds.units()/zoneUnits+1)}
	a.segments[id].unerased = slices.Repeat([]bool{true}, len(a.segments[id].zones))
	a.addHole(bounds)
}

// removeSegment removes an empty segment.
func (a *allocator) removeSegment(id paging.ExtentID) {
	a.removeHole(a.segments[id].bounds)
	delete(a.segments, id)
	a.recalled = slices.DeleteFunc(a.recalled, func(other paging.ExtentID) bool { return other == id })
}

// recall ends the allocation in a segment for good. Its slots stay until they are freed.
func (a *allocator) recall(id paging.ExtentID) {
	s := a.segments[id]
	s.isRecalled = true
	a.recalled = append(a.recalled, id)

	for h, ok := a.holeFrom(s.bounds.start); ok && h.start < s.bounds.end; h, ok = a.holeFrom(h.end) {
		a.removeHole(h)
	}
}

// isRecalled reports whether a segment has been recalled.
func (a *allocator) isRecalled(id paging.ExtentID) bool {
	s := a.segments[id]
	return s != nil && s.isRecalled
}

// emptySegments returns the segments without slots, in ascending order.
func (a *allocator) emptySegments() (ids []paging.ExtentID) {
	for id, s := range a.segments {
		if s.slotCount == 0 {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

func (a *allocator) addHole(h hole) {
	if h.units() > 0 {
		a.holesByStart.ReplaceOrInsert(h)
		a.holesBySize.ReplaceOrInsert(h)
	}
}

func (a *allocator) removeHole(h hole) {
	a.holesByStart.Delete(h)
	a.holesBySize.Delete(h)
}

// holeAt returns the hole that contains the unit at r.
func (a *allocator) holeAt(r storage.Ref) (found hole, ok bool) {
	a.holesByStart.DescendLessOrEqual(hole{start: r}, func(h hole) bool {
		found = h
		return false
	})
	return found, r < found.end
}

// holeFrom returns the first free space at or after r.
func (a *allocator) holeFrom(r storage.Ref) (found hole, ok bool) {
	if h, ok := a.holeAt(r); ok {
		return hole{r, h.end}, true
	}
	a.holesByStart.AscendGreaterOrEqual(hole{start: r}, func(h hole) bool {
		found, ok = h, true
		return false
	})
	return found, ok
}

// bestFit returns the start of the smallest hole that holds the given bytes, or 0.
func (a *allocator) bestFit(bytes int64) (start storage.Ref) {
	a.holesBySize.AscendGreaterOrEqual(hole{end: unitsOf(bytes)}, func(h hole) bool {
		start = h.start
		return false
	})
	return start
}

// alloc allocates a slot at the start of the smallest hole that is large enough, or returns 0. With
// this best-fit rule, small pages fill the gaps between large ones.
func (a *allocator) alloc(bytes, owner uint32) storage.Ref {
	r := a.bestFit(int64(bytes))
	if !a.allocAt(r, bytes, owner) {
		return 0
	}
	return r
}

// allocAt allocates the slot that starts at r. It returns false unless all its units are free.
func (a *allocator) allocAt(r storage.Ref, bytes, owner uint32) bool {
	end := r + unitsOf(bytes)
	h, ok := a.holeAt(r)
	if !ok || end > h.end {
		return false
	}

	// Split the hole into the parts before and after the slot.
	a.removeHole(h)
	a.addHole(hole{h.start, r})
	a.addHole(hole{end, h.end})

	// Grow the zone in small steps. Doubling would waste a third of the memory.
	s := a.segments[locationOf(r).Extent]
	zone, i, _ := s.search(r)
	if n := len(*zone); n == cap(*zone) {
		*zone = append(make([]slot, 0, n+n/8+4), *zone...)
	}
	*zone = slices.Insert(*zone, i, slot{unit: uint32(r - s.bounds.start), bytes: bytes, owner: owner})
	s.slotCount++
	a.usedBytes += int64(roundUp(int(bytes)))
	return true
}

// free releases the slot at r, which must exist.
func (a *allocator) free(r storage.Ref) {
	s := a.segments[locationOf(r).Extent]
	first := r - s.bounds.start
	for zone := first / zoneUnits; zone*zoneUnits < first+unitsOf(a.slotAt(r).bytes); zone++ {
		s.unerased[zone] = true
	}
	a.freeErased(r)
}

// freeErased is free for a slot that holds no bytes of a page.
func (a *allocator) freeErased(r storage.Ref) {
	bytes := a.slotAt(r).bytes
	s := a.segments[locationOf(r).Extent]
	zone, i, _ := s.search(r)
	*zone = slices.Delete(*zone, i, i+1)

	// Give back the memory of a zone that has become mostly empty.
	if len(*zone) < cap(*zone)/4 {
		*zone = append([]slot(nil), *zone...)
	}
	s.slotCount--
	a.usedBytes -= int64(roundUp(int(bytes)))

	if s.isRecalled {
		return
	}

	// Merge the freed space with the holes on either side.
	h := hole{r, r + unitsOf(bytes)}
	if before, ok := a.holeAt(h.start - 1); ok {
		a.removeHole(before)
		h.start = before.start
	}
	if after, ok := a.holeAt(h.end); ok {
		a.removeHole(after)
		h.end = after.end
	}
	a.addHole(h)
}

// slotAt returns the slot that starts at r, or nil. The pointer is valid until the next allocation
// or free.
func (a *allocator) slotAt(r storage.Ref) *slot {
	s := a.segments[locationOf(r).Extent]
	if s == nil || r >= s.bounds.end {
		return nil
	}
	zone, i, found := s.search(r)
	if !found {
		return nil
	}
	return &(*zone)[i]
}

// search returns the zone of r, and the position that a slot at r has or would have in it.
func (s *segmentSlots) search(r storage.Ref) (zone *[]slot, i int, found bool) {
	unit := uint32(r - s.bounds.start)
	zone = &s.zones[unit/zoneUnits]
	i, found = slices.BinarySearchFunc(*zone, unit, func(s slot, unit uint32) int { return cmp.Compare(s.unit, unit) })
	return zone, i, found
}

// slotsFrom yields the slots that start at r or later, in disk order.
func (s *segmentSlots) slotsFrom(r storage.Ref) iter.Seq2[storage.Ref, slot] {
	return func(yield func(storage.Ref, slot) bool) {
		_, skip, _ := s.search(r)
		for _, zone := range s.zones[(r-s.bounds.start)/zoneUnits:] {
			for _, slot := range zone[skip:] {
				if !yield(s.bounds.start+storage.Ref(slot.unit), slot) {
					return
				}
			}
			skip = 0
		}
	}
}

// Limits on the slots that one reclaim examines. It stops at the soft limit if it has a candidate.
// The hard limit is twice the number of slots that the largest page can displace.
const (
	reclaimSoftLimit = 256
	reclaimHardLimit = 2 * paging.MaxPageBytes / paging.UnitBytes
)

// reclaim finds adjacent slots whose eviction would leave a hole for a page of the given size, and
// returns their owners. It considers only owners for which evictable returns true, and frees nothing
// itself. The scan is bounded, and the next call resumes where this one stopped.
func (a *allocator) reclaim(bytes uint32, evictable func(owner uint32) bool) (owners []uint32, ok bool) {
	if a.bestFit(int64(bytes)) != 0 {
		return nil, true
	}

	// Finish the segment that holds the cursor, then visit all segments round-robin.
	ids := slices.Sorted(maps.Keys(a.segments))
	first, resume := slices.BinarySearch(ids, locationOf(a.cursor).Extent)
	scan := reclaimScan{alloc: a, units: unitsOf(bytes), evictable: evictable}
	if resume {
		scan.scanSegment(a.cursor)
		first++
	}
	for i := 0; i < len(ids) && !scan.done(); i++ {
		scan.scanSegment(a.segments[ids[(first+i)%len(ids)]].bounds.start)
	}

	for _, s := range scan.best {
		owners = append(owners, s.owner)
	}
	return owners, len(owners) > 0
}

// reclaimScan is the state of one reclaim.
type reclaimScan struct {
	alloc     *allocator
	units     storage.Ref // space needed
	evictable func(owner uint32) bool

	examined  int    // slots visited so far
	best      []slot // the candidate that evicts the fewest bytes
	bestBytes int64
}

// done reports whether the scan has reached its limit.
func (c *reclaimScan) done() bool {
	return c.examined >= reclaimHardLimit || (c.examined >= reclaimSoftLimit && c.best != nil)
}

// scanSegment slides a window of consecutive evictable slots from the ref from to the end of its
// segment, and updates the best candidate.
func (c *reclaimScan) scanSegment(from storage.Ref) {
	segment := c.alloc.segments[locationOf(from).Extent]
	if segment.isRecalled || segment.bounds.units() < c.units {
		return
	}

	var window []slot
	var windowBytes int64
	for r, s := range segment.slotsFrom(from) {
		if c.done() {
			return
		}

		c.alloc.cursor = r
		c.examined++

		// A window must be contiguous, so a slot that cannot be evicted ends it.
		if !c.evictable(s.owner) {
			window, windowBytes = nil, 0
			continue
		}

		// Extend the window, then shrink it from the left for as long as it is large enough.
		window = append(window, s)
		windowBytes += int64(s.bytes)
		for len(window) > 0 && c.freedUnits(segment, window) >= c.units {
			if c.best == nil || windowBytes < c.bestBytes {
				c.best, c.bestBytes = window, windowBytes
			}
			windowBytes -= int64(window[0].bytes)
			window = window[1:]
		}
	}
}

// freedUnits returns the length of the hole that freeing consecutive slots would leave.
func (c *reclaimScan) freedUnits(segment *segmentSlots, window []slot) storage.Ref {
	last := window[len(window)-1]
	start := segment.bounds.start + storage.Ref(window[0].unit)
	end := segment.bounds.start + storage.Ref(last.unit) + unitsOf(last.bytes)
	if before, ok := c.alloc.holeAt(start - 1); ok {
		start = before.start
	}
	if after, ok := c.alloc.holeAt(end); ok {
		end = after.end
	}
	return end - start
}
