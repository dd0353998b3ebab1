package transport

import (
	"context"
	"slices"
	"sync"
	"time"
)

// budget limits how many bytes are in use at once. The transport has budgets for the bytes that it
// has requested from peers and for the bytes that it keeps pinned for them. It also uses one to
// count a connection's open requests, with one unit per request.
//
// A budget is a weighted semaphore that serves requests in arrival order, so small requests cannot
// starve a large one. Unlike x/sync/semaphore, it lets a caller join the queue without blocking
// (see enqueue). A connection's writer relies on that to keep sending while a new request waits.
//
// If its requests name their users, it is divided equally among the waiting tenants. A load passes its turn to the
// earliest load of the same tenant, as on a disk.
//
// It is safe for concurrent use.
type budget struct {
	limit int64

	mu      sync.Mutex
	used    int64            // bytes acquired and not yet released
	usedBy  map[string]int64 // the same by tenant, without zeros
	waiting []*waiter        // in the order of their turns
}

// budgetUser says who acquires bytes. The zero value is a tenant of its own.
type budgetUser struct {
	tenant  string
	urgency func() Urgency // as in FetchRequest
}

// due returns when the user's load is due, or the zero time if it has none.
func (u budgetUser) due() time.Time { return currentUrgency(u.urgency).Due }

// waiter is a queued request for bytes. Once it is served, the caller holds the bytes and must
// return them with release or cancelWaiter.
type waiter struct {
	user   budgetUser
	bytes  int64
	served chan struct{}   // closed once served
	notify chan<- struct{} // optional; signalled without blocking once served
}

func newBudget(limit int64) *budget { return &budget{limit: limit, usedBy: map[string]int64{}} }

// capToLimit returns how many bytes to acquire for an n-byte request: n, or the whole budget if n is
// larger. An oversized request therefore runs alone instead of waiting forever. The caller must
// release the same capped amount.
func (b *budget) capToLimit(n int64) int64 { return min(n, b.limit) }

// acquire blocks until n bytes are available or ctx ends. n must not exceed the limit.
func (b *budget) acquire(ctx context.Context, n int64) error {
	return b.acquireFor(ctx, budgetUser{}, n)
}

// acquireFor is like acquire. The caller must return the bytes with releaseFor.
func (b *budget) acquireFor(ctx context.Context, user budgetUser, n int64) error {
	w := b.enqueueFor(user, n, nil)
	if w.isServed() {
		return nil
	}
	select {
	case <-w.served:
		return nil
	case <-ctx.Done():
		b.cancelWaiter(w) // releases the bytes if they were served in the meantime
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
	b.chargeLocked(budgetUser{}, n)
	return true
}

// enqueue queues a request for n bytes and returns without blocking. n must not exceed the limit.
// If notify is not nil, it is signalled when the request is served.
func (b *budget) enqueue(n int64, notify chan<- struct{}) *waiter {
	return b.enqueueFor(budgetUser{}, n, notify)
}

func (b *budget) enqueueFor(user budgetUser, n int64, notify chan<- struct{}) *waiter {
	w := &waiter{user: user, bytes: n, served: make(chan struct{}), notify: notify}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.waiting = append(b.waiting, w)
	b.serveLocked()
	return w
}

// isServed reports whether the waiter has received its bytes.
func (w *waiter) isServed() bool {
	select {
	case <-w.served:
		return true
	default:
		return false
	}
}

// cancelWaiter removes a waiter from the queue, or releases its bytes if it was already served.
func (b *budget) cancelWaiter(w *waiter) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if w.isServed() {
		b.chargeLocked(w.user, -w.bytes)
	} else {
		b.waiting = slices.DeleteFunc(b.waiting, func(other *waiter) bool { return other == w })
	}
	b.serveLocked()
}

// release returns n bytes to the budget.
func (b *budget) release(n int64) { b.releaseFor(budgetUser{}, n) }

// releaseFor returns bytes that acquireFor has acquired.
func (b *budget) releaseFor(user budgetUser, n int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.chargeLocked(user, -n)
	b.serveLocked()
}

// chargeLocked records that a user holds n more bytes. n may be negative.
func (b *budget) chargeLocked(user budgetUser, n int64) {
	b.used += n
	b.usedBy[user.tenant] += n
	if b.usedBy[user.tenant] == 0 {
		delete(b.usedBy, user.tenant)
	}
}

// serveLocked serves queued requests in order, and stops at the first one that does not fit.
func (b *budget) serveLocked() {
	for len(b.waiting) > 0 && b.used < b.limit {
		turn, next := b.nextLocked()
		w := b.waiting[next]
		if b.used+w.bytes > b.limit {
			return
		}

		// A load that has passed its turn takes the other's place in the queue.
		b.waiting[next] = b.waiting[turn]
		b.waiting = slices.Delete(b.waiting, turn, turn+1)

		b.chargeLocked(w.user, w.bytes)
		close(w.served)
		if w.notify != nil {
			wake(w.notify)
		}
	}
}

// nextLocked returns the indexes of the waiter whose turn it is, and of the one that uses that turn.
func (b *budget) nextLocked() (turn, next int) {
	// Tenants get equal bytes in use rather than equal turns. Otherwise, requests that wait at their source would in
	// time hold the whole budget.
	tenant := b.waiting[0].user.tenant
	for i, w := range b.waiting {
		if w.user.tenant != tenant && b.usedBy[w.user.tenant] < b.usedBy[tenant] {
			turn, tenant = i, w.user.tenant
		}
	}

	next = turn
	earliest := b.waiting[turn].user.due()
	if earliest.IsZero() {
		return turn, next
	}
	for i, w := range b.waiting {
		if due := w.user.due(); w.user.tenant == tenant && !due.IsZero() && due.Before(earliest) {
			next, earliest = i, due
		}
	}
	return turn, next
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
