package cluster_test

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"os"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// prompt is one request of a replay.
type prompt struct {
	conversation uint64
	hashes       []paging.BlockHash
	tokens       int // without the reply; set only in a traffic
}

// conversations returns the public conversation trace or, without it, generated traffic of that shape.
func conversations(t *testing.T) []sim.Request {
	t.Helper()
	if os.Getenv("KVTIER_TRACES") == "" {
		return sim.Chat().Generate(1, 512).Requests
	}
	return publicTrace(t, "conversation_trace.jsonl")
}

// publicTrace reads a file in KVTIER_TRACES, and skips the test if that is unset.
func publicTrace(t *testing.T, name string) []sim.Request {
	t.Helper()
	file, err := os.Open(testutil.PublicTrace(t, name))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	requests, err := sim.ReadTrace(file)
	if err != nil {
		t.Fatal(err)
	}
	return requests
}

// quarterOf returns the requests of every fourth conversation.
func quarterOf(requests []sim.Request) (prompts []prompt) {
	for _, r := range requests {
		if len(r.Blocks) == 0 {
			continue
		}

		// All prompts share their first block, so the second one names the conversation.
		conversation := rand.NewPCG(r.Blocks[min(1, len(r.Blocks)-1)], 0).Uint64()
		if conversation%4 != 0 {
			continue
		}

		prompts = append(prompts, prompt{conversation: conversation / 4, hashes: hashesOf(r)})
	}
	return prompts
}

func hashesOf(r sim.Request) []paging.BlockHash {
	hashes := make([]paging.BlockHash, len(r.Blocks))
	for i, block := range r.Blocks {
		binary.LittleEndian.PutUint64(hashes[i][:], block+1)
	}
	return hashes
}

// routing says which node prefills a prompt, and which one then decodes it.
type routing func(p prompt, dice *rand.Rand) (prefill, decode int)

func toFirstNode(prompt, *rand.Rand) (int, int) { return 0, 0 }

// replay serves prompts as engines do, and returns the number of blocks that hit.
func (tc *testCluster) replay(prompts []prompt, route routing) (hits int) {
	dice := rand.New(rand.NewPCG(1, 0))
	for _, p := range prompts {
		prefill, decode := route(p, dice)
		node := tc.Nodes[prefill]
		got := node.Read(p.hashes)
		hits += got
		node.Write(p.hashes[got:], got, clustertest.Page)
		time.Sleep(100 * time.Millisecond)

		if decode != prefill {
			req := tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: p.hashes, SkipHitStats: true}
			pinned, err := tc.Nodes[decode].Tiers.Fetch(context.Background(), req)
			if err != nil {
				tc.T.Fatal(err)
			}
			pinned.Release()
		}
	}
	return hits
}

// spilledAndEvicted sums the bytes that the nodes have spilled, and evicted from their disks.
func (tc *testCluster) spilledAndEvicted() (spilled, evicted int64) {
	for _, node := range tc.Nodes {
		spilled += node.spilledBytes()
		m := node.Tiers.Metrics()
		evicted += m.DiskEvictedBlocks * m.DiskBytes / max(m.DiskBlocks, 1)
	}
	return spilled, evicted
}

