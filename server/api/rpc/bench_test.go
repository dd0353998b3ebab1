package rpc

import (
	"slices"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// BenchmarkStream compares a cache hit with an empty call on the same stream. Releases are not
// timed.
func BenchmarkStream(b *testing.B) {
	stream, _ := newTestNode(b).attach(b)
	hashes := packedHashes(testBlocks)
	var emptyTimes, fetchTimes []time.Duration
	b.ReportAllocs()
	for b.Loop() {
		// A renewal of no leases measures the bare round trip.
		start := time.Now()
		renew := &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Renew{Renew: &kvtierv1.RenewRequest{}}}
		send(b, stream, 1, renew)
		recv(b, stream)
		emptyTimes = append(emptyTimes, time.Since(start))

		m := fetchMessage(hashes, 0)
		start = time.Now()
		send(b, stream, 2, m)
		lease := recv(b, stream).GetFetch().GetLeaseId()
		fetchTimes = append(fetchTimes, time.Since(start))

		send(b, stream, 0, releaseMessage(&kvtierv1.ReleaseRequest{LeaseIds: []uint64{lease}}))
	}

	b.ReportMetric(float64(median(emptyTimes).Nanoseconds())/1e3, "empty-us")
	b.ReportMetric(float64(median(fetchTimes).Nanoseconds())/1e3, "fetch-us")
	b.ReportMetric(float64(median(fetchTimes))/float64(median(emptyTimes)), "ratio")
}

// median sorts d and returns its middle value.
func median(d []time.Duration) time.Duration {
	slices.Sort(d)
	return d[len(d)/2]
}
