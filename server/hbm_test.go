package server_test

import (
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// hbmOnlyBlocks is the number of blocks that are kept only in HBM.
const hbmOnlyBlocks = 16

// startWithHBMOnlyBlocks starts two nodes and returns the hashes of blocks that exist only in the
// first node's HBM.
func startWithHBMOnlyBlocks(
	t *testing.T,
) (nodes [2]testNode, clients [2]*client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	cfg := clusterConfig(t, "")
	cfg.Name = "first"
	cfg.HBMBytes = 16 << 20
	cfg.NVMeBytes = 32 << 20
	nodes[0] = startNode(t, cfg)
	cfg = clusterConfig(t, nodes[0].PeerAddr())
	cfg.Name = "second"
	nodes[1] = startNode(t, cfg)
	for i, n := range nodes {
		clients[i] = n.client(t, client.Config{Engine: "test", DevicePool: i == 0})
		var err error
		if ns, err = clients[i].RegisterNamespace(t.Context(), testNamespace(64<<10, onePart)); err != nil {
			t.Fatal(err)
		}
	}

	// Lease the blocks in HBM, so that they stay there.
	c := clients[0]
	adminClient := nodes[0].adminClient(t)
	hashes = blockHashes(0, hbmOnlyBlocks)
	write(t, c, ns, hashes)
	lease, err := c.Fetch(t.Context(),
		client.FetchRequest{Namespace: ns, Hashes: hashes, TargetTier: client.TierHBM, Timeout: 10 * time.Second})
	if err != nil || lease.UsableBlocks != hbmOnlyBlocks {
		t.Fatalf("Fetch = %+v, %v; want %d usable blocks", lease, err, hbmOnlyBlocks)
	}

	// Write other blocks until they have evicted the leased blocks from RAM and disk.
	nextBlock := 1000
	testutil.Eventually(t, "RAM and disk hold only other blocks", func() bool {
		others := blockHashes(nextBlock, 500)
		nextBlock += len(others)
		write(t, c, ns, others)
		return !slices.ContainsFunc(hashes, func(hash paging.BlockHash) bool {
			b, err := adminClient.Block(t.Context(), hash.String(), false)
			if err != nil {
				t.Fatal(err)
			}
			return !slices.Equal(b.Block.Tiers, []kvtierv1.Tier{kvtierv1.Tier_TIER_HBM})
		})
	})

	// Drop the other blocks again, so that RAM and disk have room for the HBM-only ones.
	for ; nextBlock > 1000; nextBlock -= 500 {
		if _, err := c.Drop(t.Context(), ns, blockHashes(nextBlock-500, 500)); err != nil {
			t.Fatal(err)
		}
	}

	if err := lease.Release(t.Context()); err != nil {
		t.Fatal(err)
	}
	return nodes, clients, ns, hashes
}

// HBM-only blocks are visible to peers and operators, and survive a clean restart.
func TestHBMOnlyBlocksAreShared(t *testing.T) {
	t.Parallel()
	nodes, clients, ns, hashes := startWithHBMOnlyBlocks(t)
	testutil.Eventually(t, "the second node has the first half",
		func() bool {
			return fetchPrefix(t, clients[1], ns, hashes[:hbmOnlyBlocks/2], onePart) == hbmOnlyBlocks/2
		})
	for _, n := range nodes {
		x, err := n.adminClient(t).Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: hashes})
		if err != nil || x.UsableBlocks != hbmOnlyBlocks {
			t.Errorf("Explain = %+v, %v; want all blocks usable", x, err)
		}
	}

	locations, usable, err := clients[1].Locate(t.Context(), ns, hashes, true)
	if err != nil || usable != hbmOnlyBlocks {
		t.Errorf("Locate = %+v, %d, %v; want all blocks usable", locations, usable, err)
	}
	if err := clients[0].Close(); err != nil {
		t.Error(err)
	}
	if err := nodes[0].Stop(); err != nil {
		t.Fatal(err)
	}

	// Shutdown flushed the blocks to disk, so the restarted node needs no pages from its peer.
	restarted := startNode(t, nodes[0].Config)
	c := restarted.client(t, client.Config{Engine: "test"})
	if _, err := c.RegisterNamespace(t.Context(), testNamespace(64<<10, onePart)); err != nil {
		t.Fatal(err)
	}
	got := fetchPrefix(t, c, ns, hashes, onePart)
	if got != hbmOnlyBlocks || restarted.Metrics().Hierarchy.RemotePages != 0 {
		t.Errorf("%d of %d blocks after a restart, with %d pages from the other node; want all and 0",
			got, hbmOnlyBlocks, restarted.Metrics().Hierarchy.RemotePages)
	}
}

func TestDrainCopiesHBMOnlyBlocks(t *testing.T) {
	t.Parallel()
	nodes, clients, ns, hashes := startWithHBMOnlyBlocks(t)
	adminClient, err := admin.Open(withLongTimeouts(client.Config{Socket: nodes[1].Config.Socket}))
	if err != nil {
		t.Fatal(err)
	}
	defer adminClient.Close()

	testutil.Eventually(t, "both nodes are up", func() bool {
		nodes, err := adminClient.Nodes(t.Context())
		return err == nil && len(nodes) == 2 && nodes[0].State == "up" && nodes[1].State == "up"
	})

	last, err := adminClient.Drain(t.Context(), "first", admin.PlanOptions{}, false, /* dryRun */
		func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {})
	if err != nil || last.Record.State != kvtierv1.PlanState_PLAN_STATE_DONE {
		t.Fatalf("Drain = %+v, %v; want state done", last, err)
	}

	if err := clients[0].Close(); err != nil {
		t.Error(err)
	}
	if err := nodes[0].Stop(); err != nil {
		t.Fatal(err)
	}
	if got := fetchPrefix(t, clients[1], ns, hashes, onePart); got != hbmOnlyBlocks {
		t.Errorf("%d of %d blocks after the drain", got, hbmOnlyBlocks)
	}
}
