package cluster_test

import (
	"strings"
	"testing"
	"time"
)

func TestClocksAreComparedWithThePeers(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		// The directory's time follows the leader's clock, so it could not reveal this one.
		wrong := tc.Leader()
		for _, c := range []struct {
			skew       time.Duration
			own, peers string
		}{
			{time.Hour, "1h0m0s ahead of", "1h0m0s behind"},
			{-65 * time.Second, "1m5s behind", "1m5s ahead of"},
			{55 * time.Second, "", ""},
		} {
			wrong.SetSkew(c.skew)
			time.Sleep(10 * time.Second)
			for _, node := range tc.Nodes {
				want := c.peers
				if node == wrong {
					want = c.own
				}
				report, isOutlier := node.Cluster.ClockReport()
				if !strings.Contains(report, want) || (report == "") != (want == "") {
					t.Errorf("skew %v: node %d reports %q, want %q", c.skew, node.Index, report, want)
				}
				if isOutlier != (node == wrong && want != "") {
					t.Errorf("skew %v: node %d is an outlier: %t", c.skew, node.Index, isOutlier)
				}
			}
		}
	})
}
