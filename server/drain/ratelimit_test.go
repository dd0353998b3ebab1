package drain

import (
	"fmt"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"

	"github.com/kvtier/kvtier/internal/testutil"
)

// trafficMeter samples the bytes that nodes have received from peers.
type trafficMeter struct {
	nodes []*testNode
	base  []int64 // per node: bytes received before the first sample
	times []time.Time
	bytes [][]int64 // per sample and node
}

func newTrafficMeter(nodes []*testNode) *trafficMeter {
	meter := &trafficMeter{nodes: nodes}
	for _, m := range nodes {
		meter.base = append(meter.base, m.Tiers.Metrics().RemoteBytes)
	}
	meter.sample()
	return meter
}

// sample records how many bytes each node has received since the meter was created.
func (meter *trafficMeter) sample() {
	row := make([]int64, len(meter.nodes))
	for i, m := range meter.nodes {
		row[i] = m.Tiers.Metrics().RemoteBytes - meter.base[i]
	}
	meter.times = append(meter.times, time.Now())
	meter.bytes = append(meter.bytes, row)
}

// sampleUntil takes samples until ok returns true.
func (meter *trafficMeter) sampleUntil(tc *testCluster, what string, ok func() bool) {
	tc.T.Helper()
	tc.Eventually(10*time.Minute, what, func() bool { meter.sample(); return ok() })
	meter.sample()
}

// allNodes selects the total over all of a meter's nodes instead of one node's index.
const allNodes = -1

// peakRate returns the highest bytes per second over any window, for one node or for allNodes.
func (meter *trafficMeter) peakRate(node int, window time.Duration) (peak float64) {
	sum := func(row []int64) (n int64) {
		for i, b := range row {
			if node < 0 || i == node {
				n += b
			}
		}
		return n
	}

	for i, j := 0, 0; j < len(meter.times); j++ {
		for meter.times[j].Sub(meter.times[i+1]) >= window {
			i++
		}
		if took := meter.times[j].Sub(meter.times[i]); took >= window {
			peak = max(peak, float64(sum(meter.bytes[j])-sum(meter.bytes[i]))/took.Seconds())
		}
	}
	return peak
}

// rateTestWindow is long enough that the limiter's burst adds less than 5%.
const rateTestWindow = 15 * time.Second

// checkLimit checks that the peak rate is between 90% and 105% of limit.
func (meter *trafficMeter) checkLimit(t *testing.T, what string, node int, limit float64) {
	t.Helper()
	switch got := meter.peakRate(node, rateTestWindow); {
	case got > 1.05*limit:
		t.Errorf("%s: %.0f B/s, the limit is %.0f", what, got, limit)
	case got < 0.9*limit:
		t.Errorf("%s: peak of %.0f B/s never approached the limit of %.0f", what, got, limit)
	}
}

// Two concurrent drains share the total limit to within 5%.
// When one ends, the other gets the whole limit.
func TestTwoDrainsKeepOneLimit(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		sourceA := tc.Follower()
		sourceB := tc.Running(sourceA, tc.Leader())[0]
		otherNodes := tc.Running(sourceA, sourceB)
		for i := range 8 {
			sourceA.createSession(fmt.Sprint("a", i), 100+i, 120)
			sourceB.createSession(fmt.Sprint("b", i), 200+i, 80)
		}

		sourceA.put(3, 500)
		sourceB.put(4, 200)
		const limit = 200 << 10
		meter := newTrafficMeter(otherNodes)
		opts := &kvtierv1.PlanOptions{TotalBytesPerSecond: limit}
		first := otherNodes[0].startDrain(sourceA, opts)
		second := otherNodes[1].startDrain(sourceB, opts)
		hasEnded := func(id []byte) bool {
			p := otherNodes[0].runner.plan(id)
			return p.GetState() == planDone || p.GetState() == planFailed
		}

		meter.sampleUntil(tc, "both drains to end", func() bool { return hasEnded(first) && hasEnded(second) })
		meter.checkLimit(t, "two drains", allNodes, limit)
		for _, id := range [][]byte{first, second} {
			otherNodes[0].waitForPlanState(id, planDone)
		}
	})
}

// The per-node limit also applies to a target of two drains.
func TestTwoDrainsToOneNode(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		target := tc.Leader()
		otherNodes := tc.Running(target)
		sourceA, sourceB := otherNodes[0], otherNodes[1]
		for i := range 4 {
			sourceA.createSession(fmt.Sprint("a", i), 100+i, 60)
			sourceB.createSession(fmt.Sprint("b", i), 200+i, 60)
		}

		sourceA.put(3, 200)
		sourceB.put(4, 200)
		const limit = 100 << 10
		meter := newTrafficMeter([]*testNode{target})
		opts := &kvtierv1.PlanOptions{NodeBytesPerSecond: limit}
		first := target.startDrain(sourceA, opts)
		second := target.startDrain(sourceB, opts)
		meter.sampleUntil(tc, "both drains to end", func() bool {
			return target.runner.plan(first).GetState() == planDone && target.runner.plan(second).GetState() == planDone
		})
		meter.checkLimit(t, "two drains to one node", 0, limit)
	})
}

// The node's bandwidth limit covers manual migrations and a drain together.
func TestNodeBandwidthLimitIsShared(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		const limit = 100 << 10
		limited := tc.Follower()
		limited.Crash()
		tc.MigrationBandwidth = limit
		limited.Start()
		tc.Eventually(20*time.Second, "the node to rejoin",
			func() bool {
				return tc.Leader().StateOf(limited.ID) == nodeUp && limited.Cluster.Reachable(tc.Leader().ID)
			})
		otherNodes := tc.Running(limited)
		var names []string
		for i := range 8 {
			names = append(names, fmt.Sprint("s", i))
			limited.createSession(names[i], 100+i, 100)
		}

		limited.put(3, 300)
		meter := newTrafficMeter(otherNodes)
		to := otherNodes[0].ID
		for _, name := range names[:6] {
			if err := limited.sessionService.StartMigration(t.Context(), "t/"+name, to, 0, 10*time.Minute); err != nil {
				t.Fatal(err)
			}
		}

		meter.sampleUntil(tc, "five sessions to move", func() bool {
			n := 0
			for _, name := range names[:6] {
				if current, _ := otherNodes[0].runner.session("t/" + name); current.owner == to {
					n++
				}
			}
			return n >= 5
		})

		meter.checkLimit(t, "migrations", allNodes, limit)
		id := otherNodes[0].startDrain(limited, nil)
		meter.sampleUntil(
			tc,
			"the drain to finish",
			func() bool { return otherNodes[0].runner.plan(id).GetState() == planDone },
		)
		meter.checkLimit(t, "migrations and a drain", allNodes, limit)

		// A limited node sends a tenth of a second's bytes at a time. Other nodes do not split
		// batches.
		chunkBytes := tc.Nodes[0].Cluster.RateLimiter().ChunkBytes(1 << 30)
		if limited.Cluster.RateLimiter().ChunkBytes(1<<30) != limit/10 ||
			(tc.Nodes[0] != limited && chunkBytes != 1<<30) {
			t.Errorf("want small chunks only on the limited node; node 0 uses %d bytes", chunkBytes)
		}
	})
}
