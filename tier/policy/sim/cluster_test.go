package sim

import (
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tier/policy"
)

// firstHolder is a Cluster.Source that always reads from the first node that has the block.
func firstHolder(holders []int, _ []int64) int { return holders[0] }

// Under every policy, a cluster of one node gives the same result as a single cache.
func TestClusterOfOneIsOneCache(t *testing.T) {
	tr := shortChat()
	for _, name := range policy.Names() {
		want, err := Replay(name, 500, tr)
		if err != nil {
			t.Fatal(err)
		}

		for _, source := range []func([]int, []int64) int{nil, firstHolder} {
			got, err := ReplayCluster(name, 500, tr,
				Cluster{Nodes: 1, Route: func(int) int { return 0 }, Source: source})
			if err != nil || got.Result != want || got.LocalHits != want.Hits || got.RemoteHits != 0 {
				t.Errorf("%s: got %+v, want %+v; error: %v", name, got, want, err)
			}
		}
	}
}

// With unlimited capacity, a directory makes the nodes act as one cache.
func TestClusterWithUnlimitedCapacity(t *testing.T) {
	tr := shortChat()
	want, err := Replay("lru", 1<<40, tr)
	if err != nil {
		t.Fatal(err)
	}

	c := Cluster{Nodes: 7, Route: func(i int) int { return i % 7 }, Source: firstHolder}
	got, err := ReplayCluster("lru", 1<<40, tr, c)
	if err != nil || got.Result != want || got.LocalHits+got.RemoteHits != want.Hits || got.RemoteHits == 0 ||
		got.Evicted != 0 {
		t.Errorf("with a directory: %+v, want %+v (%v)", got, want, err)
	}

	// Without a directory, the hits equal the sum of separate replays of each node's requests.
	c.Source = nil
	isolated, err := ReplayCluster("lru", 1<<40, tr, c)
	if err != nil {
		t.Fatal(err)
	}

	hits := int64(0)
	for node := range 7 {
		nodeTrace := Trace{BlockTokens: 512}
		for i := node; i < len(tr.Requests); i += 7 {
			nodeTrace.Requests = append(nodeTrace.Requests, tr.Requests[i])
		}
		r, err := Replay("lru", 1<<40, nodeTrace)
		if err != nil {
			t.Fatal(err)
		}
		hits += r.Hits
	}

	if isolated.Hits != hits || isolated.RemoteHits != 0 || hits >= want.Hits {
		t.Errorf("got %d hits without a directory, want %d, which must be less than the %d with one",
			isolated.Hits, hits, want.Hits)
	}
}

// Compares a replay on two nodes of two blocks each with a result worked out by hand.
func TestClusterByHand(t *testing.T) {
	tr := Trace{BlockTokens: 1, Requests: []Request{
		{InputTokens: 2, Blocks: []uint64{1, 2}}, // node 0 stores 1 and 2
		{InputTokens: 3, Blocks: []uint64{1, 2, 3}},
		{InputTokens: 1, Blocks: []uint64{4}}, // evicts 2 from node 0, where it ends the older chain
		{InputTokens: 2, Blocks: []uint64{1, 2}},
	}}

	nodeOf := []int{0, 1, 0, 0}
	got, err := ReplayCluster("lru", 2, tr,
		Cluster{Nodes: 2, Route: func(i int) int { return nodeOf[i] }, Source: firstHolder})
	if err != nil {
		t.Fatal(err)
	}

	// Request 1 borrows 1 and 2 from node 0. Request 3 has 1 locally and misses 2, because node 1 does not list its
	// borrowed copy. Node 0 evicts 2 and 4.
	if got.Hits != 3 || got.LocalHits != 1 || got.RemoteHits != 2 || got.Evicted != 2 || got.Blocks != 8 {
		t.Errorf("got %+v, want 1 local and 2 remote hits, 2 evictions and 8 blocks", got)
	}
}

