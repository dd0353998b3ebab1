package transport

import "time"

// Urgency says how a source should rank a request.
type Urgency struct {
	IsAwaited bool      // an engine is waiting for the pages
	Due       time.Time // as in tier.Load; zero if the pages belong to no load
}

// currentUrgency calls get, which may be nil.
func currentUrgency(get func() Urgency) Urgency {
	if get == nil {
		return Urgency{}
	}
	return get()
}

// The offset field of a frameRequest has these bits beside those of Terms. Its upper 24 bits are the signed
// milliseconds until Due, because the clocks of two nodes may differ.
const (
	urgencyAwaited = 4
	urgencyHasDue  = 8

	dueShift = 8
	maxDueIn = time.Hour
)

func (u Urgency) putIn(h *header, now time.Time) {
	if u.IsAwaited {
		h.offset |= urgencyAwaited
	}
	if !u.Due.IsZero() {
		dueIn := max(-maxDueIn, min(u.Due.Sub(now), maxDueIn))
		h.offset |= urgencyHasDue | uint32(dueIn.Milliseconds())<<dueShift
	}
}

func urgencyIn(h *header, now time.Time) Urgency {
	u := Urgency{IsAwaited: h.offset&urgencyAwaited != 0}
	if h.offset&urgencyHasDue != 0 {
		u.Due = now.Add(time.Duration(int32(h.offset)>>dueShift) * time.Millisecond)
	}
	return u
}
