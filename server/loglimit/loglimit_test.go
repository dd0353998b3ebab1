package loglimit

import (
	"fmt"
	"testing"
	"time"
)

func TestLimiter(t *testing.T) {
	s := Limiter{Interval: time.Minute}
	start := time.UnixMilli(1)
	for _, c := range []struct {
		after      time.Duration
		kind       string
		suppressed int
		allowed    bool
	}{
		{0, "a", 0, true}, {time.Second, "a", 0, false}, {2 * time.Second, "b", 0, true}, {59 * time.Second, "a", 0, false},
		{time.Minute, "a", 2, true}, {61 * time.Second, "b", 0, false}, {3 * time.Minute, "a", 0, true}, {3 * time.Minute, "b", 1, true},
	} {
		if suppressed, allowed := s.Allow(c.kind, start.Add(c.after)); suppressed != c.suppressed ||
			allowed != c.allowed {
			t.Errorf("%s after %v: %d, %v, want %d, %v", c.kind, c.after, suppressed, allowed, c.suppressed, c.allowed)
		}
	}

	for i := range 10 * maxKinds {
		s.Allow(fmt.Sprint(i), start)
		if len(s.kinds) > maxKinds {
			t.Fatalf("%d kinds are kept, more than %d", len(s.kinds), maxKinds)
		}
	}
}
