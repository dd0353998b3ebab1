package placement

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"testing"
	"time"
)

// randomUsage returns an unbalanced cluster in which some sessions share prefixes.
func randomUsage(r *rand.Rand, nodes, sessions int) *Usage {
	u := &Usage{}
	for i := range nodes {
		n := NodeUsage{ID: NodeID{byte(i), byte(i >> 8)}, Status: Up, BytesPerSecond: int64(r.IntN(3)) * 1e9}
		n.Budget = TierBytes{int64(r.IntN(2)) << 20, (1 + int64(r.IntN(4))) << 22, int64(r.IntN(3)) << 24}
		if r.IntN(10) == 0 {
			n.Status = []NodeStatus{Draining, Down, Departed}[r.IntN(3)]
		}
		n.UnreplicatedHotBytes = r.Int64N(1 << 18)
		n.UnreplicatedColdBytes = r.Int64N(1 << 20)
		n.Used[RAM] = n.UnreplicatedHotBytes + n.UnreplicatedColdBytes
		u.Nodes = append(u.Nodes, n)
	}

	// Concentrate the sessions on a range of nodes.
	firstOwner := r.IntN(nodes)
	spread := 1 + r.IntN(nodes)
	for range r.IntN(6) {
		u.Shared = append(u.Shared, SharedRun{Bytes: 1 + r.Int64N(1<<17)})
	}

	for i := range sessions {
		owner := (firstOwner + r.IntN(spread)) % nodes
		s := SessionUsage{
			ID:    SessionID(fmt.Sprint("s", i)),
			Owner: u.Nodes[owner].ID,
			Epoch: Epoch(1 + r.IntN(5)),
			Bytes: TierBytes{
				r.Int64N(2) * r.Int64N(1<<12),
				r.Int64N(1 << (10 + r.IntN(8))),
				r.Int64N(2) * r.Int64N(1<<16),
			},
			Idle:              time.Duration(r.IntN(600)) * time.Second,
			Priority:          r.IntN(101),
			HitBytesPerSecond: r.Int64N(2) * r.Int64N(1e7),
		}

		if len(u.Shared) > 0 && r.IntN(2) == 0 {
			s.Shared = append(s.Shared, int32(r.IntN(len(u.Shared))))
		}

		n := &u.Nodes[owner]
		n.Used = n.Used.plus(s.Bytes)
		n.HitBytesPerSecond += s.HitBytesPerSecond
		for _, run := range s.Shared {
			model := clusterModel{u: u}
			if model.findRunCopy(run, n.ID) < 0 {
				b := TierBytes{RAM: u.Shared[run].Bytes}
				u.Shared[run].Copies = append(u.Shared[run].Copies, RunCopy{n.ID, b})
				n.Used = n.Used.plus(b)
			}
		}
		u.Sessions = append(u.Sessions, s)
	}

	// Raise each budget to cover the node's usage.
	for i := range u.Nodes {
		n := &u.Nodes[i]
		for t := range n.Budget {
			n.Budget[t] = max(n.Budget[t], n.Used[t]*int64(4+r.IntN(8))/4)
			if n.Used[t] < n.Budget[t] && r.IntN(2) == 0 { // fill the tier with evictable blocks
				n.Evictable[t] = n.Budget[t] - n.Used[t]
				n.Used[t] = n.Budget[t]
			}
		}
	}
	return u
}

// randomOptions returns random weights and slack.
func randomOptions(r *rand.Rand) (o Options) {
	switch r.IntN(3) {
	case 0:
		o.Weights = Weights{HotSessions: 1}
	case 1:
		o.Weights = Weights{Bytes: 1, HotSessions: 0.5, HitTraffic: 0.5}
	}
	o.Slack = []float64{0, 0.05, 0.3}[r.IntN(3)]
	return o
}

// nodeLoads returns the planner's load for each node that can receive sessions.
func nodeLoads(t *testing.T, u *Usage, o Options) map[NodeID]float64 {
	l, err := newLedger(u, o)
	if err != nil {
		t.Fatal(err)
	}

	l.recomputeShares()
	out := map[NodeID]float64{}
	for i := range l.nodes {
		if l.nodes[i].isTarget {
			out[l.nodes[i].usage.ID] = l.nodes[i].load
		}
	}
	return out
}

