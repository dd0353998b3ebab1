package tier

import "slices"

// fifo is a first-in first-out queue; its storage is reused.
type fifo[T any] struct {
	items []T
	head  int
}

func (q *fifo[T]) len() int { return len(q.items) - q.head }

func (q *fifo[T]) push(v T) {
	// Compact once more than half of the slice has been consumed.
	if q.head > len(q.items)/2 {
		n := copy(q.items, q.items[q.head:])
		clear(q.items[n:])
		q.items = q.items[:n]
		q.head = 0
	}
	q.items = append(q.items, v)
}

// pop removes and returns the oldest item. The queue must not be empty.
func (q *fifo[T]) pop() T {
	var zero T
	v := q.items[q.head]
	q.items[q.head] = zero
	q.head++
	if q.head == len(q.items) {
		q.items = q.items[:0]
		q.head = 0
	}
	return v
}

// dirtyQueue holds blocks waiting for write-back. Entries of removed blocks are deleted lazily, and
// live counts the rest. The length stays below about 2 × live + sweepAt.
type dirtyQueue struct {
	fifo[dirtyEntry]
	live int
}

// sweepAt is the number of stale entries that is always tolerated.
const sweepAt = 1024

type dirtyEntry struct {
	id    blockID
	epoch uint32
	since uint32 // seconds since Open, which is immune to clock changes
}

// oldest returns when the oldest entry was queued.
func (q *dirtyQueue) oldest() (since uint32, ok bool) {
	if q.len() == 0 {
		return 0, false
	}
	return q.items[q.head].since, true
}

// sweep removes stale entries if there are too many.
func (q *dirtyQueue) sweep(stale func(dirtyEntry) bool) {
	if q.len() > 2*q.live+sweepAt {
		q.items = slices.DeleteFunc(q.items[q.head:], stale)
		q.head = 0
	}
}

// waiter is a countdown latch. Guarded by Hierarchy.mu.
type waiter struct {
	pending int
	ch      chan struct{}
}

func newWaiter() *waiter { return &waiter{ch: make(chan struct{})} }

// done decrements the count and closes ch at zero.
func (w *waiter) done() {
	w.pending--
	if w.pending == 0 {
		close(w.ch)
	}
}
