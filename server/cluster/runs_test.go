package cluster_test

import (
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// claimCount returns the number of claims in the node's replica.
func (node *testNode) claimCount() (claims int64) {
	node.Cluster.Directory().Read(func(s *dirstate.State) { claims = s.Claims() })
	return claims
}

// Each row stores blocks on two nodes. A third must be promised exactly those that it can then fetch.
func TestPeersFindBlocksInRuns(t *testing.T) {
	t.Parallel()
	long := chain(1, 0, 100)
	branch := slices.Concat(long[:40], chain(2, 40, 10))
	write := func(n *testNode, hashes []paging.BlockHash, from, to int) {
		n.Write(hashes[from:to], from, clustertest.Page)
	}
	writeLong := func(a, _ *testNode) { write(a, long, 0, 100) }

	for _, row := range []struct {
		name   string
		store  func(a, b *testNode)
		claims int64
		chain  []paging.BlockHash
		first  int
		want   int
	}{
		{name: "whole chain", store: writeLong, claims: 4, chain: long, want: 100},
		{name: "short prompt", store: writeLong, claims: 4, chain: long[:3], want: 3},
		{name: "branch that no node has", store: writeLong, claims: 4, chain: branch, want: 40},
		{name: "start inside a run", store: writeLong, claims: 4, chain: long[:70], first: 35, want: 35},
		{name: "start inside the last run", store: writeLong, claims: 4, chain: long, first: 97, want: 3},
		{name: "inside one run", store: writeLong, claims: 4, chain: branch, first: 35, want: 5},
		{name: "stored branch", claims: 6, chain: branch, want: 50, store: func(a, _ *testNode) {
			write(a, long, 0, 100)
			write(a, branch, 0, 50)
		}},
		{name: "head on another node", claims: 5, chain: long, want: 100, store: func(a, b *testNode) {
			write(a, long, 0, 10)
			write(b, long, 10, 100)
		}},
		{name: "without parents", claims: 20, chain: long[:20], want: 20, store: func(a, _ *testNode) {
			for i := range 20 {
				write(a, long, i, i+1)
			}
		}},
		{name: "linked by a read", claims: 1, chain: long[:20], want: 20, store: func(a, _ *testNode) {
			for i := range 20 {
				write(a, long, i, i+1)
			}
			time.Sleep(time.Second)
			a.ReadLocal(long[:20])
		}},
	} {
		t.Run(row.name, func(t *testing.T) {
			withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
				reader := tc.Nodes[2]
				row.store(tc.Nodes[0], tc.Nodes[1])
				tc.waitForClaims()
				tc.Eventually(time.Second, "the runs to form", func() bool { return reader.claimCount() == row.claims })

				req := tier.FetchRequest{
					Namespace:  tc.NamespaceID,
					Hashes:     row.chain[row.first:],
					FirstBlock: row.first,
				}
				if got, err := reader.Tiers.Lookup(req); err != nil || got.UsableBlocks != row.want {
					t.Fatalf("the lookup found %d blocks, %v; want %d", got.UsableBlocks, err, row.want)
				}

				// What a lookup has promised can be fetched in any grouping.
				for i, hash := range slices.Backward(req.Hashes[:row.want]) {
					if reader.Read([]paging.BlockHash{hash}) != 1 {
						t.Fatalf("block %d cannot be fetched alone", row.first+i)
					}
				}
			})
		})
	}
}

// A peer's blocks are found by their hashes alone, whatever else a request names or has named before.
func TestPeersFindAnySubsetOfBlocks(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		holder, reader := tc.Nodes[0], tc.Nodes[1]
		operations := map[string]func(tier.FetchRequest) int{
			"lookup": func(req tier.FetchRequest) int {
				got, err := reader.Tiers.Lookup(req)
				if err != nil || slices.Contains(got.Tiers, paging.TierNone) {
					return 0
				}
				return len(got.Tiers)
			},
			"fetch": func(req tier.FetchRequest) int { return reader.Read(req.Hashes) },
			"holders": func(req tier.FetchRequest) (found int) {
				reader.Cluster.Holders(req.Namespace, req.Hashes, func(_ int, h []dirstate.Holder) { found += len(h) })
				return found
			},
		}

		// Blocks 0 to 69 are a chain, and blocks 70 to 79 branch off after block 39.
		seed := 0
		for shape, blocks := range map[string][]int{
			"short prompt":    {0, 1, 2},
			"inside one run":  {5, 6, 7, 8},
			"short tail":      {66, 67, 68},
			"reversed":        {36, 35, 34, 33, 32, 31, 30},
			"sparse":          {3, 17, 45, 67},
			"single block":    {50},
			"inside a branch": {73, 74},
			"both branches":   {75, 44, 38, 72},
		} {
			for name, operation := range operations {
				seed += 2
				trunk, branch := chain(seed, 0, 70), chain(seed+1, 40, 10)
				holder.Write(trunk, 0, clustertest.Page)
				holder.Write(slices.Concat(trunk[:40], branch), 0, clustertest.Page)
				tc.waitForClaims()

				req, all := tier.FetchRequest{
					Namespace: tc.NamespaceID,
					Mode:      tier.ModeSet,
				}, slices.Concat(
					trunk,
					branch,
				)
				for _, i := range blocks {
					req.Hashes = append(req.Hashes, all[i])
				}
				if got := operation(req); got != len(blocks) {
					t.Errorf("%s, %s: found %d of %d blocks", shape, name, got, len(blocks))
				}
			}
		}
	})
}

