package placement

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// randomUsage returns an unbalanced cluster in which some sessions share prefixes.
func randomUsage(rng *rand.Rand, nodes, sessions int) *Usage {
	usage := &Usage{}

	// Each TierBytes lists HBM, RAM and NVMe. A random factor of 0 leaves a tier or a rate empty.
	for i := range nodes {
		node := NodeUsage{ID: ids.NodeID{byte(i), byte(i >> 8)}, Status: topology.Up}
		node.Budget = TierBytes{int64(rng.IntN(2)) << 20, (1 + int64(rng.IntN(4))) << 22, int64(rng.IntN(3)) << 24}
		if rng.IntN(10) == 0 {
			node.Status = []topology.NodeStatus{topology.Draining, topology.Down, topology.Departed}[rng.IntN(3)]
		}
		usage.Nodes = append(usage.Nodes, node)
	}

	// Concentrate the sessions on a range of nodes.
	firstOwner := rng.IntN(nodes)
	spread := 1 + rng.IntN(nodes)
	for range rng.IntN(6) {
		usage.Shared = append(usage.Shared, SharedRun{Bytes: 1 + rng.Int64N(1<<17)})
	}

	for i := range sessions {
		owner := (firstOwner + rng.IntN(spread)) % nodes
		session := SessionUsage{
			ID:    ids.SessionID(fmt.Sprint("s", i)),
			Owner: usage.Nodes[owner].ID,
			Epoch: ids.Epoch(1 + rng.IntN(5)),
			Bytes: TierBytes{
				rng.Int64N(2) * rng.Int64N(1<<12),
				rng.Int64N(1 << (10 + rng.IntN(8))),
				rng.Int64N(2) * rng.Int64N(1<<16),
			},
			Idle:              time.Duration(rng.IntN(600)) * time.Second,
			HitBytesPerSecond: rng.Int64N(2) * rng.Int64N(1e7),
		}

		if len(usage.Shared) > 0 && rng.IntN(2) == 0 {
			session.Shared = append(session.Shared, int32(rng.IntN(len(usage.Shared))))
		}

		node := &usage.Nodes[owner]
		node.SessionBytes += session.Bytes.Sum()
		node.HitBytesPerSecond += session.HitBytesPerSecond
		for _, run := range session.Shared {
			model := clusterModel{u: usage}
			if model.findRunCopy(run, node.ID) < 0 {
				runBytes := TierBytes{RAM: usage.Shared[run].Bytes}
				usage.Shared[run].Copies = append(usage.Shared[run].Copies, RunCopy{node.ID, runBytes})
				node.SessionBytes += runBytes.Sum()
			}
		}
		usage.Sessions = append(usage.Sessions, session)
	}
	return usage
}

// randomOptions returns random weights and slack.
func randomOptions(r *rand.Rand) (o Options) {
	switch r.IntN(4) {
	case 0:
		o.Weights = Weights{HotSessions: 1}
	case 1:
		o.Weights = Weights{Bytes: 1, HotSessions: 0.5, HitTraffic: 0.5}
	case 2:
		o.Weights = Weights{Bytes: 1}
	}
	o.Slack = []float64{0, 0.05, 0.3}[r.IntN(3)]
	return o
}

