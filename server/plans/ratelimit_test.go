package plans

import (
	"fmt"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// trafficMeter samples the bytes that nodes have received from peers.
type trafficMeter struct {
	nodes []*testNode
	base  []int64
	times []time.Time
	bytes [][]int64 // per sample and node
}

func newTrafficMeter(nodes []*testNode) *trafficMeter {
	f := &trafficMeter{nodes: nodes}
	for _, m := range nodes {
		f.base = append(f.base, m.Tiers.Metrics().RemoteBytes)
	}
	f.sample()
	return f
}

func (f *trafficMeter) sample() {
	row := make([]int64, len(f.nodes))
	for i, m := range f.nodes {
		row[i] = m.Tiers.Metrics().RemoteBytes - f.base[i]
	}
	f.times = append(f.times, time.Now())
	f.bytes = append(f.bytes, row)
}

// sampleUntil takes samples until ok returns true.
func (f *trafficMeter) sampleUntil(tc *testCluster, what string, ok func() bool) {
	tc.T.Helper()
	tc.Eventually(10*time.Minute, what, func() bool { f.sample(); return ok() })
	f.sample()
}

// peakRate returns the highest rate over any window, for one node or, with -1, all.
func (f *trafficMeter) peakRate(node int, window time.Duration) (peak float64) {
	sum := func(row []int64) (n int64) {
		for i, b := range row {
			if node < 0 || i == node {
				n += b
			}
		}
		return n
	}

	for i, j := 0, 0; j < len(f.times); j++ {
		for f.times[j].Sub(f.times[i+1]) >= window {
			i++
		}
		if took := f.times[j].Sub(f.times[i]); took >= window {
			peak = max(peak, float64(sum(f.bytes[j])-sum(f.bytes[i]))/took.Seconds())
		}
	}
	return peak
}

// rateTestWindow is long enough that the limiter's burst adds less than 5%.
const rateTestWindow = 15 * time.Second

func (f *trafficMeter) checkLimit(t *testing.T, what string, node int, limit float64) {
	t.Helper()
	switch got := f.peakRate(node, rateTestWindow); {
	case got > 1.05*limit:
		t.Errorf("%s: %.0f B/s, the limit is %.0f", what, got, limit)
	case got < 0.9*limit:
		t.Errorf("%s: peak of %.0f B/s never approached the limit of %.0f", what, got, limit)
	}
}

// Two concurrent drains share the total limit to within 5%, while migrating and while evacuating.
// When one ends, the other gets the whole limit.
func TestTwoDrainsKeepOneLimit(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		a := tc.Follower()
		b := tc.Running(a, tc.Leader())[0]
		rest := tc.Running(a, b)
		for i := range 8 {
			a.createSession(fmt.Sprint("a", i), 100+i, 120)
			b.createSession(fmt.Sprint("b", i), 200+i, 80)
		}

		a.put(3, 500)
		b.put(4, 200)
		const limit = 200 << 10
		f := newTrafficMeter(rest)
		o := &kvtierv1.PlanOptions{TotalBytesPerSecond: limit}
		first := rest[0].startDrain(a, o)
		second := rest[1].startDrain(b, o)
		ended := func(id []byte) bool {
			p := rest[0].runner.plan(id)
			return p.GetState() == done || p.GetState() == failed
		}

		f.sampleUntil(tc, "the sessions have moved", func() bool {
			return rest[0].runner.countSessions(a.ID, false).owned+rest[0].runner.countSessions(b.ID, false).owned == 0
		})

		f.checkLimit(t, "migrations of two drains", -1, limit)
		f.sampleUntil(tc, "both are drained", func() bool { return ended(first) && ended(second) })
		f.checkLimit(t, "two drains", -1, limit)
		for _, id := range [][]byte{first, second} {
			rest[0].waitForPlanState(id, done)
		}
	})
}

// The per-node limit also applies to a target of two drains.
func TestTwoDrainsToOneNode(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		target := tc.Leader()
		rest := tc.Running(target)
		a, b := rest[0], rest[1]
		for i := range 4 {
			a.createSession(fmt.Sprint("a", i), 100+i, 60)
			b.createSession(fmt.Sprint("b", i), 200+i, 60)
		}

		a.put(3, 200)
		b.put(4, 200)
		const limit = 100 << 10
		f := newTrafficMeter([]*testNode{target})
		o := &kvtierv1.PlanOptions{NodeBytesPerSecond: limit}
		first := target.startDrain(a, o)
		second := target.startDrain(b, o)
		f.sampleUntil(tc, "both are drained", func() bool {
			return target.runner.plan(first).GetState() == done && target.runner.plan(second).GetState() == done
		})
		f.checkLimit(t, "two drains to one node", 0, limit)
	})
}

// The node's bandwidth limit covers manual migrations and a drain together.
func TestNodeBandwidthLimitIsShared(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		const limit = 100 << 10
		x := tc.Follower()
		x.Crash()
		tc.MigrationBandwidth = limit
		x.Start()
		tc.Eventually(20*time.Second, "the node to rejoin",
			func() bool { return tc.Leader().StateOf(x.ID) == nodeUp && x.Cluster.Reachable(tc.Leader().ID) })
		rest := tc.Running(x)
		var names []string
		for i := range 8 {
			names = append(names, fmt.Sprint("s", i))
			x.createSession(names[i], 100+i, 100)
		}

		x.put(3, 300)
		f := newTrafficMeter(rest)
		to := rest[0].ID
		for _, name := range names[:6] {
			if err := x.svc.StartMigration(t.Context(), "t/"+name, to, 0, 10*time.Minute); err != nil {
				t.Fatal(err)
			}
		}

		f.sampleUntil(tc, "five sessions to move", func() bool {
			n := 0
			for _, name := range names[:6] {
				if current, _ := rest[0].runner.session("t/" + name); current.owner == to {
					n++
				}
			}
			return n >= 5
		})

		f.checkLimit(t, "migrations", -1, limit)
		id := rest[0].startDrain(x, nil)
		f.sampleUntil(tc, "the drain to finish", func() bool { return rest[0].runner.plan(id).GetState() == done })
		f.checkLimit(t, "migrations and a drain", -1, limit)
		rate := tc.Nodes[0].Cluster.RateLimiter().ChunkBytes(1 << 30)
		if x.Cluster.RateLimiter().ChunkBytes(1<<30) != limit/10 || (tc.Nodes[0] != x && rate != 1<<30) {
			t.Errorf("want small chunks only on the limited node; node 0 uses %d bytes", rate)
		}
	})
}
