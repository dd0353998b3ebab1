package paging

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/kvtier/kvtier/internal/check"
)

// grainUnits is the size of a grain in units. Slabs start on grain (64 KiB) boundaries, so that the
// gaps between them stay large enough to reuse.
const grainUnits = 16

// SlabAlignBytes is the alignment of slabs. Slots of a multiple of it are packed without padding.
const SlabAlignBytes = grainUnits * UnitBytes

// Location is the start of a slot: an extent and a byte offset that is a multiple of UnitBytes.
type Location struct {
	Extent ExtentID
	Offset uint64
}

// Allocator is a slab allocator for page slots in extents, which are large contiguous memory areas.
// It only computes offsets and never touches the memory it manages. It measures space in units of 4
// KiB and in grains of 16 units.
//
// Page sizes are rounded up to whole units, and each rounded size is a size class. A class owns
// slabs (runs of whole grains) and packs them with slots. Slabs are sized to waste at most 1/256 of
// their space, or 1/32 in small extents. An empty slab is released and coalesced with its free neighbours so that another
// class can use it, except that each class caches one empty slab, its spare, until space runs out.
//
// Each slot records an owner, a number by which the caller identifies the page's holder. Reclaim
// returns owners when it selects pages to evict.
//
// Alloc and Free take constant time, apart from creating a slab, which is linear in its length. An
// Allocator is not safe for concurrent use.
type Allocator struct {
	extents []extent // unused entries have id 0
	byID    map[ExtentID]int32
	unused  []int32 // free indexes into extents
	slabs   table[slab]
	classes []class
	classOf map[uint32]int32 // slot size in units -> index into classes
	runs    runIndex         // the free runs of all extents

	largest uint32 // units of the largest extent ever added
	usage   AllocUsage
	cursor  position // where the next Reclaim begins
	window  []span   // scratch buffer for Reclaim
}

// extent is the allocatable range of one extent.
type extent struct {
	id    ExtentID
	start uint64 // byte offset of the first unit
	units uint32
	used  uint32 // slots in use
	tags  []tag  // indexed by grain; the last grain may be short
}

// tag identifies the slab or free run that a grain belongs to. Every grain of a slab carries the
// slab's tag. A free run tags only its first and last grain (boundary tags), which is enough for
// coalescing.
type tag uint32

const noTag tag = 0

// A tag holds a slab or run index plus one. Its lowest bit is set for a slab.
func slabTag(i int32) tag         { return tag(i+1)<<1 | 1 }
func runTag(i int32) tag          { return tag(i+1) << 1 }
func (t tag) slab() (int32, bool) { return int32(t>>1) - 1, t&1 == 1 }
func (t tag) run() (int32, bool)  { return int32(t>>1) - 1, t&1 == 0 && t != noTag }

// unitsIn returns the number of units in a range of grains.
func (e *extent) unitsIn(first, grains uint32) uint32 {
	return uint32(min(uint64(first+grains)*grainUnits, uint64(e.units)) - uint64(first)*grainUnits)
}

// class holds the slabs of one slot size.
type class struct {
	units   uint32
	partial int32 // head of the list of partly used slabs, or -1
	spare   int32 // cached empty slab, or -1
	usage   ClassUsage
}

// AllocUsage reports an Allocator's space usage. CapacityBytes = UsedBytes + FreeBytes.
type AllocUsage struct {
	CapacityBytes uint64 // total size of all extents
	UsedBytes     uint64 // total size of allocated slots
	PageBytes     uint64 // total size of their pages, before rounding
	FreeBytes     uint64 // unallocated, inside or outside slabs
	SlabBytes     uint64 // assigned to a size class
	Slots         uint64 // allocated slots
	Extents       int
}

// ClassUsage reports the space usage of one size class.
type ClassUsage struct {
	SlotBytes uint64
	Slots     uint64 // allocated and free
	UsedSlots uint64
	PageBytes uint64 // total page size, before rounding
	SlabBytes uint64 // total slab size
}

// NewAllocator returns an allocator without extents.
func NewAllocator() *Allocator {
	a := &Allocator{byID: map[ExtentID]int32{}, classOf: map[uint32]int32{}}
	a.runs.init()
	return a
}

