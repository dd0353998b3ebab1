package loglimit

import (
	"fmt"
	"testing"
	"time"
)

func TestLimiter(t *testing.T) {
	limiter := Limiter{Interval: time.Minute}
	start := time.UnixMilli(1)
	for _, c := range []struct {
		after      time.Duration
		kind       string
		suppressed int
		allowed    bool
	}{
		{after: 0, kind: "a", allowed: true},
		{after: time.Second, kind: "a"},
		{after: 2 * time.Second, kind: "b", allowed: true},
		{after: 59 * time.Second, kind: "a"},
		{after: time.Minute, kind: "a", suppressed: 2, allowed: true},
		{after: 61 * time.Second, kind: "b"},
		{after: 3 * time.Minute, kind: "a", allowed: true},
		{after: 3 * time.Minute, kind: "b", suppressed: 1, allowed: true},
	} {
		suppressed, allowed := limiter.Allow(c.kind, start.Add(c.after))
		if suppressed != c.suppressed || allowed != c.allowed {
			t.Errorf("Allow(%q) after %v = %d, %v; want %d, %v",
				c.kind, c.after, suppressed, allowed, c.suppressed, c.allowed)
		}
	}

	// The number of remembered kinds stays bounded.
	for i := range 10 * maxKinds {
		limiter.Allow(fmt.Sprint(i), start)
		if len(limiter.kinds) > maxKinds {
			t.Fatalf("%d kinds are kept, more than %d", len(limiter.kinds), maxKinds)
		}
	}
}
