package report

import (
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

// maxLatency is the histogram's upper limit. Longer durations are clamped.
const maxLatency = 10 * time.Minute

// Latency is a histogram of durations. The zero value is ready to use. It is safe for concurrent
// use.
type Latency struct {
	mu   sync.Mutex
	hist *hdrhistogram.Histogram // nanoseconds, three significant digits
}

// Add records d.
func (l *Latency) Add(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.hist == nil {
		l.hist = hdrhistogram.New(1, int64(maxLatency), 3)
	}

	// RecordValue cannot fail for a clamped value.
	_ = l.hist.RecordValue(int64(min(max(d, 1), maxLatency)))
}

// Quantiles returns the quantiles in microseconds, or zeros if there are no samples.
func (l *Latency) Quantiles() Quantiles {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.hist == nil {
		return Quantiles{}
	}
	percentileMicros := func(q float64) float64 { return float64(l.hist.ValueAtQuantile(q)) / 1e3 }
	return Quantiles{
		P50: percentileMicros(50),
		P95: percentileMicros(95),
		P99: percentileMicros(99),
		Max: float64(l.hist.Max()) / 1e3,
	}
}

// Reset discards all samples.
func (l *Latency) Reset() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.hist = nil
}
