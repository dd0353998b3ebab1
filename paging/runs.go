package paging

import "math/bits"

// This file tracks the Allocator's free space. Space is measured in units of 4 KiB and in grains of
// 16 units. Free runs are kept in lists, called bins, according to their length.

// run is a maximal sequence of free grains of an extent.
type run struct {
	extent     int32  // index into Allocator.extents
	first      uint32 // index of the first grain
	grains     uint32
	units      uint32
	next, prev int32 // links in the bin's list
}

// runBins is the number of segregated free lists: one per length below eight units, then eight per
// power of two.
const runBins = 8 * 31

// runIndex finds free runs by their length.
type runIndex struct {
	records  table[run]
	heads    [runBins]int32              // first run of each bin, or -1
	nonEmpty [(runBins + 63) / 64]uint64 // bitmap of non-empty bins
}

func (idx *runIndex) init() {
	for i := range idx.heads {
		idx.heads[i] = -1
	}
}

// binFor returns the free list for a run length. It is monotonic in units.
func binFor(units uint32) int {
	if units < 8 {
		return int(units)
	}
	log := bits.Len32(units) - 1
	return 8*(log-2) + int(units>>(log-3)&7)
}

// add puts a run at the head of its bin and returns its ID.
func (idx *runIndex) add(r run) int32 {
	i := idx.records.add()
	b := binFor(r.units)
	r.next = idx.heads[b]
	r.prev = -1
	if r.next >= 0 {
		idx.records.at(r.next).prev = i
	}

	idx.heads[b] = i
	idx.nonEmpty[b/64] |= 1 << (b % 64)
	*idx.records.at(i) = r
	return i
}

// remove unlinks the run with ID i from its bin and releases the ID.
func (idx *runIndex) remove(i int32) {
	r := idx.records.at(i)
	b := binFor(r.units)
	if r.prev >= 0 {
		idx.records.at(r.prev).next = r.next
	} else {
		idx.heads[b] = r.next
	}
	if r.next >= 0 {
		idx.records.at(r.next).prev = r.prev
	}

	if idx.heads[b] < 0 {
		idx.nonEmpty[b/64] &^= 1 << (b % 64)
	}
	*r = run{extent: -1}
	idx.records.release(i)
}

// findAtLeast returns a near best-fit run of at least units, or -1.
func (idx *runIndex) findAtLeast(units uint32) int32 {
	b := binFor(units)
	for i := idx.heads[b]; i >= 0; i = idx.records.at(i).next {
		if idx.records.at(i).units >= units {
			return i
		}
	}

	// Any run in a higher bin is long enough.
	for b++; b < runBins; b = (b/64 + 1) * 64 {
		if word := idx.nonEmpty[b/64] >> (b % 64); word != 0 {
			return idx.heads[b+bits.TrailingZeros64(word)]
		}
	}
	return -1
}

// findLongest returns a run of at least units from the highest non-empty bin, or -1.
func (idx *runIndex) findLongest(units uint32) int32 {
	for w := len(idx.nonEmpty) - 1; w >= 0; w-- {
		if idx.nonEmpty[w] == 0 {
			continue
		}
		b := w*64 + bits.Len64(idx.nonEmpty[w]) - 1
		for i := idx.heads[b]; i >= 0; i = idx.records.at(i).next {
			if idx.records.at(i).units >= units {
				return i
			}
		}
		return -1
	}
	return -1
}

// addRun frees a range of grains and coalesces it with adjacent free runs.
func (a *Allocator) addRun(extent int32, first, grains uint32) {
	e := &a.extents[extent]
	if first > 0 {
		if r, ok := e.tags[first-1].run(); ok {
			first -= a.runs.records.at(r).grains
			grains += a.runs.records.at(r).grains
			a.dropRun(r)
		}
	}

	if end := first + grains; end < uint32(len(e.tags)) {
		if r, ok := e.tags[end].run(); ok {
			grains += a.runs.records.at(r).grains
			a.dropRun(r)
		}
	}
	r := a.runs.add(run{extent: extent, first: first, grains: grains, units: e.unitsIn(first, grains)})
	e.tags[first], e.tags[first+grains-1] = runTag(r), runTag(r)
}

// dropRun removes a free run from the index and clears its boundary tags.
func (a *Allocator) dropRun(r int32) {
	run := a.runs.records.at(r)
	e := &a.extents[run.extent]
	e.tags[run.first], e.tags[run.first+run.grains-1] = noTag, noTag
	a.runs.remove(r)
}
