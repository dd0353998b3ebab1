package speed

import (
	"math"
	"time"
)

// averagingTime is the time of work over which a Rate is averaged.
const averagingTime = 250 * time.Millisecond

// Rate estimates the throughput of a source while it has work. The zero value is unknown.
type Rate struct {
	bytes, seconds float64 // both decay as more work is done
	lastEnd        time.Time
}

// Record adds a transfer, and returns the part of its time that no earlier one has covered. Overlapping
// transfers therefore add up to the throughput of the whole source.
func (r *Rate) Record(start, end time.Time, bytes float64) (busy time.Duration) {
	busy = max(time.Microsecond, min(end.Sub(start), end.Sub(r.lastEnd)))
	r.Add(busy, bytes)
	r.lastEnd = end
	return busy
}

// Add adds a transfer whatever else ran meanwhile, which gives the throughput of a single one.
func (r *Rate) Add(took time.Duration, bytes float64) {
	decay := math.Exp(-took.Seconds() / averagingTime.Seconds())
	r.bytes = r.bytes*decay + bytes
	r.seconds = r.seconds*decay + took.Seconds()
}

// BytesPerSecond returns the throughput, or 0 if it is unknown.
func (r *Rate) BytesPerSecond() float64 {
	if r.seconds == 0 {
		return 0
	}
	return r.bytes / r.seconds
}

// IsOutdatedBy reports whether a transfer was more than twice as fast as the estimate.
func (r *Rate) IsOutdatedBy(took time.Duration, bytes float64) bool {
	return bytes > 2*r.BytesPerSecond()*took.Seconds()
}

// Age returns the time since the latest transfer that was passed to Record.
func (r *Rate) Age(now time.Time) time.Duration { return now.Sub(r.lastEnd) }

// Recovery confirms that a source has become faster than its Rate. One fast transfer proves nothing: a
// throttled source allows a burst after each pause, and a slow one may have a cache.
type Recovery struct {
	// BytesToConfirm is positive after a transfer that was much faster than the estimate. The source has
	// recovered if this many more bytes are as fast.
	BytesToConfirm int64
}

// Disproves counts a transfer for or against an estimate, and reports whether that should be discarded.
func (c *Recovery) Disproves(estimate *Rate, took time.Duration, bytes int64) bool {
	switch rate := estimate.BytesPerSecond(); {
	case rate == 0 || !estimate.IsOutdatedBy(took, float64(bytes)):
		c.BytesToConfirm = 0
	case c.BytesToConfirm == 0:
		c.BytesToConfirm = max(2*bytes, int64(rate*averagingTime.Seconds()))
	default:
		c.BytesToConfirm = max(0, c.BytesToConfirm-bytes)
		return c.BytesToConfirm == 0
	}
	return false
}
