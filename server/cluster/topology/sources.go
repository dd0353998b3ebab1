package topology

import (
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// This file holds the page transport's policies: which peer to fetch a page from, and when to stop
// using a failing peer.

// Source is a peer or an object store from which a page could be fetched.
type Source struct {
	Node ids.NodeID
	// RoundTrip is the round-trip time, or 0 if unknown.
	RoundTrip time.Duration
	// QueuedBytes is the source's backlog, for this node and for others.
	QueuedBytes int64
	// BytesPerSecond is the recent throughput, or 0 if unknown.
	BytesPerSecond float64
	// Excluded marks a source that must not be chosen.
	Excluded bool
	Rank     Rank
}

// Rank orders the kinds of sources. A source is chosen only if there is none of a lower rank.
type Rank uint8

// The ranks.
const (
	RankPeer     Rank = iota
	RankStore         // the object store
	RankDegraded      // a peer that is far slower than the others
)

// TimeFor returns how long the source is expected to need for the given bytes.
func (s *Source) TimeFor(bytes int64) time.Duration {
	return time.Duration(min(s.secondsFor(bytes), time.Hour.Seconds()) * float64(time.Second))
}

// secondsFor is TimeFor without rounding or a limit.
func (s *Source) secondsFor(bytes int64) float64 {
	bytesPerSecond := s.BytesPerSecond
	if bytesPerSecond <= 0 {
		bytesPerSecond = DefaultBytesPerSecond
	}
	return s.RoundTrip.Seconds() + float64(max(s.QueuedBytes, 0)+bytes)/bytesPerSecond
}

// DefaultBytesPerSecond is assumed when the throughput is unknown.
const DefaultBytesPerSecond = 1e9

// ChooseSource returns the index of the source expected to deliver a page soonest, preferring earlier
// ones on a tie. It returns false if all are excluded.
func ChooseSource(sources []Source, bytes int64) (best int, ok bool) {
	var minSeconds float64
	for i := range sources {
		s := &sources[i]
		if s.Excluded || (ok && s.Rank > sources[best].Rank) {
			continue
		}

		seconds := s.secondsFor(bytes)
		if !ok || seconds < minSeconds || s.Rank < sources[best].Rank {
			best = i
			minSeconds = seconds
			ok = true
		}
	}
	return best, ok
}

// Probe backoff. The first probe comes quickly, because the connection may merely have been stale.
const (
	minProbeDelay = 100 * time.Millisecond
	maxProbeDelay = 5 * time.Second
)

// Health is an immutable circuit breaker state for one peer. The zero value is healthy.
type Health struct {
	Failures int       // since the last successful request
	HalfOpen bool      // a probe has succeeded since the last failure
	ProbeAt  time.Time // time of the next probe
}

// Unhealthy reports whether the peer must be skipped: from a failure until a successful probe.
func (h Health) Unhealthy() bool { return h.Failures > 0 && !h.HalfOpen }

// AfterFailure returns the state after a failure. Only a successful request resets the backoff; a
// probe does not.
func (h Health) AfterFailure(now time.Time) Health {
	wait := minProbeDelay << min(h.Failures, 10)
	return Health{Failures: h.Failures + 1, ProbeAt: now.Add(min(wait, maxProbeDelay))}
}

// AfterProbe returns the state after a successful probe.
func (h Health) AfterProbe() Health {
	h.HalfOpen = h.Failures > 0
	return h
}

// AfterSuccess returns the state after a successful request.
func (Health) AfterSuccess() Health { return Health{} }

// ProbeDue reports whether an unhealthy peer should be probed now.
func (h Health) ProbeDue(now time.Time) bool { return h.Unhealthy() && !now.Before(h.ProbeAt) }
