// Package changefeed distributes notifications about stored and removed blocks to several
// subscribers. The tier hierarchy supports only one reader of its changes, so a Feed acts as that
// reader and passes each batch on.
package changefeed

import (
	"context"
	"sync"
	"time"

	"github.com/kvtier/kvtier/tier"
)

const (
	// batchDelay is the pause between reads. Without it, every stored page would cost a thread
	// wake-up. The first change after an idle period is not delayed.
	batchDelay = 16 * time.Millisecond

	// maxKeptChanges limits the buffer that is kept after a burst.
	maxKeptChanges = 1 << 16
)

// Handler receives the current state of changed blocks, which it must not retain or modify. If
// missed is true, changes were lost and only Hierarchy.ScanBlocks can find them.
type Handler func(changes []tier.BlockState, missed bool)

// Feed reads a hierarchy's changes while it has subscribers. It is safe for concurrent use.
type Feed struct {
	hier *tier.Hierarchy

	readerMu   sync.Mutex // serializes starting and stopping the reader; acquired before mu
	stopReader context.CancelFunc
	reader     sync.WaitGroup

	mu       sync.Mutex // held while handlers run
	handlers map[*Handler]struct{}
}

// New returns the feed of h, which must have been opened with TrackChanges.
func New(h *tier.Hierarchy) *Feed {
	return &Feed{hier: h, handlers: map[*Handler]struct{}{}}
}

// Subscribe calls handler for every later change, until unsubscribe returns. Both functions wait
// for running handlers, so their caller must not hold a lock that a handler needs.
//
//nolint:contextcheck,nolintlint // the reader runs until the last subscriber unsubscribes
func (f *Feed) Subscribe(handler Handler) (unsubscribe func()) {
	f.readerMu.Lock()
	defer f.readerMu.Unlock()
	f.mu.Lock()
	defer f.mu.Unlock()

	f.handlers[&handler] = struct{}{}
	if len(f.handlers) == 1 {
		ctx, cancel := context.WithCancel(context.Background())
		f.stopReader = cancel
		f.reader.Go(func() { f.readLoop(ctx) })
	}
	return func() { f.remove(&handler) }
}

// remove unsubscribes a handler, and stops the reader if it was the last one.
func (f *Feed) remove(handler *Handler) {
	f.readerMu.Lock()
	defer f.readerMu.Unlock()

	f.mu.Lock()
	delete(f.handlers, handler)
	wasLast := len(f.handlers) == 0
	f.mu.Unlock()

	if wasLast {
		f.stopReader()
		f.reader.Wait()
	}
}

// readLoop passes each batch of changes to all handlers, until ctx ends or the hierarchy closes.
func (f *Feed) readLoop(ctx context.Context) {
	var buffer []tier.BlockState
	for {
		changes, missed, err := f.hier.Changes(ctx, buffer[:0])
		if err != nil {
			return
		}

		// Reuse the buffer, unless a burst has made it too large to keep.
		if cap(changes) <= maxKeptChanges {
			buffer = changes
		}

		// Holding f.mu during the calls ensures that no handler runs after its unsubscribe has
		// returned.
		f.mu.Lock()
		for handler := range f.handlers {
			(*handler)(changes, missed)
		}
		f.mu.Unlock()

		select {
		case <-time.After(batchDelay):
		case <-ctx.Done():
			return
		}
	}
}
