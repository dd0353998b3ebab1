package paging

import (
	"slices"
)

// Limits on the slots and slabs examined by one Reclaim. It stops at the soft limit if it has a
// candidate, and at the hard limit regardless.
const (
	reclaimSoftLimit = 1 << 13
	reclaimHardLimit = 1 << 16
)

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
// owners. The caller frees all slots of those owners and then calls Alloc.
//
// It looks for the cheapest window of adjacent slabs of other size classes that is large enough and
// holds only movable pages. Failing that, it picks one movable page of the same class. An empty
// result with ok set means that there is already space.
//
// The scan is bounded. If it finds nothing, ok is false and the next call resumes where this one
// stopped.
func (a *Allocator) Reclaim(size uint64, movable func(owner uint32) bool) (owners []uint32, ok bool) {
	units := unitsOf(size)
	if units == 0 || len(a.extents) == 0 {
		return nil, false
	}

	scan := reclaim{a: a, class: a.class(units), movable: movable, best: ^uint64(0)}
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

	if scan.best == ^uint64(0) {
		return scan.sameClass, scan.sameClass != nil
	}
	slices.Sort(scan.owners)
	return slices.Compact(scan.owners), true
}

// reclaim holds the state of one Reclaim call.
type reclaim struct {
	a       *Allocator
	class   int32
	movable func(uint32) bool
	work    int

	best      uint64   // cost of the cheapest window so far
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
func (r *reclaim) scanExtent(pos position) (position, bool) {
	e := &r.a.extents[pos.extent]
	units := r.a.classes[r.class].units
	if e.id == 0 || e.units < units {
		return pos, true
	}
	if !r.a.isBoundary(pos) {
		pos.grain = 0
	}

	window := r.a.window[:0]
	var cost uint64
	for g := pos.grain; g < uint32(len(e.tags)); {
		if r.work >= reclaimHardLimit || (r.work >= reclaimSoftLimit && r.best != ^uint64(0)) {
			return position{pos.extent, g}, false
		}

		s, movable := r.evaluate(e, g)
		g += s.grains
		if !movable {
			window = window[:0]
			cost = 0
			continue
		}

		window = append(window, s)
		cost += s.cost

		// Shrink the window from the left while it remains large enough.
		for len(window) > 1 && e.span(window[1].first, g-window[1].first) >= units {
			cost -= window[0].cost
			window = window[1:]
		}

		if cost < r.best && e.span(window[0].first, g-window[0].first) >= units {
			r.best = cost
			r.collectOwners(window)
		}
	}
	r.a.window = window[:0]
	return pos, true
}

// evaluate returns the slab or free run at grain g and whether it may be part of a window. Used
// slabs of the requested class are excluded, because evicting a single page of theirs is enough.
func (r *reclaim) evaluate(e *extent, g uint32) (span, bool) {
	r.work++
	if run, ok := e.tags[g].run(); ok {
		return span{slab: -1, first: g, grains: r.a.runs.records.at(run).grains}, true
	}

	i, _ := e.tags[g].slab()
	sl := r.a.slabs.at(i)
	s := span{slab: i, first: g, grains: sl.grains, cost: uint64(sl.used) * uint64(r.a.classes[sl.class].units)}
	if sl.class == r.class {
		r.findSameClassOwner(sl)
		return s, sl.used == 0
	}
	if s.cost >= r.best {
		return s, false // cannot beat the best window
	}

	for slot := range sl.slots {
		if sl.isFree(slot) {
			continue
		}
		r.work++
		if !r.movable(sl.owner(slot)) {
			return s, false
		}
	}
	return s, true
}

// findSameClassOwner looks for a movable page in a slab of the requested class.
func (r *reclaim) findSameClassOwner(sl *slab) {
	for slot := uint32(0); slot < sl.slots && r.sameClass == nil; slot++ {
		if sl.isFree(slot) {
			continue
		}
		r.work++
		if owner := sl.owner(slot); r.movable(owner) {
			r.sameClass = []uint32{owner}
		}
	}
}

func (r *reclaim) collectOwners(window []span) {
	r.owners = r.owners[:0]
	for _, s := range window {
		if s.slab < 0 {
			continue
		}
		sl := r.a.slabs.at(s.slab)
		for slot := range sl.slots {
			if !sl.isFree(slot) {
				r.owners = append(r.owners, sl.owner(slot))
			}
		}
	}
}
