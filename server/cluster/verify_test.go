package cluster_test

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// claimCounts holds the expected counts of a cluster.ClaimReport. A claim is a directory record
// that a node stores a block.
type claimCounts struct{ missing, stale, repaired int }

// Values for the repair parameter of checkClaims.
const withRepair, reportOnly = true, false

// checkClaims verifies a node's claims and compares the counts in the report.
func (node *testNode) checkClaims(t *testing.T, repair bool, want claimCounts) {
	t.Helper()
	report, err := node.Cluster.VerifyClaims(t.Context(), repair)

	gotStale := 0
	for _, d := range report.Discrepancies {
		if d.Stale() {
			gotStale++
		}
	}
	got := claimCounts{missing: len(report.Discrepancies) - gotStale, stale: gotStale, repaired: report.Repaired}
	if err != nil || got != want {
		t.Errorf("got %+v, %v; want %+v", report, err, want)
	}
}

// VerifyClaims finds missing and stale claims, and leaves them alone unless a repair is requested.
func TestVerifyClaimsRepairsOnlyOnRequest(t *testing.T) {
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		node := tc.Follower()
		hashes := chain(1, 0, 100)
		node.Write(hashes, 0, clustertest.Page)
		node.checkClaims(t, reportOnly, claimCounts{})
		time.Sleep(time.Minute) // write-back publishes the blocks again

		// Withdraw two claims, replace one by a claim of more parts, and claim a block that was never stored.
		claimer := node.Cluster.Claimer()
		claimer.Set(cluster.ClaimKey(tc.NamespaceID, hashes[0]), runs.Claim{})
		claimer.Set(cluster.ClaimKey(tc.NamespaceID, hashes[32]), runs.Claim{})
		claimer.Set(cluster.ClaimKey(tc.NamespaceID, hashes[64]), runs.Claim{Parts: paging.PartsOf(0, 1)})
		claimer.Set(cluster.ClaimKey(tc.NamespaceID, chain(2, 0, 1)[0]), runs.Claim{Parts: paging.PartsOf(0, 100)})

		node.checkClaims(t, reportOnly, claimCounts{missing: 2, stale: 2})
		time.Sleep(time.Minute)
		node.checkClaims(t, reportOnly, claimCounts{missing: 2, stale: 2})
		node.checkClaims(t, withRepair, claimCounts{missing: 2, stale: 2, repaired: 4})
		if diff := node.claimDiff(node); diff != "" {
			t.Error(diff)
		}
	})
}

// Neither claims in flight nor blocks beyond the claim budget are discrepancies.
func TestVerifyClaimsUnderLoad(t *testing.T) {
	for _, maxClaims := range []int64{0, 64} {
		withCluster(t, 3, func(tc *testCluster) { tc.MaxClaims = maxClaims }, func(t *testing.T, tc *testCluster) {
			node := tc.Follower()
			tc.Net.SetDelay(node.Index, tc.Leader().Index, 80*time.Millisecond)

			var writer sync.WaitGroup
			writer.Go(func() {
				for prompt := range 100 {
					node.Write(chain(prompt, 0, 16), 0, clustertest.Page)
					time.Sleep(30 * time.Millisecond)
				}
			})
			for range 5 {
				node.checkClaims(t, reportOnly, claimCounts{})
			}
			writer.Wait()
		})
	}
}

func TestVerifyClaimsNeedsAQuorum(t *testing.T) {
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		node := tc.Follower()
		tc.Net.Isolate(node.Index, len(tc.Nodes), true)
		node.Write(chain(1, 0, 1), 0, clustertest.Page)
		if report, err := node.Cluster.VerifyClaims(t.Context(), reportOnly); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("got %+v, %v; want ErrUnavailable", report, err)
		}
	})
}