func TestInvalidClusters(t *testing.T) {
	route := func(int) int { return 0 }
	for want, run := range map[string]func() error{
		"0 nodes": func() error {
			_, err := ReplayCluster("lru", 1, Trace{BlockTokens: 1}, Cluster{Route: route})
			return err
		},
		"1025 nodes": func() error {
			_, err := ReplayCluster("lru", 1, Trace{BlockTokens: 1}, Cluster{Nodes: 1025, Route: route})
			return err
		},
		"capacity 0": func() error {
			_, err := ReplayCluster("lru", 0, Trace{BlockTokens: 1}, Cluster{Nodes: 1, Route: route})
			return err
		},
		"want one of": func() error {
			_, err := ReplayCluster("x", 1, Trace{BlockTokens: 1}, Cluster{Nodes: 1, Route: route})
			return err
		},
		"of 0 tokens:": func() error { _, err := ReplayCluster("lru", 1, Trace{}, Cluster{Nodes: 1, Route: route}); return err },
	} {
		if err := run(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got error %v, want one containing %q", err, want)
		}
	}
}

// A pool uses idle nodes within its rate, and spills little under an even load.
func TestPoolApproachesOneCache(t *testing.T) {
	testutil.SkipIfShort(t)
	const nodes, capacity = 4, 4000
	tr := Chat().Generate(1, 512)
	tr.Requests = tr.Requests[:4000]
	one, err := Replay(policy.Default, nodes*capacity, tr)
	if err != nil {
		t.Fatal(err)
	}

	replay := func(engineNodes int, pool *Pool) (ratio float64, res ClusterResult) {
		route, _ := NewRoute(RouteRandom, engineNodes, 1, tr.Requests)
		res, err := ReplayCluster(policy.Default, capacity, tr,
			Cluster{Nodes: nodes, Route: route, Source: firstHolder, Pool: pool})
		if err != nil {
			t.Fatal(err)
		}
		ratio = float64(res.Hits) / float64(one.Hits)
		t.Logf("engines on %d nodes, %+v: %.3f, %d of %d spilled", engineNodes, pool, ratio, res.Spilled, res.Evicted)
		return ratio, res
	}

	if ratio, _ := replay(1, &Pool{SpillRate: 1e6}); ratio < 0.85 {
		t.Errorf("one busy node gets %.3f of one cache's hits, want at least 0.85", ratio)
	}
	if ratio, res := replay(1, &Pool{}); ratio > 0.8 || res.Spilled != 0 {
		t.Errorf("without spilling, one busy node gets %.3f of the hits and spills %d blocks", ratio, res.Spilled)
	}
	seconds := int64(tr.Requests[len(tr.Requests)-1].Timestamp / 1000)
	if _, res := replay(1, &Pool{SpillRate: 1}); res.Spilled == 0 || res.Spilled > seconds+1 {
		t.Errorf("spilled %d blocks in %d s at one block per second", res.Spilled, seconds)
	}

	if pooled, res := replay(nodes, &Pool{SpillRate: 1e6}); pooled < 0.98 || 20*res.Spilled >= res.Evicted {
		t.Errorf("even load: %.3f of the hits, with %d of %d blocks spilled", pooled, res.Spilled, res.Evicted)
	}
}

// toolLoops returns conversations of a recurrent model, six at a time. After every fifth request, the template drops
// the loop's reasoning, so the next prompt forks where the loop began.
func toolLoops() Trace {
	const live, turns, loopTurns, turnBlocks = 6, 20, 5, 3
	tr, next := Trace{BlockTokens: 16}, uint64(0)
	for range 8 {
		var chains [live][]uint64
		for turn := range turns {
			for i, chain := range chains {
				if turn > 0 && turn%loopTurns == 0 {
					chain = slices.Clone(chain[:(turn-loopTurns+1)*turnBlocks])
				}
				for len(chain) < (turn+1)*turnBlocks {
					next++
					chain = append(chain, next)
				}
				chains[i] = chain
				tr.Requests = append(tr.Requests, Request{
					Blocks:      chain,
					InputTokens: int64(len(chain)) * 16,
					Details:     &Details{Sizes: Sizes{Attention: 1, State: 3}},
				})
			}
		}
	}
	return tr
}

// A full node learns to keep the states to which tool loops return.
func TestToolLoopsHitOnAFullNode(t *testing.T) {
	replay := func(capacity int64) ClusterResult {
		res, err := ReplayCluster(
			policy.Default,
			capacity,
			toolLoops(),
			Cluster{Nodes: 1, Route: func(int) int { return 0 }},
		)
		if err != nil {
			t.Fatal(err)
		}
		return res
	}
	if full, ample := replay(1000), replay(1<<20); full.Evicted == 0 || full.Hits < ample.Hits*99/100 {
		t.Errorf(
			"got %d hits and %d evictions, want about the %d hits of ample space",
			full.Hits,
			full.Evicted,
			ample.Hits,
		)
	}
}
