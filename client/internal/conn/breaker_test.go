package conn

import (
	"testing"
	"testing/synctest"
	"time"
)

const testInterval = 8 * time.Millisecond

// run feeds up to n on-time ticks and returns the first action.
func (b *circuitBreaker) run(now *time.Time, n, asked int, heard uint64) breakerAction {
	for range n {
		*now = now.Add(b.interval)
		if v := b.tick(*now, asked, heard); v != actionNone {
			return v
		}
	}
	return actionNone
}

func TestBreakerPingsTripsAndResets(t *testing.T) {
	s := circuitBreaker{interval: testInterval}
	now := time.Unix(1, 0)
	s.tick(now, 0, 7)
	s.tick(now.Add(testInterval), 0, 7)
	now = now.Add(testInterval)
	start := now
	if v := s.run(&now, 10, 1, 7); v != actionPing {
		t.Fatalf("first %v, want a ping", v)
	}

	if v := s.run(&now, 10, 1, 7); v != actionTrip {
		t.Fatalf("then %v, want a trip", v)
	}
	if d := now.Sub(start); d > 48*time.Millisecond {
		t.Errorf("a silent node delayed calls for %v", d)
	}
	if v := s.run(&now, 100, 0, 7); v != actionNone || !s.open {
		t.Errorf("while silent: %v, open %v", v, s.open)
	}

	if v := s.run(&now, 1, 0, 8); v != actionReset || s.open {
		t.Errorf("after a response: %v, open %v", v, s.open)
	}
	if v := s.run(&now, 100, 0, 8); v != actionNone {
		t.Errorf("with no calls in flight: %v", v)
	}
}

func TestBreakerAcceptsAnyResponse(t *testing.T) {
	s := circuitBreaker{interval: testInterval}
	now := time.Unix(1, 0)
	for heard := range uint64(1000) {
		if v := s.run(&now, stallTicks-2, 1, heard); v == actionTrip {
			t.Fatal("tripped although the node responded every few ticks")
		}
	}
}

// A descheduled process cannot judge whether the node is running.
func TestBreakerIgnoresLateTicks(t *testing.T) {
	s := circuitBreaker{interval: testInterval}
	now := time.Unix(1, 0)
	s.tick(now, 1, 1)
	for range 1000 {
		now = now.Add(3 * testInterval)
		if v := s.tick(now, 1, 1); v != actionNone {
			t.Fatalf("%v after late ticks only", v)
		}
	}

	if v := s.run(&now, 10, 1, 1); v != actionPing {
		t.Errorf("%v after on-time ticks, want a ping", v)
	}
}

func TestBreakerPauseClearsSilence(t *testing.T) {
	s := circuitBreaker{interval: testInterval}
	now := time.Unix(1, 0)
	s.tick(now, 1, 1)
	s.run(&now, stallTicks-2, 1, 1)
	s.pause()
	now = now.Add(time.Hour)
	s.tick(now, 1, 1)
	if v := s.run(&now, stallTicks-2, 1, 1); v == actionTrip {
		t.Error("silence before the pause was counted")
	}
}

// With the default timeout, a hung node delays a call by at most 50 ms.
func TestBreakerTripsWithin50ms(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := circuitBreaker{interval: DefaultStallTimeout / (stallTicks + 1)}
		timer := time.NewTicker(s.interval)
		defer timer.Stop()

		s.tick(time.Now(), 0, 1)
		time.Sleep(s.interval + 1) // the worst moment: right after a tick
		s.tick(time.Now(), 0, 1)
		asked := time.Now()
		for s.tick(<-timer.C, 1, 1) != actionTrip {
		}

		if d := time.Since(asked); d > 50*time.Millisecond {
			t.Errorf("a silent node delayed a call for %v", d)
		}
	})
}
