package cluster_test

import (
	"errors"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
)

// Replication works before the directory lists the blocks. It copies only the parts that the target
// is missing, and reports the blocks that the source lacks. The copies keep their chain positions
// and do not count as reads.
func TestCopy(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		// Of six blocks, the source holds the first four. The target holds block 0 and half of
		// block 1.
		hashes := chain(1, 0, 6)
		for i := range hashes[:4] {
			tc.Nodes[0].put(tc.twoRankNamespaceID, hashes[i:i+1], i, bothRanks)
		}

		tc.Nodes[1].put(tc.twoRankNamespaceID, hashes[:1], 0, bothRanks)
		tc.Nodes[1].put(tc.twoRankNamespaceID, hashes[1:2], 1, rank0)
		blocks := make([]cluster.Block, len(hashes))
		for i := range blocks {
			blocks[i] = cluster.Block{
				Namespace: tc.twoRankNamespace, Hash: hashes[i], Parts: bothRanks, Position: uint32(i),
			}
		}

		source := tc.Nodes[0].Cluster
		target := tc.Nodes[1]
		missing := make([]paging.PartSet, len(blocks))
		if err := source.MissingParts(t.Context(), target.ID, tc.twoRankNamespace, blocks, missing); err != nil {
			t.Fatal(err)
		}

		for i, want := range []paging.PartSet{{}, rank1, bothRanks, bothRanks, bothRanks, bothRanks} {
			if missing[i] != want {
				t.Errorf("block %d: lacks %v, want %v", i, missing[i], want)
			}
		}

		// Replicating blocks 1 to 5 copies one page of block 1 and both pages of blocks 2 and 3.
		before := target.Tiers.Metrics()
		bytes, reasons, err := tc.Nodes[0].copyTo(target, blocks[1:])
		if err != nil || bytes != 5*pageBytes {
			t.Fatalf("copied %d bytes, %v; want 5 pages", bytes, err)
		}

		for i, want := range []paging.Reason{
			paging.ReasonNone, paging.ReasonNone, paging.ReasonNone, paging.ReasonNotFound, paging.ReasonNotFound,
		} {
			if got := reasons[i]; got != want && (want == paging.ReasonNone || got == paging.ReasonNone) {
				t.Errorf("block %d: %v, want %v", i+1, got, want)
			}
		}

		if m := target.Tiers.Metrics(); m.MigratedBlocks != 3 || m.RequestedBlocks != before.RequestedBlocks ||
			m.Fetches != before.Fetches ||
			m.PinnedSets != 0 {
			t.Errorf("got target metrics %+v, want 3 migrated blocks and no reads or leaked pins", m)
		}

		target.Tiers.ScanBlocks(func(b tier.BlockState) {
			for i := range hashes {
				if hashes[i] == b.ID.Hash && b.Position != uint32(i) {
					t.Errorf("block %d has position %d", i, b.Position)
				}
			}
		})

		if target.Cluster.PullSourceCount() != 0 {
			t.Error("pull sources leaked")
		}
		err = source.MissingParts(t.Context(), ids.NodeID{77}, tc.twoRankNamespace, blocks, missing)
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("unknown node: got %v, want ErrUnavailable", err)
		}
		tc.waitForClaims()
	})
}

// Blocks that arrive in several calls do not evict each other, even if the full target ranks them last.
func TestMigrationToFullNode(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(tc *testCluster) { tc.DiskMiB = 0 }, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		for i := range (tc.RAMMiB << 20) / pageBytes / 8 {
			hashes := chain(100+int(i), 0, 8)
			target.Write(hashes, 0, clustertest.Page)
			_, err := target.Tiers.Retain(tc.NamespaceID, hashes, paging.Retention{Priority: 10}, tier.RetainReplace)
			if err != nil {
				t.Fatal(err)
			}
		}

		hashes := chain(1, 0, 16)
		source.Write(hashes, 0, clustertest.Page)
		parts := tc.Namespace.Layout.AllParts()
		for i, hash := range hashes {
			blocks := []cluster.Block{{Namespace: tc.Namespace, Hash: hash, Parts: parts, Position: uint32(i)}}
			_, _, err := source.copyTo(target, blocks)
			if err != nil {
				t.Fatal(err)
			}
		}
		if got := target.ReadLocal(hashes); got != len(hashes) {
			t.Errorf("the target has %d blocks, want %d", got, len(hashes))
		}
	})
}

// copyTo copies blocks to the RAM of target.
func (node *testNode) copyTo(
	target *testNode,
	blocks []cluster.Block,
) (sent int64, reasons []paging.Reason, err error) {
	reasons = make([]paging.Reason, len(blocks))
	err = node.Cluster.Copy(node.tc.T.Context(), blocks, cluster.CopyOptions{
		To: target.ID, Tier: paging.TierRAM,
		OnBatch: func(first int, bytes int64, batch []paging.Reason) error {
			sent += bytes
			copy(reasons[first:], batch)
			return nil
		},
	})
	return sent, reasons, err
}

func TestCopiedBlocksAreAHandover(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		source, target, hashes := tc.Nodes[0], tc.Nodes[1], chain(1, 0, 1)
		source.Write(hashes, 0, clustertest.Page)
		blocks := []cluster.Block{{Namespace: tc.Namespace, Hash: hashes[0], Parts: paging.PartsOf(0)}}
		_, _, err := source.copyTo(target, blocks)
		got := target.Tiers.BlockState(paging.BlockID{Namespace: tc.NamespaceID, Hash: hashes[0]})
		if err != nil || got.Rank != tier.RankHandover || got.Parts.IsEmpty() {
			t.Errorf("got %+v, %v; want a stored block with the rank of a handover", got, err)
		}
	})
}

// QueryStoredParts reports a peer's parts and tier for each block, even if the query needs several
// calls.
func TestQueryStoredParts(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		holder := tc.Nodes[0]
		caller := tc.Nodes[1]
		hashes := chain(1, 0, cluster.MaxCallBlocks+100) // needs two calls
		stored := map[int]paging.PartSet{1: paging.PartMask(0b01), len(hashes) - 1: paging.PartMask(0b10)}
		for i, parts := range stored {
			holder.put(tc.twoRankNamespaceID, hashes[i:i+1], i, parts)
		}

		tc.waitForClaims()

		parts, tiers, err := caller.Cluster.QueryStoredParts(t.Context(), holder.ID, tc.twoRankNamespaceID, hashes)
		if err != nil || len(parts) != len(hashes) {
			t.Fatalf("got %d results, %v", len(parts), err)
		}

		for i := range hashes {
			wantTier := paging.TierNone
			if !stored[i].IsEmpty() {
				wantTier = paging.TierRAM
			}
			if parts[i] != stored[i] || tiers[i] != wantTier {
				t.Errorf("block %d: parts %v in %v, want %v in %v", i, parts[i], tiers[i], stored[i], wantTier)
			}
		}

		_, _, err = caller.Cluster.QueryStoredParts(t.Context(), holder.ID, paging.NamespaceID{}, hashes)
		if !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("unknown namespace: got %v, want ErrUnknownNamespace", err)
		}

		parts, _, err = caller.Cluster.QueryStoredParts(t.Context(), holder.ID, tc.twoRankNamespaceID, nil)
		if err != nil || len(parts) != 0 {
			t.Errorf("no hashes: got %v, %v; want an empty result", parts, err)
		}
		_, _, err = caller.Cluster.QueryStoredParts(t.Context(), ids.NodeID{88}, tc.twoRankNamespaceID, hashes)
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("unknown node: got %v, want ErrUnavailable", err)
		}
	})
}
