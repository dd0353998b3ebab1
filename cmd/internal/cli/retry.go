package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
)

// RunUntil is like Run, but repeats do until it succeeds or ctx ends, even while no node responds.
// It returns immediately on errors that a retry cannot fix. Whenever the error changes, it is
// printed to progress. It prints no warning, so do itself must fail on a node that is cut off.
func (t *Target) RunUntil(
	ctx context.Context,
	progress io.Writer,
	do func(context.Context, *admin.Client) error,
) error {
	// Jitter keeps concurrent callers from retrying in lockstep.
	delays := backoff.ExponentialBackOff{
		InitialInterval:     100 * time.Millisecond,
		RandomizationFactor: 0.5,
		Multiplier:          2,
		MaxInterval:         time.Second,
	}

	var lastErr error
	for {
		err := t.run(ctx, do)
		if err == nil || isPermanent(err) {
			return err
		}

		// Ignore the error of an attempt that ran into the deadline, because it would hide the real
		// cause.
		deadline, hasDeadline := ctx.Deadline()
		timedOut := ctx.Err() != nil || (hasDeadline && time.Until(deadline) < 100*time.Millisecond)
		if lastErr == nil || (!timedOut && err.Error() != lastErr.Error()) {
			lastErr = err
			fmt.Fprintln(progress, "waiting:", err)
		}

		select {
		case <-ctx.Done():
			return fmt.Errorf("gave up waiting: %w", lastErr)
		case <-time.After(delays.NextBackOff()):
		}
	}
}

// isPermanent reports whether a retry cannot fix err.
func isPermanent(err error) bool {
	_, isUsageError := errors.AsType[*UsageError](err)
	return isUsageError || errors.Is(err, paging.ErrDenied) || errors.Is(err, paging.ErrInvalid) ||
		errors.Is(err, paging.ErrIncompatible)
}