// nodeLoads returns the planner's load for each node that can receive sessions.
func nodeLoads(t *testing.T, u *Usage, o Options) map[ids.NodeID]float64 {
	if o.Weights == (Weights{}) {
		o.Weights.HotSessions = 1 // PlanRebalance's default
	}
	l, err := newLedger(u, o)
	if err != nil {
		t.Fatal(err)
	}

	l.recomputeShares()
	out := map[ids.NodeID]float64{}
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

		checkPlan(t, usage, plan, true /* copiesPages */)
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
		if followUp, _ := PlanRebalance(after, options); len(followUp.Migrations) > 0 {
			t.Fatalf("seed %d: a plan of %d moves is followed by one of %d: %s",
				seed, len(plan.Migrations), len(followUp.Migrations), formatPlan(followUp))
		}

		if len(plan.Migrations) > 0 {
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
	originalOwner := map[ids.SessionID]ids.NodeID{}
	for _, m := range p.Migrations {
		originalOwner[m.Session] = m.From
	}

	// Change each node's session bytes and hit traffic by up to 0.5%.
	for i := range u.Nodes {
		n := &u.Nodes[i]
		n.SessionBytes -= n.SessionBytes * int64(r.IntN(2)) / 200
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

// On random clusters, a drain moves every session of its node and no other, however full the targets are.
func TestRandomDrain(t *testing.T) {
	placed := 0
	for seed := range uint64(600) {
		r := rand.New(rand.NewPCG(seed, 2))
		usage := randomUsage(r, 2+r.IntN(10), r.IntN(200))
		for i := range usage.Nodes {
			usage.Nodes[i].Budget[RAM] = usage.Nodes[i].SessionBytes
		}
		node := usage.Nodes[r.IntN(len(usage.Nodes))].ID
		plan, err := PlanDrain(usage, node, randomOptions(r))
		if errors.Is(err, ErrNoTarget) {
			continue
		} else if err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}

		checkPlan(t, usage, plan, false /* copiesPages */)
		for i, s := range applyPlan(usage, plan).Sessions {
			if before := usage.Sessions[i].Owner; (before == node) != (s.Owner != before) {
				t.Fatalf("seed %d: draining node %d takes %s from %d to %d", seed, node[0], s.ID, before[0], s.Owner[0])
			}
		}
		placed += len(plan.Migrations)
	}
	if placed < 1000 {
		t.Errorf("only %d sessions were placed", placed)
	}
}

// largeClusterUsage returns a large cluster in which a tenth of the sessions share prefixes and a
// fifth of the nodes have triple load.
func largeClusterUsage(nodes, sessions int) *Usage {
	usage := &Usage{Shared: make([]SharedRun, 100)}
	for i := range usage.Shared {
		usage.Shared[i].Bytes = 1 << 30
	}

	for i := range nodes {
		usage.Nodes = append(usage.Nodes, NodeUsage{
			ID:     ids.NodeID{byte(i), byte(i >> 8)},
			Status: topology.Up,
			Budget: TierBytes{0, 512 << 30, 8 << 40},
		})
	}

	rng := rand.New(rand.NewPCG(1, 1))
	model := clusterModel{u: usage}
	for i := range sessions {
		owner := rng.IntN(nodes)
		if i%10 >= 6 { // 40% of the sessions go only to the first fifth of the nodes
			owner = rng.IntN(nodes / 5)
		}

		node := &usage.Nodes[owner]
		session := SessionUsage{
			ID:                ids.SessionID(fmt.Sprintf("session-%07d", i)),
			Owner:             node.ID,
			Epoch:             1,
			Bytes:             TierBytes{0, rng.Int64N(256 << 20), rng.Int64N(1 << 30)},
			Idle:              time.Duration(rng.IntN(7200)) * time.Second,
			HitBytesPerSecond: rng.Int64N(1 << 20),
		}

		if i%10 == 0 {
			run := int32(rng.IntN(len(usage.Shared)))
			session.Shared = []int32{run}
			if model.findRunCopy(run, node.ID) < 0 {
				usage.Shared[run].Copies = append(usage.Shared[run].Copies, RunCopy{node.ID, TierBytes{RAM: 1 << 30}})
				node.SessionBytes += 1 << 30
			}
		}

		node.SessionBytes += session.Bytes.Sum()
		node.HitBytesPerSecond += session.HitBytesPerSecond
		usage.Sessions = append(usage.Sessions, session)
	}
	return usage
}

// planGoal is how long a plan for a thousand nodes and a million sessions may take.
const planGoal = 2 * time.Second

// BenchmarkPlan reports the planning time as a fraction of planGoal.
func BenchmarkPlan(b *testing.B) {
	reportGoalFraction := func(b *testing.B) {
		b.ReportMetric(float64(b.Elapsed())/float64(b.N)/float64(planGoal), "of-goal")
	}
	usage := largeClusterUsage(1000 /* nodes */, 1_000_000 /* sessions */)
	opts := Options{Weights: Weights{Bytes: 1, HotSessions: 0.5, HitTraffic: 0.5}}
	b.Run("rebalance", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			plan, err := PlanRebalance(usage, opts)
			if err != nil || len(plan.Migrations) == 0 {
				b.Fatal(err)
			}
			b.ReportMetric(float64(len(plan.Migrations)), "moves")
		}
		reportGoalFraction(b)
	})

	b.Run("drain", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			plan, err := PlanDrain(usage, usage.Nodes[0].ID, opts)
			if err != nil || len(plan.Migrations) == 0 {
				b.Fatal(err)
			}
			b.ReportMetric(float64(len(plan.Migrations)), "moves")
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
		if plan, err := PlanRebalance(usage, Options{}); err != nil || len(plan.Migrations) == 0 {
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
