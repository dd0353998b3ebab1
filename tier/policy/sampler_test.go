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

	if s.shift == 0 || len(s.ring) != maxRingSize {
		t.Errorf("got shift %d and ring size %d; the test never thinned the sample or filled the ring",
			s.shift, len(s.ring))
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
		hits := s.stats[3].hits[a]
		survived := s.stats[3].survived[a]
		switch {
		case a == reuseAge:
			if got := hits / (hits + survived); math.Abs(got-.3) > .02 {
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
			survived, hits := 0.0, 0.0
			if a < ageBucket(max(100, advanceAt)) {
				survived = 1
			} else if a == ageBucket(max(100, advanceAt)) {
				hits = 1
			}
			if got := &s.stats[2]; got.survived[a] != survived || got.hits[a] != hits {
				t.Errorf("advanced at %d: age %d survived %v times, hit %v times; want %v, %v",
					advanceAt, a, got.survived[a], got.hits[a], survived, hits)
			}
		}
	}
}

func TestDensityFallsWithAgeAndRisesWithUses(t *testing.T) {
	r := rand.New(rand.NewPCG(3, 4))
	var stats [numClasses]classStats
	for c := range stats {
		for a := range numAges {
			stats[c].hits[a] = float64(r.IntN(30))
			stats[c].survived[a] = float64(r.IntN(1000))
		}
		stats[c].blocks = 1000
		stats[c].requests = 30
	}

	var d density
	d.compute(&stats, 2)
	for c := range d {
		for a := range numAges {
			if a > 0 && d[c][a] > d[c][a-1]*(1+1e-12) {
				t.Fatalf("class %d: density rises from %g to %g at age %d", c, d[c][a-1], d[c][a], a)
			}
			if c >= firstReusedClass && d[c][a] < d[c-1][a] && c > firstReusedClass {
				t.Fatalf("age %d: density falls from %g to %g at class %d", a, d[c-1][a], d[c][a], c)
			}
		}
	}
}

// If half of the blocks are reused between 64 and 80 ticks and none at other times, all ages up to
// then have the same density: 0.5 hits divided by the expected time in the cache. Later ages have
// a density of zero.
func TestEnvelope(t *testing.T) {
	var hazard, slopes [numAges]float64
	reuseAge := ageBucket(64)
	hazard[reuseAge] = .5
	envelopeSlopes(&hazard, &slopes)

	// Every block stays for the first 64 ticks. Reused blocks then stay for half of the 16-tick
	// bucket on average, and the others for all of it.
	const expectedTicks = 64 + .5*8 + .5*16
	want := .5 / expectedTicks
	for a := range numAges {
		if a > reuseAge {
			want = 0
		}
		if math.Abs(slopes[a]-want) > 1e-12 {
			t.Errorf("age %d: slope %g, want %g", a, slopes[a], want)
		}
	}
}

// An overfilled history keeps most recent keys with their exact counts, drops nearly all old ones,
// and stays within its capacity.
func TestHistory(t *testing.T) {
	var h history
	if got := h.pop(1); got != 0 {
		t.Errorf("empty history remembers %d uses", got)
	}

	const keys = 4 * minHistoryEntries
	for key := range uint64(keys) {
		h.put(key, uint8(key%200)+1, 0 /* resident blocks */)
	}

	recent := 0
	old := 0
	size := 0
	for key := range uint64(keys) {
		uses := h.pop(key)
		if uses == 0 {
			continue
		}
		if want := uint8(key%200) + 1; uses != want {
			t.Fatalf("key %d: %d uses, want %d", key, uses, want)
		}
		if key >= keys-minHistoryEntries/2 {
			recent++
		} else if key < keys-2*minHistoryEntries {
			old++
		}

		if h.pop(key) != 0 {
			t.Fatalf("key %d is still present after pop", key)
		}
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
