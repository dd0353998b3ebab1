package paging

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// model tracks the pages that an allocator returned and the units they occupy.
type model struct {
	t       *testing.T
	a       *Allocator
	r       *rand.Rand
	start   uint64
	bytes   map[ExtentID]uint64
	taken   map[ExtentID][]bool
	pages   map[Location]modelPage
	order   []Location
	byOwner map[uint32][]Location
}

type modelPage struct {
	size  uint64
	owner uint32
	class uint64
}

func newModel(t *testing.T, r *rand.Rand, start uint64) *model {
	return &model{
		t:       t,
		a:       NewAllocator(),
		r:       r,
		start:   start,
		bytes:   map[ExtentID]uint64{},
		taken:   map[ExtentID][]bool{},
		pages:   map[Location]modelPage{},
		byOwner: map[uint32][]Location{},
	}
}

func (m *model) addExtent(id ExtentID, bytes uint64) {
	if err := m.a.AddExtent(id, m.start, bytes); err != nil {
		m.t.Fatal(err)
	}
	m.bytes[id], m.taken[id] = bytes, make([]bool, bytes/UnitBytes)
}

func (m *model) alloc(size uint64, owner uint32) bool {
	p, ok := m.a.Alloc(size, owner)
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
	slot := (size + UnitBytes - 1) / UnitBytes * UnitBytes
	if p.Offset%UnitBytes != 0 || p.Offset < m.start || p.Offset-m.start+slot > m.bytes[p.Extent] {
		m.t.Fatalf("page of %d bytes at %+v is misaligned or out of bounds", size, p)
	}
	if got, ok := m.a.Owner(p); !ok || got != owner || m.a.SlotSize(p) != slot {
		m.t.Fatalf("%+v: owner %d, %v, slot of %d bytes; want %d and %d", p, got, ok, m.a.SlotSize(p), owner, slot)
	}

	taken := m.taken[p.Extent][(p.Offset-m.start)/UnitBytes:][:slot/UnitBytes]
	for i, x := range taken {
		if x {
			m.t.Fatalf("a page of %d bytes at %+v overlaps another at unit %d", size, p, i)
		}
		taken[i] = true
	}

	m.pages[p] = modelPage{size: size, owner: owner, class: slot}
	m.order = append(m.order, p)
	m.byOwner[owner] = append(m.byOwner[owner], p)
}

// checkNoSpace verifies that a failed allocation really had no free slot or run.
func (m *model) checkNoSpace(size uint64) {
	m.t.Helper()
	units := unitsOf(size)
	for i := range m.a.slabs.size {
		if s := m.a.slabs.at(i); s.extent >= 0 && m.a.classes[s.class].units == units && s.used < s.slots {
			m.t.Fatalf("no room for %d bytes although a slab has %d of %d slots free", size, s.slots-s.used, s.slots)
		}
	}

	for i := range m.a.runs.records.size {
		if r := m.a.runs.records.at(i); r.extent >= 0 && r.units >= units {
			m.t.Fatalf("no room for %d bytes although %d contiguous units are free", size, r.units)
		}
	}
}

