package cluster_test

import (
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
)

// countListedOf returns how many of the blocks the directory lists for the node, once the claims are current.
func (node *testNode) countListedOf(hashes []paging.BlockHash) (count int) {
	node.tc.waitForClaims()
	node.Cluster.Holders(node.tc.NamespaceID, hashes, func(_ int, holders []dirstate.Holder) {
		if slices.ContainsFunc(holders, func(h dirstate.Holder) bool { return h.Node == node.ID }) {
			count++
		}
	})
	return count
}

// borrow reads a peer's prompt, and checks that the directory does not list the copy.
func (node *testNode) borrow(id int) []paging.BlockHash {
	node.tc.T.Helper()
	hashes := chain(id, 0, promptBlocks)
	node.tc.waitForClaims()
	if read, listed := node.Read(hashes), node.countListedOf(hashes); read != promptBlocks || listed > 0 {
		node.tc.T.Fatalf("node %d read %d blocks, and the directory lists %d of its copies", node.Index, read, listed)
	}
	return hashes
}

// A copy between nodes transfers nothing that its target has borrowed, so the target must keep that.
func TestCopiesAdoptBorrowedBlocks(t *testing.T) {
	t.Parallel()
	withEachLastTier(t, 2, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.Cluster.SetSpillBandwidth(0)
		for id, onlyAsks := range []bool{false, true} { // the source may only ask what is missing
			writePrompts(id, id+1, source)
			hashes := target.borrow(id)
			blocks := make([]cluster.Block, len(hashes))
			for i, hash := range hashes {
				blocks[i] = cluster.Block{
					Namespace: tc.Namespace,
					Hash:      hash,
					Parts:     paging.PartsOf(0),
					Position:  uint32(i),
				}
			}

			var err error
			if onlyAsks {
				err = source.Cluster.MissingParts(
					t.Context(),
					target.ID,
					tc.Namespace,
					blocks,
					make([]paging.PartSet, len(blocks)),
				)
			} else {
				_, _, err = source.copyTo(target, blocks)
			}
			if listed := target.countListedOf(hashes); err != nil || listed != len(hashes) {
				t.Errorf("case %d: the directory lists %d of %d blocks; error: %v", id, listed, len(hashes), err)
			}
		}
	})
}

// A hit on a borrowed copy restarts the maximum age of the owner's blocks, as a read from the owner does.
func TestHitOnABorrowedCopyReachesTheOwner(t *testing.T) {
	t.Parallel()
	withEachLastTier(t, 2, func(t *testing.T, tc *testCluster) {
		owner, reader := tc.Nodes[0], tc.Nodes[1]
		setLimits(tier.Quota{MaxAge: time.Minute}, owner, reader)
		owner.Write(chain(0, 0, promptBlocks), 0, clustertest.Page)
		hashes := reader.borrow(0)

		for range 3 {
			time.Sleep(30 * time.Second)
			reader.Read(hashes)
		}
		if got := owner.countListedOf(hashes); got != len(hashes) || owner.Read(hashes) != got {
			t.Errorf("the owner has %d of the %d blocks that are in use", got, len(hashes))
		}
	})
}

// Queued requests repeat their prefetches. On a full node without disks, those must not use up the reserve, which the
// pool would refill with last copies again and again.
func TestPrefetchesFromAPeerDisplaceNothing(t *testing.T) {
	t.Parallel()
	sized := func(tc *testCluster) { tc.RAMMiB, tc.DiskMiB, tc.SpillBandwidth = 2, 0, 1<<30 }
	withCluster(t, 2, sized, func(t *testing.T, tc *testCluster) {
		owner, reader := tc.Nodes[0], tc.Nodes[1]
		wanted := chain(1000, 0, 8*promptBlocks)
		writePrompts(0, 40, reader)
		owner.Write(wanted, 0, clustertest.Page)
		time.Sleep(time.Minute) // a prefetch spares what was used lately
		tc.waitForClaims()

		ownedBytes := func() int64 {
			return reader.Tiers.Metrics().ResidentBytes[tier.TierLabel{Tier: paging.TierRAM, Label: "owned"}]
		}
		before := ownedBytes()
		for range 30 {
			req := tier.PrefetchRequest{
				Namespace: tc.NamespaceID,
				Hashes:    wanted,
				Deadline:  time.Now().Add(time.Minute),
			}
			if _, err := reader.Tiers.Prefetch(req); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
		}
		if lost := (before - ownedBytes()) / pageBytes; lost > 0 {
			t.Errorf("the prefetches displaced %d of %d blocks", lost, before/pageBytes)
		}
		if got := reader.Read(wanted); got != len(wanted) {
			t.Errorf("a fetch got %d of %d blocks", got, len(wanted))
		}
	})
}

// A full holder does not take borrowed copies for duplicates. It spills its blocks, which the reader then adopts.
func TestNoBlockIsGivenUpForABorrowedCopy(t *testing.T) {
	t.Parallel()
	const borrowed = 8
	for name, spills := range map[string]bool{"without spills": false, "with spills": true} {
		t.Run(name, func(t *testing.T) {
			withEachLastTier(t, 2, func(t *testing.T, tc *testCluster) {
				holder, reader := tc.Nodes[0], tc.Nodes[1]
				writePrompts(0, borrowed, holder)
				for id := range borrowed {
					reader.borrow(id)
				}

				// Without spills, the holder gets so full that it looks for duplicates, but evicts nothing.
				total := 48
				if !spills {
					holder.Cluster.SetSpillBandwidth(0)
					total = 31
				}
				writePrompts(borrowed, total, holder)
				time.Sleep(5 * time.Second)
				if given := holder.Cluster.PoolMetrics().DuplicateBytes; !spills && given > 0 {
					t.Errorf("the holder gave up %d bytes as duplicates", given)
				}
				if got := tc.storedPrompts(0, total); got != total {
					t.Errorf("%d of %d prompts have an owner", got, total)
				}
			})
		})
	}
}

// A spill of blocks that its receiver has borrowed makes them the receiver's own.
func TestSpillAdoptsBorrowedBlocks(t *testing.T) {
	t.Parallel()
	withEachLastTier(t, 2, func(t *testing.T, tc *testCluster) {
		holder, reader := tc.Nodes[0], tc.Nodes[1]
		holder.Cluster.SetSpillBandwidth(0)
		var hashes []paging.BlockHash
		for id := range 15 {
			writePrompts(id, id+1, holder)
			hashes = append(hashes, reader.borrow(id)...)
		}

		// The later prompts have more uses, so the borrowed ones are the victims.
		holder.Cluster.SetSpillBandwidth(1 << 30)
		for id := 15; id < 40; id++ {
			holder.Write(chain(id, 0, promptBlocks), 0, clustertest.Page)
			for range 3 {
				holder.Read(chain(id, 0, promptBlocks))
			}
			time.Sleep(200 * time.Millisecond)
		}
		if reader.countListedOf(hashes) == 0 || tc.storedPrompts(0, 40) != 40 {
			t.Errorf("the reader has adopted %d blocks, and %d of 40 prompts have an owner",
				reader.countListedOf(hashes), tc.storedPrompts(0, 40))
		}
	})
}
