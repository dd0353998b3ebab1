package cluster_test

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
)

func TestFullDirectoryListsTheHottestBlocks(t *testing.T) {
	withCluster(t, 2, func(tc *testCluster) { tc.MaxClaims = 64 }, func(t *testing.T, tc *testCluster) {
		a, b := tc.Nodes[0], tc.Nodes[1]
		sees := func(n *testNode, prompt int) bool {
			p, err := n.Tiers.Lookup(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: chain(prompt, 0, 5)})
			return err == nil && p.Usable == 5
		}
		writePrompts := func(writer, reader *testNode, from, to int) {
			for prompt := from; prompt < to; prompt++ {
				writer.Write(chain(prompt, 0, 5), 0, clustertest.Page)
				time.Sleep(300 * time.Millisecond)
				if !sees(reader, prompt) {
					t.Fatalf("prompt %d is not visible to the other node", prompt)
				}
			}
		}

		writePrompts(a, b, 0, 30)
		if sees(b, 0) || !sees(b, 22) || a.Cluster.Unclaimed() == 0 {
			t.Fatal("the claims are not those of the newest prompts")
		}

		a.ReadLocal(chain(0, 0, 5))
		tc.Eventually(5*time.Second, "a hit restores a claim", func() bool { return sees(b, 0) })

		writePrompts(b, a, 100, 130)
		if !sees(a, 125) || !sees(b, 0) {
			t.Error("the nodes do not share the budget equally")
		}
		for _, n := range tc.Nodes {
			if refused := n.Cluster.Claimer().Metrics().Full; refused != 0 {
				t.Errorf("the directory refused claims in %d batches", refused)
			}
		}
	})
}
