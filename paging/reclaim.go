package paging

import (
	"slices"
)

// This file chooses which pages to evict when an Allocator has no room for a size class. It slides
// a window over adjacent slabs and free runs, and picks the window that holds the least page data.
// See Allocator for slabs, grains, units and owners.

// Limits on the slots and slabs examined by one Reclaim. It stops at the soft limit if it has a
// candidate, and at the hard limit regardless.
const (
	reclaimSoftLimit = 1 << 13
	reclaimHardLimit = 1 << 16
)

// noWindow is the best cost of a scan that has not found a suitable window.
const noWindow = ^uint64(0)

// position is the resume point of a scan.
type position struct {
	extent int
	grain  uint32
}

// span is a slab or free run that Reclaim is considering.
type span struct {
	slab   int32 // -1 for a free run
	first  uint32
	grains uint32
	cost   uint64 // allocated units
}

// Reclaim selects pages to evict so that Alloc(size) can succeed, and returns their distinct
// owners. The caller frees all slots of those owners and then calls Alloc. evictable reports whether
// the pages of an owner may be evicted.
//
// It looks for the cheapest window of adjacent slabs of other size classes that is large enough and
// holds only evictable pages. Failing that, it picks one evictable page of the same class. An empty
// result with ok set means that there is already space.
//
// The scan is bounded. If it finds nothing, ok is false and the next call resumes where this one
// stopped.
func (a *Allocator) Reclaim(size uint64, evictable func(owner uint32) bool) (owners []uint32, ok bool) {
	units := unitsOf(size)
	if units == 0 || len(a.extents) == 0 {
		return nil, false
	}

	// Resume at the cursor, so that successive bounded scans cover all the extents.
	scan := reclaimScan{allocator: a, class: a.classFor(units), evictable: evictable, bestCost: noWindow}
	pos := a.cursor
	if pos.extent >= len(a.extents) {
		pos = position{}
	}

	for range len(a.extents) + 1 { // one extra pass covers the grains before the cursor
		next, done := scan.scanExtent(pos)
		if !done {
			a.cursor = next
			break
		}
		pos = position{extent: (pos.extent + 1) % len(a.extents)}
		a.cursor = pos
	}

	// Without a window, fall back to one page of the same class. An owner can have several pages in
	// a window, so remove the duplicates.
	if scan.bestCost == noWindow {
		return scan.sameClass, scan.sameClass != nil
	}
	slices.Sort(scan.owners)
	return slices.Compact(scan.owners), true
}

// reclaimScan holds the state of one Reclaim call.
type reclaimScan struct {
	allocator *Allocator
	class     int32             // the requested size class
	evictable func(uint32) bool // reports whether an owner's pages may be evicted
	examined  int               // slots and slabs examined so far

	bestCost  uint64   // cost of the cheapest window so far
	owners    []uint32 // owners of that window's pages
	sameClass []uint32 // fallback: one owner in the requested class
}

// isBoundary reports whether a slab or free run starts at pos. A saved cursor may since have ended
// up inside one.
func (a *Allocator) isBoundary(pos position) bool {
	e := &a.extents[pos.extent]
	if pos.grain >= uint32(len(e.tags)) {
		return false
	}
	if r, ok := e.tags[pos.grain].run(); ok {
		return a.runs.records.at(r).first == pos.grain
	}
	s, ok := e.tags[pos.grain].slab()
	return ok && a.slabs.at(s).first == pos.grain
}

// scanExtent slides a window over an extent, starting at pos. If it hits the work limit, it returns
// the resume point and false.
func (r *reclaimScan) scanExtent(pos position) (position, bool) {
	e := &r.allocator.extents[pos.extent]
	units := r.allocator.classes[r.class].units

	// Skip removed extents and those too small for even one slot.
	if e.id == 0 || e.units < units {
		return pos, true
	}

	// The slabs may have changed since the cursor was saved. If it now points inside one, start
	// over.
	if !r.allocator.isBoundary(pos) {
		pos.grain = 0
	}

	window := r.allocator.window[:0]
	var cost uint64
	for grain := pos.grain; grain < uint32(len(e.tags)); {
		if r.examined >= reclaimHardLimit || (r.examined >= reclaimSoftLimit && r.bestCost != noWindow) {
			return position{pos.extent, grain}, false
		}

		// A window must be contiguous, so a slab that cannot be emptied ends it.
		candidate, evictable := r.evaluate(e, grain)
		grain += candidate.grains
		if !evictable {
			window = window[:0]
			cost = 0
			continue
		}

		window = append(window, candidate)
		cost += candidate.cost

		// Shrink the window from the left while it remains large enough.
		for len(window) > 1 && e.unitsIn(window[1].first, grain-window[1].first) >= units {
			cost -= window[0].cost
			window = window[1:]
		}

		// Prefer the window that evicts the fewest units.
		if cost < r.bestCost && e.unitsIn(window[0].first, grain-window[0].first) >= units {
			r.bestCost = cost
			r.collectOwners(window)
		}
	}
	r.allocator.window = window[:0]
	return pos, true
}

// evaluate returns the slab or free run at grain g and whether it may be part of a window. Used
// slabs of the requested class are excluded, because evicting one of their pages is enough.
func (r *reclaimScan) evaluate(e *extent, g uint32) (span, bool) {
	r.examined++

	// Free space costs nothing to reclaim.
	if run, ok := e.tags[g].run(); ok {
		return span{slab: -1, first: g, grains: r.allocator.runs.records.at(run).grains}, true
	}

	// A slab costs the units of the pages that would be evicted from it.
	i, _ := e.tags[g].slab()
	slab := r.allocator.slabs.at(i)
	s := span{
		slab:   i,
		first:  g,
		grains: slab.grains,
		cost:   uint64(slab.used) * uint64(r.allocator.classes[slab.class].units),
	}
	if slab.class == r.class {
		r.findSameClassOwner(slab)
		return s, slab.used == 0
	}
	if s.cost >= r.bestCost {
		return s, false // cannot beat the best window
	}

	// The slab can only be emptied if every page in it may be evicted.
	for slot := range slab.slots {
		if slab.isFree(slot) {
			continue
		}
		r.examined++
		if !r.evictable(slab.owner(slot)) {
			return s, false
		}
	}
	return s, true
}

// findSameClassOwner looks for an evictable page in a slab of the requested class.
func (r *reclaimScan) findSameClassOwner(slab *slab) {
	for slot := uint32(0); slot < slab.slots && r.sameClass == nil; slot++ {
		if slab.isFree(slot) {
			continue
		}
		r.examined++
		if owner := slab.owner(slot); r.evictable(owner) {
			r.sameClass = []uint32{owner}
		}
	}
}

// collectOwners replaces r.owners with the owners of the pages in window.
func (r *reclaimScan) collectOwners(window []span) {
	r.owners = r.owners[:0]
	for _, s := range window {
		if s.slab < 0 {
			continue
		}
		slab := r.allocator.slabs.at(s.slab)
		for slot := range slab.slots {
			if !slab.isFree(slot) {
				r.owners = append(r.owners, slab.owner(slot))
			}
		}
	}
}
