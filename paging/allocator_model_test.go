package paging

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// model is the reference for randomized tests of Allocator. It tracks the pages that the allocator
// returned and the 4 KiB units that they occupy. See Allocator for slabs, grains and owners.
type model struct {
	t           *testing.T
	allocator   *Allocator
	rng         *rand.Rand
	start       uint64              // offset of the first usable byte in every extent
	extentBytes map[ExtentID]uint64 // usable size of each extent
	usedUnits   map[ExtentID][]bool // which units of each extent are allocated
	pages       map[Location]modelPage
	order       []Location // the keys of pages, for deterministic random choice
	byOwner     map[uint32][]Location
}

// modelPage is an allocated page.
type modelPage struct {
	size      uint64
	owner     uint32
	slotBytes uint64 // the slot size: size rounded up to whole units
}

// newModel returns a model of a new, empty allocator whose extents are usable from offset start.
func newModel(t *testing.T, r *rand.Rand, start uint64) *model {
	return &model{
		t:           t,
		allocator:   NewAllocator(),
		rng:         r,
		start:       start,
		extentBytes: map[ExtentID]uint64{},
		usedUnits:   map[ExtentID][]bool{},
		pages:       map[Location]modelPage{},
		byOwner:     map[uint32][]Location{},
	}
}

// addExtent adds an extent with the given usable size to the allocator and the model.
func (m *model) addExtent(id ExtentID, bytes uint64) {
	if err := m.allocator.AddExtent(id, m.start, bytes); err != nil {
		m.t.Fatal(err)
	}
	m.extentBytes[id], m.usedUnits[id] = bytes, make([]bool, bytes/UnitBytes)
}

// alloc allocates a page, checks the result against the model, and reports whether it succeeded.
func (m *model) alloc(size uint64, owner uint32) bool {
	p, ok := m.allocator.Alloc(size, owner)
	if !ok {
		m.checkNoSpace(size)
		return false
	}
	m.record(p, size, owner)
	return true
}

// record checks that a location is aligned, in bounds and free, and marks it used.
func (m *model) record(p Location, size uint64, owner uint32) {
	m.t.Helper()
	slotBytes := (size + UnitBytes - 1) / UnitBytes * UnitBytes
	if p.Offset%UnitBytes != 0 || p.Offset < m.start || p.Offset-m.start+slotBytes > m.extentBytes[p.Extent] {
		m.t.Fatalf("page of %d bytes at %+v is misaligned or out of bounds", size, p)
	}
	if got, ok := m.allocator.Owner(p); !ok || got != owner || m.allocator.SlotSize(p) != slotBytes {
		m.t.Fatalf("%+v: owner %d, %v, slot of %d bytes; want %d and %d",
			p, got, ok, m.allocator.SlotSize(p), owner, slotBytes)
	}

	taken := m.usedUnits[p.Extent][(p.Offset-m.start)/UnitBytes:][:slotBytes/UnitBytes]
	for i, x := range taken {
		if x {
			m.t.Fatalf("a page of %d bytes at %+v overlaps another at unit %d", size, p, i)
		}
		taken[i] = true
	}

	m.pages[p] = modelPage{size: size, owner: owner, slotBytes: slotBytes}
	m.order = append(m.order, p)
	m.byOwner[owner] = append(m.byOwner[owner], p)
}

// checkNoSpace verifies that a failed allocation really had no free slot or run.
func (m *model) checkNoSpace(size uint64) {
	m.t.Helper()
	units := unitsOf(size)
	for i := range m.allocator.slabs.size {
		s := m.allocator.slabs.at(i)
		sameClass := s.extent >= 0 && m.allocator.classes[s.class].units == units
		if sameClass && s.used < s.slots {
			m.t.Fatalf("no room for %d bytes although a slab has %d of %d slots free", size, s.slots-s.used, s.slots)
		}
	}

	for i := range m.allocator.runs.records.size {
		if r := m.allocator.runs.records.at(i); r.extent >= 0 && r.units >= units {
			m.t.Fatalf("no room for %d bytes although %d contiguous units are free", size, r.units)
		}
	}
}

