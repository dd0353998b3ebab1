package client

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// idleTicks is the number of ticks without a call after which the watchdog sleeps.
const idleTicks = 128

// minRenewInterval limits the renewal rate for very short leases.
const minRenewInterval = 50 * time.Millisecond

// watchdog drives the circuit breaker and expires calls on the Attach stream. One shared timer is used
// because a timer per call would cost more than a cache hit.
func (l *Conn) watchdog() {
	interval := l.stallTimeout / (stallTicks + 1)
	breaker := circuitBreaker{interval: interval}
	timer := time.NewTimer(interval)
	defer timer.Stop()
	idle, started := 0, uint64(0)
	for {
		select {
		case <-l.Ctx.Done():
			return
		case <-l.wakeup:
		case <-timer.C:
		}
		now := time.Now()
		if b := l.callsStarted.Load(); b != started || l.inFlight() > 0 {
			started, idle = b, 0
		} else {
			idle++
		}
		l.tick(&breaker, now)
		wait := interval
		if idle >= idleTicks && !breaker.open {
			// Set the flag before rechecking the counter, so that a racing call is not missed.
			l.idle.Store(true)
			if l.callsStarted.Load() == started {
				breaker.pause()
				wait = time.Hour
			} else {
				l.idle.Store(false)
			}
		}
		timer.Reset(wait)
	}
}

// inFlight returns the number of responses that the node owes.
func (l *Conn) inFlight() int {
	n := int(l.activeRPCs.Load())
	if l.Mux != nil {
		n += l.Mux.pendingCount()
	}
	if l.responseRequired() {
		n++
	}
	return n
}

// requireResponse arms the breaker after a page stream stalled, even if other transfers are running.
func (l *Conn) requireResponse() {
	l.wantResponses.Store(l.responses.Load() + 1)
	l.recordCall()
}

func (l *Conn) responseRequired() bool { return l.responses.Load() < l.wantResponses.Load() }

func (l *Conn) tick(breaker *circuitBreaker, now time.Time) {
	due := l.inFlight()
	if l.transfers.Load() > 0 && !l.responseRequired() {
		due = 0 // on a slow network, responses queue behind page data
	}
	switch breaker.tick(now, due, l.responses.Load()) {
	case actionPing:
		l.ping()
	case actionTrip:
		l.tripBreaker()
	case actionReset:
		l.resetBreaker()
	}
	if breaker.open && l.Mux == nil {
		l.ping() // unary pings expire, unlike a ping queued on the Attach stream
	}
	if l.Mux != nil {
		l.Mux.expireCalls(now)
	}
}

// beginRPC counts an RPC as in flight and returns a context that ends when the breaker opens. The
// caller must decrement activeRPCs.
func (l *Conn) beginRPC() (tripped context.Context) {
	l.activeRPCs.Add(1)
	l.recordCall()
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.breakerCtx
}

// recordCall counts a new call and wakes the watchdog if it is idle.
func (l *Conn) recordCall() {
	l.callsStarted.Add(1)
	if l.idle.Load() && l.idle.CompareAndSwap(true, false) {
		l.wake()
	}
}

// ping sends an empty Renew request as a liveness probe, unless one is pending.
func (l *Conn) ping() {
	if l.Mux != nil {
		l.Mux.Post(func(o *Outbox) { o.pings = 1 })
		return
	}
	if !l.pinging.CompareAndSwap(false, true) {
		return
	}
	l.routines.Go(func() {
		defer l.pinging.Store(false)
		ctx, cancel := context.WithTimeout(l.Ctx, l.opts.CallTimeout)
		defer cancel()
		if _, err := l.Pages.Renew(ctx, &kvtierv1.RenewRequest{}, grpc.WaitForReady(true)); Responded(err) {
			l.responses.Add(1)
		}
	})
}

// tripBreaker fails all pending calls and makes new ones fail immediately.
func (l *Conn) tripBreaker() {
	err := fmt.Errorf("node silent for %v: %w", l.stallTimeout.Round(time.Millisecond), paging.ErrUnavailable)
	l.breakerOpen.Store(true)
	l.opts.OnTrip()
	l.opts.Log.Warn("node is not responding; calls fail until it recovers")
	l.mu.Lock()
	trip := l.cancelBreaker
	l.mu.Unlock()
	trip(err)
	if l.Mux != nil {
		l.Mux.failAll(err, false)
	}
}

func (l *Conn) resetBreaker() {
	l.mu.Lock()
	l.breakerCtx, l.cancelBreaker = context.WithCancelCause(l.Ctx)
	l.mu.Unlock()
	l.breakerOpen.Store(false)
	l.opts.OnReset()
	l.opts.Log.Info("node is responding again")
}

// renewLoop renews leases as they become due, until ctx ends.
func (l *leaseTable) renewLoop(ctx context.Context) {
	for {
		var due <-chan time.Time
		if next := l.nextRenewal(); !next.IsZero() {
			due = time.After(time.Until(next))
		}

		select {
		case <-ctx.Done():
			return
		case <-l.wakeup:
		case <-due:
			l.renewDueLeases(time.Now())
		}
	}
}

// nextRenewal returns when the next lease is due, or the zero time if none is.
func (l *leaseTable) nextRenewal() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.renewDue
}

// renewDueLeases renews leases that have used half of their TTL, with one message per TTL. A lease
// held for longer than maxHold is left to expire.
func (l *leaseTable) renewDueLeases(now time.Time) {
	l.mu.Lock()
	if l.renewDue.IsZero() || now.Before(l.renewDue) {
		l.mu.Unlock()
		return
	}
	l.renewDue = time.Time{}
	due := map[time.Duration][]uint64{}
	for id, lease := range l.leases {
		if lease.renewAt.After(lease.renewUntil) || lease.state.Load()&stateEnded != 0 {
			continue
		}
		if !lease.renewAt.After(now) {
			due[lease.TTL] = append(due[lease.TTL], id)
			lease.renewAt = now.Add(max(lease.TTL/2, minRenewInterval))
		}
		if l.renewDue.IsZero() || lease.renewAt.Before(l.renewDue) {
			l.renewDue = lease.renewAt
		}
	}
	l.mu.Unlock()
	for ttl, ids := range due {
		l.counts.renewed.Add(int64(len(ids)))
		l.mux.Post(func(o *Outbox) { o.Renewals = append(o.Renewals, Renewal{TTL: ttl, LeaseIDs: ids}) })
	}
}
