package policy

// This file turns the sampler's statistics into hit densities, which rank blocks for eviction.
// hitDensity describes the classes. An age is a bucket of the ticks since a block's last use.
//
// The explicit conversions of products prevent fused multiply-adds, so that all machines get the same
// result.

// The priors are reuse probabilities per age bucket. They decide at the ages that no sample has reached,
// so a block with a history of reuse outlasts a flood of blocks that are used once.
const (
	singleUsePrior = 0.02
	reusedPrior    = 0.05
)

// The weights of priors are counted in requests rather than blocks, because a continued conversation
// reuses all its blocks in one event.
const (
	poolPriorWeight  = 100 // of the priors above, for a pool of classes
	classPriorWeight = 10  // of a pool, for one of its members
)

// classStats holds the sampled reuse statistics of one class. Its fields are exported for encoding/json.
type classStats struct {
	Hits     [numAges]float32 // samples that were reused at this age
	Survived [numAges]float32 // samples that passed this age without reuse
	Blocks   float32          // sampled accesses
	Requests float32          // sampled accesses, each weighted by 1/request length
}

// pool returns the sum of classes.
func pool(classes []classStats) *classStats {
	sum := new(classStats)
	for c := range classes {
		s := &classes[c]
		for a := range numAges {
			sum.Hits[a] += s.Hits[a]
			sum.Survived[a] += s.Survived[a]
		}
		sum.Blocks += s.Blocks
		sum.Requests += s.Requests
	}
	return sum
}

// halve decays the statistics, so that they follow changes in the workload.
func (s *classStats) halve() {
	for a := range numAges {
		s.Hits[a] /= 2
		s.Survived[a] /= 2
	}
	s.Blocks /= 2
	s.Requests /= 2
}

// hazard is the probability of reuse at each age, given that there was none before.
type hazard [numAges]float32

func constantHazard(p float32) (h hazard) {
	for a := range h {
		h[a] = p
	}
	return h
}

// hazard estimates the class's hazard from samples of one key in 1<<shift. The prior counts as much as
// priorRequests requests.
func (s *classStats) hazard(prior hazard, priorRequests float32, shift uint) hazard {
	weight := priorRequests
	if s.Requests > 0 {
		weight *= max(1, s.Blocks/float32(s.Requests*float32(uint64(1)<<shift))) // samples per request
	}
	for a := range numAges {
		prior[a] = (s.Hits[a] + float32(weight*prior[a])) / (s.Hits[a] + s.Survived[a] + weight)
	}
	return prior
}

// density holds the hit density by class and age: expected hits per tick of cache residency.
type density [numClasses][numAges]float32

// compute derives the hit densities from the sampled statistics. A class with few samples is assumed
// to behave like the pool of similar classes.
func (d *density) compute(stats *[numClasses]classStats, shift uint) {
	singleUse := pool(stats[:firstReusedClass]).hazard(constantHazard(singleUsePrior), poolPriorWeight, shift)
	for c := range firstReusedClass {
		d[c] = bestSlopes(stats[c].hazard(singleUse, classPriorWeight, shift))

		// A request's last block has few samples, and must not protect the blocks before it.
		for a := 0; c%2 == lastOfRequest && a < numAges; a++ {
			d[c][a] = min(d[c][a], d[c-1][a])
		}
	}

	reused := pool(stats[firstReusedClass:]).hazard(constantHazard(reusedPrior), poolPriorWeight, shift)
	for first := firstReusedClass; first < numClasses; first += numPauseBuckets {
		sameUses := pool(stats[first:][:numPauseBuckets]).hazard(reused, classPriorWeight, shift)
		for c := first; c < first+numPauseBuckets; c++ {
			d[c] = bestSlopes(stats[c].hazard(sameUses, classPriorWeight, shift))
		}
	}
}

// bestSlopes returns, for each age, the most hits per tick that keeping a block until some later age
// yields. This is its Gittins index. It can rise with age, since few conversations continue at once.
//
// It works backwards. If the next stretch of ages yields more per tick than the current one, keeping a
// block through both is better, so the two are merged (pool adjacent violators).
func bestSlopes(h hazard) (slopes [numAges]float32) {
	// A stretch's values are per block that is unused at its start.
	type stretch struct{ hits, ticks float32 }
	var later [numAges]stretch
	n := 0

	for a := numAges - 2; a >= 0; a-- {
		// A block that is reused within an age bucket stays for half of it on average.
		s := stretch{hits: h[a], ticks: float32(ageStart(a+1)-ageStart(a)) * (1 - h[a]/2)}
		for n > 0 && later[n-1].hits/later[n-1].ticks > s.hits/s.ticks {
			n--
			unused := 1 - s.hits
			s = stretch{s.hits + float32(unused*later[n].hits), s.ticks + float32(unused*later[n].ticks)}
		}
		later[n] = s
		n++
		slopes[a] = s.hits / s.ticks
	}
	return slopes
}
