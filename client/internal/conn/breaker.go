package conn

import (
	"time"
)

// The breaker opens after stallTicks consecutive ticks in which calls are in flight but the node
// sends nothing. The node is pinged earlier, after pingTicks, so that one slow request is not
// mistaken for a hung node.
const (
	stallTicks = 5
	pingTicks  = 2
)

// breakerAction is what the watchdog must do after a tick.
type breakerAction uint8

const (
	actionNone  breakerAction = iota
	actionPing                // send a liveness probe
	actionTrip                // open the breaker
	actionReset               // close the breaker
)

// circuitBreaker is the state machine that detects a hung node. It has no side effects:
// Conn.watchdog calls tick at regular intervals and carries out the returned action. While the
// breaker is open, calls fail immediately.
//
// Late ticks are ignored. They mean that this process was descheduled, and a node on the same
// machine may not have had a chance to run either.
type circuitBreaker struct {
	interval time.Duration // expected time between ticks

	lastTick    time.Time
	responses   uint64 // total responses as of the previous tick
	silentTicks int    // on-time ticks with calls in flight since the last response
	open        bool
}

// tick advances the breaker, given the calls in flight and the total responses received.
func (b *circuitBreaker) tick(now time.Time, inFlight int, responses uint64) breakerAction {
	if !b.lastTick.IsZero() && now.Sub(b.lastTick) < b.interval*3/4 {
		return actionNone // an early wake-up, not a tick
	}

	onTime := !b.lastTick.IsZero() && now.Sub(b.lastTick) < 2*b.interval
	b.lastTick = now

	// Any response proves that the node is alive.
	if responses != b.responses {
		b.responses = responses
		b.silentTicks = 0
		if b.open {
			b.open = false
			return actionReset
		}
		return actionNone
	}

	// Silence counts only while the breaker is closed and a call is waiting for a response.
	if b.open {
		return actionNone
	}
	if inFlight == 0 {
		b.silentTicks = 0
		return actionNone
	}
	if onTime {
		b.silentTicks++
	}

	// A late tick leaves the count unchanged, and must not send the same ping again.
	switch b.silentTicks {
	case stallTicks:
		b.open = true
		return actionTrip
	case pingTicks:
		if onTime {
			return actionPing
		}
	}
	return actionNone
}

// pause resets the timing state before the watchdog goes idle.
func (b *circuitBreaker) pause() {
	b.lastTick = time.Time{}
	b.silentTicks = 0
}
