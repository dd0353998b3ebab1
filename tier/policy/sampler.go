package policy

import (
	"hash/maphash"
	"math/bits"
)

// sampler estimates, for each class of blocks (see hitDensity), the probability of reuse by age. Age
// is the time since a block's last use, in ticks.
//
// It tracks a hash-based sample of keys whether or not they are resident, so eviction decisions do
// not bias it.
//
// Sampled accesses go into a ring, oldest first, with one cursor per age bucket. An entry counts as
// a survivor for every age that it outlives, and as a hit at the age when its key is accessed
// again, which closes the entry. This is the Kaplan-Meier estimator, which accounts for entries
// that have not been reused yet.
type sampler struct {
	ring    []sample        // its length is a power of two
	first   uint64          // sequence number of the oldest entry; entry seq is ring[seq&mask()]
	end     uint64          // sequence number of the next entry
	cursors [numAges]uint64 // per age, the first entry that is not yet known to have outlived it
	index   []uint32        // hash table from key to ring index + 1; 0 marks an empty slot

	model          *Model // nil, like density, until the first access
	density        *density
	samples        int    // entries opened since the statistics were last halved
	untilRecompute int    // accesses until densities are recomputed
	recomputedAt   uint32 // tick
}

// Model is what the default policy has learned about reuse. It holds statistics only, no keys. Its
// fields are exported for encoding/json.
type Model struct {
	Classes [numClasses]classStats
	Shift   uint // one in 1<<Shift keys is sampled
}

// setModel replaces the statistics.
func (s *sampler) setModel(m *Model) {
	s.model, s.density = m, new(density)
	s.density.compute(&m.Classes, m.Shift)
}

// densityOf returns the hit density of a block of a class that was last used age ticks ago.
func (s *sampler) densityOf(class uint8, age uint32) float32 {
	if s.density == nil {
		s.setModel(new(Model))
	}
	return s.density[class][ageBucket(age)]
}

// sample is one sampled access.
type sample struct {
	key   uint64 // hashed with hashKey
	tick  uint32
	class uint8 // set to classClosed once the key is reused
}

const (
	classClosed = 255

	initialRingSize = 1 << 10
	maxRingSize     = 1 << 14 // 256 KiB, and half of that for the index

	// The sampling rate is lowered until the ring covers at least minSpanTicks, minSpanAccesses, and
	// minSpanPerBlock accesses per resident block. Reuse after a longer time is not observed.
	minSpanTicks    = 256
	minSpanAccesses = 1 << 16
	minSpanPerBlock = 16

	maxShift = 20

	halfLife = 2 * maxRingSize // samples between halvings of the statistics

	// Densities are recomputed every max(minRecomputeInterval, resident/recomputeDivisor) accesses,
	// but at least minRecomputeTicks apart.
	minRecomputeInterval = 512
	minRecomputeTicks    = 16
	recomputeDivisor     = 16
)

// Age buckets are spaced four per power of two: 0, 1, 2, 3, 4, 5, 6, 7, 8, 10, … ticks.
const (
	stepBits = 2
	numAges  = 84 // the last starts at 7<<19 ticks
)

// ageBucket returns the bucket for an age in ticks.
func ageBucket(ticks uint32) int {
	if ticks < 1<<stepBits {
		return int(ticks)
	}
	octave := bits.Len32(ticks) - 1 - stepBits
	return min(octave<<stepBits+int(ticks>>octave), numAges-1)
}

// ageStart returns the first tick of an age bucket.
func ageStart(age int) uint32 {
	if age < 2<<stepBits {
		return uint32(age)
	}
	octave := age>>stepBits - 1
	return uint32(age-octave<<stepBits) << octave
}

// record processes one access by a request of requestBlocks blocks. resident is the number of
// blocks in the cache.
func (s *sampler) record(access sample, requestBlocks float32, resident int) {
	if s.model == nil {
		s.setModel(new(Model))
	}

	s.untilRecompute--
	if s.untilRecompute < 0 && access.tick-s.recomputedAt >= minRecomputeTicks {
		s.recomputedAt = access.tick
		s.untilRecompute = max(minRecomputeInterval, resident/recomputeDivisor)
		s.advanceCursors(access.tick)
		s.density.compute(&s.model.Classes, s.model.Shift)
	}

	if !s.isSampled(access.key) {
		return
	}

	s.model.Classes[access.class].Blocks++
	s.model.Classes[access.class].Requests += 1 / requestBlocks

	// If the key is already in the ring, this access is that entry's reuse.
	if seq, ok := s.lookup(access.key); ok {
		s.recordReuse(seq, access.tick)
		s.removeFromIndex(access.key)
	}
	if int(s.end-s.first) == len(s.ring) {
		s.makeRoom(access.tick, resident)

		// makeRoom may have lowered the sampling rate.
		if !s.isSampled(access.key) {
			return
		}
	}

	// Open an entry for this access. Halving the statistics at intervals lets them follow a
	// changing workload.
	ringIndex := s.end & s.mask()
	s.ring[ringIndex] = access
	s.addToIndex(access.key, uint32(ringIndex))
	s.end++
	s.samples++
	if s.samples == halfLife {
		s.samples = 0
		for c := range s.model.Classes {
			s.model.Classes[c].halve()
		}
	}
}

// isSampled reports whether a hashed key belongs to the sample.
func (s *sampler) isSampled(keyHash uint64) bool { return keyHash&(1<<s.model.Shift-1) == 0 }

