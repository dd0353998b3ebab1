//go:build e2e

package server_test

import (
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/server/servertest"
)

// BenchmarkFetch64 compares a 64-block hit on a node in another process with a no-op call. Each
// fetch uses a different prefix, and releases are not timed.
func BenchmarkFetch64(b *testing.B) {
	cfg := servertest.Config(b)
	startChild(b, "node", cfg.Socket)
	c, err := client.Open(b.Context(),
		client.Config{Socket: cfg.Socket, StallTimeout: 5 * time.Second})
	if err != nil {
		b.Fatal(err)
	}
	defer c.Close()

	ns, err := c.RegisterNamespace(b.Context(), testNamespace(4096, onePart))
	if err != nil {
		b.Fatal(err)
	}

	hashes := blockHashes(0, 10240)
	for offset := 0; offset < len(hashes); offset += 64 {
		for _, o := range write(b, c, ns, hashes[offset:offset+64]) {
			if o != client.OutcomeCommitted {
				b.Fatalf("write: got outcome %v, want committed", o)
			}
		}
	}

	var emptyTimes, fetchTimes []time.Duration
	offset := 0
	b.ReportAllocs()
	for b.Loop() {
		start := time.Now()
		if err := c.Renew(b.Context(), 0); err != nil { // renews no leases
			b.Fatal(err)
		}

		emptyTimes = append(emptyTimes, time.Since(start))
		req := client.FetchRequest{Namespace: ns, Hashes: hashes[offset : offset+64]}
		start = time.Now()
		l, err := c.Fetch(b.Context(), req)
		fetchTimes = append(fetchTimes, time.Since(start))
		if err != nil || l.UsableBlocks != 64 {
			b.Fatal(err)
		}
		l.ReleaseAsync()
		offset = (offset + 64) % len(hashes)
	}

	median := func(d []time.Duration) time.Duration { slices.Sort(d); return d[len(d)/2] }
	medianEmpty, medianFetch := median(emptyTimes), median(fetchTimes)
	b.ReportMetric(float64(medianEmpty.Nanoseconds())/1e3, "empty-us")
	b.ReportMetric(float64(medianFetch.Nanoseconds())/1e3, "fetch-us")
	b.ReportMetric(float64(medianFetch)/float64(medianEmpty), "ratio")
}
