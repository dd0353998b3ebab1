// Package speed decides whether a source of pages, such as a disk or a peer, is too slow to use. A
// prompt is spread over many sources and is useful only up to its first missing block, so one slow
// source costs more than a dead one, whose pages are simply computed again.
//
// The owner of a set of equal sources keeps one Meter per source and reports each read to it. A few
// times per second it calls Judge, probes the sources that Judge returns, and stops using those that
// are Excluded. The package has no clocks, locks or I/O.
//
// A source's speed is its throughput while it has work. Load raises a source's latency but does not
// lower that throughput, so load alone never makes a source look slow.
package speed

import (
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/units"
)

const (
	// A source is degraded once it has been slowFactor times slower than its equals during slowLimit of
	// late reads. It recovers at a lower factor, so that it does not flap.
	slowFactor     = 10
	recoveryFactor = 4
	slowLimit      = 3 * time.Second

	// A read is late if it takes lateAfter, or saturatedLateAfter while others wait behind it. Only late
	// reads count against a source, because a source that answers promptly harms nobody.
	lateAfter          = 100 * time.Millisecond
	saturatedLateAfter = 10 * time.Millisecond

	// A source that answers nothing is probed after probeSilence, because the cause may be a single bad
	// read. It is stalled after stallLimit.
	probeSilence = time.Second
	stallLimit   = 5 * time.Second

	// maxStep limits what one read or one call of Judge can count against a source, so that a pause of
	// this process is not blamed on it.
	maxStep = time.Second

	freshFor    = 2 * time.Second  // how long a throughput is fit to judge others by
	evidenceTTL = 30 * time.Second // how long an idle source stays under suspicion

	// Small pages are limited by the cost per page, so each counts as at least this many bytes.
	minPageBytes = 32 << 10

	// A degraded source must pass minGoodProbes probes in a row. The number doubles each time that it is
	// degraded again within relapseWindow.
	probeInterval = 2 * time.Second
	minGoodProbes = 3
	maxGoodProbes = 48
	relapseWindow = 5 * time.Minute
)

// State is the verdict on a source.
type State uint8

// The states of a source.
const (
	Healthy  State = iota
	Slow           // far slower than its equals, but in use because half of them are excluded already
	Degraded       // far slower than its equals, and excluded until probes show that it has recovered
	Stalled        // answers nothing; like a dead source, it is excluded whatever its equals do
)

// Read describes a read that has ended.
type Read struct {
	Start, End time.Time
	Bytes      int64 // delivered, even if the read failed or was cancelled
	Pages      int   // delivered
	Saturated  bool  // other reads were waiting for their turn

	// Load is the source's work for all its users, as a multiple of its work for this one. Values below
	// 1 mean 1.
	Load float64
}

// isLate reports whether the read took long enough to count against its source.
func (r Read) isLate() bool {
	took := r.End.Sub(r.Start)
	return took >= lateAfter || (r.Saturated && took >= saturatedLateAfter)
}

// work returns the bytes that the source is credited with.
func (r Read) work() float64 {
	return float64(max(r.Bytes, int64(r.Pages)*minPageBytes)) * max(r.Load, 1)
}

// Meter holds the measurements of one source and the verdict on it. The zero value is a healthy source
// that has not been used. It is not safe for concurrent use.
type Meter struct {
	state State

	rate Rate

	lateFor   time.Duration // busy time of the late reads that Judge has not compared yet
	slowFor   time.Duration // the same for those that it found slow, since it last found the source fast
	reference float64       // the throughput of its equals at the latest comparison

	silenceCheckedAt time.Time // zero unless a read has started since the source last answered
	silentFor        time.Duration

	probing      bool
	probedAt     time.Time
	goodProbes   int
	neededProbes int
	recoveredAt  time.Time
}

// Excluded reports whether the source must not be used.
func (m *Meter) Excluded() bool { return m.state == Degraded || m.state == Stalled }

// Problem describes the verdict for an operator, or returns "" if the source is healthy.
func (m *Meter) Problem() string {
	speeds := fmt.Sprintf("it reads at %s/s, and its equals at %s/s",
		units.FormatBytes(int64(m.rate.BytesPerSecond())), units.FormatBytes(int64(m.reference)))
	switch m.state {
	case Slow:
		return speeds + "; it stays in use because too few others are left"
	case Degraded:
		return speeds + "; its pages are not used until it recovers"
	case Stalled:
		return fmt.Sprintf("no read has ended for over %v; its pages are not used until it responds", stallLimit)
	case Healthy:
	}
	return ""
}

// Start reports that a read has started. It is needed only to detect a stall, so a source that may
// keep this user waiting while it serves others should not call it.
func (m *Meter) Start(now time.Time) {
	if m.silenceCheckedAt.IsZero() {
		m.silenceCheckedAt = now
	}
}

// Finish reports that a read has ended.
func (m *Meter) Finish(r Read) {
	m.silenceCheckedAt, m.silentFor = time.Time{}, 0

	// An empty read says nothing about the speed if it ended promptly, or waited behind other users.
	// A degraded source is judged by probes alone.
	if (r.Bytes == 0 && (!r.isLate() || r.Load > 1)) || m.state == Degraded {
		return
	}

	idle := m.rate.Age(r.Start)
	if idle > freshFor {
		m.rate = Rate{}
	}
	if idle > evidenceTTL {
		m.lateFor, m.slowFor = 0, 0
	}

	busy := m.rate.Record(r.Start, r.End, r.work())
	if r.isLate() {
		m.lateFor = min(m.lateFor+busy, maxStep)
	}
}

