package cluster_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// fetchFromPeers fetches a prompt with an engine's timeout and drops the local copy again. It returns the
// number of hits.
func (node *testNode) fetchFromPeers(hashes []paging.BlockHash) int {
	got, _ := node.fetch(tier.FetchRequest{Namespace: node.tc.NamespaceID, Hashes: hashes}, 2*time.Second)
	if _, err := node.Tiers.Drop(node.tc.NamespaceID, hashes); err != nil {
		node.tc.T.Fatal(err)
	}
	return got.usable
}

func TestSlowPeerIsNoWorseThanADeadOne(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(tc *testCluster) { tc.RAMMiB = 8 }, func(t *testing.T, tc *testCluster) {
		reader, slow, fast := tc.Nodes[0], tc.Nodes[2], tc.Nodes[1]
		shared, onlyOnSlow := chain(1, 0, 400), chain(2, 0, 400)
		slow.put(tc.NamespaceID, shared, 0, paging.PartsOf(0))
		fast.put(tc.NamespaceID, shared, 0, paging.PartsOf(0))
		slow.put(tc.NamespaceID, onlyOnSlow, 0, paging.PartsOf(0))
		tc.waitForClaims()
		reader.fetchFromPeers(shared)

		// Overdue pages come from the other holder, even in the first fetch.
		tc.Net.LimitRate(slow.Index, 64<<10)
		if hits := reader.fetchFromPeers(shared); hits != len(shared) {
			t.Errorf("got %d of %d blocks that a fast peer has too", hits, len(shared))
		}

		tc.Eventually(30*time.Second, "the slow peer to be reported", func() bool {
			reader.fetchFromPeers(onlyOnSlow)
			return len(reader.Cluster.SlowPeers()) > 0
		})

		// From now on its blocks are misses that nobody waits for.
		for range 60 {
			time.Sleep(time.Second)
			found, err := reader.Tiers.Lookup(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: onlyOnSlow})
			problems := reader.Cluster.SlowPeers()
			if err != nil || found.UsableBlocks > 0 || len(problems) != 1 || !strings.Contains(problems[0], "node2") {
				t.Fatalf(
					"got %d usable blocks and problems %q, %v; want none and node2",
					found.UsableBlocks,
					problems,
					err,
				)
			}
		}

		tc.Net.Heal()
		tc.Eventually(20*time.Second, "the peer to be used again", func() bool {
			return reader.fetchFromPeers(onlyOnSlow) == len(onlyOnSlow) && len(reader.Cluster.SlowPeers()) == 0
		})
	})
}

// When a peer's disk hangs, its claims must disappear as if the disk had failed, and return with it.
func TestHungDiskOfAPeer(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		reader, holder := tc.Nodes[0], tc.Nodes[1]
		hashes := chain(1, 0, 16)
		holder.put(tc.NamespaceID, hashes, 0, paging.PartsOf(0))
		if _, err := holder.Tiers.Demote(tc.NamespaceID, hashes, paging.TierRAM); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)

		resumed := make(chan struct{})
		holder.FaultyDisk.SetLoad(func(ctx context.Context, _ storage.Page) error {
			select {
			case <-resumed:
			case <-ctx.Done():
			}
			return ctx.Err()
		})

		// Without a deadline of its own, this fetch would wait for as long as the disk hangs.
		got, _ := reader.fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes}, time.Minute)
		if len(got.misses) == 0 || got.misses[0].Reason == paging.ReasonTimeout {
			t.Errorf("got misses %v, want one before the timeout", got.misses)
		}
		tc.Eventually(5*time.Second, "the claims to be withdrawn", func() bool {
			found, _ := reader.Tiers.Lookup(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes})
			return found.UsableBlocks == 0
		})

		close(resumed)
		tc.Eventually(5*time.Second, "the blocks to return", func() bool {
			return reader.fetchFromPeers(hashes) == len(hashes)
		})
	})
}
