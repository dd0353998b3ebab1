package paging

import "math/bits"

// slab is a run of grains (64 KiB each) that is divided into slots of one size class. See Allocator
// for the overall design.
type slab struct {
	extent     int32  // index into Allocator.extents
	class      int32  // index into Allocator.classes
	first      uint32 // index of the first grain
	grains     uint32
	slots      uint32
	used       uint32
	next, prev int32 // links in the class's partial list
	// words packs three arrays into one allocation: a bitmap of free slots, a summary bitmap of its
	// non-zero words, and one word per slot with the owner (low 32 bits) and the unused bytes at
	// the end of the slot (high 32 bits).
	words []uint64
}

// bitWords returns the number of 64-bit words in a bitmap of n bits.
func bitWords(n uint32) uint32 { return (n + 63) / 64 }

// reset divides the slab into free slots.
func (s *slab) reset(slots uint32) {
	bitmapWords := bitWords(slots)
	n := int(bitmapWords + bitWords(bitmapWords) + slots)
	if cap(s.words) < n {
		s.words = make([]uint64, n)
	}
	s.words = s.words[:n]
	s.slots = slots
	s.used = 0
	setBits(s.words[:bitmapWords], slots)
	setBits(s.words[bitmapWords:], bitmapWords)
}

// setBits sets the first n bits of b and clears the rest of the last word.
func setBits(b []uint64, n uint32) {
	for i := range bitWords(n) {
		b[i] = ^uint64(0)
	}
	if rest := n % 64; rest > 0 {
		b[n/64] = 1<<rest - 1
	}
}

// allocFirstFree allocates the first free slot, which must exist.
func (s *slab) allocFirstFree() uint32 {
	// The summary leads to the first bitmap word that has a free slot.
	bitmapWords := bitWords(s.slots)
	summary := s.words[bitmapWords : bitmapWords+bitWords(bitmapWords)]
	for summaryIndex, word := range summary {
		if word == 0 {
			continue
		}
		wordIndex := uint32(summaryIndex)*64 + uint32(bits.TrailingZeros64(word))
		i := wordIndex*64 + uint32(bits.TrailingZeros64(s.words[wordIndex]))
		s.markAllocated(i)
		return i
	}
	panic("paging: full slab on the partial list")
}

// markAllocated marks the free slot i as allocated.
func (s *slab) markAllocated(i uint32) {
	w := i / 64
	s.words[w] &^= 1 << (i % 64)
	if s.words[w] == 0 {
		s.words[bitWords(s.slots)+w/64] &^= 1 << (w % 64)
	}
}

// markFree marks slot i as free.
func (s *slab) markFree(i uint32) {
	w := i / 64
	s.words[w] |= 1 << (i % 64)
	s.words[bitWords(s.slots)+w/64] |= 1 << (w % 64)
}

func (s *slab) isFree(i uint32) bool { return s.words[i/64]>>(i%64)&1 == 1 }

// metadata returns the owner and padding word of slot i.
func (s *slab) metadata(i uint32) *uint64 {
	return &s.words[uint32(len(s.words))-s.slots+i]
}

func (s *slab) setMetadata(i, owner, padding uint32) {
	*s.metadata(i) = uint64(owner) | uint64(padding)<<32
}
func (s *slab) owner(i uint32) uint32   { return uint32(*s.metadata(i)) }
func (s *slab) padding(i uint32) uint32 { return uint32(*s.metadata(i) >> 32) }

// pushPartial puts a slab at the head of its class's partial list. Recently full slabs are thus
// refilled first, which lets emptier ones become free.
func (a *Allocator) pushPartial(s int32) {
	sl := a.slabs.at(s)
	head := &a.classes[sl.class].partial
	sl.next = *head
	sl.prev = -1
	if *head >= 0 {
		a.slabs.at(*head).prev = s
	}
	*head = s
}

// removePartial unlinks a slab from its class's list of partly used slabs.
func (a *Allocator) removePartial(s int32) {
	sl := a.slabs.at(s)
	if sl.prev >= 0 {
		a.slabs.at(sl.prev).next = sl.next
	} else {
		a.classes[sl.class].partial = sl.next
	}
	if sl.next >= 0 {
		a.slabs.at(sl.next).prev = sl.prev
	}
}

