// Package loglimit throttles repeated log messages.
package loglimit

import "time"

// Limiter allows the first message of each kind, and then one per Interval. It is not safe for
// concurrent use.
type Limiter struct {
	Interval time.Duration

	kinds map[string]*entry
}

type entry struct {
	at         time.Time
	suppressed int // since the last allowed message
}

// maxKinds limits memory. When it is reached, all kinds are forgotten.
const maxKinds = 64

// Allow reports whether to log a message now, and how many of its kind were suppressed before it.
func (l *Limiter) Allow(kind string, now time.Time) (suppressed int, allowed bool) {
	k := l.kinds[kind]
	switch {
	case k == nil:
		if l.kinds == nil || len(l.kinds) >= maxKinds {
			l.kinds = map[string]*entry{}
		}
		l.kinds[kind] = &entry{at: now}
		return 0, true
	case now.Sub(k.at) < l.Interval:
		k.suppressed++
		return 0, false
	}
	suppressed, k.suppressed, k.at = k.suppressed, 0, now
	return suppressed, true
}
