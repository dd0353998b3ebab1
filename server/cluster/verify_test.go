package cluster_test

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
)

// checkClaims verifies a node's claims and compares the counts in the report.
func (m *testNode) checkClaims(t *testing.T, repair bool, missing, stale, repaired int) {
	t.Helper()
	report, err := m.Cluster.VerifyClaims(t.Context(), repair)

	gotStale := 0
	for _, d := range report.Discrepancies {
		if d.Stale() {
			gotStale++
		}
	}
	if err != nil || len(report.Discrepancies) != missing+stale || gotStale != stale || report.Repaired != repaired {
		t.Errorf("got %+v, %v; want %d missing, %d stale and %d repaired", report, err, missing, stale, repaired)
	}
}

func TestVerifyClaimsRepairsOnlyOnRequest(t *testing.T) {
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		n := tc.Follower()
		hashes := chain(1, 0, 10)
		n.Write(hashes, 0, clustertest.Page)
		n.checkClaims(t, false, 0, 0, 0)
		time.Sleep(time.Minute) // write-back publishes the blocks again

		// Withdraw two claims, widen one, and claim a block that was never stored.
		claimer := n.Cluster.Claimer()
		claimer.Set(cluster.ClaimKey(tc.NamespaceID, hashes[0]), paging.PartSet{})
		claimer.Set(cluster.ClaimKey(tc.NamespaceID, hashes[1]), paging.PartSet{})
		claimer.Set(cluster.ClaimKey(tc.NamespaceID, hashes[2]), paging.PartsOf(0, 1))
		claimer.Set(cluster.ClaimKey(tc.NamespaceID, chain(2, 0, 1)[0]), paging.PartsOf(0, 100))

		n.checkClaims(t, false, 2, 2, 0)
		time.Sleep(time.Minute)
		n.checkClaims(t, false, 2, 2, 0)
		n.checkClaims(t, true, 2, 2, 4)
		if diff := n.claimDiff(n); diff != "" {
			t.Error(diff)
		}
	})
}

// Neither claims in flight nor blocks beyond the claim budget are discrepancies.
func TestVerifyClaimsUnderLoad(t *testing.T) {
	for _, maxClaims := range []int64{0, 64} {
		withCluster(t, 3, func(tc *testCluster) { tc.MaxClaims = maxClaims }, func(t *testing.T, tc *testCluster) {
			n := tc.Follower()
			tc.Net.SetDelay(n.Index, tc.Leader().Index, 80*time.Millisecond)

			var writer sync.WaitGroup
			writer.Go(func() {
				for prompt := range 100 {
					n.Write(chain(prompt, 0, 16), 0, clustertest.Page)
					time.Sleep(30 * time.Millisecond)
				}
			})
			for range 5 {
				n.checkClaims(t, false, 0, 0, 0)
			}
			writer.Wait()
		})
	}
}

func TestVerifyClaimsNeedsAQuorum(t *testing.T) {
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		n := tc.Follower()
		tc.Net.Isolate(n.Index, len(tc.Nodes), true)
		n.Write(chain(1, 0, 1), 0, clustertest.Page)
		if report, err := n.Cluster.VerifyClaims(t.Context(), false); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("got %+v, %v; want ErrUnavailable", report, err)
		}
	})
}
