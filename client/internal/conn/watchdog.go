package conn

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// idleTicks is the number of ticks without a call after which the watchdog sleeps.
const idleTicks = 128

// watchdog drives the circuit breaker, which detects a hung node, and expires calls on the Attach
// stream. It uses one shared timer, because a timer per call would cost more than a cache hit.
func (c *Conn) watchdog() {
	interval := c.stallTimeout / (stallTicks + 1)
	breaker := circuitBreaker{interval: interval}
	timer := time.NewTimer(interval)
	defer timer.Stop()

	ticksWithoutCalls, lastCallCount := 0, uint64(0)
	for {
		select {
		case <-c.Ctx.Done():
			return
		case <-c.wakeup:
		case <-timer.C:
		}

		now := time.Now()
		if calls := c.callsStarted.Load(); calls != lastCallCount || c.inFlight() > 0 {
			lastCallCount = calls
			ticksWithoutCalls = 0
		} else {
			ticksWithoutCalls++
		}

		// Run the breaker. Then, if the connection has been unused for a while, stop ticking until
		// recordCall wakes this goroutine.
		c.tick(&breaker, now)
		wait := interval
		if ticksWithoutCalls >= idleTicks && !breaker.open {
			// Set the flag before rechecking the counter, so that a racing call is not missed.
			c.idle.Store(true)
			if c.callsStarted.Load() == lastCallCount {
				breaker.pause()
				wait = time.Hour
			} else {
				c.idle.Store(false)
			}
		}
		timer.Reset(wait)
	}
}

// inFlight returns the number of responses that are outstanding.
func (c *Conn) inFlight() int {
	n := int(c.activeRPCs.Load())
	if c.Mux != nil {
		n += c.Mux.pendingCount()
	}
	if c.responseRequired() {
		n++
	}
	return n
}

// requireResponse makes the breaker open unless the node responds soon, even if other transfers are
// running. It is called after a page stream has stalled.
func (c *Conn) requireResponse() {
	c.wantResponses.Store(c.responses.Load() + 1)
	c.recordCall()
}

// responseRequired reports whether the node has been silent since requireResponse was called.
func (c *Conn) responseRequired() bool { return c.responses.Load() < c.wantResponses.Load() }

// tick advances the breaker, carries out its action and expires overdue calls.
func (c *Conn) tick(breaker *circuitBreaker, now time.Time) {
	outstanding := c.inFlight()
	if c.activeTransfers.Load() > 0 && !c.responseRequired() {
		outstanding = 0 // on a slow network, responses queue behind page data
	}

	switch breaker.tick(now, outstanding, c.responses.Load()) {
	case actionPing:
		c.ping()
	case actionTrip:
		c.tripBreaker()
	case actionReset:
		c.resetBreaker()
	}

	if breaker.open {
		c.ping() // the previous ping may have expired
	}
	if c.Mux != nil {
		c.Mux.expireCalls(now)
	}
}

// beginRPC counts an RPC as in flight and returns a context that ends when the breaker opens. The
// caller must decrement activeRPCs.
func (c *Conn) beginRPC() (breakerCtx context.Context) {
	c.activeRPCs.Add(1)
	c.recordCall()
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.breakerCtx
}

// recordCall counts a new call and wakes the watchdog if it is idle.
func (c *Conn) recordCall() {
	c.callsStarted.Add(1)
	if c.idle.Load() && c.idle.CompareAndSwap(true, false) {
		c.wake()
	}
}

// ping sends a Ping request as a liveness probe, unless a probe is already pending. It uses
// a unary call, because on the Attach stream the probe would wait behind the slow request.
func (c *Conn) ping() {
	if !c.pinging.CompareAndSwap(false, true) {
		return
	}

	c.routines.Go(func() {
		defer c.pinging.Store(false)
		ctx, cancel := context.WithTimeout(c.Ctx, c.opts.CallTimeout)
		defer cancel()
		if _, err := c.Pages.Ping(ctx, &kvtierv1.PingRequest{}, grpc.WaitForReady(true)); IsNodeResponse(err) {
			c.responses.Add(1)
		}
	})
}

// tripBreaker fails all pending calls and makes new ones fail immediately.
func (c *Conn) tripBreaker() {
	err := fmt.Errorf("node silent for %v: %w", c.stallTimeout.Round(time.Millisecond), paging.ErrUnavailable)
	c.breakerOpen.Store(true)
	c.opts.OnTrip()
	c.opts.Log.Warn("node is not responding; calls fail until it recovers")
	c.mu.Lock()
	cancelCalls := c.cancelBreaker
	c.mu.Unlock()
	cancelCalls(err)
	if c.Mux != nil {
		c.Mux.failAll(err, false /* closing */)
	}
}

// resetBreaker lets calls through again.
func (c *Conn) resetBreaker() {
	c.mu.Lock()
	c.breakerCtx, c.cancelBreaker = context.WithCancelCause(c.Ctx)
	c.mu.Unlock()
	c.breakerOpen.Store(false)
	c.opts.OnReset()
	c.opts.Log.Info("node is responding again")
}

// wake interrupts the watchdog's sleep, without blocking.
func (c *Conn) wake() {
	select {
	case c.wakeup <- struct{}{}:
	default:
	}
}

// watchTransport fails the Conn when its transport is lost. gRPC can serve calls before it reports
// Ready, so the idle and connecting states count as a loss only after Ready has been seen.
func (c *Conn) watchTransport(address string) {
	ready := false
	for {
		state := c.GRPC.GetState()
		switch {
		case state == connectivity.Ready:
			ready = true
		case ready || state == connectivity.TransientFailure || state == connectivity.Shutdown:
			c.Fail(fmt.Errorf("connection to %s lost: %w", address, paging.ErrUnavailable))
			return
		}
		if !c.GRPC.WaitForStateChange(c.Ctx, state) {
			return
		}
	}
}