// free frees the page at p in the allocator and the model.
func (m *model) free(p Location) {
	page := m.pages[p]
	m.allocator.Free(p)
	taken := m.usedUnits[p.Extent][(p.Offset-m.start)/UnitBytes:][:page.slotBytes/UnitBytes]
	for i := range taken {
		taken[i] = false
	}

	delete(m.pages, p)
	m.byOwner[page.owner] = slices.DeleteFunc(m.byOwner[page.owner], func(q Location) bool { return q == p })
	if len(m.byOwner[page.owner]) == 0 {
		delete(m.byOwner, page.owner)
	}
	m.order = slices.DeleteFunc(m.order, func(q Location) bool { return q == p })
}

// freeRandom frees a random page, if there is one.
func (m *model) freeRandom() {
	if len(m.order) > 0 {
		m.free(m.order[m.rng.IntN(len(m.order))])
	}
}

// reclaim checks that freeing the owners from Reclaim makes the allocation succeed.
func (m *model) reclaim(size uint64) {
	// Allow about two thirds of the owners to be evicted.
	evictable := map[uint32]bool{}
	for _, o := range slices.Sorted(maps.Keys(m.byOwner)) { // sorted, so that the seed reproduces the choice
		evictable[o] = m.rng.IntN(3) != 0
	}

	owners, ok := m.allocator.Reclaim(size, func(o uint32) bool { return evictable[o] })
	if !ok {
		return
	}
	if !slices.IsSorted(owners) || len(slices.Compact(slices.Clone(owners))) != len(owners) {
		m.t.Fatalf("owners %v are not distinct", owners)
	}

	for _, o := range owners {
		if !evictable[o] {
			m.t.Fatalf("owner %d is not evictable", o)
		}
		for _, p := range slices.Clone(m.byOwner[o]) {
			m.free(p)
		}
	}

	if !m.alloc(size, m.rng.Uint32N(400)) {
		m.t.Fatalf("no room for %d bytes after freeing the pages of owners %v", size, owners)
	}
}

// checkUsage compares the allocator's counters and structure with the model.
func (m *model) checkUsage() {
	m.t.Helper()
	var want AllocUsage
	classes := map[uint64]*ClassUsage{}
	for _, b := range m.extentBytes {
		want.CapacityBytes += b
		want.Extents++
	}

	for _, p := range m.pages {
		want.Slots++
		want.PageBytes += p.size
		want.UsedBytes += p.slotBytes
		if classes[p.slotBytes] == nil {
			classes[p.slotBytes] = &ClassUsage{SlotBytes: p.slotBytes}
		}
		classes[p.slotBytes].UsedSlots++
		classes[p.slotBytes].PageBytes += p.size
	}

	want.FreeBytes = want.CapacityBytes - want.UsedBytes
	got := m.allocator.Usage()
	for _, c := range m.allocator.UsageByClass() {
		want.SlabBytes += c.SlabBytes
		w := classes[c.SlotBytes]
		if w == nil {
			w = &ClassUsage{SlotBytes: c.SlotBytes}
		}
		w.Slots = c.Slots
		w.SlabBytes = c.SlabBytes
		if c != *w || c.Slots*c.SlotBytes > c.SlabBytes || c.UsedSlots > c.Slots {
			m.t.Fatalf("class %+v, want %+v", c, *w)
		}
	}

	if diff := cmp.Diff(want, got); diff != "" {
		m.t.Fatalf("usage (-want +got):\n%s", diff)
	}
	m.allocator.verify(m.t)
}

