package tier

import (
	"sync"
	"time"
)

// A WriteBudget counts the bytes of the last 24 hours in buckets of ten minutes. One extra bucket
// covers the partly elapsed current one, so that no period of 24 hours exceeds the budget.
const (
	budgetBucketSeconds  = 10 * 60
	budgetBucketsPerHour = 60 * 60 / budgetBucketSeconds
	budgetBuckets        = 24*budgetBucketsPerHour + 1
)

// WriteBudget limits the bytes written to one disk in any 24 hours, to protect its endurance.
//
// Valuable writes (durable commits, reused blocks and high-priority blocks) may use all of it.
// Other writes stop once 3/4 is spent, and are paced to about 1/16 per hour so that one burst
// cannot use up the whole day's budget.
//
// It is safe for concurrent use. A nil WriteBudget is unlimited.
type WriteBudget struct {
	mu          sync.Mutex
	bytesPerDay int64
	history     WriteHistory
	spent       int64 // sum of history.Bytes
}

// WriteHistory is the state of a WriteBudget that outlives a restart.
type WriteHistory struct {
	// Newest is the Unix time of Bytes[0], in units of ten minutes.
	Newest int64 `json:"newest"`
	// Bytes holds the bytes written in each ten minutes, newest first.
	Bytes [budgetBuckets]int64 `json:"bytes"`
}

// NewWriteBudget returns an unspent budget, or nil if bytesPerDay is 0.
func NewWriteBudget(bytesPerDay int64) *WriteBudget {
	if bytesPerDay <= 0 {
		return nil
	}
	return &WriteBudget{bytesPerDay: bytesPerDay}
}

// SetLimit changes the bytes per day, which must be positive. b must not be nil.
func (b *WriteBudget) SetLimit(bytesPerDay int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.bytesPerDay = bytesPerDay
}

// Allows reports whether a write fits the budget. It reserves nothing.
func (b *WriteBudget) Allows(now time.Time, bytes int64, valuable bool) bool {
	if b == nil {
		return true
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	b.advanceLocked(now)
	if valuable {
		return b.spent+bytes <= b.bytesPerDay
	}

	// The hourly pace ignores the write's own size, or a large block might never be written.
	lastHour := sumBuckets(b.history.Bytes[:budgetBucketsPerHour])
	return b.spent+bytes <= b.bytesPerDay/4*3 && lastHour < b.bytesPerDay/16
}

// Spend records a write. Negative bytes refund a recent write that did not take place.
func (b *WriteBudget) Spend(now time.Time, bytes int64) {
	if b == nil {
		return
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	b.advanceLocked(now)
	bytes = max(bytes, -b.history.Bytes[0])
	b.history.Bytes[0] += bytes
	b.spent += bytes
}

// Usage returns the bytes written in the last 24 hours and the limit. Both are 0 if b is unlimited.
func (b *WriteBudget) Usage(now time.Time) (spent, bytesPerDay int64) {
	if b == nil {
		return 0, 0
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	b.advanceLocked(now)
	return b.spent, b.bytesPerDay
}

// History returns the state to persist. b must not be nil.
func (b *WriteBudget) History() WriteHistory {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.history
}

// Restore replaces the state with an earlier History. b must not be nil.
func (b *WriteBudget) Restore(history WriteHistory) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.history = history
	b.spent = sumBuckets(history.Bytes[:])
}

// advanceLocked shifts the buckets so that the first one covers now.
func (b *WriteBudget) advanceLocked(now time.Time) {
	bucket := now.Unix() / budgetBucketSeconds
	elapsed := bucket - b.history.Newest
	switch {
	case elapsed > 0:
		buckets := b.history.Bytes[:]
		shift := min(elapsed, budgetBuckets)
		copy(buckets[shift:], buckets)
		clear(buckets[:shift])
		b.history.Newest = bucket
		b.spent = sumBuckets(buckets)

	case elapsed < -1:
		// The clock was set back. The writes keep their age, so that they still expire within a
		// day. (A difference of one bucket only means that the caller read the clock a moment ago.)
		b.history.Newest = bucket
	}
}

func sumBuckets(buckets []int64) (total int64) {
	for _, bytes := range buckets {
		total += bytes
	}
	return total
}
