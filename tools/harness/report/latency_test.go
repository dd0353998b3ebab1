package report

import (
	"math"
	"sync"
	"testing"
	"time"
)

func TestLatencyQuantiles(t *testing.T) {
	var latency Latency
	if q := latency.Quantiles(); q != (Quantiles{}) {
		t.Errorf("empty histogram: got %v, want zeros", q)
	}

	for i := 1; i <= 1000; i++ {
		latency.Add(time.Duration(i) * time.Microsecond)
	}

	q := latency.Quantiles()
	for _, c := range []struct{ got, want float64 }{{q.P50, 500}, {q.P95, 950}, {q.P99, 990}, {q.Max, 1000}} {
		if math.Abs(c.got-c.want)/c.want > .002 {
			t.Errorf("got %v, want %v in %v", c.got, c.want, q)
		}
	}
}

func TestLatencyBounds(t *testing.T) {
	var latency Latency
	latency.Add(-time.Second)
	latency.Add(time.Hour)
	if q := latency.Quantiles(); latency.hist.TotalCount() != 2 ||
		q.Max < float64(maxLatency.Microseconds())*.99 {
		t.Errorf("got %d samples with %v, want 2 with the maximum clamped to maxLatency",
			latency.hist.TotalCount(), q)
	}
	latency.Reset()
	if latency.hist != nil {
		t.Errorf("count %d after Reset, want 0", latency.hist.TotalCount())
	}
}

func TestLatencyConcurrentUse(t *testing.T) {
	var latency Latency
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for i := range 1000 {
				latency.Add(time.Duration(i))
				latency.Quantiles()
			}
		})
	}

	wg.Wait()
	if latency.hist.TotalCount() != 4000 {
		t.Errorf("count %d, want 4000", latency.hist.TotalCount())
	}
}
