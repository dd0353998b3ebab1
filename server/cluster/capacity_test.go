package cluster_test

import (
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// serveInChunks loads a prompt as an engine that copies does, saves the rest, and returns the length of that rest.
func (tc *testCluster) serveInChunks(node int, hashes []paging.BlockHash) (computed int) {
	first, parent := 0, paging.BlockHash{}
	for first < len(hashes) {
		req := tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes[first:], FirstBlock: first, Chunked: true}
		pinned, err := tc.Nodes[node].Tiers.Fetch(tc.T.Context(), req)
		if err != nil {
			tc.T.Fatal(err)
		}
		if pinned.Release(); pinned.UsableBlocks == 0 {
			break
		}
		first += pinned.UsableBlocks
		parent = hashes[first-1]
	}
	tc.Nodes[node].Save(
		tier.ReserveRequest{Hashes: hashes[first:], FirstBlock: first, Parent: parent},
		clustertest.Page,
	)
	return len(hashes) - first
}

// The simulator behind "kvtier capacity" predicts the prefill of three nodes within 10%, and their disk writes
// within 25%.
func TestSimulatorPredictsThreeNodes(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()

	const nodes, blocksPerMiB, interval = 3, 1 << 20 / clustertest.PageBytes, 100 * time.Millisecond
	agent := sim.Agent()
	agent.ArrivalMS /= 4
	traces := map[string]sim.Trace{"agent": agent.Generate(1, 2048), "chat": sim.Chat().Generate(1, 1024)}

	for _, test := range testutil.StudyCases([]struct {
		Trace, Route    string
		RAMMiB, DiskMiB int64
	}{
		{"agent", sim.RouteRoundRobin, 1, 3},
		{"agent", sim.RouteRoundRobin, 4, 32},
		{"agent", sim.RouteRoundRobin, 4, 0},
		{"agent", sim.RoutePrefix, 1, 4},
		{"chat", sim.RouteRandom, 1, 8},
	}) {
		t.Run(fmt.Sprint(test), func(t *testing.T) {
			trace := traces[test.Trace]
			trace.Requests, trace.FullBlocksOnly = trace.Requests[:1500], false
			route, _ := sim.NewRoute(test.Route, nodes, 1, trace.Requests)
			var nodeOf []int
			for i := range trace.Requests {
				trace.Requests[i].Timestamp = float64(int64(i) * interval.Milliseconds())
				nodeOf = append(nodeOf, route(i))
			}

			predicted, err := sim.ReplayCluster(policy.Default, test.RAMMiB*blocksPerMiB, trace, sim.Cluster{
				Nodes: nodes, DiskCapacity: test.DiskMiB * blocksPerMiB,
				Pool:   &sim.Pool{SpillRate: 1024 * blocksPerMiB},
				Route:  func(i int) int { return nodeOf[i] },
				Source: func(holders []int, _ []int64) int { return holders[0] },
			})
			if err != nil {
				t.Fatal(err)
			}

			var computed, written int64
			sized := func(tc *testCluster) {
				tc.RAMMiB, tc.DiskMiB, tc.SpillBandwidth = test.RAMMiB, test.DiskMiB, 1<<30
			}
			withCluster(t, nodes, sized, func(_ *testing.T, tc *testCluster) {
				for i, r := range trace.Requests {
					computed += int64(tc.serveInChunks(nodeOf[i], hashesOf(r)))
					time.Sleep(interval)
				}
				for _, node := range tc.Nodes {
					written += node.Tiers.Metrics().FlushedBlocks
				}
			})

			compare := func(what string, predicted, actual int64, tolerance float64) {
				t.Logf("%s: predicted %d blocks, and got %d", what, predicted, actual)
				if math.Abs(float64(predicted-actual)) > tolerance*float64(actual) {
					t.Errorf("%s: want a difference of at most %.0f%%", what, 100*tolerance)
				}
			}
			compare("prefill", predicted.Blocks-predicted.Hits, computed, 0.10)
			compare("disk writes", predicted.DiskWrites, written, 0.25)
		})
	}
}
