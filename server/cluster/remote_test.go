package cluster_test

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// demoteToDisk moves blocks from the node's RAM to its disk.
func (node *testNode) demoteToDisk(ns paging.NamespaceID, hashes []paging.BlockHash) {
	node.withTiers(func(h *tier.Hierarchy) error {
		_, err := h.Demote(ns, hashes, paging.TierRAM)
		return err
	})
}

// Repeated requests for a claimed but absent block make the holder withdraw the claim, which is the
// directory's record that it stores the block.
func TestStaleClaimIsWithdrawn(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		local := tc.Nodes[0]
		owner := tc.Nodes[1]
		hashes := chain(1, 0, 1)
		owner.put(tc.NamespaceID, chain(2, 0, 10), 0, onePart)
		tc.waitForClaims()
		time.Sleep(10 * time.Second) // let the last reconciliation finish

		// Claim a block that the owner does not store, and request it until the claim disappears.
		owner.Cluster.Claimer().Set(cluster.ClaimKey(tc.NamespaceID, hashes[0]), runs.Claim{Parts: onePart})
		tc.Eventually(time.Second, "the claim to appear", func() bool { return local.claimDiff(owner) != "" })
		for start := time.Now(); local.claimDiff(owner) != ""; time.Sleep(100 * time.Millisecond) {
			if time.Since(start) > 20*time.Second {
				t.Fatal("the stale claim was not withdrawn")
			}
			if got := local.fetchablePrefix(tc.NamespaceID, hashes); got != 0 {
				t.Fatalf("fetched %d nonexistent blocks", got)
			}
		}

		if n := owner.Tiers.Metrics().ServedAbsentPages; n == 0 || n > 10 {
			t.Errorf("the owner got %d requests for the absent page, want 1 to 10", n)
		}
	})
}

// A page corrupted at its source is never delivered, and the source drops it.
func TestCorruptSourcePage(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		local := tc.Nodes[0]
		owner := tc.Nodes[1]
		inRAM := chain(1, 0, 3)
		onDisk := chain(2, 0, 3)
		owner.put(tc.NamespaceID, inRAM, 0, onePart)
		owner.put(tc.NamespaceID, onDisk, 0, onePart)
		owner.demoteToDisk(tc.NamespaceID, onDisk)
		tc.waitForClaims()
		pinned, err := owner.Tiers.Fetch(context.Background(),
			tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: inRAM})
		if err != nil {
			t.Fatal(err)
		}

		// Corrupt the middle block of each chain: one in RAM and one on disk.
		pinned.Page(1, 0)[100] ^= 1
		pinned.Release()
		owner.FaultyDisk.SetLoad(func(_ context.Context, p storage.Page) error {
			if p.ID.Hash == onDisk[1] {
				return paging.ErrCorrupt
			}
			return nil
		})

		for _, hashes := range [][]paging.BlockHash{inRAM, onDisk} {
			got, _ := local.fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes}, time.Second)
			if got.usable != 1 || len(got.misses) == 0 || got.misses[0].Reason != paging.ReasonCorrupt {
				t.Errorf("got %d blocks and misses %v, want 1 block and a corrupt miss", got.usable, got.misses)
			}
			tc.Eventually(2*time.Second, "only the corrupt block to be dropped", func() bool {
				local.fetchablePrefix(tc.NamespaceID, hashes) // the first report may find no control connection
				held, _, err := owner.Tiers.StoredParts(tc.NamespaceID, hashes, paging.PartSet{})
				return err == nil && held[0] == onePart && held[1].IsEmpty() && held[2] == onePart
			})
		}
		tc.waitForClaims()
	})
}

// If only the RAM copy is corrupt, the source falls back to its disk copy.
func TestCorruptRAMCopyFallsBackToDisk(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		local := tc.Nodes[0]
		owner := tc.Nodes[1]
		hashes := chain(1, 0, 3)
		owner.put(tc.NamespaceID, hashes, 0, onePart)
		owner.demoteToDisk(tc.NamespaceID, hashes)
		tc.waitForClaims()

		// Load the pages back into RAM, and corrupt the RAM copy of the middle block.
		pinned, err := owner.Tiers.Fetch(context.Background(),
			tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes})
		if err != nil || pinned.UsableBlocks != 3 {
			t.Fatalf("Fetch: got %d blocks, %v; want 3", pinned.UsableBlocks, err)
		}

		pinned.Page(1, 0)[100] ^= 1
		pinned.Release()
		local.fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes}, time.Second)
		tc.Eventually(2*time.Second, "the source to serve its disk copy", func() bool {
			got, _ := local.fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes}, time.Second)
			return got.usable == 3
		})
	})
}

