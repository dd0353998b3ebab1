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

// RunUntil is like Run, but repeats do until it succeeds or ctx ends, even while no node responds. It
// gives up at once on errors that waiting cannot fix, and prints each new reason to wait on progress.
func (t *Target) RunUntil(
	ctx context.Context,
	progress io.Writer,
	do func(context.Context, *admin.Client) error,
) error {
	// The jitter separates callers that get in each other's way.
	delays := backoff.ExponentialBackOff{
		InitialInterval:     100 * time.Millisecond,
		RandomizationFactor: 0.5,
		Multiplier:          2,
		MaxInterval:         time.Second,
	}

	var last error
	for {
		err := t.Run(ctx, do)
		if err == nil || isPermanent(err) {
			return err
		}

		// An attempt that the deadline cut short would hide the real cause.
		deadline, limited := ctx.Deadline()
		cutShort := ctx.Err() != nil || (limited && time.Until(deadline) < 100*time.Millisecond)
		if last == nil || (!cutShort && err.Error() != last.Error()) {
			last = err
			fmt.Fprintln(progress, "waiting:", err)
		}

		select {
		case <-ctx.Done():
			return fmt.Errorf("gave up waiting: %w", last)
		case <-time.After(delays.NextBackOff()):
		}
	}
}

func isPermanent(err error) bool {
	_, usage := errors.AsType[*UsageError](err)
	return usage || errors.Is(err, paging.ErrDenied) || errors.Is(err, paging.ErrInvalid) ||
		errors.Is(err, paging.ErrIncompatible)
}
