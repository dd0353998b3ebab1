package policy

// This file turns the sampler's statistics into hit densities, which rank blocks for eviction.
// Blocks are grouped into classes (see hitDensity): single-use classes by request length, and
// reused classes by use count. An age is a bucket of the time since a block's last use, and time is
// measured in ticks of 16 accesses.

// Sample sizes and priors are counted in requests rather than blocks, because a continued
// conversation reuses all its blocks in one event.
const (
	// minReuseRequests is the number of reusing requests needed before densities are computed.
	minReuseRequests = 100

	// pooledPriorWeight is the weight, in requests, of the prior that nothing is reused. It applies
	// to the pooled statistics of all single-use classes.
	pooledPriorWeight = 100

	// classPriorWeight is the weight of the prior for one class. A single-use class is assumed to
	// behave like the pool, and a reused class like the previous reused class.
	classPriorWeight = 3
)

// classStats holds the sampled reuse statistics of one class.
type classStats struct {
	hits     [numAges]float64 // samples that were reused at this age
	survived [numAges]float64 // samples that passed this age without reuse
	blocks   float64          // sampled accesses
	requests float64          // sampled accesses, each weighted by 1/request length
}

func (s *classStats) add(other *classStats) {
	for a := range numAges {
		s.hits[a] += other.hits[a]
		s.survived[a] += other.survived[a]
	}
	s.blocks += other.blocks
	s.requests += other.requests
}

// halve decays the statistics, so that they follow changes in the workload.
func (s *classStats) halve() {
	for a := range numAges {
		s.hits[a] /= 2
		s.survived[a] /= 2
	}
	s.blocks /= 2
	s.requests /= 2
}

// samplesPerRequest returns the mean samples per request at a sampling rate of 1 in 1<<shift.
func (s *classStats) samplesPerRequest(shift uint) float64 {
	if s.requests == 0 {
		return 1
	}
	return max(1, s.blocks/(s.requests*float64(uint64(1)<<shift)))
}

// updateHazard replaces model with the class's hazard rate: the probability of reuse at each age,
// given that there was none before. The incoming model is the prior, and counts as much as
// priorRequests requests.
func (s *classStats) updateHazard(model *[numAges]float64, priorRequests float64, shift uint) {
	weight := priorRequests * s.samplesPerRequest(shift)
	for a := range numAges {
		model[a] = (s.hits[a] + float64(weight*model[a])) / (s.hits[a] + s.survived[a] + weight)
	}
}

// density holds the hit density by class and age: expected hits per tick of cache residency.
type density [numClasses][numAges]float64

// compute derives the hit densities from the sampled statistics.
//
// Keeping a block until age a yields P(a) expected hits and costs T(a) expected ticks. The points
// (T, P) form a curve, and a block's density is the steepest line from its current point to a later
// one. That slope can rise with age, since few conversations continue within seconds. Using the
// curve's upper concave envelope makes density non-increasing, so only the oldest block of each
// class needs comparing.
//
// A block is useless without its prefix. So a class is given at least the density of classes with
// fewer uses, and a request's last block at most that of the blocks before it.
func (d *density) compute(stats *[numClasses]classStats, shift uint) {
	var pooled classStats
	for c := range firstReusedClass {
		pooled.add(&stats[c])
	}

	// Each single-use class starts from the pooled hazard, and each reused class from the
	// previous one.
	var pooledHazard, reusedHazard [numAges]float64
	pooled.updateHazard(&pooledHazard, pooledPriorWeight, shift)
	reusedHazard = pooledHazard
	var highest [numAges]float64
	for c := range numClasses {
		model := &reusedHazard
		if c < firstReusedClass {
			classHazard := pooledHazard
			model = &classHazard
		}

		stats[c].updateHazard(model, classPriorWeight, shift)
		envelopeSlopes(model, &d[c])

		// Enforce the order between classes that is described above.
		for a := range numAges {
			switch {
			case c >= firstReusedClass:
				highest[a] = max(highest[a], d[c][a])
				d[c][a] = highest[a]
			case c%2 == lastOfRequest:
				d[c][a] = min(d[c][a], d[c-1][a])
			default:
				highest[a] = max(highest[a], d[c][a])
			}
		}
	}
}

// point is the expected cost (ticks in the cache) and benefit (hits) of keeping a block until some
// age.
type point struct{ ticks, hits float64 }

// slope returns the additional hits per additional tick between two points.
func slope(p, q point) float64 {
	if q.ticks <= p.ticks {
		return 0
	}
	return (q.hits - p.hits) / (q.ticks - p.ticks)
}

// envelopeSlopes computes, for each age, the slope of the upper concave envelope of a hazard's
// curve. The explicit conversions prevent fused multiply-adds, so that all machines get the same
// result.
func envelopeSlopes(hazard, slopes *[numAges]float64) {
	// Build the curve. survival is the probability that the block has not been reused yet. A block
	// that is reused within an age bucket stays for half of it on average.
	var curve [numAges]point
	survival := 1.0
	for a := range numAges - 1 {
		ticks := float64(ageStart(a+1) - ageStart(a))
		curve[a+1].hits = curve[a].hits + float64(survival*hazard[a])
		curve[a+1].ticks = curve[a].ticks + float64(float64(survival*ticks)*(1-float64(hazard[a]/2)))
		survival *= 1 - hazard[a]
	}

	// Andrew's monotone chain, upper hull only.
	var hull [numAges]int
	n := 0
	for a := range curve {
		for n > 1 && slope(curve[hull[n-2]], curve[hull[n-1]]) <= slope(curve[hull[n-1]], curve[a]) {
			n--
		}
		hull[n] = a
		n++
	}

	// Each age gets the slope of the hull edge that covers it.
	for i := range n - 1 {
		d := slope(curve[hull[i]], curve[hull[i+1]])
		for a := hull[i]; a < hull[i+1]; a++ {
			slopes[a] = d
		}
	}
	slopes[numAges-1] = 0
}
