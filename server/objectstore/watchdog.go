package objectstore

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

const (
	// hangTimeout is how long a request may show no progress before the store counts as hung.
	hangTimeout = 5 * time.Second

	// minPutRate, in bytes per second, extends hangTimeout for a Put, which shows no progress until it ends.
	minPutRate = 4 << 20

	hangCheckInterval = 100 * time.Millisecond
)

var errHung = fmt.Errorf("a request has been unanswered or throttled for over %v; check the store and the network",
	hangTimeout)

// watchdog is a Bucket that notices when a poll or an upload hangs, long before requestTimeout. It lets the
// request continue, so a store that is merely slow stays usable. It is safe for concurrent use.
type watchdog struct {
	bucket.Bucket

	mu      sync.Mutex
	running map[*watchedRequest]bool
}

// watchedRequest is guarded by watchdog.mu.
type watchedRequest struct{ due time.Time }

// expect starts or extends the watch of a request, which is to make progress within a duration.
func (w *watchdog) expect(r *watchedRequest, within time.Duration) *watchedRequest {
	w.mu.Lock()
	defer w.mu.Unlock()
	r.due, w.running[r] = time.Now().Add(within), true
	return r
}

func (w *watchdog) forget(r *watchedRequest) {
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.running, r)
}

// problem returns errHung while a request is overdue.
func (w *watchdog) problem() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for r := range w.running {
		if time.Now().After(r.due) {
			return errHung
		}
	}
	return nil
}

// guard returns a context that ends, with errHung as its cause, once a request is overdue.
func (w *watchdog) guard(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	go func() {
		for sleep(ctx, hangCheckInterval) {
			if err := w.problem(); err != nil {
				cancel(err)
			}
		}
	}()
	return ctx, func() { cancel(nil) }
}

// watchRead watches the read of a record, including its retries, if b is a watchdog. Reads of pages have
// Config.StallTimeout instead.
func watchRead(b bucket.Bucket) (end func()) {
	w, ok := b.(*watchdog)
	if !ok {
		return func() {}
	}
	r := w.expect(new(watchedRequest), hangTimeout)
	return func() { w.forget(r) }
}

func (w *watchdog) Put(ctx context.Context, name string, data []byte) error {
	defer w.forget(w.expect(new(watchedRequest), hangTimeout+time.Duration(len(data))*time.Second/minPutRate))
	return w.Bucket.Put(ctx, name, data)
}

func (w *watchdog) List(ctx context.Context, dir string, f func(bucket.Object) bool) error {
	r := w.expect(new(watchedRequest), hangTimeout)
	defer w.forget(r)
	return w.Bucket.List(ctx, dir, func(o bucket.Object) bool {
		w.expect(r, hangTimeout)
		return f(o)
	})
}
