package cluster

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A bandwidth probe is sized to take about probeDuration, so that it barely delays other calls.
const (
	probeDuration  = 50 * time.Millisecond
	minProbeBytes  = 128 << 10
	probeCallBytes = 256 << 10
	maxProbeBytes  = 2 << 20
)

// EstimateBandwidth returns the bandwidth to a peer in bytes per second, or 0 if unknown. It
// returns the higher of a fresh probe and the page throughput that the peer has measured. That
// throughput alone would underestimate the link if recent requests were small.
func (n *Node) EstimateBandwidth(ctx context.Context, to ids.NodeID) (bytesPerSecond float64) {
	probeBytes := minProbeBytes

	// The result of the first probe determines the size of the second.
	for range 2 {
		start := time.Now()
		reported, err := n.probeBandwidth(ctx, to, probeBytes)
		if err != nil {
			break
		}
		bytesPerSecond = max(bytesPerSecond, reported)
		if took := time.Since(start).Seconds(); took > 0 {
			bytesPerSecond = max(bytesPerSecond, float64(probeBytes)/took)
		}
		probeBytes = int(min(max(bytesPerSecond*probeDuration.Seconds(), minProbeBytes), maxProbeBytes))
	}
	return bytesPerSecond
}

// probeBandwidth sends padding to a peer and returns the page throughput that the peer reports.
func (n *Node) probeBandwidth(ctx context.Context, to ids.NodeID, probeBytes int) (reported float64, err error) {
	padding := make([]byte, min(probeBytes, probeCallBytes))
	rates := make([]float64, (probeBytes+probeCallBytes-1)/probeCallBytes)
	var calls errgroup.Group
	for i := range rates {
		calls.Go(func() error {
			size := min(probeBytes-i*probeCallBytes, probeCallBytes)
			resp, err := n.Peer(to).ProbeBandwidth(ctx, &kvtierv1.ProbeBandwidthRequest{Padding: padding[:size]})
			if rate := resp.GetBytesPerSecond(); rate > 0 { // also rejects NaN
				rates[i] = rate
			}
			return err
		})
	}
	err = calls.Wait()
	return slices.Max(rates), err
}