// FinishProbe reports the result of a probe that Judge asked for. A probe should read several MiB. If
// there is nothing to probe with, the caller reports an empty read that took no time.
func (m *Meter) FinishProbe(r Read) {
	m.probing, m.probedAt = false, r.End
	m.Finish(r)
	if m.state != Degraded {
		return
	}

	// One probe may not reach the throughput of a loaded source, so a prompt one only has to show that
	// the source has become much faster. Without any evidence, the source gets another chance.
	rate := r.work() / max(r.End.Sub(r.Start), time.Microsecond).Seconds()
	hasImproved := !r.isLate() && (r.Bytes == 0 || rate >= recoveryFactor*m.rate.BytesPerSecond())
	m.goodProbes++
	if !hasImproved && rate*recoveryFactor < m.reference {
		m.goodProbes = 0
	}
}

// Judge updates the state of each source in a set of equals. It returns the indexes of the sources to
// probe, each of which needs one call of FinishProbe.
func Judge(now time.Time, equals []*Meter) (probe []int) {
	excluded := 0
	for _, m := range equals {
		m.checkSilence(now)
		if m.Excluded() {
			excluded++
		}
	}

	needsReference := false
	for i, m := range equals {
		reference := 0.0
		if m.state != Healthy || m.lateFor > 0 || m.slowFor > 0 {
			reference = medianRate(now, equals, m)
		}
		if reference > 0 {
			m.reference = reference
		}

		switch {
		case m.state == Stalled:
		case m.state == Degraded:
			// The set may also have shrunk, so that too many of it are excluded.
			if m.goodProbes >= m.neededProbes || 2*excluded > len(equals) {
				*m = Meter{neededProbes: m.neededProbes, recoveredAt: now, probing: m.probing}
				excluded--
			}
		case reference == 0:
			needsReference = needsReference || m.lateFor > 0
		case m.compare(reference) && 2*(excluded+1) <= len(equals):
			m.degrade(now)
			excluded++
		}
		if m.state == Slow && m.rate.Age(now) > evidenceTTL {
			m.state, m.slowFor = Healthy, 0
		}

		if (m.Excluded() || m.silentFor >= probeSilence) && m.mayProbe(now) {
			m.probing = true
			probe = append(probe, i)
		}
	}

	// A source is late while its equals are idle. Measure one of them, in turn, to have a comparison.
	if i := nextIdle(now, equals); needsReference && i >= 0 {
		equals[i].probing = true
		probe = append(probe, i)
	}
	return probe
}

// checkSilence moves a source into or out of the state Stalled.
func (m *Meter) checkSilence(now time.Time) {
	if !m.silenceCheckedAt.IsZero() {
		m.silentFor += min(now.Sub(m.silenceCheckedAt), maxStep)
		m.silenceCheckedAt = now
	}

	switch {
	case m.state == Degraded:
	case m.silentFor >= stallLimit:
		m.state = Stalled
	case m.state == Stalled:
		m.state = Healthy
	}
}

// compare judges the source's latest reads against the throughput of its equals, and reports whether
// it has been slow for long enough.
func (m *Meter) compare(reference float64) bool {
	m.slowFor += m.lateFor
	m.lateFor = 0
	if m.rate.BytesPerSecond()*slowFactor >= reference {
		m.slowFor = 0
	}

	m.state = Healthy
	if m.slowFor >= slowLimit {
		m.state = Slow
	}
	return m.state == Slow
}

// degrade excludes a slow source.
func (m *Meter) degrade(now time.Time) {
	m.state, m.goodProbes = Degraded, 0
	m.neededProbes = min(2*m.neededProbes, maxGoodProbes)
	if now.Sub(m.recoveredAt) > relapseWindow {
		m.neededProbes = minGoodProbes
	}
}

// mayProbe reports whether the source's next probe may start.
func (m *Meter) mayProbe(now time.Time) bool {
	return !m.probing && now.Sub(m.probedAt) >= probeInterval
}

// medianRate returns the median throughput of the healthy sources other than m that were measured
// recently, or 0 if there are none.
func medianRate(now time.Time, equals []*Meter, m *Meter) float64 {
	var rates []float64
	for _, other := range equals {
		if other != m && other.state == Healthy && other.rate.Age(now) <= freshFor {
			rates = append(rates, other.rate.BytesPerSecond())
		}
	}
	if len(rates) == 0 {
		return 0
	}

	slices.Sort(rates)
	return rates[len(rates)/2]
}

// nextIdle returns the index of the idle source that was probed longest ago, or -1 if there is none or
// such a probe is running.
func nextIdle(now time.Time, equals []*Meter) int {
	next := -1
	for i, m := range equals {
		isIdle := m.state == Healthy && m.lateFor == 0 && m.silenceCheckedAt.IsZero() && m.rate.Age(now) > freshFor
		switch {
		case isIdle && m.probing:
			return -1
		case isIdle && m.mayProbe(now) && (next < 0 || m.probedAt.Before(equals[next].probedAt)):
			next = i
		}
	}
	return next
}

// OverdueAfter is how long a reader waits for a source before it considers another.
const OverdueAfter = 250 * time.Millisecond

// Overdue reports whether a reader should ask another source for the bytes that remain. It has waited
// for the given time and received the given bytes, and the other source would need about alternative.
func Overdue(waited time.Duration, received, remaining int64, alternative time.Duration) bool {
	if waited < OverdueAfter || remaining <= 0 {
		return false
	}

	// A source that has delivered little may be about to start, so the estimate is capped.
	projected := waited.Seconds() * min(float64(remaining)/float64(max(received, 1)), recoveryFactor)
	return projected > recoveryFactor*alternative.Seconds()
}
