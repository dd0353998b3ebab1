package speed

import (
	"slices"
	"testing"
	"time"
)

const (
	kib, mib, gib = 1 << 10, 1 << 20, 1 << 30
	tick          = 250 * time.Millisecond
)

// source is a simulated source of pages.
type source struct {
	rate    float64       // bytes per second; 0 if it hangs
	idle    bool          // it gets no reads other than probes
	latency time.Duration // added by queueing
	load    float64       // see Read.Load
	meter   Meter

	probing bool
}

// simulation gives each source that is not idle or excluded as much work as it can do.
type simulation struct {
	now     time.Time
	sources []*source
	changes int // of any source's exclusion
}

// run lets time pass and returns the state of each source.
func (s *simulation) run(d time.Duration) (states []State) {
	var meters []*Meter
	for _, src := range s.sources {
		meters = append(meters, &src.meter)
	}

	for end := s.now.Add(d); s.now.Before(end); {
		start := s.now
		s.now = s.now.Add(tick)
		var wasExcluded []bool
		for _, src := range s.sources {
			wasExcluded = append(wasExcluded, src.meter.Excluded())
			rate := src.rate / max(src.load, 1)
			if !src.idle && !src.meter.Excluded() {
				src.meter.Start(start)
				if rate > 0 {
					bytes := int64(rate * tick.Seconds())
					src.meter.Finish(Read{Start: start.Add(-src.latency), End: s.now, Bytes: bytes, Load: src.load})
				}
			}
			if src.probing && rate > 0 {
				took := min(tick, time.Duration(8*mib/rate*float64(time.Second)))
				bytes := int64(rate * took.Seconds())
				src.meter.FinishProbe(Read{Start: s.now.Add(-took), End: s.now, Bytes: bytes, Load: src.load})
				src.probing = false
			}
		}

		for _, i := range Judge(s.now, meters) {
			s.sources[i].probing = true
		}
		for i, m := range meters {
			if m.Excluded() != wasExcluded[i] {
				s.changes++
			}
		}
	}

	for _, m := range meters {
		states = append(states, m.state)
	}
	return states
}

func TestJudge(t *testing.T) {
	fast, slow, hung := source{rate: gib}, source{rate: mib}, source{}
	idle := source{rate: gib, idle: true}
	for _, c := range []struct {
		name    string
		sources []source
		want    []State
	}{
		{"one slow of four", []source{fast, slow, fast, fast}, []State{Healthy, Degraded, Healthy, Healthy}},
		{"two slow of four", []source{slow, slow, fast, fast}, []State{Degraded, Degraded, Healthy, Healthy}},
		{"one slow of two", []source{slow, fast}, []State{Degraded, Healthy}},
		{"at most half are excluded", []source{slow, slow, fast}, []State{Degraded, Slow, Healthy}},
		{"all are slow", []source{slow, slow, slow}, []State{Healthy, Healthy, Healthy}},
		{"the only one is slow", []source{slow}, []State{Healthy}},
		{"the others are idle", []source{slow, idle, idle}, []State{Degraded, Healthy, Healthy}},
		{"somewhat slower", []source{{rate: gib / 5}, fast}, []State{Healthy, Healthy}},
		{"a long queue", []source{{rate: gib, latency: 20 * time.Second}, idle}, []State{Healthy, Healthy}},
		{"busy with other users", []source{{rate: gib, load: 50}, fast}, []State{Healthy, Healthy}},
		{"the only one hangs", []source{hung}, []State{Stalled}},
		{"a hung one counts as excluded", []source{hung, slow, fast}, []State{Stalled, Slow, Healthy}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := &simulation{now: time.Unix(1e9, 0)}
			for _, src := range c.sources {
				src.rate = gib
				s.sources = append(s.sources, &src)
			}
			s.run(time.Minute)

			for i, src := range c.sources {
				s.sources[i].rate = src.rate
			}
			got := s.run(10 * time.Second)
			s.changes = 0
			if later := s.run(
				10 * time.Minute,
			); !slices.Equal(got, c.want) || !slices.Equal(later, c.want) ||
				s.changes > 0 {
				t.Errorf("got %v, then %v after %d changes; want %v throughout", got, later, s.changes, c.want)
			}

			for _, src := range s.sources {
				src.rate = gib
			}
			if got := s.run(10 * time.Second); slices.Max(got) != Healthy {
				t.Errorf("after the repair: got %v, want all healthy", got)
			}
		})
	}
}

func TestRelapseLengthensTheExclusion(t *testing.T) {
	flaky := &source{}
	s := &simulation{now: time.Unix(1e9, 0), sources: []*source{flaky, {rate: gib}}}

	// The source is fast only while it is probed.
	for range 10 * time.Minute / tick {
		if flaky.rate = mib; flaky.meter.Excluded() {
			flaky.rate = gib
		}
		s.run(tick)
	}
	if s.changes > 20 {
		t.Errorf("%d changes in ten minutes, want at most 20", s.changes)
	}
}

func TestPauseOfTheProcessIsNotBlamedOnASource(t *testing.T) {
	now := time.Unix(1e9, 0)
	paused, other := new(Meter), new(Meter)
	paused.Start(now)
	Judge(now.Add(time.Minute), []*Meter{paused, other})
	stateInPause := paused.state

	end := now.Add(time.Minute)
	paused.Finish(Read{Start: now, End: end, Bytes: 64 * kib})
	other.Finish(Read{Start: end.Add(-time.Millisecond), End: end, Bytes: mib})
	Judge(end, []*Meter{paused, other})
	if stateInPause != Healthy || paused.state != Healthy {
		t.Errorf("got %v and then %v, want healthy", stateInPause, paused.state)
	}
}
