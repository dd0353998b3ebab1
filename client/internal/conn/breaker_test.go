package conn

import (
	"testing"
	"testing/synctest"
	"time"
)

const testInterval = 8 * time.Millisecond

// tickUntilAction advances *now by up to n on-time ticks and returns the first action. Each tick
// reports the same number of calls in flight and the same total of responses. A total that has not
// changed means that the node is silent.
func (b *circuitBreaker) tickUntilAction(now *time.Time, n, inFlight int, responses uint64) breakerAction {
	for range n {
		*now = now.Add(b.interval)
		if action := b.tick(*now, inFlight, responses); action != actionNone {
			return action
		}
	}
	return actionNone
}

func TestBreakerPingsTripsAndResets(t *testing.T) {
	b := circuitBreaker{interval: testInterval}
	now := time.Unix(1, 0)
	b.tick(now, 0, 7)
	b.tick(now.Add(testInterval), 0, 7)
	now = now.Add(testInterval)

	// One call is in flight and the response count stays at 7, so the node is silent.
	start := now
	if action := b.tickUntilAction(&now, 10, 1 /* inFlight */, 7); action != actionPing {
		t.Fatalf("first action = %v, want a ping", action)
	}

	if action := b.tickUntilAction(&now, 10, 1 /* inFlight */, 7); action != actionTrip {
		t.Fatalf("second action = %v, want a trip", action)
	}
	if d := now.Sub(start); d > 48*time.Millisecond {
		t.Errorf("a silent node delayed calls for %v", d)
	}
	if action := b.tickUntilAction(&now, 100, 0 /* inFlight */, 7); action != actionNone || !b.open {
		t.Errorf("while silent: got action %v and open = %v, want no action and an open breaker", action, b.open)
	}

	// One more response closes the breaker.
	if action := b.tickUntilAction(&now, 1, 0 /* inFlight */, 8); action != actionReset || b.open {
		t.Errorf("after a response: got action %v and open = %v, want a reset", action, b.open)
	}
	if action := b.tickUntilAction(&now, 100, 0 /* inFlight */, 8); action != actionNone {
		t.Errorf("with no calls in flight: got action %v, want none", action)
	}
}

func TestBreakerAcceptsAnyResponse(t *testing.T) {
	b := circuitBreaker{interval: testInterval}
	now := time.Unix(1, 0)
	for responses := range uint64(1000) {
		if action := b.tickUntilAction(&now, stallTicks-2, 1 /* inFlight */, responses); action == actionTrip {
			t.Fatal("tripped although the node responded every few ticks")
		}
	}
}

// Late ticks mean that this process was not running, so they do not count as silence from the node.
func TestBreakerIgnoresLateTicks(t *testing.T) {
	b := circuitBreaker{interval: testInterval}
	now := time.Unix(1, 0)
	b.tick(now, 1, 1)
	for range 1000 {
		now = now.Add(3 * testInterval)
		if action := b.tick(now, 1, 1); action != actionNone {
			t.Fatalf("got action %v after only late ticks, want none", action)
		}
	}

	if action := b.tickUntilAction(&now, 10, 1 /* inFlight */, 1); action != actionPing {
		t.Errorf("%v after on-time ticks, want a ping", action)
	}
}

func TestBreakerPauseClearsSilence(t *testing.T) {
	b := circuitBreaker{interval: testInterval}
	now := time.Unix(1, 0)
	b.tick(now, 1, 1)
	b.tickUntilAction(&now, stallTicks-2, 1 /* inFlight */, 1)
	b.pause()
	now = now.Add(time.Hour)
	b.tick(now, 1, 1)
	if action := b.tickUntilAction(&now, stallTicks-2, 1 /* inFlight */, 1); action == actionTrip {
		t.Error("silence before the pause was counted")
	}
}

// With the default timeout, a hung node delays a call by at most 50 ms.
func TestBreakerTripsWithin50ms(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := circuitBreaker{interval: DefaultStallTimeout / (stallTicks + 1)}
		timer := time.NewTicker(b.interval)
		defer timer.Stop()

		b.tick(time.Now(), 0, 1)
		time.Sleep(b.interval + 1) // the worst moment: right after a tick
		b.tick(time.Now(), 0, 1)
		start := time.Now()
		for b.tick(<-timer.C, 1, 1) != actionTrip {
		}

		if d := time.Since(start); d > 50*time.Millisecond {
			t.Errorf("a silent node delayed a call for %v", d)
		}
	})
}
