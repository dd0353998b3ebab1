package policy

import (
	"math"
	"math/rand/v2"
	"testing"
)

// ageBucket and ageStart agree on the boundaries of every bucket.
func TestAges(t *testing.T) {
	for age := range numAges {
		if got := ageBucket(ageStart(age)); got != age {
			t.Errorf("ageBucket(ageStart(%d)) = %d", age, got)
		}
		if age > 0 {
			if got := ageBucket(ageStart(age) - 1); got != age-1 {
				t.Errorf("ageBucket(ageStart(%d) − 1) = %d", age, got)
			}
		}
	}

	if got := ageBucket(math.MaxUint32); got != numAges-1 {
		t.Errorf("ageBucket(max) = %d, want %d", got, numAges-1)
	}
}

// TestSamplerIndex compares the sampler's hash index with a map while the ring grows, the sampling
// rate drops and the ring wraps around.
func TestSamplerIndex(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	r := rand.New(rand.NewPCG(seed, 0))
	var s sampler
	last := map[uint64]uint32{} // key -> tick of the last access
	for i := range uint32(300000) {
		key := hashKey(r.Uint64N(40000))
		s.record(sample{key, i / 10, uint8(key % numClasses)}, 10, 1000)
		last[key] = i / 10

		// The checks are slow, so run them only occasionally.
		if i%10007 != 0 {
			continue
		}

		// Each key in the index must lead to the entry of its latest access.
		found := 0
		for key, tick := range last {
			n, ok := s.lookup(key)
			if !ok {
				continue
			}

			found++
			if e := s.ring[n&s.mask()]; e.key != key || e.tick != tick || !s.isSampled(key) || n < s.first ||
				n >= s.end {
				t.Fatalf("access %d: entry %d of %d to %d is %+v, want key %d, tick %d",
					i, n, s.first, s.end, e, key, tick)
			}
		}

		// Every ring entry whose key has not been reused yet must be in the index.
		live := 0
		for n := s.first; n < s.end; n++ {
			if s.ring[n&s.mask()].class != classClosed {
				live++
			}
		}

		if live != found {
			t.Fatalf("access %d: %d live entries, the index finds %d", i, live, found)
		}

		// The cursors must be ordered by age and lie within the ring.
		for a := 1; a < numAges; a++ {
			if s.cursors[a] > s.cursors[a-1] || s.cursors[a] < s.first {
				t.Fatalf("access %d: cursors %d and %d after entry %d", i, s.cursors[a-1], s.cursors[a], s.first)
			}
		}
	}

	if s.model.Shift == 0 || len(s.ring) != maxRingSize {
		t.Errorf("got shift %d and ring size %d; the test never thinned the sample or filled the ring",
			s.model.Shift, len(s.ring))
	}
}

// If 30% of blocks are reused after 100 ticks, the estimate is 0.3, unbiased by the most recent
// accesses.
func TestSamplerHazard(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	var s sampler
	key := uint64(0)

	// First uses are recorded in class 3, and reuses in class 4.
	reusesByTick := map[uint32][]uint64{}
	for tick := range uint32(1000) {
		for range 10 {
			key++
			s.record(sample{key: hashKey(key), tick: tick, class: 3}, 1, 1000)
			if r.Float64() < .3 {
				reusesByTick[tick+100] = append(reusesByTick[tick+100], key)
			}
		}
		for _, k := range reusesByTick[tick] {
			s.record(sample{key: hashKey(k), tick: tick, class: 4}, 1, 1000)
		}
	}

	s.advanceCursors(999)
	reuseAge := ageBucket(100)
	for a := range numAges {
		hits := s.model.Classes[3].Hits[a]
		survived := s.model.Classes[3].Survived[a]
		switch {
		case a == reuseAge:
			if got := hits / (hits + survived); math.Abs(float64(got)-.3) > .02 {
				t.Errorf("probability of a use at age %d = %.3f, want .3", a, got)
			}
		case hits != 0:
			t.Errorf("%v hits at age %d, want all at %d", hits, a, reuseAge)
		}
	}
}

// An access is counted once as a survivor in each age bucket that it passes without being reused,
// and once as a hit in the bucket in which it is reused.
func TestSamplerCountsOnce(t *testing.T) {
	for _, advanceAt := range []uint32{0, 5, 50, 100, 101, 500} {
		// Access a key in class 2, advance the cursors, and reuse the key at tick 100 or later. The
		// counts must not depend on when the cursors advanced.
		var s sampler
		s.record(sample{key: hashKey(1), tick: 0, class: 2}, 1, 10)
		s.advanceCursors(advanceAt)
		s.record(sample{key: hashKey(1), tick: max(100, advanceAt), class: 3}, 1, 10)
		s.advanceCursors(10000)
		for a := range numAges {
			var survived, hits float32
			if a < ageBucket(max(100, advanceAt)) {
				survived = 1
			} else if a == ageBucket(max(100, advanceAt)) {
				hits = 1
			}
			if got := &s.model.Classes[2]; got.Survived[a] != survived || got.Hits[a] != hits {
				t.Errorf("advanced at %d: age %d survived %v times, hit %v times; want %v, %v",
					advanceAt, a, got.Survived[a], got.Hits[a], survived, hits)
			}
		}
	}
}

// bestSlopes agrees with a search over all later ages.
func TestBestSlopes(t *testing.T) {
	r := rand.New(rand.NewPCG(3, 4))
	for range 100 {
		var h hazard
		for a := range h {
			h[a] = r.Float32() * r.Float32() * float32(r.IntN(2)) / 4
		}

		slopes := bestSlopes(h)
		for from := range numAges - 1 {
			want, hits, ticks, unused := 0.0, 0.0, 0.0, 1.0
			for a := from; a < numAges-1; a++ {
				hits += unused * float64(h[a])
				ticks += unused * float64(ageStart(a+1)-ageStart(a)) * float64(1-h[a]/2)
				unused *= float64(1 - h[a])
				want = max(want, hits/ticks)
			}
			if math.Abs(float64(slopes[from])-want) > want/1000 {
				t.Fatalf("age %d: slope %g, want %g", from, slopes[from], want)
			}
		}
	}
}

// An overfilled history keeps most recent keys with their exact counts, drops nearly all old ones,
// and stays within its capacity.
func TestHistory(t *testing.T) {
	var h history
	if got, _ := h.pop(1, 0); got != 0 {
		t.Errorf("empty history remembers %d uses", got)
	}

	const keys = 4 * minHistoryEntries
	for key := range uint64(keys) {
		h.put(key, uint8(key%200)+1, uint32(key)-7, 0 /* resident blocks */)
	}

	recent := 0
	old := 0
	confused := 0
	size := 0
	for key := range uint64(keys) {
		uses, pause := h.pop(key, uint32(key))
		if uses == 0 {
			continue
		}
		if want := uint8(key%200) + 1; uses != want || pause != 7 {
			confused++ // with another key of the same 32-bit hash
		}
		if key >= keys-minHistoryEntries/2 {
			recent++
		} else if key < keys-2*minHistoryEntries {
			old++
		}

	}

	if confused > 5 {
		t.Errorf("%d keys have wrong values", confused)
	}

	if recent < minHistoryEntries/2*9/10 || old > minHistoryEntries/20 {
		t.Errorf("kept %d of the last %d keys and %d old keys, want 90%% and almost none",
			recent, minHistoryEntries/2, old)
	}

	for i := range h.shards {
		size += len(h.shards[i].entries)
	}

	if size > minHistoryEntries {
		t.Errorf("%d entries, want at most %d", size, minHistoryEntries)
	}
}
