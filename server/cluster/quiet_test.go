package cluster_test

import (
	"maps"
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
)

// withStoredRuns runs a test on a node with 20 runs, both within and over its claim budget.
func withStoredRuns(t *testing.T, test func(t *testing.T, node *testNode)) {
	t.Helper()
	for name, budget := range map[string]int64{"within budget": 0, "over budget": 12} {
		t.Run(name, func(t *testing.T) {
			configure := func(tc *testCluster) { tc.MaxClaims, tc.RAMMiB, tc.DiskMiB = budget, 4, 8 }
			withCluster(t, 1, configure, func(t *testing.T, tc *testCluster) {
				for i := range 10 {
					tc.Nodes[0].Write(chain(i, 0, 64), 0, clustertest.Page)
					time.Sleep(50 * time.Millisecond)
				}
				time.Sleep(3 * time.Second)
				test(t, tc.Nodes[0])
			})
		})
	}
}

// claimsChain reports whether the node claims the first run of a chain.
func (node *testNode) claimsChain(id int) bool {
	claims, _ := node.claimsOf(node)
	_, ok := claims[cluster.ClaimKey(node.tc.NamespaceID, chain(id, 0, 1)[0])]
	return ok
}

func TestOnlyLostChangesCauseAScan(t *testing.T) {
	t.Parallel()
	withStoredRuns(t, func(t *testing.T, node *testNode) {
		scans, before := node.Cluster.Scans(), node.Cluster.ClaimMetrics()
		node.ReadLocal(chain(0, 0, 64)) // the coldest
		node.Write(chain(10, 0, 64), 0, clustertest.Page)
		node.Cluster.Claimer().RequestReconcile()
		time.Sleep(11 * time.Minute)

		after := node.Cluster.ClaimMetrics()
		if after.DigestComparisons < before.DigestComparisons+2 || after.RepairedBuckets != before.RepairedBuckets {
			t.Errorf("got %+v after %+v, want two reconciliations without a repair", after, before)
		}
		if got := node.Cluster.Scans() - scans; got != 0 || !node.claimsChain(0) || !node.claimsChain(10) {
			t.Errorf("%d scans, or a hot chain is unclaimed", got)
		}

		node.Cluster.LoseChanges(cluster.ClaimKey(node.tc.NamespaceID, chain(10, 0, 1)[0]))
		time.Sleep(time.Minute)
		if got := node.Cluster.Scans() - scans; got != 1 || !node.claimsChain(10) {
			t.Errorf("%d scans after lost changes, want one that finds them", got)
		}
	})
}

func TestRestartWithASlowDiskKeepsTheClaims(t *testing.T) {
	t.Parallel()
	withStoredRuns(t, func(t *testing.T, node *testNode) {
		before, _ := node.claimsOf(node)
		node.AbsentDisk = true
		node.Shutdown()
		node.Start()
		node.ReadLocal(chain(9, 0, 40))
		time.Sleep(11 * time.Minute)
		node.Tiers.DetachDisk(1)
		time.Sleep(time.Minute)

		after, _ := node.claimsOf(node)
		if m := node.Cluster.ClaimMetrics(); m.Changes != 0 || m.DigestComparisons == 0 || !maps.Equal(before, after) {
			t.Errorf("%d claims became %d with %+v, want a reconciliation without changes", len(before), len(after), m)
		}
	})
}

func TestNewBlocksAreClaimedWhileADiskLoads(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(_ *testing.T, tc *testCluster) {
		node := tc.Nodes[0]
		node.AbsentDisk = true
		node.Shutdown()
		node.Start()
		node.Write(chain(1, 0, 64), 0, clustertest.Page)
		tc.waitForClaims()
	})
}