// slabSlots returns the preferred number of slots per slab. It aims for about 1 MiB (less in small
// extents, so that more classes fit) and adds slots until at most 1/256 is wasted, or 1/32 once the slab
// takes 1/32 of an extent. The loop ends because 16 slots always fill whole grains.
func slabSlots(units, extentUnits uint32) uint32 {
	const maxTargetUnits = 1 << 20 / UnitBytes
	targetUnits := min(max(extentUnits/64, grainUnits), maxTargetUnits)
	for n := max(1, targetUnits/units); ; n++ {
		length := uint64(n) * uint64(units)
		wasteDivisor := uint64(256)
		if length >= uint64(extentUnits/32) {
			wasteDivisor = 32
		}

		// In unsigned arithmetic, -length % grainUnits is the padding up to the next grain.
		if waste := -length % grainUnits; waste*wasteDivisor <= length+waste {
			return n
		}
	}
}

// createSlab creates a slab for class c from a free run. It returns -1 if no run can hold a slot.
func (a *Allocator) createSlab(c int32) int32 {
	units := a.classes[c].units
	if units > a.largest {
		return -1
	}

	// Settle for a smaller slab if no run fits the preferred size.
	preferred := min(slabSlots(units, a.largest), a.largest/units)
	r := a.runs.findAtLeast(preferred * units)
	if r < 0 {
		r = a.runs.findLongest(units)
	}
	if r < 0 {
		return -1
	}
	return a.createSlabInRun(c, r, min(preferred, a.runs.records.at(r).units/units))
}

// createSlabInRun creates a slab of the given class at the start of a free run, which must be long
// enough. It returns the slab's ID.
func (a *Allocator) createSlabInRun(class, runID int32, slots uint32) int32 {
	run := *a.runs.records.at(runID)
	ext := &a.extents[run.extent]
	grains := uint32((uint64(slots)*uint64(a.classes[class].units) + grainUnits - 1) / grainUnits)

	// Split the run and return its tail to the free lists.
	a.dropRun(runID)
	if run.grains > grains {
		a.addRun(run.extent, run.first+grains, run.grains-grains)
	}

	// Tag every grain, so that locate can find the slab from any offset inside it.
	slabID := a.slabs.add()
	created := a.slabs.at(slabID)
	created.extent = run.extent
	created.class = class
	created.first = run.first
	created.grains = grains
	created.reset(slots)
	for grain := range grains {
		ext.tags[run.first+grain] = slabTag(slabID)
	}

	bytes := uint64(ext.unitsIn(created.first, grains)) * UnitBytes
	a.usage.SlabBytes += bytes
	a.classes[class].usage.SlabBytes += bytes
	a.classes[class].usage.Slots += uint64(slots)
	return slabID
}

// releaseSlab frees the grains of an empty slab.
func (a *Allocator) releaseSlab(s int32) {
	sl := a.slabs.at(s)
	e := &a.extents[sl.extent]
	for g := range sl.grains {
		e.tags[sl.first+g] = noTag
	}

	bytes := uint64(e.unitsIn(sl.first, sl.grains)) * UnitBytes
	a.usage.SlabBytes -= bytes
	cl := &a.classes[sl.class]
	cl.usage.SlabBytes -= bytes
	cl.usage.Slots -= uint64(sl.slots)
	a.addRun(sl.extent, sl.first, sl.grains)
	*sl = slab{words: sl.words[:0], extent: -1}
	a.slabs.release(s)
}

// releaseSpare frees the empty slab that class c has cached.
func (a *Allocator) releaseSpare(c int32) {
	s := a.classes[c].spare
	a.classes[c].spare = -1
	a.releaseSlab(s)
}

// releaseEmptySlabs frees every cached empty slab and reports whether there was one.
func (a *Allocator) releaseEmptySlabs() bool {
	found := false
	for c := range a.classes {
		if a.classes[c].spare >= 0 {
			a.releaseSpare(int32(c))
			found = true
		}
	}
	return found
}