// On random clusters, a rebalance is valid and deterministic, does not worsen the highest load, and
// leaves nothing for a second plan to do.
func TestRandomRebalance(t *testing.T) {
	plans, moves := 0, 0
	for seed := range uint64(600) {
		r := rand.New(rand.NewPCG(seed, 1))
		usage := randomUsage(r, 1+r.IntN(12), r.IntN(200))
		options := randomOptions(r)
		plan, err := PlanRebalance(usage, options)
		if err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}

		checkPlan(t, usage, plan, options)
		if again, _ := PlanRebalance(cloneUsage(usage), options); !reflect.DeepEqual(plan, again) {
			t.Fatalf("seed %d: two plans of the same usage differ", seed)
		}

		highestLoad := func(usage *Usage) (x float64) {
			for _, load := range nodeLoads(t, usage, options) {
				x = max(x, load)
			}
			return x
		}

		after := applyPlan(usage, plan)
		before, highestAfter := highestLoad(usage), highestLoad(after)
		gotWorse := highestAfter > max(before+1e-9, options.withDefaults().Slack)
		if gotWorse && len(usage.Shared) == 0 {
			t.Errorf("seed %d: the highest load rose from %.2f to %.2f", seed, before, highestAfter)
		}
		if followUp, _ := PlanRebalance(after, options); !followUp.Empty() {
			t.Fatalf("seed %d: a plan of %d moves is followed by one of %d: %s",
				seed, len(plan.Migrations), len(followUp.Migrations), formatPlan(followUp))
		}

		if !plan.Empty() {
			plans++
			moves += len(plan.Migrations)
			checkNoMoveBack(t, r, seed, after, plan, options)
		}
		if t.Failed() {
			t.Fatalf("seed %d", seed)
		}
	}

	if plans < 100 || moves < 1000 {
		t.Errorf("only %d plans with %d moves: the usage is too even to test anything", plans, moves)
	}
}

// checkNoMoveBack checks that a small change in usage moves no session back. It exempts clusters
// with shared blocks, whose duplication changes the totals too much.
func checkNoMoveBack(t *testing.T, r *rand.Rand, seed uint64, u *Usage, p *Plan, o Options) {
	t.Helper()
	originalOwner := map[SessionID]NodeID{}
	for _, m := range p.Migrations {
		originalOwner[m.Session] = m.From
	}

	// Change each node's RAM usage and hit traffic by up to 0.5%.
	for i := range u.Nodes {
		n := &u.Nodes[i]
		n.Evictable[RAM] += n.Used.minus(n.Evictable)[RAM] * int64(r.IntN(2)) / 200
		n.HitBytesPerSecond += n.HitBytesPerSecond * int64(r.IntN(3)-1) / 200
	}

	again, err := PlanRebalance(u, o)
	if err != nil {
		t.Fatal(err)
	}

	for _, m := range again.Migrations {
		if a, moved := originalOwner[m.Session]; moved && a == m.To && len(u.Shared) == 0 {
			t.Errorf("seed %d: %s goes back to %d: %s", seed, m.Session, m.To[0], m.Reason)
		}
	}
}

// On random clusters, a drain of one or two nodes moves data only off those nodes, and reports
// exactly what it could not place.
func TestRandomDrain(t *testing.T) {
	placed, unplaced := 0, 0
	for seed := range uint64(600) {
		r := rand.New(rand.NewPCG(seed, 2))
		usage := randomUsage(r, 2+r.IntN(10), r.IntN(200))
		options := randomOptions(r)
		options.DropCold = r.IntN(2) == 0
		nodes := []NodeID{usage.Nodes[r.IntN(len(usage.Nodes))].ID}
		if other := usage.Nodes[r.IntN(len(usage.Nodes))].ID; other != nodes[0] {
			nodes = append(nodes, other)
		}

		plan, err := PlanDrain(usage, nodes, options)
		if err != nil {
			if !errors.Is(err, ErrNoTarget) {
				t.Fatalf("seed %d: %v", seed, err)
			}
			continue
		}

		checkPlan(t, usage, plan, options)
		drained := map[NodeID]bool{}
		for _, id := range nodes {
			drained[id] = true
		}

		for _, m := range plan.Migrations {
			if drained[m.To] || !drained[m.From] {
				t.Errorf("seed %d: got move %+v, want one from a drained node to another node", seed, m)
			}
		}

		after := applyPlan(usage, plan)
		checkDrained(t, usage, after, drained, plan)
		if followUp, _ := PlanDrain(after, nodes, options); !followUp.Empty() {
			t.Fatalf("seed %d: the follow-up plan is not empty: %s", seed, formatPlan(followUp))
		}

		placed += len(plan.Migrations)
		unplaced += len(plan.Unplaced)
		if t.Failed() {
			t.Fatalf("seed %d", seed)
		}
	}

	if placed < 1000 || unplaced < 100 {
		t.Errorf("%d placed and %d unplaced: too few to cover both cases", placed, unplaced)
	}
}

