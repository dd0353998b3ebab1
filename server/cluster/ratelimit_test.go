package cluster

import (
	"context"
	"errors"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// consume takes bytes from a limiter until ctx ends, adding them to totalBytes.
func consume(ctx context.Context, limiter *RateLimiter, bytes int64, totalBytes *atomic.Int64) {
	for limiter.Wait(ctx, bytes) == nil {
		totalBytes.Add(bytes)
	}
}

// Concurrent callers share one rate, follow its changes and get no large burst after idling.
func TestRateLimiterIsShared(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var rate, totalBytes atomic.Int64
		limiter := NewDynamicLimiter(rate.Load)
		rate.Store(1000)
		ctx, cancel := context.WithCancel(t.Context())
		var consumers sync.WaitGroup
		for i := range 4 {
			consumers.Go(func() { consume(ctx, limiter, int64(30+i), &totalBytes) })
		}

		for _, phase := range []struct {
			rate     int64
			duration time.Duration
		}{{1000, 20 * time.Second}, {100_000, 20 * time.Second}, {500, 60 * time.Second}} {
			rate.Store(phase.rate)
			time.Sleep(time.Second) // let the change take effect
			before := totalBytes.Load()
			time.Sleep(phase.duration)
			got := float64(totalBytes.Load()-before) / phase.duration.Seconds()
			want := float64(phase.rate)
			if got < 0.95*want || got > 1.05*want {
				t.Errorf("got %.0f B/s, want %.0f", got, want)
			}
		}

		// After an idle hour, the burst is worth at most a second.
		cancel()
		consumers.Wait()
		time.Sleep(time.Hour)
		totalBytes.Store(0)
		ctx, cancel = context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()

		consume(ctx, limiter, 10, &totalBytes)
		if got := totalBytes.Load(); got > 500*11 || got < 500*10 {
			t.Errorf("got %d bytes in 10 s after idling at 500 B/s, want 5000 to 5500", got)
		}
	})
}

// A cancelled waiter, or one that queued at a lower rate, does not delay later callers.
func TestRateLimiterCancelAndRateChange(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var rate atomic.Int64
		limiter := NewDynamicLimiter(rate.Load)
		timeWait := func(timeout time.Duration, bytes int64) (time.Duration, error) {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			start := time.Now()
			err := limiter.Wait(ctx, bytes)
			return time.Since(start), err
		}

		// A request that times out leaves no debt for the next caller.
		rate.Store(1)
		if _, err := timeWait(2*time.Second, 1<<20); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("1 MiB at 1 B/s: got %v, want DeadlineExceeded", err)
		}
		if took, err := timeWait(time.Minute, 10); err != nil || took > 11*time.Second {
			t.Errorf("10 bytes after a cancellation: took %v, %v; want at most 11s", took, err)
		}

		// Raising or removing the limit speeds up a caller that is already waiting.
		time.AfterFunc(3*time.Second, func() { rate.Store(1 << 20) })
		if took, err := timeWait(time.Minute, 1<<20); err != nil || took < 3*time.Second || took > 5*time.Second {
			t.Errorf("1 MiB at a rate that rises after 3 s: took %v, %v; want 3s to 5s", took, err)
		}

		rate.Store(1)
		time.AfterFunc(3*time.Second, func() { rate.Store(0) })
		if took, err := timeWait(time.Minute, 1<<20); err != nil || took > 4*time.Second {
			t.Errorf("1 MiB while the limit is removed: took %v, %v; want at most 4s", took, err)
		}

		// A new limit applies after a period without one.
		rate.Store(1000)
		took, err := timeWait(time.Minute, 1000)
		if err != nil || took < 500*time.Millisecond || took > 1100*time.Millisecond {
			t.Errorf("1000 bytes at 1000 B/s: took %v, %v; want 0.5s to 1.1s", took, err)
		}

		var unlimited *RateLimiter
		if err := unlimited.Wait(t.Context(), 1<<40); err != nil || unlimited.ChunkBytes(5) != 5 {
			t.Errorf("without a limit: %v", err)
		}
	})
}

// Refunded bytes are credited to the next caller.
func TestRateLimiterRefund(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		limiter := NewRateLimiter(100)
		start := time.Now()

		// The first refund pays for the 50-byte request. The second comes after the last wait.
		for _, bytes := range []int64{100, 50, 100} {
			if err := limiter.Wait(t.Context(), bytes); err != nil {
				t.Fatal(err)
			}
			if bytes == 100 {
				limiter.Refund(50)
			}
		}

		if took := time.Since(start); took < 1950*time.Millisecond || took > 2050*time.Millisecond {
			t.Errorf("net 200 bytes at 100 B/s took %v, want 2s", took)
		}
	})
}

// Tenants share the rate equally however many transfers each runs, and only get what the operator
// leaves.
func TestRateIsSharedByOwner(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]map[string]int64{
		"one tenant":   {"hog": 100},
		"two tenants":  {"hog": 50, "a": 50},
		"the operator": {"hog": 0, fairslots.Operator: 100},
	} {
		synctest.Test(t, func(t *testing.T) {
			limiter := NewRateLimiter(1000)
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()

			var senders sync.WaitGroup
			chunks := map[string]*atomic.Int64{}
			for owner := range want {
				sent := new(atomic.Int64)
				chunks[owner] = sent
				for i := 0; i == 0 || (owner == "hog" && i < 8); i++ {
					senders.Go(func() {
						for limiter.WaitAs(ctx, owner, 100) == nil {
							sent.Add(1)
						}
					})
				}
			}
			senders.Wait()

			for owner, share := range want {
				if got := chunks[owner].Load(); got < share-3 || got > share+3 {
					t.Errorf("%s: %q sent %d chunks, want about %d", name, owner, got, share)
				}
			}
		})
	}
}