func (m *model) free(p Location) {
	page := m.pages[p]
	m.a.Free(p)
	taken := m.taken[p.Extent][(p.Offset-m.start)/UnitBytes:][:page.class/UnitBytes]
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

func (m *model) freeRandom() {
	if len(m.order) > 0 {
		m.free(m.order[m.r.IntN(len(m.order))])
	}
}

// reclaim checks that freeing the owners from Reclaim makes the allocation succeed.
func (m *model) reclaim(size uint64) {
	movable := map[uint32]bool{}
	for o := range m.byOwner {
		movable[o] = true
	}

	for o := range m.byOwner {
		if m.r.IntN(3) == 0 {
			movable[o] = false
		}
	}

	owners, ok := m.a.Reclaim(size, func(o uint32) bool { return movable[o] })
	if !ok {
		return
	}
	if !slices.IsSorted(owners) || len(slices.Compact(slices.Clone(owners))) != len(owners) {
		m.t.Fatalf("owners %v are not distinct", owners)
	}

	for _, o := range owners {
		if !movable[o] {
			m.t.Fatalf("owner %d is not movable", o)
		}
		for _, p := range slices.Clone(m.byOwner[o]) {
			m.free(p)
		}
	}

	if !m.alloc(size, m.r.Uint32N(400)) {
		m.t.Fatalf("no room for %d bytes after owners %v are gone", size, owners)
	}
}

// check compares the allocator's counters and structure with the model.
func (m *model) check() {
	m.t.Helper()
	var want AllocUsage
	classes := map[uint64]*ClassUsage{}
	for _, b := range m.bytes {
		want.CapacityBytes += b
		want.Extents++
	}

	for _, p := range m.pages {
		want.Slots++
		want.PageBytes += p.size
		want.UsedBytes += p.class
		if classes[p.class] == nil {
			classes[p.class] = &ClassUsage{SlotBytes: p.class}
		}
		classes[p.class].UsedSlots++
		classes[p.class].PageBytes += p.size
	}

	want.FreeBytes = want.CapacityBytes - want.UsedBytes
	got := m.a.Usage()
	for _, c := range m.a.UsageByClass() {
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
	m.a.verify(m.t)
}

// verify checks the allocator's internal invariants.
func (a *Allocator) verify(t *testing.T) {
	t.Helper()
	listed := map[int32]bool{}
	for c := range a.classes {
		prev := int32(-1)
		for s := a.classes[c].partial; s >= 0; prev, s = s, a.slabs.at(s).next {
			if sl := a.slabs.at(s); listed[s] || sl.prev != prev || int(sl.class) != c || sl.used == 0 ||
				sl.used == sl.slots {
				t.Fatalf("slab %d (%d of %d slots used) is in the wrong list", s, sl.used, sl.slots)
			}
			listed[s] = true
		}

		if s := a.classes[c].spare; s >= 0 {
			listed[s] = true
			if a.slabs.at(s).used != 0 || int(a.slabs.at(s).class) != c {
				t.Fatalf("the spare slab of class %d holds pages", c)
			}
		}
	}

	runs, slabs := 0, 0
	for i := range a.extents {
		e := &a.extents[i]
		afterRun, used := false, uint32(0)
		for g := uint32(0); g < uint32(len(e.tags)); {
			if r, ok := e.tags[g].run(); ok {
				rec := a.runs.records.at(r)
				if afterRun || rec.extent != int32(i) || rec.first != g || e.tags[g+rec.grains-1] != e.tags[g] ||
					rec.units != e.span(g, rec.grains) {
					t.Fatalf("run %+v at grain %d of extent %d", rec, g, e.id)
				}

				for k := uint32(1); k+1 < rec.grains; k++ {
					if e.tags[g+k] != noTag {
						t.Fatalf("grain %d inside a free run has tag %d", g+k, e.tags[g+k])
					}
				}

				g += rec.grains
				afterRun = true
				runs++
				continue
			}

			s, ok := e.tags[g].slab()
			if !ok {
				t.Fatalf("nothing at grain %d of extent %d", g, e.id)
			}

			sl := a.slabs.at(s)
			if sl.extent != int32(i) || sl.first != g || sl.slots*a.classes[sl.class].units > e.span(g, sl.grains) {
				t.Fatalf("slab %+v at grain %d of extent %d", *sl, g, e.id)
			}
			if listed[s] == (sl.used == sl.slots) {
				t.Fatalf("slab with %d of %d slots used is listed: %v", sl.used, sl.slots, listed[s])
			}

			n := uint32(0)
			for k := range sl.slots {
				if !sl.isFree(k) {
					n++
				}
			}

			if n != sl.used {
				t.Fatalf("slab has %d slots in use, but its counter is %d", n, sl.used)
			}

			used += n
			g += sl.grains
			afterRun = false
			slabs++
		}

		if used != e.used {
			t.Fatalf("extent %d has %d slots in use, but its counter is %d", e.id, used, e.used)
		}
	}

	if runs != int(a.runs.records.size)-len(a.runs.records.unused) || slabs != int(a.slabs.size)-len(a.slabs.unused) {
		t.Fatalf("%d runs and %d slabs found, %d and %d kept",
			runs, slabs, int(a.runs.records.size)-len(a.runs.records.unused), int(a.slabs.size)-len(a.slabs.unused))
	}
}

func (m *model) emptyExtents() (ids []ExtentID) {
	for _, e := range m.a.extents {
		if e.id != 0 && e.used == 0 {
			ids = append(ids, e.id)
		}
	}
	return ids
}
