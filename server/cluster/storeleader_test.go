package cluster_test

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
)

func TestLeaderWithoutTheStoreStepsDown(t *testing.T) {
	testutil.SkipIfShort(t)

	// The nodes are numbered from the first leader, which cannot use the store.
	for name, test := range map[string]struct {
		working    []int
		brokenLink []int
		want       int
	}{
		"to the voter that can":      {working: []int{2}, want: 2},
		"not if none can":            {},
		"not to worse links":         {working: []int{1, 2}, brokenLink: []int{1, 2}},
		"to the best links that can": {working: []int{2}, brokenLink: []int{0, 3}, want: 2},
		"not to a non-voter":         {working: []int{3}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var access [4]atomic.Int32
				tc := clustertest.New[*testNode](t)
				tc.RAMMiB, tc.DiskMiB = 1, 1
				tc.Start(len(access), func(n *clustertest.Node) *testNode {
					n.NewServices = func(cfg *cluster.Config) ([]clustertest.Service, func() error) {
						cfg.StoreAccess = func() kvtierv1.ObjectStoreAccess {
							return kvtierv1.ObjectStoreAccess(access[n.Index].Load())
						}
						return nil, func() error { return nil }
					}
					return &testNode{Node: n}
				})
				tc.WaitReady()
				time.Sleep(10 * time.Second) // for the link probes

				nodes := []*testNode{tc.Leader()}
				for _, isVoter := range []bool{true, false} {
					for _, n := range tc.Running(nodes[0]) {
						if n.Cluster.Directory().Status().Voter == isVoter {
							nodes = append(nodes, n)
						}
					}
				}
				termBefore := nodes[0].Cluster.Directory().Term()
				if link := test.brokenLink; link != nil {
					tc.Net.BlockPort(nodes[link[0]].Index, nodes[link[1]].Index)
				}
				for _, i := range test.working {
					access[nodes[i].Index].Store(int32(kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_WORKING))
				}
				time.Sleep(20 * time.Second)
				access[nodes[0].Index].Store(int32(kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_FAILING))
				time.Sleep(time.Minute)

				leader := tc.Leader()
				elections := int(leader.Cluster.Directory().Term() - termBefore)
				if leader != nodes[test.want] || elections != min(test.want, 1) {
					t.Errorf("node %d leads after %d elections, want node %d",
						leader.Index, elections, nodes[test.want].Index)
				}
			})
		})
	}
}
