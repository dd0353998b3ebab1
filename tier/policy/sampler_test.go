package policy

import (
	"math"
	"math/rand/v2"
	"testing"
)

func TestAges(t *testing.T) {
	for age := range ages {
		if got := ageOf(ageStart(age)); got != age {
			t.Errorf("ageOf(ageStart(%d)) = %d", age, got)
		}
		if age > 0 {
			if got := ageOf(ageStart(age) - 1); got != age-1 {
				t.Errorf("ageOf(ageStart(%d) − 1) = %d", age, got)
			}
		}
	}

	if got := ageOf(math.MaxUint32); got != ages-1 {
		t.Errorf("ageOf(max) = %d, want %d", got, ages-1)
	}
}

// TestSamplerIndex compares the index with a map, while the sample grows, is
// thinned and wraps around.
func TestSamplerIndex(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	r := rand.New(rand.NewPCG(seed, 0))
	var s sampler
	last := map[uint64]uint32{} // key -> tick of the last access
	for i := range uint32(300000) {
		key := mix(r.Uint64N(40000))
		s.record(sample{key, i / 10, uint8(key % classes)}, 10, 1000)
		last[key] = i / 10
		if i%10007 != 0 {
			continue
		}

		found := 0
		for key, tick := range last {
			n, ok := s.lookup(key)
			if !ok {
				continue
			}

			found++
			if e := s.ring[n&s.mask()]; e.key != key || e.tick != tick || !s.sampled(key) || n < s.first || n >= s.end {
				t.Fatalf("access %d: entry %d of %d to %d is %+v, want key %d, tick %d",
					i, n, s.first, s.end, e, key, tick)
			}
		}

		live := 0
		for n := s.first; n < s.end; n++ {
			if s.ring[n&s.mask()].class != ended {
				live++
			}
		}

		if live != found {
			t.Fatalf("access %d: %d live entries, the index finds %d", i, live, found)
		}

		for a := 1; a < ages; a++ {
			if s.cursors[a] > s.cursors[a-1] || s.cursors[a] < s.first {
				t.Fatalf("access %d: cursors %d and %d after entry %d", i, s.cursors[a-1], s.cursors[a], s.first)
			}
		}
	}

	if s.shift == 0 || len(s.ring) != ringSize {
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
	reusesByTick := map[uint32][]uint64{}
	for tick := range uint32(1000) {
		for range 10 {
			key++
			s.record(sample{mix(key), tick, 3}, 1, 1000)
			if r.Float64() < .3 {
				reusesByTick[tick+100] = append(reusesByTick[tick+100], key)
			}
		}
		for _, k := range reusesByTick[tick] {
			s.record(sample{mix(k), tick, 4}, 1, 1000)
		}
	}

	s.advance(999)
	reuseAge := ageOf(100)
	for a := range ages {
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

// An access counts once for each age it survives, and once as a hit.
func TestSamplerCountsOnce(t *testing.T) {
	for _, when := range []uint32{0, 5, 50, 100, 101, 500} {
		var s sampler
		s.record(sample{mix(1), 0, 2}, 1, 10)
		s.advance(when)
		s.record(sample{mix(1), max(100, when), 3}, 1, 10)
		s.advance(10000)
		for a := range ages {
			survived, hits := 0.0, 0.0
			if a < ageOf(max(100, when)) {
				survived = 1
			} else if a == ageOf(max(100, when)) {
				hits = 1
			}
			if l := &s.stats[2]; l.survived[a] != survived || l.hits[a] != hits {
				t.Errorf("advanced at %d: age %d survived %v times, hit %v times; want %v, %v",
					when, a, l.survived[a], l.hits[a], survived, hits)
			}
		}
	}
}

func TestDensityFallsWithAgeAndRisesWithUses(t *testing.T) {
	r := rand.New(rand.NewPCG(3, 4))
	var stats [classes]classStats
	for c := range stats {
		for a := range ages {
			stats[c].hits[a] = float64(r.IntN(30))
			stats[c].survived[a] = float64(r.IntN(1000))
		}
		stats[c].blocks = 1000
		stats[c].requests = 30
	}

	var d density
	d.compute(&stats, 2)
	for c := range d {
		for a := range ages {
			if a > 0 && d[c][a] > d[c][a-1]*(1+1e-12) {
				t.Fatalf("class %d: density rises from %g to %g at age %d", c, d[c][a-1], d[c][a], a)
			}
			if c >= turnClass && d[c][a] < d[c-1][a] && c > turnClass {
				t.Fatalf("age %d: density falls from %g to %g at class %d", a, d[c-1][a], d[c][a], c)
			}
		}
	}
}

// If reuse only happens between 64 and 80 ticks, all earlier ages get the density of waiting for
// it.
func TestEnvelope(t *testing.T) {
	var hazard, slopes [ages]float64
	reuseAge := ageOf(64)
	hazard[reuseAge] = .5
	envelope(&hazard, &slopes)
	want := .5 / (64 + 16*.75)
	for a := range ages {
		if a > reuseAge {
			want = 0
		}
		if math.Abs(slopes[a]-want) > 1e-12 {
			t.Errorf("age %d: slope %g, want %g", a, slopes[a], want)
		}
	}
}

func TestHistory(t *testing.T) {
	var h history
	if got := h.pop(1); got != 0 {
		t.Errorf("empty history remembers %d uses", got)
	}

	const n = 4 * historyFloor
	for key := range uint64(n) {
		h.put(key, uint8(key%200)+1, 0)
	}

	recent := 0
	old := 0
	size := 0
	for key := range uint64(n) {
		uses := h.pop(key)
		if uses == 0 {
			continue
		}
		if want := uint8(key%200) + 1; uses != want {
			t.Fatalf("key %d: %d uses, want %d", key, uses, want)
		}
		if key >= n-historyFloor/2 {
			recent++
		} else if key < n-2*historyFloor {
			old++
		}

		if h.pop(key) != 0 {
			t.Fatalf("key %d is still present after pop", key)
		}
	}

	if recent < historyFloor/2*9/10 || old > historyFloor/20 {
		t.Errorf("remembers %d of the last %d, and %d that are older than twice its size", recent, historyFloor/2, old)
	}

	for i := range h.shards {
		size += len(h.shards[i].entries)
	}

	if size > historyFloor {
		t.Errorf("%d entries, want at most %d", size, historyFloor)
	}
}