// checkDrained verifies that exactly the unplaced data remains on the drained nodes.
func checkDrained(t *testing.T, before, after *Usage, drained map[NodeID]bool, p *Plan) {
	t.Helper()
	unplacedSessions := map[SessionID]bool{}
	unplacedBytes := map[NodeID]int64{}
	for _, x := range p.Unplaced {
		if x.Session != "" {
			unplacedSessions[x.Session] = true
		} else {
			unplacedBytes[x.Node] += x.Bytes
		}
	}

	for i := range after.Sessions {
		if s := &after.Sessions[i]; drained[s.Owner] != unplacedSessions[s.ID] {
			t.Errorf("session %s is on node %d; reported as unplaced: %v", s.ID, s.Owner[0], unplacedSessions[s.ID])
		}
	}

	for i := range after.Nodes {
		if n := &after.Nodes[i]; drained[n.ID] &&
			n.UnreplicatedHotBytes+n.UnreplicatedColdBytes != unplacedBytes[n.ID] {
			t.Errorf("node %d has %d unreplicated bytes; the plan reports %d",
				n.ID[0], n.UnreplicatedHotBytes+n.UnreplicatedColdBytes, unplacedBytes[n.ID])
		}
	}
}

// largeClusterUsage returns a large cluster in which a tenth of the sessions share prefixes and a
// fifth of the nodes have triple load.
func largeClusterUsage(nodes, sessions int) *Usage {
	u := &Usage{Shared: make([]SharedRun, 100)}
	for i := range u.Shared {
		u.Shared[i].Bytes = 1 << 30
	}

	for i := range nodes {
		u.Nodes = append(u.Nodes, NodeUsage{
			ID:             NodeID{byte(i), byte(i >> 8)},
			Status:         Up,
			Budget:         TierBytes{0, 512 << 30, 8 << 40},
			BytesPerSecond: 5e9,
		})
	}

	r := rand.New(rand.NewPCG(1, 1))
	model := clusterModel{u: u}
	for i := range sessions {
		owner := r.IntN(nodes)
		if i%10 >= 6 {
			owner = r.IntN(nodes / 5)
		}

		n := &u.Nodes[owner]
		s := SessionUsage{
			ID:                SessionID(fmt.Sprintf("session-%07d", i)),
			Owner:             n.ID,
			Epoch:             1,
			Bytes:             TierBytes{0, r.Int64N(256 << 20), r.Int64N(1 << 30)},
			Idle:              time.Duration(r.IntN(7200)) * time.Second,
			Priority:          r.IntN(5) * 20,
			HitBytesPerSecond: r.Int64N(1 << 20),
		}

		if i%10 == 0 {
			run := int32(r.IntN(100))
			s.Shared = []int32{run}
			if model.findRunCopy(run, n.ID) < 0 {
				u.Shared[run].Copies = append(u.Shared[run].Copies, RunCopy{n.ID, TierBytes{RAM: 1 << 30}})
				n.Used[RAM] += 1 << 30
			}
		}

		n.Used = n.Used.plus(s.Bytes)
		n.HitBytesPerSecond += s.HitBytesPerSecond
		u.Sessions = append(u.Sessions, s)
	}
	return u
}

// planGoal is how long a plan for a thousand nodes and a million sessions may take.
const planGoal = 2 * time.Second

// BenchmarkPlan reports the planning time as a fraction of planGoal.
func BenchmarkPlan(b *testing.B) {
	reportGoalFraction := func(b *testing.B) {
		b.ReportMetric(float64(b.Elapsed())/float64(b.N)/float64(planGoal), "of-goal")
	}
	u := largeClusterUsage(1000, 1_000_000)
	o := Options{Weights: Weights{Bytes: 1, HotSessions: 0.5, HitTraffic: 0.5}}
	b.Run("rebalance", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			p, err := PlanRebalance(u, o)
			if err != nil || p.Empty() {
				b.Fatal(err)
			}
			b.ReportMetric(float64(len(p.Migrations)), "moves")
		}
		reportGoalFraction(b)
	})

	b.Run("drain", func(b *testing.B) {
		b.ReportAllocs()
		var nodes []NodeID
		for i := range 100 {
			nodes = append(nodes, u.Nodes[i].ID)
		}

		for b.Loop() {
			p, err := PlanDrain(u, nodes, o)
			if err != nil || p.Empty() {
				b.Fatal(err)
			}
			b.ReportMetric(float64(len(p.Migrations)), "moves")
		}
		reportGoalFraction(b)
	})
}

// BenchmarkPlanScaling reports how much longer planning takes for ten times as many sessions. Linear
// growth gives a ratio near 10, and quadratic growth one near 100.
func BenchmarkPlanScaling(b *testing.B) {
	const nodes = 200
	small, large := largeClusterUsage(nodes, 20_000), largeClusterUsage(nodes, 200_000)
	timePlan := func(usage *Usage) time.Duration {
		start := time.Now()
		if plan, err := PlanRebalance(usage, Options{}); err != nil || plan.Empty() {
			b.Fatalf("got an empty plan or an error: %v", err)
		}
		return time.Since(start)
	}

	var smallTime, largeTime time.Duration
	for b.Loop() {
		smallTime += timePlan(small)
		largeTime += timePlan(large)
	}
	b.ReportMetric(float64(largeTime)/float64(smallTime), "x-for-10x-sessions")
}