// A part with one page for several blocks does not cut a chain into more runs.
func TestSparsePartsShareRuns(t *testing.T) {
	t.Parallel()
	ns := tiertest.Namespace(3)
	ns.Layout.Parts = []paging.Part{
		{Name: "full", PageBytes: pageBytes, BlocksPerPage: 1},
		{Name: "sparse", PageBytes: pageBytes, BlocksPerPage: 4},
	}
	addNamespace := func(tc *testCluster) {
		ns.Tenant = tc.Namespace.Tenant
		tc.ExtraNamespaces = append(tc.ExtraNamespaces, ns)
	}

	withCluster(t, 2, addNamespace, func(t *testing.T, tc *testCluster) {
		hashes := chain(1, 0, 64)
		tc.Nodes[0].put(ns.ID(), hashes, 0, paging.PartsOf(0, 1))
		tc.waitForClaims()
		if got := tc.Nodes[1].claimCount(); got != 2 {
			t.Errorf("got %d claims, want 2", got)
		}
		if got := tc.Nodes[1].fetchablePrefix(ns.ID(), hashes[:43]); got != 40 {
			t.Errorf("fetched %d blocks, want the 40 that end with a sparse page", got)
		}
	})
}

// Real nodes that are full of agent traffic get the default budget, scaled down from 64 servers with
// 30 TB of Llama-70B blocks each.
func TestDefaultBudgetListsFullNodes(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	const (
		nodes          = 2
		diskMiB        = 64
		blocksPerNode  = diskMiB << 20 / pageBytes
		referenceTotal = 64 * 30_000_000_000_000 / (8 * 640 << 10)
	)
	configure := func(tc *testCluster) {
		tc.RAMMiB, tc.DiskMiB = 8, diskMiB
		tc.MaxClaims = config.DefaultMaxClaims * nodes * blocksPerNode / referenceTotal
	}

	withCluster(t, nodes, configure, func(t *testing.T, tc *testCluster) {
		workload := sim.Agent()
		workload.Conversations = 16

		// Send each conversation to one node, which stores the blocks that no earlier turn had.
		var written [nodes]map[uint64]bool
		for _, r := range workload.Generate(1, 16).Requests {
			conversation := r.Blocks[min(len(r.Blocks)-1, int(workload.SharedPromptTokens)/16)]
			node := conversation % nodes
			if written[node] == nil {
				written[node] = map[uint64]bool{}
			}

			if len(written[node]) > 2*blocksPerNode {
				continue
			}

			first := len(r.Blocks)
			for ; first > 0 && !written[node][r.Blocks[first-1]]; first-- {
				written[node][r.Blocks[first-1]] = true
			}
			for ; first < len(r.Blocks); first += 128 {
				from := max(first-1, 0) // the parent links the new blocks
				var hashes []paging.BlockHash
				for _, id := range r.Blocks[from:min(first+128, len(r.Blocks))] {
					hashes = append(hashes, chain(1, int(id), 1)...)
				}
				tc.Nodes[node].Write(hashes, from, clustertest.Page)
				time.Sleep(20 * time.Millisecond)
			}
		}

		for i, holder := range tc.Nodes {
			var stored, listed int
			tc.Eventually(repairPeriod, "90% of the node's blocks to be listed", func() bool {
				stored, listed = holder.countListed()
				return listed >= stored*9/10
			})
			if stored < blocksPerNode*3/4 || len(written[i]) <= stored {
				t.Errorf("node %d stores %d of %d written blocks, want it to be full", i, stored, len(written[i]))
			}
		}
	})
}
