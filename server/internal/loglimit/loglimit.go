// Package loglimit throttles repeated log messages.
package loglimit

import "time"

// Limiter allows the first message of each kind, and then one per Interval. It is not safe for
// concurrent use.
type Limiter struct {
	Interval time.Duration

	kinds map[string]*entry
}

// entry is the state of one kind of message.
type entry struct {
	lastAllowed time.Time // when a message was last allowed
	suppressed  int       // since the last allowed message
}

// maxKinds limits memory. When it is reached, all kinds are forgotten.
const maxKinds = 64

// Allow reports whether to log a message now, and how many of its kind were suppressed before it.
func (l *Limiter) Allow(kind string, now time.Time) (suppressed int, allowed bool) {
	state := l.kinds[kind]
	switch {
	case state == nil:
		if l.kinds == nil || len(l.kinds) >= maxKinds {
			l.kinds = map[string]*entry{}
		}
		l.kinds[kind] = &entry{lastAllowed: now}
		return 0, true
	case now.Sub(state.lastAllowed) < l.Interval:
		state.suppressed++
		return 0, false
	}
	suppressed, state.suppressed, state.lastAllowed = state.suppressed, 0, now
	return suppressed, true
}