// AddExtent makes the range [start, start+bytes) of an extent available for allocation. It returns
// ErrInvalid if the range is not aligned to UnitBytes, or if id is 0 or already in use.
func (a *Allocator) AddExtent(id ExtentID, start, bytes uint64) error {
	// Units are counted in 32 bits, with room to round up to a whole grain.
	units := bytes / UnitBytes
	aligned := start%UnitBytes == 0 && bytes%UnitBytes == 0
	tooLarge := units > math.MaxUint32-grainUnits || start > math.MaxInt64
	switch _, exists := a.byID[id]; {
	case id == 0 || exists:
		return fmt.Errorf("add extent %d: %w: id is 0 or already in use", id, ErrInvalid)
	case !aligned || bytes == 0 || tooLarge:
		return fmt.Errorf("add extent %d: %w: %d bytes from %d, want multiples of %d",
			id, ErrInvalid, bytes, start, UnitBytes)
	}

	e := extent{id: id, start: start, units: uint32(units)}
	grains := (e.units + grainUnits - 1) / grainUnits
	e.tags = make([]tag, grains)

	// Reuse the entry of a removed extent if there is one.
	var i int32
	if n := len(a.unused); n > 0 {
		i = a.unused[n-1]
		a.unused = a.unused[:n-1]
		a.extents[i] = e
	} else {
		i = int32(len(a.extents))
		a.extents = append(a.extents, e)
	}

	// The whole extent starts as one free run.
	a.byID[id] = i
	a.largest = max(a.largest, e.units)
	a.usage.CapacityBytes += bytes
	a.usage.Extents++
	a.addRun(i, 0, grains)
	return nil
}

// RemoveExtent removes an empty extent. It returns ErrNotFound if the extent is unknown and
// ErrInvalid if it still holds pages.
func (a *Allocator) RemoveExtent(id ExtentID) error {
	i, ok := a.byID[id]
	if !ok {
		return fmt.Errorf("remove extent %d: %w", id, ErrNotFound)
	}

	e := &a.extents[i]
	if e.used > 0 {
		return fmt.Errorf("remove extent %d: %w: it holds %d pages", id, ErrInvalid, e.used)
	}

	// Once its cached empty slabs are released, the extent is a single free run.
	for c := range a.classes {
		if s := a.classes[c].spare; s >= 0 && a.slabs.at(s).extent == i {
			a.releaseSpare(int32(c))
		}
	}

	r, free := e.tags[0].run()
	isOneFreeRun := free && a.runs.records.at(r).grains == uint32(len(e.tags))
	check.That(isOneFreeRun, "extent %d without pages is not one free run", id)

	// Indexes into a.extents must stay stable, so the entry is cleared and kept for reuse.
	a.runs.remove(r)
	a.usage.CapacityBytes -= uint64(e.units) * UnitBytes
	a.usage.Extents--
	*e = extent{}
	delete(a.byID, id)
	a.unused = append(a.unused, i)
	return nil
}

// unitsOf rounds size up to units. It returns 0 if no slot can have that size.
func unitsOf(size uint64) uint32 {
	if size > math.MaxUint32/2*UnitBytes {
		return 0
	}
	return uint32((size + UnitBytes - 1) / UnitBytes)
}

// Alloc allocates a slot for a page of size bytes and records its owner. It returns false if there
// is no space or size is 0.
func (a *Allocator) Alloc(size uint64, owner uint32) (Location, bool) {
	units := unitsOf(size)
	if units == 0 {
		return Location{}, false
	}
	slabID, ok := a.findSlabWithFreeSlot(a.classFor(units))
	if !ok {
		return Location{}, false
	}
	slot := a.slabs.at(slabID).allocFirstFree()
	a.recordAllocation(slabID, slot, size, owner)
	return a.locationOf(slabID, slot), true
}

// classFor returns the index of the size class for units, creating it if needed.
func (a *Allocator) classFor(units uint32) int32 {
	c, ok := a.classOf[units]
	if !ok {
		c = int32(len(a.classes))
		a.classes = append(a.classes,
			class{units: units, partial: -1, spare: -1, usage: ClassUsage{SlotBytes: uint64(units) * UnitBytes}})
		a.classOf[units] = c
	}
	return c
}

// findSlabWithFreeSlot returns a slab of class c that has a free slot and is on the partial list.
func (a *Allocator) findSlabWithFreeSlot(c int32) (int32, bool) {
	sizeClass := &a.classes[c]
	if sizeClass.partial >= 0 {
		return sizeClass.partial, true
	}

	// Try the cached empty slab, then free space, then the slabs that other classes have cached.
	s := sizeClass.spare
	if s < 0 {
		s = a.createSlab(c)
	}
	if s < 0 && a.releaseEmptySlabs() {
		s = a.createSlab(c)
	}
	if s < 0 {
		return 0, false
	}

	sizeClass.spare = -1
	a.pushPartial(s)
	return s, true
}

// recordAllocation records the page in a newly allocated slot and updates the usage counters.
func (a *Allocator) recordAllocation(slabID int32, slot uint32, size uint64, owner uint32) {
	slab := a.slabs.at(slabID)
	sizeClass := &a.classes[slab.class]
	slab.setMetadata(slot, owner, uint32(sizeClass.usage.SlotBytes-size))
	slab.used++
	if slab.used == slab.slots {
		a.removePartial(slabID)
	}

	a.extents[slab.extent].used++
	sizeClass.usage.UsedSlots++
	sizeClass.usage.PageBytes += size
	a.usage.Slots++
	a.usage.UsedBytes += sizeClass.usage.SlotBytes
	a.usage.PageBytes += size
}

