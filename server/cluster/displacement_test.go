package cluster_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
)

// When the nodes store more blocks than the claim budget allows, the directory lists each node's
// most recently used blocks, and the nodes share the budget equally. A claim is a directory record
// that a node stores a block.
func TestFullDirectoryListsTheHottestBlocks(t *testing.T) {
	withCluster(t, 2, func(tc *testCluster) { tc.MaxClaims = 26 }, func(t *testing.T, tc *testCluster) {
		first, second := tc.Nodes[0], tc.Nodes[1]

		// canLocate reports whether a node finds all five blocks of a prompt, locally or on a peer.
		canLocate := func(n *testNode, prompt int) bool {
			p, err := n.Tiers.Lookup(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: chain(prompt, 0, 5)})
			return err == nil && p.UsableBlocks == 5
		}

		// writePrompts stores prompts on writer, and checks that reader finds each one promptly.
		writePrompts := func(writer, reader *testNode, from, to int) {
			for prompt := from; prompt < to; prompt++ {
				writer.Write(chain(prompt, 0, 5), 0, clustertest.Page)
				time.Sleep(300 * time.Millisecond)
				if !canLocate(reader, prompt) {
					t.Fatalf("prompt %d is not visible to the other node", prompt)
				}
			}
		}

		// The first node stores 30 prompts of two claims each, so its oldest prompts lose their claims.
		writePrompts(first, second, 0, 30)
		if canLocate(second, 0) || !canLocate(second, 22) || first.Cluster.UnclaimedBlocks() == 0 {
			t.Fatal("the claims are not those of the newest prompts")
		}

		// Reading an old prompt makes it hot again.
		first.ReadLocal(chain(0, 0, 5))
		tc.Eventually(
			5*time.Second,
			"the hit to restore the prompt's claims",
			func() bool { return canLocate(second, 0) },
		)

		// The second node gains its share without displacing the first node's hottest prompt.
		writePrompts(second, first, 100, 130)
		if !canLocate(first, 125) || !canLocate(second, 0) {
			t.Error("the nodes do not share the budget equally")
		}
		for _, n := range tc.Nodes {
			if refused := n.Cluster.Claimer().Metrics().FullRejections; refused != 0 {
				t.Errorf("the directory refused claims in %d batches", refused)
			}
		}
	})
}

// Last-use times are whole seconds, so only the order of arrival ranks the prompts of one second. A scan that finds
// a prompt before the change feed reports it must keep that order.
func TestFullDirectoryListsAPromptThatAScanFindsFirst(t *testing.T) {
	withCluster(t, 2, func(tc *testCluster) { tc.MaxClaims = 26 }, func(t *testing.T, tc *testCluster) {
		const prompts = 30 // more than the share holds
		writer, reader := tc.Nodes[0], tc.Nodes[1]
		time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second)))
		for prompt := range prompts {
			time.Sleep(20 * time.Millisecond)
			writer.Write(chain(prompt, 0, 5), 0, clustertest.Page)
		}

		synctest.Wait() // until the feed pauses between two reads
		newest := chain(prompts, 0, 5)
		writer.Write(newest, 0, clustertest.Page)
		writer.Cluster.Rescan()

		tc.Eventually(5*time.Second, "the newest prompt to become visible", func() bool {
			p, err := reader.Tiers.Lookup(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: newest})
			return err == nil && p.UsableBlocks == len(newest)
		})
	})
}
