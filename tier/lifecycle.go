package tier

import (
	"context"
	"sync"

	"github.com/kvtier/kvtier/paging"
)

// lifecycle tracks a Hierarchy's goroutines and the two phases of its shutdown. When Close begins,
// requestCtx is cancelled, which ends the calls that are waiting. Write-back continues until
// Close's deadline, at which ioCtx is cancelled.
type lifecycle struct {
	mu      *indexLock
	workers sync.WaitGroup // Close waits for these

	closed         bool            // Close has begun; guarded by mu
	requestCtx     context.Context // ends when Close begins
	cancelRequests context.CancelFunc
	ioCtx          context.Context // bounds disk I/O; ends at Close's deadline
	cancelIO       context.CancelFunc
}

// newLifecycle returns a lifecycle whose contexts inherit the values of ctx, but not its
// cancellation.
func newLifecycle(ctx context.Context, mu *indexLock) *lifecycle {
	l := &lifecycle{mu: mu}
	l.ioCtx, l.cancelIO = context.WithCancel(context.WithoutCancel(ctx))
	l.requestCtx, l.cancelRequests = context.WithCancel(l.ioCtx)
	return l
}

// cancelOnClose returns a context that also ends when Close begins.
func (l *lifecycle) cancelOnClose(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(l.requestCtx, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

// goAfterUnlock runs work as a worker once the caller releases the lock. Starting a goroutine may wake a
// thread, which takes longer than most holds of the lock.
func (l *lifecycle) goAfterUnlock(work func()) {
	l.workers.Add(1)
	l.mu.deferred = append(l.mu.deferred, func() {
		defer l.workers.Done()
		work()
	})
}

// afterIOLocked calls release, with the lock held, once the driver that returned err no longer uses
// its buffers. That is immediately, unless err is a paging.PendingIOError. If the I/O is still
// running at Close, release is never called.
func (l *lifecycle) afterIOLocked(err error, release func()) {
	if !ioStillPending(err) {
		release()
		return
	}
	if l.closed {
		return
	}

	// A hung driver accepts no new calls, which bounds the number of these goroutines.
	l.workers.Go(func() {
		select {
		case <-paging.PendingIO(err):
			l.mu.Lock()
			defer l.mu.Unlock()
			release()
		case <-l.requestCtx.Done():
		}
	})
}

// ioStillPending reports whether err stands for an abandoned I/O that is still running.
func ioStillPending(err error) bool {
	done := paging.PendingIO(err)
	if done == nil {
		return false
	}
	select {
	case <-done:
		return false
	default:
		return true
	}
}
