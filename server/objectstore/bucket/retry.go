package bucket

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cenkalti/backoff/v5"
)

// The classes of errors, for errors.Is. An error that is in none of them, and is not paging.ErrNotFound, means
// that the store as a whole is failing or misconfigured.
var (
	// ErrThrottled means that the store asks its clients to slow down.
	ErrThrottled = errors.New("the store is throttling requests")
	// ErrInterrupted means that one request was lost, cut short or met an internal error.
	ErrInterrupted = errors.New("the request was interrupted")
	// ErrObject means that the store refuses this object. Repeating the request is useless, but other objects
	// may work.
	ErrObject = errors.New("the store refuses this object")
)

const (
	minRetryDelay = 25 * time.Millisecond
	maxRetryDelay = time.Second

	// maxThrottledTime is how long a request is repeated while the store throttles it.
	maxThrottledTime = 20 * time.Second

	// A request may be interrupted maxInterruptions times, or minInterruptions if those attempts were slow to fail.
	minInterruptions   = 3
	maxInterruptions   = 7
	maxInterruptedTime = 2 * time.Second

	// AttemptTimeout suits the first attempt of a request that transfers little.
	AttemptTimeout = 8 * time.Second
)

// classifiedError puts an error in a class without changing its text.
type classifiedError struct {
	error
	class      error
	retryAfter time.Duration // the pause that the store asked for
}

func (e *classifiedError) Unwrap() []error { return []error{e.error, e.class} }

func inClass(class, err error) error { return &classifiedError{error: err, class: class} }

// Retry is the retry policy of all requests. It repeats attempt, with growing and jittered pauses, while that
// returns ErrThrottled or ErrInterrupted, until ctx ends or the limits above are reached.
//
// Unless timeout is 0, it interrupts an attempt that takes so long. The next gets twice the time, so that a store
// that is merely slow stays usable.
func Retry(ctx context.Context, timeout time.Duration, attempt func(context.Context) error) error {
	delays := backoff.ExponentialBackOff{
		InitialInterval: minRetryDelay, MaxInterval: maxRetryDelay, Multiplier: 2, RandomizationFactor: 0.5,
	}
	var interruptions int
	var interruptedFor, throttledFor time.Duration
	for {
		start := time.Now()
		timedOut, err := attemptWithin(ctx, timeout, attempt)
		if timedOut {
			err = fmt.Errorf("no answer within %v: %w", timeout, ErrInterrupted)
			timeout *= 2
		}

		delay := delays.NextBackOff()
		switch {
		case errors.Is(err, ErrThrottled) && throttledFor < maxThrottledTime:
			if classified, ok := errors.AsType[*classifiedError](err); ok {
				delay += min(classified.retryAfter, maxThrottledTime)
			}
			throttledFor += time.Since(start) + delay
		case errors.Is(err, ErrInterrupted):
			interruptions++
			interruptedFor += time.Since(start)
			isSlow := interruptions >= minInterruptions && interruptedFor >= maxInterruptedTime
			if isSlow || interruptions == maxInterruptions {
				return err
			}
		default:
			return err
		}

		select {
		case <-time.After(delay):
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", ctx.Err(), err)
		}
	}
}

func attemptWithin(
	ctx context.Context,
	timeout time.Duration,
	attempt func(context.Context) error,
) (timedOut bool, err error) {
	if timeout == 0 {
		return false, attempt(ctx)
	}

	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	err = attempt(limited)
	return err != nil && limited.Err() != nil && ctx.Err() == nil, err
}
