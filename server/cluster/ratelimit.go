package cluster

import (
	"context"
	"sync"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/internal/fairslots"

	"github.com/cockroachdb/tokenbucket"
)

// RateLimiter limits bytes per second, serving waiters in order. It starts empty, so even a short
// transfer stays within the rate, and rate changes apply to callers that are already waiting. A nil
// RateLimiter is unlimited. It is safe for concurrent use.
type RateLimiter struct {
	rate      func() int64   // current bytes per second; 0 means unlimited
	queueHead chan struct{}  // held by the caller at the head of the queue
	tenants   fairslots.Pool // one slot, held by the tenant whose turn it is

	mu     sync.Mutex
	bucket tokenbucket.TokenBucket
}

const (
	// burstWindow is how much unused rate can accumulate. It covers the duration of a normal call.
	burstWindow = 500 * time.Millisecond
	// ratePollInterval is how often a waiter checks for a rate change.
	ratePollInterval = 250 * time.Millisecond
)

// NewRateLimiter returns a limiter with a fixed rate, or nil if the rate is not positive.
func NewRateLimiter(bytesPerSecond int64) *RateLimiter {
	if bytesPerSecond <= 0 {
		return nil
	}
	return NewDynamicLimiter(func() int64 { return bytesPerSecond })
}

// NewDynamicLimiter returns a limiter that calls rate for the current limit.
func NewDynamicLimiter(rate func() int64) *RateLimiter {
	l := &RateLimiter{rate: rate, queueHead: make(chan struct{}, 1), tenants: fairslots.Pool{Slots: 1}}
	l.bucket.Init(0, 0)
	return l
}

// Rate returns the current limit in bytes per second, or 0 if there is none.
func (l *RateLimiter) Rate() int64 {
	if l == nil {
		return 0
	}
	return max(0, l.rate())
}

// ChunkBytes returns how much to send at once: 100 ms worth of data, up to limit.
func (l *RateLimiter) ChunkBytes(limit int64) int64 {
	rate := l.Rate()
	if rate == 0 {
		return limit
	}
	return max(1, min(limit, rate/10))
}

// Wait blocks until bytes may be sent. If ctx ends first, it returns ctx's error and consumes
// nothing.
func (l *RateLimiter) Wait(ctx context.Context, bytes int64) error {
	if l == nil || bytes <= 0 || ctx.Err() != nil {
		return ctx.Err()
	}

	// Only the caller at the head of the queue draws from the bucket, which keeps waiters in order.
	select {
	case l.queueHead <- struct{}{}:
		defer func() { <-l.queueHead }()
	case <-ctx.Done():
		return ctx.Err()
	}

	// Go into debt and wait until it is paid off. This also works for amounts above the burst.
	l.adjust(-bytes, 0)
	if err := l.awaitBalance(ctx, 0); err != nil {
		l.Refund(bytes) // later callers must not pay for these bytes
		return err
	}
	return nil
}

// WaitAs is Wait on behalf of a tenant or of fairslots.Operator. Tenants take turns, and get only the
// rate that callers of Wait leave unused.
func (l *RateLimiter) WaitAs(ctx context.Context, owner string, bytes int64) error {
	if owner == fairslots.Operator || l.Rate() == 0 {
		return l.Wait(ctx, bytes)
	}

	release, err := l.tenants.Acquire(ctx, owner)
	if err != nil {
		return err
	}
	defer release()

	// Tokens accumulate only while no caller of Wait is in debt.
	if err := l.awaitBalance(ctx, bytes); err != nil {
		return err
	}
	return l.Wait(ctx, bytes)
}

// awaitBalance waits until the bucket holds the given bytes, or half of its burst if that is less.
func (l *RateLimiter) awaitBalance(ctx context.Context, bytes int64) error {
	for {
		delay := l.adjust(0, bytes)
		if delay <= 0 {
			return nil
		}

		// Wake at least once per ratePollInterval, because the rate may have been raised or lifted.
		select {
		case <-time.After(min(delay, ratePollInterval)):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// Refund returns bytes that were waited for but not sent.
func (l *RateLimiter) Refund(bytes int64) {
	if l == nil || bytes <= 0 {
		return
	}
	l.adjust(bytes, 0)
}

// adjust applies the current rate, adds delta tokens and returns the time until the balance reaches
// wanted; see awaitBalance.
func (l *RateLimiter) adjust(delta, wanted int64) time.Duration {
	rate := float64(l.Rate())
	l.mu.Lock()
	defer l.mu.Unlock()

	if rate == 0 {
		l.bucket.Init(0, 0)
		return 0
	}

	// UpdateConfig credits any increase of the burst. Undo that, so that the bucket starts empty.
	l.bucket.Update()
	balance := l.bucket.Available() + tokenbucket.Tokens(delta)
	l.bucket.UpdateConfig(tokenbucket.TokensPerSecond(rate), tokenbucket.Tokens(rate*burstWindow.Seconds()))
	l.bucket.Adjust(balance - l.bucket.Available())

	missing := min(float64(wanted), rate*burstWindow.Seconds()/2) - float64(l.bucket.Available())
	return time.Duration(missing / rate * float64(time.Second))
}

// RateLimiter returns the limiter shared by all migrations and drains leaving this node. Its rate
// is the lower of Config.MigrationBandwidth and the node's share of the limits of running drain and
// rebalance plans. Each node computes its share from its own directory replica, so the limit
// survives a leader change.
func (n *Node) RateLimiter() *RateLimiter { return n.limiter }

// SetMigrationBandwidth replaces Config.MigrationBandwidth, also for running migrations.
func (n *Node) SetMigrationBandwidth(bytesPerSecond int64) {
	n.migrationBandwidth.Store(bytesPerSecond)
}

// migrationRate returns the current rate of the limiter that RateLimiter returns, or 0 if it is
// unlimited.
func (n *Node) migrationRate() int64 {
	rate := n.migrationBandwidth.Load()
	if d := n.Directory(); d != nil {
		var share int64
		d.Read(func(s *dirstate.State) { share = s.MigrationRate(n.cfg.ID) })
		if share > 0 && (rate == 0 || share < rate) {
			rate = share
		}
	}
	return rate
}
