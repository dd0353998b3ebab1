package policy

// Evidence is weighed in requests rather than blocks, because a continued conversation reuses all
// its blocks in one event.
const (
	// minReturns is the number of reusing requests needed before densities are computed.
	minReturns = 100
	// poolPrior is the weight, in requests, of the prior that nothing is reused.
	poolPrior = 100
	// classPrior is the weight of the prior that a class behaves like its parent: the pool of
	// single-use classes, or the previous turn class.
	classPrior = 3
)

// classStats holds the sampled reuse statistics of one class.
type classStats struct {
	hits     [ages]float64 // reused at this age
	survived [ages]float64 // outlived this age without reuse
	blocks   float64       // samples
	requests float64       // samples, each weighted by 1/request length
}

func (s *classStats) add(other *classStats) {
	for a := range ages {
		s.hits[a] += other.hits[a]
		s.survived[a] += other.survived[a]
	}
	s.blocks += other.blocks
	s.requests += other.requests
}

func (s *classStats) halve() {
	for a := range ages {
		s.hits[a] /= 2
		s.survived[a] /= 2
	}
	s.blocks /= 2
	s.requests /= 2
}

// perRequest returns the mean samples per request at a sampling rate of 1 in 1<<shift.
func (s *classStats) perRequest(shift uint) float64 {
	if s.requests == 0 {
		return 1
	}
	return max(1, s.blocks/(s.requests*float64(uint64(1)<<shift)))
}

// updateHazard replaces model with the class's hazard rate: the probability of reuse at each age,
// given none before. The incoming model acts as a prior with the weight of prior requests.
func (s *classStats) updateHazard(model *[ages]float64, prior float64, shift uint) {
	weight := prior * s.perRequest(shift)
	for a := range ages {
		model[a] = (s.hits[a] + float64(weight*model[a])) / (s.hits[a] + s.survived[a] + weight)
	}
}

// density holds the hit density by class and age: expected hits per tick of cache residency.
type density [classes][ages]float64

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
func (d *density) compute(stats *[classes]classStats, shift uint) {
	var all classStats
	for c := range turnClass {
		all.add(&stats[c])
	}

	// Each single-use class starts from the pooled hazard, and each turn class from the previous one.
	var once, turn [ages]float64
	all.updateHazard(&once, poolPrior, shift)
	turn = once
	var best [ages]float64
	for c := range classes {
		model := &turn
		if c < turnClass {
			one := once
			model = &one
		}

		stats[c].updateHazard(model, classPrior, shift)
		envelope(model, &d[c])
		for a := range ages {
			switch {
			case c >= turnClass:
				best[a] = max(best[a], d[c][a])
				d[c][a] = best[a]
			case c%2 == lastOfRequest:
				d[c][a] = min(d[c][a], d[c-1][a])
			default:
				best[a] = max(best[a], d[c][a])
			}
		}
	}
}

// point is the expected cost and yield of keeping a block until some age.
type point struct{ ticks, hits float64 }

func slope(p, q point) float64 {
	if q.ticks <= p.ticks {
		return 0
	}
	return (q.hits - p.hits) / (q.ticks - p.ticks)
}

// envelope computes, for each age, the slope of the upper concave envelope of a hazard's curve. The
// explicit conversions prevent fused multiply-adds, so that all machines get the same result.
func envelope(hazard, slopes *[ages]float64) {
	var curve [ages]point
	alive := 1.0
	for a := range ages - 1 {
		ticks := float64(ageStart(a+1) - ageStart(a))
		curve[a+1].hits = curve[a].hits + float64(alive*hazard[a])
		curve[a+1].ticks = curve[a].ticks + float64(float64(alive*ticks)*(1-float64(hazard[a]/2)))
		alive *= 1 - hazard[a]
	}

	// Andrew's monotone chain, upper hull only.
	var hull [ages]int
	n := 0
	for a := range curve {
		for n > 1 && slope(curve[hull[n-2]], curve[hull[n-1]]) <= slope(curve[hull[n-1]], curve[a]) {
			n--
		}
		hull[n] = a
		n++
	}

	for i := range n - 1 {
		d := slope(curve[hull[i]], curve[hull[i+1]])
		for a := hull[i]; a < hull[i+1]; a++ {
			slopes[a] = d
		}
	}
	slopes[ages-1] = 0
}
