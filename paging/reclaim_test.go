package paging

import (
	"math/rand/v2"
	"slices"
	"testing"
)

// Reclaim chooses pages whose eviction makes room for a page of a given size. It identifies them by
// owner, the ID that was passed to Alloc. The allocator divides an extent into slabs, each of which
// holds the slots of one size class. Sizes are counted in units of UnitBytes.

// allEvictable and noneEvictable are predicates for Reclaim.
func allEvictable(uint32) bool  { return true }
func noneEvictable(uint32) bool { return false }

// fillAllocator allocates pages of one size until there is no room. Each page gets its own
// owner ID, starting at owner.
func fillAllocator(a *Allocator, size uint64, owner uint32) []Location {
	var locations []Location
	for {
		p, ok := a.Alloc(size, owner)
		if !ok {
			return locations
		}
		locations = append(locations, p)
		owner++
	}
}

func TestReclaimPicksEmptiestSlab(t *testing.T) {
	a := newAllocatorWithExtents(t, 0, 64*mib, 64*mib, 64*mib)
	locations := fillAllocator(a, 64<<10, 0)
	if len(locations) != 3*64*16 {
		t.Fatalf("%d pages fit, want 3072", len(locations))
	}

	// Free all but two pages of the last slab, which makes it the cheapest one to reclaim.
	last := locations[len(locations)-1]
	s, _, _ := a.locate(last)
	var kept []uint32
	for i, p := range locations {
		if q, _, _ := a.locate(p); q == s {
			if len(kept) < 2 {
				kept = append(kept, uint32(i))
			} else {
				a.Free(p)
			}
		}
	}

	size := uint64(a.slabs.at(s).slots)*64<<10 - 4096
	owners, ok := a.Reclaim(size, allEvictable)
	if !ok || !slices.Equal(owners, kept) {
		t.Errorf("Reclaim = %v, %v; want %v", owners, ok, kept)
	}

	owners, ok = a.Reclaim(size, func(o uint32) bool { return o != kept[0] })
	if !ok || slices.Contains(owners, kept[0]) || len(owners) < 2 {
		t.Errorf("with an unevictable page in the emptiest slab: Reclaim = %v, %v; want another slab", owners, ok)
	}
	if owners, ok := a.Reclaim(size, noneEvictable); ok {
		t.Errorf("Reclaim = %v, want a failure because no page is evictable", owners)
	}
}

func TestReclaimPrefersOtherClasses(t *testing.T) {
	// When the requested class holds all the space, one of its own pages is evicted.
	a := newAllocatorWithExtents(t, 0, 4*mib)
	fillAllocator(a, mib, 10)
	owners, ok := a.Reclaim(mib, allEvictable)
	if !ok || len(owners) != 1 {
		t.Errorf("Reclaim = %v, %v; want one page of the class", owners, ok)
	}

	// When another class holds half of the space, its pages are evicted instead.
	a = newAllocatorWithExtents(t, 0, 4*mib)
	for range 2 {
		a.Alloc(mib, 1)
	}

	small := fillAllocator(a, 4096, 100)
	if len(small) != 512 {
		t.Fatalf("%d small pages fit, want 512", len(small))
	}

	owners, ok = a.Reclaim(mib, allEvictable)
	if !ok || len(owners) != 256 || owners[0] < 100 {
		t.Errorf("reclaimed %d owners, %v; want 256 (1 MiB of small pages)", len(owners), ok)
	}
}

func TestReclaimWithRoom(t *testing.T) {
	a := newAllocatorWithExtents(t, 0, 4*mib)
	p, _ := a.Alloc(4096, 1)
	a.Free(p) // another class's cached empty slab counts as free space
	if owners, ok := a.Reclaim(4*mib, noneEvictable); !ok || len(owners) != 0 {
		t.Errorf("Reclaim = %v, %v; want no owner", owners, ok)
	}
	if _, ok := a.Alloc(4*mib, 1); !ok {
		t.Error("Alloc failed after a successful Reclaim")
	}

	for _, size := range []uint64{0, 5 * mib, 1 << 63} {
		if owners, ok := a.Reclaim(size, allEvictable); ok {
			t.Errorf("Reclaim(%d) = %v, want a failure for an impossible size", size, owners)
		}
	}

	if _, ok := NewAllocator().Reclaim(4096, allEvictable); ok {
		t.Error("Reclaim succeeded without extents")
	}
}

