package transport

import (
	"context"
	"slices"
	"sync"
)

// budget is a weighted FIFO semaphore, so large requests are not starved by small ones. Unlike
// x/sync/semaphore, it lets a caller join the queue without blocking. It is safe for concurrent
// use.
type budget struct {
	limit int64

	mu      sync.Mutex
	used    int64
	waiting []*ticket
}

// ticket is a place in a budget's queue.
type ticket struct {
	bytes   int64
	granted chan struct{}   // closed once granted
	notify  chan<- struct{} // optional; signalled without blocking once granted
}

func newBudget(limit int64) *budget { return &budget{limit: limit} }

// charge caps n at the limit, so that an oversized request can still run alone.
func (b *budget) charge(n int64) int64 { return min(n, b.limit) }

// acquire blocks until n bytes are available or ctx ends. n must not exceed the limit.
func (b *budget) acquire(ctx context.Context, n int64) error {
	if b.tryAcquire(n) {
		return nil
	}
	c := b.enqueue(n, nil)
	select {
	case <-c.granted:
		return nil
	case <-ctx.Done():
		b.withdraw(c) // also handles a concurrent grant
		return ctx.Err()
	}
}

// tryAcquire takes n bytes if they are available and the queue is empty.
func (b *budget) tryAcquire(n int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.waiting) > 0 || b.used+n > b.limit {
		return false
	}
	b.used += n
	return true
}

// enqueue requests n bytes without blocking. n must not exceed the limit.
func (b *budget) enqueue(n int64, notify chan<- struct{}) *ticket {
	c := &ticket{bytes: n, granted: make(chan struct{}), notify: notify}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.waiting = append(b.waiting, c)
	b.grantLocked()
	return c
}

func (c *ticket) isGranted() bool {
	select {
	case <-c.granted:
		return true
	default:
		return false
	}
}

// withdraw cancels a ticket, releasing its bytes if it was granted.
func (b *budget) withdraw(c *ticket) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if c.isGranted() {
		b.used -= c.bytes
	} else {
		b.waiting = slices.DeleteFunc(b.waiting, func(w *ticket) bool { return w == c })
	}
	b.grantLocked()
}

// release returns n bytes to the budget.
func (b *budget) release(n int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.used -= n
	b.grantLocked()
}

func (b *budget) grantLocked() {
	for len(b.waiting) > 0 && b.used+b.waiting[0].bytes <= b.limit {
		c := b.waiting[0]
		b.used += c.bytes
		close(c.granted)
		if c.notify != nil {
			wake(c.notify)
		}
		b.waiting[0] = nil
		b.waiting = b.waiting[1:]
	}
}

// inUse returns the number of bytes acquired.
func (b *budget) inUse() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.used
}

// wake signals a channel of capacity 1 without blocking.
func wake(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