// One part of a block is corrupt on the local disk and the other is absent. Both are fetched from
// peers.
func TestCorruptLocalPartIsFetchedRemotely(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		local := tc.Nodes[0]
		hashes := chain(1, 0, 4)
		local.put(tc.twoRankNamespaceID, hashes, 0, rank0)
		local.demoteToDisk(tc.twoRankNamespaceID, hashes)
		tc.Nodes[1].put(tc.twoRankNamespaceID, hashes, 0, rank0)
		tc.Nodes[2].put(tc.twoRankNamespaceID, hashes, 0, rank1)
		tc.waitForClaims()
		local.FaultyDisk.SetLoad(func(context.Context, storage.Page) error { return paging.ErrCorrupt })
		got, _ := local.fetch(tier.FetchRequest{Namespace: tc.twoRankNamespaceID, Hashes: hashes}, time.Second)
		if got.usable != 4 || got.tiers[0] != paging.TierRemote {
			t.Errorf("got %d blocks from %v with misses %v, want 4 from peers", got.usable, got.tiers, got.misses)
		}
		tc.waitForClaims()
	})
}

// Locate and FetchRemote may run concurrently with Close, and every page still gets its callback.
func TestCallsWhileClosing(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		local := tc.Nodes[0]
		hashes := chain(1, 0, 64)
		tc.Nodes[1].put(tc.NamespaceID, hashes, 0, onePart)
		tc.waitForClaims()
		var calls sync.WaitGroup
		for range 4 {
			calls.Go(func() {
				for range 300 {
					local.Cluster.Locate(tc.NamespaceID, hashes, make([]paging.PartSet, len(hashes)))
				}
			})

			calls.Go(func() {
				callbacks := 0
				dst := make([]byte, pageBytes)
				for i := range 50 {
					local.Cluster.FetchRemote(context.Background(), tc.NamespaceID,
						[]tier.RemotePage{{Hash: hashes[i], Dst: dst}}, func(int, uint64, error) { callbacks++ })
				}

				if callbacks != 50 {
					t.Errorf("got %d completion callbacks, want 50", callbacks)
				}
			})
		}

		if err := local.Cluster.Close(); err != nil {
			t.Error(err)
		}
		if err := local.Cluster.Close(); err != nil {
			t.Errorf("second Close: %v", err)
		}
		calls.Wait()
	})
}

// When the source's disk hangs, the reader gets a timely miss, other pages are still served, and
// the source can shut down.
func TestDiskHangsUnderARemoteRead(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		local := tc.Nodes[0]
		owner := tc.Nodes[1]
		hungChain := chain(1, 0, 6)
		readableChain := chain(2, 0, 6)
		for _, hashes := range [][]paging.BlockHash{hungChain, readableChain} {
			owner.put(tc.NamespaceID, hashes, 0, onePart)
			owner.demoteToDisk(tc.NamespaceID, hashes)
		}

		tc.waitForClaims()

		// Disk reads of the first chain hang until the test ends.
		unblock := make(chan struct{})
		defer close(unblock)

		owner.FaultyDisk.SetLoad(func(ctx context.Context, p storage.Page) error {
			if !slices.Contains(hungChain, p.ID.Hash) {
				return nil
			}
			<-ctx.Done()
			return paging.WithPendingIO(paging.ErrExpired, unblock)
		})

		for range 3 {
			got, _ := local.fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hungChain}, 500*time.Millisecond)
			if got.usable != 0 || got.took > 600*time.Millisecond {
				t.Errorf("got %d blocks from a hung disk in %v, want none within 600ms", got.usable, got.took)
			}
		}

		tc.Eventually(10*time.Second, "the other chain to be readable",
			func() bool { return local.fetchablePrefix(tc.NamespaceID, readableChain) == 6 })
		start := time.Now()
		if err := owner.Cluster.Close(); err != nil {
			t.Error(err)
		}

		if took := time.Since(start); took > 3*time.Second {
			t.Errorf("Close took %v, want at most 3s", took)
		}
	})
}

// A node that has applied a purge must not get the pages back from one that has not.
func TestPeersInDifferentGenerationsShareNothing(t *testing.T) {
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		unpurgedNode, purgedNode := tc.Nodes[0], tc.Nodes[1]
		hashes := chain(1, 0, 4)
		unpurgedNode.Write(hashes, 0, clustertest.Page)
		time.Sleep(time.Second)

		purgedNode.Tiers.SetPurges(paging.PurgeList{{Generation: 1}})
		if got := purgedNode.Read(hashes); got != 0 {
			t.Errorf("fetched %d purged blocks from a peer", got)
		}
	})
}