// When the allocator is small enough to be scanned in one call, Reclaim frees as few units as a
// brute-force search.
func TestReclaimFindsTheCheapest(t *testing.T) {
	sizes := []uint64{4096, 20_000, 65_536, 69_632, 262_144, mib}
	for _, seed := range seeds(t, 30) {
		rng := rand.New(rand.NewPCG(seed, 5))
		allocator := newAllocatorWithExtents(t, 8192 /* start offset */, 4*mib, 4*mib-12*UnitBytes, 6*mib)

		// Fragment the allocator with random allocations and frees.
		locations := map[uint32]Location{}
		nextOwner := uint32(0)
		for range 3000 {
			if location, ok := allocator.Alloc(sizes[rng.IntN(len(sizes))], nextOwner); ok {
				locations[nextOwner] = location
				nextOwner++
			} else {
				for range 5 {
					owner := rng.Uint32N(nextOwner)
					if location, ok := locations[owner]; ok {
						allocator.Free(location)
						delete(locations, owner)
					}
				}
			}
		}

		// Make some owners unevictable, and compare the cost of Reclaim's choice with the minimum.
		pinnedEvery := rng.Uint32N(20) + 2
		evictable := func(owner uint32) bool { return owner%pinnedEvery != 0 }
		size := sizes[rng.IntN(len(sizes))] * (1 + rng.Uint64N(4))
		allocator.releaseEmptySlabs()
		want := cheapestReclaim(allocator, unitsOf(size), evictable)
		owners, ok := allocator.Reclaim(size, evictable)
		if want < 0 {
			if ok && len(owners) != 1 {
				t.Errorf("seed %d: Reclaim = %v, want a failure or one page of the requested class", seed, owners)
			}
			continue
		}

		got := 0
		for _, owner := range owners {
			got += int(allocator.SlotSize(locations[owner]) / UnitBytes)
		}

		if !ok || got != want {
			t.Errorf("seed %d: Reclaim evicts %d units for %d bytes (ok=%v), want %d units", seed, got, size, ok, want)
		}
	}
}

// cheapestReclaim returns the fewest used units that must be freed to make a free run of the given
// length, or -1 if that is impossible. It tries every range of slabs.
//
// An extent is an array of grains, the granularity at which slabs are placed. The tag of a grain
// identifies the slab or the free run that starts there.
func cheapestReclaim(a *Allocator, units uint32, evictable func(uint32) bool) int {
	best := -1
	for extentIndex := range a.extents {
		extent := &a.extents[extentIndex]
		numGrains := uint32(len(extent.tags))
		for first := range numGrains {
			if !a.isBoundary(position{extentIndex, first}) {
				continue
			}

			// Extend the range one slab or free run at a time, until a page cannot be evicted.
			cost, reclaimable := 0, true
			for end := first; end < numGrains && reclaimable; {
				if run, isFree := extent.tags[end].run(); isFree {
					end += a.runs.records.at(run).grains
				} else {
					slabIndex, _ := extent.tags[end].slab()
					slab := a.slabs.at(slabIndex)
					slotUnits := a.classes[slab.class].units
					for i := range slab.slots {
						if !slab.isFree(i) && (!evictable(slab.owner(i)) || slotUnits == units) {
							reclaimable = false
						}
					}
					cost += int(slab.used * slotUnits)
					end += slab.grains
				}

				if reclaimable && extent.unitsIn(first, end-first) >= units && (best < 0 || cost < best) {
					best = cost
				}
			}
		}
	}
	return best
}

// One call scans a bounded number of slots, and later calls resume.
func TestReclaimIsBoundedAndResumes(t *testing.T) {
	a := newAllocatorWithExtents(t, 0, 256*mib, 256*mib, 256*mib)
	locations := fillAllocator(a, 4096, 0)
	if len(locations) != 3*256*256 {
		t.Fatalf("%d pages fit, want 196608", len(locations))
	}

	// The last page of each slab is unevictable, except in one slab of the last extent.
	evictableOwner := uint32(0)
	for i, p := range locations {
		if p.Extent == 3 {
			evictableOwner = uint32(i)
		}
	}

	s, _, _ := a.locate(locations[evictableOwner])
	pinned := map[uint32]bool{}
	for i := range a.slabs.size {
		if i != s {
			pinned[a.slabs.at(i).owner(a.slabs.at(i).slots-1)] = true
		}
	}

	calls := 0
	for {
		scanned := 0
		owners, ok := a.Reclaim(mib, func(o uint32) bool { scanned++; return !pinned[o] })
		calls++
		if scanned > reclaimHardLimit+256 {
			t.Fatalf("call %d looked at %d slots", calls, scanned)
		}
		if ok {
			if len(owners) != 256 || !slices.Contains(owners, evictableOwner) {
				t.Errorf("Reclaim returned %d owners, want the 256 of the evictable slab", len(owners))
			}
			break
		}

		if calls > 5 {
			t.Fatal("the only evictable slab was never found")
		}
	}

	if calls == 1 {
		t.Error("one call scanned everything, so the limit was not tested")
	}
}

// The saved cursor may be stale when the next call starts.
func TestReclaimResumesAfterChange(t *testing.T) {
	a := newAllocatorWithExtents(t, 0, 512*mib)
	locations := fillAllocator(a, 4096, 0)
	if _, ok := a.Reclaim(2*mib, func(o uint32) bool { return o%256 != 255 }); ok || a.cursor.grain == 0 {
		t.Fatalf("Reclaim = %v, stopped at %+v: want a failure in the middle of the extent", ok, a.cursor)
	}

	for _, p := range locations {
		a.Free(p)
	}

	if owners, ok := a.Reclaim(512*mib, noneEvictable); !ok || len(owners) > 0 {
		t.Errorf("Reclaim resumed in the middle of an empty extent = %v, %v; want no owners", owners, ok)
	}

	fillAllocator(a, 5*mib, 0)
	if owners, ok := a.Reclaim(3*mib, allEvictable); !ok || len(owners) != 1 {
		t.Errorf("Reclaim = %v, %v; want one page", owners, ok)
	}
}
