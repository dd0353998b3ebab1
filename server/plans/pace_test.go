package plans

import (
	"fmt"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// flow is what nodes have received from others, by the time, as their tiers count it.
type flow struct {
	nodes []*machine
	base  []int64
	at    []time.Time
	bytes [][]int64 // of each node, at each time
}

func watchFlow(nodes []*machine) *flow {
	f := &flow{nodes: nodes}
	for _, m := range nodes {
		f.base = append(f.base, m.Tiers.Metrics().RemoteBytes)
	}
	f.look()
	return f
}

func (f *flow) look() {
	row := make([]int64, len(f.nodes))
	for i, m := range f.nodes {
		row[i] = m.Tiers.Metrics().RemoteBytes - f.base[i]
	}
	f.at, f.bytes = append(f.at, time.Now()), append(f.bytes, row)
}

// until looks often until something holds.
func (f *flow) until(w *world, what string, ok func() bool) {
	w.T.Helper()
	w.Eventually(10*time.Minute, what, func() bool { f.look(); return ok() })
	f.look()
}

// fastest is the highest rate over windows of so long, of one node or (-1) all.
func (f *flow) fastest(node int, window time.Duration) (most float64) {
	sum := func(row []int64) (n int64) {
		for i, b := range row {
			if node < 0 || i == node {
				n += b
			}
		}
		return n
	}
	for i, j := 0, 0; j < len(f.at); j++ {
		for f.at[j].Sub(f.at[i+1]) >= window {
			i++
		}
		if took := f.at[j].Sub(f.at[i]); took >= window {
			most = max(most, float64(sum(f.bytes[j])-sum(f.bytes[i]))/took.Seconds())
		}
	}
	return most
}

// paceWindow is over how long a rate is measured: what a node makes up for after a call
// that was answered late is under 5 % of it.
const paceWindow = 15 * time.Second

func (f *flow) keeps(t *testing.T, what string, node int, limit float64) {
	t.Helper()
	switch got := f.fastest(node, paceWindow); {
	case got > 1.05*limit:
		t.Errorf("%s: %.0f bytes a second, the limit is %.0f", what, got, limit)
	case got < 0.9*limit:
		t.Errorf("%s: at most %.0f bytes a second, so the limit of %.0f is not what held it back", what, got, limit)
	}
}

// Two nodes are drained at the same time, each with sessions and with blocks of no session:
// what both send together keeps the limit of all within 5 %, in the first half, in which
// sessions move, and afterwards; when one drain is over, the other has all of it.
func TestTwoDrainsKeepOneLimit(t *testing.T) {
	inWorld(t, 4, func(t *testing.T, w *world) {
		a := w.Follower()
		b := w.Running(a, w.Leader())[0]
		rest := w.Running(a, b)
		for i := range 8 {
			a.session(fmt.Sprint("a", i), 100+i, 120)
			b.session(fmt.Sprint("b", i), 200+i, 80)
		}
		a.put(3, 500)
		b.put(4, 200)
		const limit = 200 << 10
		f := watchFlow(rest)
		o := &kvtierv1.PlanOptions{TotalBytesPerSecond: limit}
		first, second := rest[0].drain(a, o), rest[1].drain(b, o)
		ended := func(id []byte) bool { p := rest[0].r.plan(id); return p.GetState() == done || p.GetState() == failed }
		f.until(w, "the sessions have moved", func() bool {
			return rest[0].r.countSessions(a.ID, false).owned+rest[0].r.countSessions(b.ID, false).owned == 0
		})
		f.keeps(t, "moves of sessions of two drains", -1, limit)
		f.until(w, "both are drained", func() bool { return ended(first) && ended(second) })
		f.keeps(t, "two drains", -1, limit)
		for _, id := range [][]byte{first, second} {
			rest[0].mustEnd(id, done)
		}
	})
}

// A node that two drains send to gets no more than one may: the limit of a node.
func TestTwoDrainsToOneNode(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		target := w.Leader()
		rest := w.Running(target)
		a, b := rest[0], rest[1]
		for i := range 4 {
			a.session(fmt.Sprint("a", i), 100+i, 60)
			b.session(fmt.Sprint("b", i), 200+i, 60)
		}
		a.put(3, 200)
		b.put(4, 200)
		const limit = 100 << 10
		f := watchFlow([]*machine{target})
		o := &kvtierv1.PlanOptions{NodeBytesPerSecond: limit}
		first, second := target.drain(a, o), target.drain(b, o)
		f.until(w, "both are drained", func() bool {
			return target.r.plan(first).GetState() == done && target.r.plan(second).GetState() == done
		})
		f.keeps(t, "two drains to one node", 0, limit)
	})
}

// The limit of a node holds for all that it sends together: sessions that are moved by
// hand, four at a time and without a limit of their own, while it is drained.
func TestMoveBandwidthIsForAll(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		const limit = 100 << 10
		x := w.Follower()
		x.Crash()
		w.MoveBandwidth = limit
		x.Start()
		w.Eventually(20*time.Second, "it is back", func() bool { return w.Leader().StateOf(x.ID) == nodeUp && x.Cluster.Reachable(w.Leader().ID) })
		rest := w.Running(x)
		var names []string
		for i := range 8 {
			names = append(names, fmt.Sprint("s", i))
			x.session(names[i], 100+i, 100)
		}
		x.put(3, 300)
		f := watchFlow(rest)
		to := rest[0].ID
		for _, name := range names[:6] {
			if err := x.m.BeginMove(t.Context(), "t/"+name, to, 0, 10*time.Minute); err != nil {
				t.Fatal(err)
			}
		}
		f.until(w, "five have moved", func() bool {
			n := 0
			for _, name := range names[:6] {
				if at, _ := rest[0].r.session("t/" + name); at.owner == to {
					n++
				}
			}
			return n >= 5
		})
		f.keeps(t, "moves of sessions", -1, limit)
		id := rest[0].drain(x, nil)
		f.until(w, "it is drained", func() bool { return rest[0].r.plan(id).GetState() == done })
		f.keeps(t, "moves of sessions and a drain", -1, limit)
		if rate := w.Nodes[0].Cluster.RateLimiter().ChunkBytes(1 << 30); x.Cluster.RateLimiter().ChunkBytes(1<<30) != limit/10 || w.Nodes[0] != x && rate != 1<<30 {
			t.Errorf("steps of %d bytes at a node without a limit", rate)
		}
	})
}