// locationOf returns the location of a slot in a slab.
func (a *Allocator) locationOf(slabID int32, slot uint32) Location {
	slab := a.slabs.at(slabID)
	e := &a.extents[slab.extent]
	unit := uint64(slab.first)*grainUnits + uint64(slot)*uint64(a.classes[slab.class].units)
	return Location{Extent: e.id, Offset: e.start + unit*UnitBytes}
}

// locate returns the slab and index of the allocated slot that starts at p.
func (a *Allocator) locate(p Location) (slabID int32, slot uint32, ok bool) {
	extentIndex, ok := a.byID[p.Extent]
	if !ok {
		return 0, 0, false
	}

	e := &a.extents[extentIndex]
	unit := (p.Offset - e.start) / UnitBytes
	if p.Offset < e.start || p.Offset%UnitBytes != 0 || unit >= uint64(e.units) {
		return 0, 0, false
	}
	if slabID, ok = e.tags[unit/grainUnits].slab(); !ok {
		return 0, 0, false
	}

	// The offset must be the start of one of the slab's slots, and that slot must be allocated.
	slab := a.slabs.at(slabID)
	unitInSlab := unit - uint64(slab.first)*grainUnits
	units := uint64(a.classes[slab.class].units)
	if unitInSlab%units != 0 || unitInSlab/units >= uint64(slab.slots) || slab.isFree(uint32(unitInSlab/units)) {
		return 0, 0, false
	}
	return slabID, uint32(unitInSlab / units), true
}

// Free releases a slot. Freeing an unallocated slot is a bug in the caller: it panics when
// invariant checks are enabled and is otherwise ignored.
func (a *Allocator) Free(loc Location) {
	slabID, slot, ok := a.locate(loc)
	if check.Enabled {
		check.That(ok, "free of unallocated slot %+v", loc)
	}
	if !ok {
		return
	}

	// The caller does not pass the page's size. It is recovered from the slot's recorded padding.
	slab := a.slabs.at(slabID)
	sizeClass := &a.classes[slab.class]
	size := sizeClass.usage.SlotBytes - uint64(slab.padding(slot))
	slab.markFree(slot)
	a.extents[slab.extent].used--
	sizeClass.usage.UsedSlots--
	sizeClass.usage.PageBytes -= size
	a.usage.Slots--
	a.usage.UsedBytes -= sizeClass.usage.SlotBytes
	a.usage.PageBytes -= size

	// A slab that was full has a free slot again, so it returns to the partial list.
	if slab.used == slab.slots {
		a.pushPartial(slabID)
	}

	slab.used--
	if slab.used > 0 {
		return
	}

	// The slab is now empty. Caching one avoids recreating it on every alloc/free cycle.
	a.removePartial(slabID)
	if sizeClass.spare < 0 {
		sizeClass.spare = slabID
	} else {
		a.releaseSlab(slabID)
	}
}

// Owner returns the owner of the slot at p, or false if no allocated slot starts there.
func (a *Allocator) Owner(p Location) (uint32, bool) {
	s, i, ok := a.locate(p)
	if !ok {
		return 0, false
	}
	return a.slabs.at(s).owner(i), true
}

// SetOwner changes the owner of the allocated slot at p, if there is one.
func (a *Allocator) SetOwner(p Location, owner uint32) {
	if s, i, ok := a.locate(p); ok {
		slab := a.slabs.at(s)
		slab.setMetadata(i, owner, slab.padding(i))
	}
}

// SlotSize returns the size in bytes of the allocated slot at p, or 0 if there is none.
func (a *Allocator) SlotSize(p Location) uint64 {
	s, _, ok := a.locate(p)
	if !ok {
		return 0
	}
	return a.classes[a.slabs.at(s).class].usage.SlotBytes
}

// Usage returns the totals over all size classes.
func (a *Allocator) Usage() AllocUsage {
	u := a.usage
	u.FreeBytes = u.CapacityBytes - u.UsedBytes
	return u
}

// UsageByClass returns the usage of each size class that has slabs, smallest first.
func (a *Allocator) UsageByClass() []ClassUsage {
	var all []ClassUsage
	for i := range a.classes {
		if u := a.classes[i].usage; u.Slots > 0 {
			all = append(all, u)
		}
	}
	slices.SortFunc(all, func(x, y ClassUsage) int { return cmp.Compare(x.SlotBytes, y.SlotBytes) })
	return all
}