// Four nodes hit about as often as one cache of their total size, however requests are routed. Evenly
// loaded nodes spill next to nothing.
func TestClusterHitsLikeOneCache(t *testing.T) {
	if testutil.Short() {
		t.Skip("replays 3,000 requests per case")
	}

	const nodes = 4
	prompts := quarterOf(conversations(t))
	sized := func(shares int64) func(*testCluster) {
		return func(tc *testCluster) { tc.RAMMiB, tc.DiskMiB, tc.SpillBandwidth = 2*shares, 6*shares, 1<<30 }
	}

	var oneCacheHits int
	withCluster(
		t,
		1,
		sized(nodes),
		func(_ *testing.T, tc *testCluster) { oneCacheHits = tc.replay(prompts, toFirstNode) },
	)

	for _, test := range testutil.StudyCases([]struct {
		name     string
		route    routing
		minRatio float64
		isEven   bool
	}{
		{"random", func(_ prompt, dice *rand.Rand) (int, int) {
			node := dice.IntN(nodes)
			return node, node
		}, 0.90, true},
		{"one_node", toFirstNode, 0.85, false},
		{"prefill_decode", func(p prompt, _ *rand.Rand) (int, int) {
			return int(p.conversation % 2), 2 + int(p.conversation%2)
		}, 0.88, false},
		{"sticky", func(p prompt, _ *rand.Rand) (int, int) {
			return int(p.conversation % nodes), int(p.conversation % nodes)
		}, 0.96, true},
	}) {
		t.Run(test.name, func(t *testing.T) {
			withCluster(t, nodes, sized(1), func(t *testing.T, tc *testCluster) {
				// Nodes that fill up first spill to the others, so count spills only once all are full.
				warmUp := len(prompts) / 4
				hits := tc.replay(prompts[:warmUp], test.route)
				spilledBefore, evictedBefore := tc.spilledAndEvicted()
				hits += tc.replay(prompts[warmUp:], test.route)
				spilled, evicted := tc.spilledAndEvicted()
				spilled, evicted = spilled-spilledBefore, evicted-evictedBefore

				ratio := float64(hits) / float64(oneCacheHits)
				t.Logf("%d hits, %.3f of one cache; %.1f%% of the evicted bytes were spilled",
					hits, ratio, 100*float64(spilled)/float64(evicted))
				if ratio < test.minRatio {
					t.Errorf("got %.3f of one cache's hits, want at least %.2f", ratio, test.minRatio)
				}
				if test.isEven && 20*spilled >= evicted {
					t.Errorf("spilled %d of %d evicted bytes, want under 5%%", spilled, evicted)
				}
			})
		})
	}
}

// Agents' conversations that visit the nodes in turn are written to disk about once, and hit about as often as in
// one cache.
func TestRoundRobinAgentsLeaveFewDuplicates(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()

	const nodes = 3
	workload := sim.Agent()
	workload.ArrivalMS /= 4
	var prompts [][]paging.BlockHash
	for _, r := range workload.Generate(1, 2048).Requests[:1500] {
		if len(r.Blocks) > 0 {
			prompts = append(prompts, hashesOf(r))
		}
	}

	// replay returns the blocks that the engines have computed, and those that the disks have written.
	replay := func(nodes int, ramMiB, diskMiB int64) (computed, written int64) {
		sized := func(tc *testCluster) { tc.RAMMiB, tc.DiskMiB, tc.SpillBandwidth = ramMiB, diskMiB, 1<<30 }
		withCluster(t, nodes, sized, func(_ *testing.T, tc *testCluster) {
			for i, hashes := range prompts {
				node := tc.Nodes[i%nodes]
				got := node.Read(hashes)
				node.Write(hashes[got:], got, clustertest.Page)
				computed += int64(len(hashes) - got)
				time.Sleep(100 * time.Millisecond)
			}
			for _, node := range tc.Nodes {
				written += node.Tiers.Metrics().FlushedBlocks
			}
		})
		return computed, written
	}

	inOneCache, _ := replay(1, nodes, 3*nodes)
	computed, written := replay(nodes, 1, 3)
	prefill, writes := float64(computed)/float64(inOneCache), float64(written)/float64(computed)
	t.Logf("%.2f times one cache's prefill, %.2f disk writes per saved block", prefill, writes)

	// Eviction depends on random samples and on the order of goroutines, so the prefill is 1.20 with a standard
	// deviation of 0.03. If readers keep their copies, it is 1.4 or more, and the disks write three times as much.
	if prefill > 1.35 || writes > 1.5 {
		t.Errorf("want at most 1.35 times the prefill, and 1.5 disk writes")
	}
}
