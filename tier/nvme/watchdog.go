package nvme

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
)

const (
	// defaultStallTimeout is how long Open and Recover may go without progress. Their total time is
	// unlimited.
	defaultStallTimeout = time.Minute
	// releaseTimeout is how long a cancelled operation gets to clean up before the caller returns.
	releaseTimeout = closeTimeout + time.Second
)

// withWatchdog runs op, which must increment heartbeat as it makes progress. If it stalls for
// stallTimeout or ctx ends, op's context is cancelled and an error is returned (paging.ErrIO for a
// stall). If op then succeeds anyway, undo is called, possibly after withWatchdog has returned.
func withWatchdog(
	ctx context.Context,
	stallTimeout time.Duration,
	op func(ctx context.Context, heartbeat *atomic.Int64) error,
	undo func(),
) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	heartbeat := new(atomic.Int64)
	ended := make(chan error, 1)
	go func() { ended <- op(ctx, heartbeat) }() // may outlive this call if the disk hangs

	// Count ticks rather than elapsed time, so that a suspended process is not mistaken for a hung
	// disk.
	const ticksPerTimeout = 8
	tick := time.NewTicker(stallTimeout / ticksPerTimeout)
	defer tick.Stop()

	for idleTicks, lastHeartbeat := 0, int64(0); ctx.Err() == nil; {
		select {
		case err := <-ended:
			return err
		case <-ctx.Done():
		case <-tick.C:
			if n := heartbeat.Load(); n != lastHeartbeat {
				idleTicks = 0
				lastHeartbeat = n
			} else if idleTicks++; idleTicks == ticksPerTimeout {
				cancel(fmt.Errorf("the disk has not responded for %v: %w", stallTimeout, paging.ErrIO))
			}
		}
	}

	// op has been cancelled. Wait a limited time for it to clean up, and then leave that to a
	// goroutine.
	cause := context.Cause(ctx)
	finish := func(err error) error {
		if err == nil {
			undo()
		}
		return errors.Join(cause, err)
	}

	select {
	case err := <-ended:
		return finish(err)
	case <-time.After(releaseTimeout):
		go func() { _ = finish(<-ended) }()
		return cause
	}
}
