package cluster

import (
	"context"
	"slices"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/server/placement"
)

// What is sent to try a link out: as much as goes in tryTime, so that whatever else the
// connection carries waits no longer than that.
const (
	tryTime  = 50 * time.Millisecond
	tryFirst = 128 << 10
	tryCall  = 256 << 10 // bytes of one call
	tryMost  = 2 << 20   // bytes in all: half of what may wait on a connection
)

// Speed is how fast another node can get bytes of this one, in bytes a second: as it got
// pages of late, or as it gets some bytes now that it throws away, whichever is more, as
// small requests say little. 0: not known.
func (n *Node) Speed(ctx context.Context, to placement.NodeID) (speed float64) {
	bytes := tryFirst
	for range 2 {
		begun := time.Now()
		known, err := n.tryOut(ctx, to, bytes)
		if err != nil {
			break
		}
		speed = max(speed, known)
		if took := time.Since(begun).Seconds(); took > 0 {
			speed = max(speed, float64(bytes)/took)
		}
		bytes = int(min(max(speed*tryTime.Seconds(), tryFirst), tryMost))
	}
	return speed
}

// tryOut sends bytes to a node, which says how fast it got pages of this one of late.
func (n *Node) tryOut(ctx context.Context, to placement.NodeID, bytes int) (known float64, err error) {
	padding := make([]byte, min(bytes, tryCall))
	rates := make([]float64, (bytes+tryCall-1)/tryCall)
	var calls errgroup.Group
	for i := range rates {
		calls.Go(func() error {
			size := min(bytes-i*tryCall, tryCall)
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