// verify checks the allocator's internal invariants.
func (a *Allocator) verify(t *testing.T) {
	t.Helper()

	// Each class lists its partly used slabs and at most one empty spare.
	listed := map[int32]bool{}
	for class := range a.classes {
		prev := int32(-1)
		for slabID := a.classes[class].partial; slabID >= 0; prev, slabID = slabID, a.slabs.at(slabID).next {
			slab := a.slabs.at(slabID)
			linkedOnce := !listed[slabID] && slab.prev == prev && int(slab.class) == class
			partlyUsed := slab.used != 0 && slab.used != slab.slots
			if !linkedOnce || !partlyUsed {
				t.Fatalf("slab %d (%d of %d slots used) is in the wrong list", slabID, slab.used, slab.slots)
			}
			listed[slabID] = true
		}

		if slabID := a.classes[class].spare; slabID >= 0 {
			listed[slabID] = true
			if a.slabs.at(slabID).used != 0 || int(a.slabs.at(slabID).class) != class {
				t.Fatalf("the spare slab of class %d holds pages", class)
			}
		}
	}

	// Each extent is tiled by slabs and free runs, and no two free runs are adjacent.
	runs, slabs := 0, 0
	for i := range a.extents {
		ext := &a.extents[i]
		afterRun, used := false, uint32(0)
		for grain := uint32(0); grain < uint32(len(ext.tags)); {
			if runID, ok := ext.tags[grain].run(); ok {
				rec := a.runs.records.at(runID)
				misplaced := rec.extent != int32(i) || rec.first != grain
				endTagDiffers := ext.tags[grain+rec.grains-1] != ext.tags[grain]
				if afterRun || misplaced || endTagDiffers || rec.units != ext.unitsIn(grain, rec.grains) {
					t.Fatalf("run %+v at grain %d of extent %d is inconsistent or was not coalesced",
						rec, grain, ext.id)
				}

				for inner := uint32(1); inner+1 < rec.grains; inner++ {
					if ext.tags[grain+inner] != noTag {
						t.Fatalf("grain %d inside a free run has tag %d", grain+inner, ext.tags[grain+inner])
					}
				}

				grain += rec.grains
				afterRun = true
				runs++
				continue
			}

			slabID, ok := ext.tags[grain].slab()
			if !ok {
				t.Fatalf("grain %d of extent %d starts neither a slab nor a free run", grain, ext.id)
			}

			slab := a.slabs.at(slabID)
			if slab.extent != int32(i) || slab.first != grain ||
				slab.slots*a.classes[slab.class].units > ext.unitsIn(grain, slab.grains) {
				t.Fatalf("slab %+v at grain %d of extent %d is misplaced or too small for its slots",
					*slab, grain, ext.id)
			}

			// A slab is listed exactly if it is not full.
			if listed[slabID] == (slab.used == slab.slots) {
				t.Fatalf("slab with %d of %d slots used is listed: %v", slab.used, slab.slots, listed[slabID])
			}

			slotsInUse := uint32(0)
			for slot := range slab.slots {
				if !slab.isFree(slot) {
					slotsInUse++
				}
			}

			if slotsInUse != slab.used {
				t.Fatalf("slab has %d slots in use, but its counter is %d", slotsInUse, slab.used)
			}

			used += slotsInUse
			grain += slab.grains
			afterRun = false
			slabs++
		}

		if used != ext.used {
			t.Fatalf("extent %d has %d slots in use, but its counter is %d", ext.id, used, ext.used)
		}
	}

	// The tables hold no records beyond those that the walk found.
	if runs != int(a.runs.records.size)-len(a.runs.records.unused) || slabs != int(a.slabs.size)-len(a.slabs.unused) {
		t.Fatalf("%d runs and %d slabs found in the extents, but the tables hold %d and %d",
			runs, slabs, int(a.runs.records.size)-len(a.runs.records.unused), int(a.slabs.size)-len(a.slabs.unused))
	}
}

// emptyExtents returns the extents that hold no pages.
func (m *model) emptyExtents() (ids []ExtentID) {
	for _, e := range m.allocator.extents {
		if e.id != 0 && e.used == 0 {
			ids = append(ids, e.id)
		}
	}
	return ids
}