func (s *sampler) mask() uint64 { return uint64(len(s.ring) - 1) }

// recordReuse counts a hit for entry seq, whose key was accessed again, and closes the entry.
func (s *sampler) recordReuse(seq uint64, now uint32) {
	e := &s.ring[seq&s.mask()]
	age := ageBucket(now - e.tick)

	// Credit the ages whose cursors have not reached the entry yet.
	for a := age - 1; a >= 0 && s.cursors[a] <= seq; a-- {
		s.model.Classes[e.class].Survived[a]++
	}
	s.model.Classes[e.class].Hits[age]++
	e.class = classClosed
}

// advanceCursors moves the cursors past all entries that have outlived their age.
func (s *sampler) advanceCursors(now uint32) {
	for a := range numAges - 1 {
		c, ageEnd := s.cursors[a], ageStart(a+1)
		for ; c < s.end; c++ {
			e := s.ring[c&s.mask()]
			if now-e.tick < ageEnd {
				break
			}
			if e.class != classClosed {
				s.model.Classes[e.class].Survived[a]++
			}
		}
		s.cursors[a] = c
	}
}

// makeRoom grows the ring, lowers the sampling rate if the ring spans too little time, or drops the
// oldest entry.
func (s *sampler) makeRoom(now uint32, resident int) {
	if len(s.ring) < maxRingSize {
		s.rebuild(max(initialRingSize, 2*len(s.ring)))
		return
	}

	// The ring is at its maximum size. If it covers too short a time, sample half as many keys,
	// which also drops the entries of the others.
	coversTicks := now-s.ring[s.first&s.mask()].tick >= minSpanTicks
	coversAccesses := maxRingSize<<s.model.Shift >= max(minSpanAccesses, minSpanPerBlock*resident)
	if (!coversTicks || !coversAccesses) && s.model.Shift < maxShift {
		s.model.Shift++
		s.rebuild(maxRingSize)
	}
	if int(s.end-s.first) < len(s.ring) {
		return
	}

	// The ring is still full, so drop its oldest entry and move any cursor that points to it.
	if e := s.ring[s.first&s.mask()]; e.class != classClosed {
		s.removeFromIndex(e.key)
	}

	s.first++
	for a := range s.cursors {
		s.cursors[a] = max(s.cursors[a], s.first)
	}
}

// rebuild copies the open entries that are still sampled into a ring of the given size.
func (s *sampler) rebuild(size int) {
	old := s.ring
	oldMask := uint64(len(s.ring) - 1)
	s.ring = make([]sample, size)
	s.index = make([]uint32, 2*size)
	kept, cursors := uint64(0), s.cursors
	a := numAges - 1 // the cursors of higher ages point to older entries
	for seq := s.first; ; seq++ {
		// Translate the cursors that point to entry seq into the new sequence numbers.
		for ; a >= 0 && cursors[a] <= seq; a-- {
			s.cursors[a] = kept
		}

		if seq == s.end {
			break
		}

		e := old[seq&oldMask]
		if e.class == classClosed || !s.isSampled(e.key) {
			continue
		}

		s.ring[kept] = e
		s.addToIndex(e.key, uint32(kept))
		kept++
	}
	s.first = 0
	s.end = kept
}

// The remaining methods implement sampler.index, a hash table with linear probing that is at most
// half full.

// probeSeed keeps a client, which chooses the keys, from giving them all one home slot. It affects no decision.
var probeSeed = maphash.MakeSeed()

// homeSlot returns the position at which the probe for a key starts.
func (s *sampler) homeSlot(keyHash uint64) uint32 {
	return uint32(maphash.Comparable(probeSeed, keyHash)) & uint32(len(s.index)-1)
}

// find returns the position of a key in the index or, if it is absent, the free position for it.
func (s *sampler) find(keyHash uint64) (at uint32, ok bool) {
	if len(s.index) == 0 {
		return 0, false
	}
	mask := uint32(len(s.index) - 1)
	at = s.homeSlot(keyHash)
	for ; s.index[at] != 0; at = (at + 1) & mask {
		if s.ring[s.index[at]-1].key == keyHash {
			return at, true
		}
	}
	return at, false
}

// lookup returns the sequence number of a key's entry.
func (s *sampler) lookup(keyHash uint64) (seq uint64, ok bool) {
	at, ok := s.find(keyHash)
	if !ok {
		return 0, false
	}
	ringIndex := uint64(s.index[at] - 1)
	return s.first + (ringIndex-s.first)&s.mask(), true
}

func (s *sampler) addToIndex(keyHash uint64, ringIndex uint32) {
	at, _ := s.find(keyHash)
	s.index[at] = ringIndex + 1
}

// removeFromIndex removes a key using backward-shift deletion.
func (s *sampler) removeFromIndex(keyHash uint64) {
	gap, ok := s.find(keyHash)
	if !ok {
		return
	}

	mask := uint32(len(s.index) - 1)

	// Move each later entry of the probe run into the gap, unless that would put it before its home
	// slot, where find would not look.
	for at := (gap + 1) & mask; s.index[at] != 0; at = (at + 1) & mask {
		homeSlot := s.homeSlot(s.ring[s.index[at]-1].key)
		if (at-homeSlot)&mask >= (at-gap)&mask {
			s.index[gap] = s.index[at]
			gap = at
		}
	}
	s.index[gap] = 0
}
