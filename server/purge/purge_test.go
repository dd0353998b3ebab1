package purge

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

var missed = paging.PurgeList{{Generation: 9}, {Selector: paging.Selector{Model: "m"}, Generation: 7, AdoptedAs: 10}}

// informedPeer has applied purges that the directory does not list.
type informedPeer struct{ kvtierv1.PeerServiceServer }

func (informedPeer) GetLocalPurges(
	context.Context,
	*kvtierv1.GetLocalPurgesRequest,
) (*kvtierv1.GetLocalPurgesResponse, error) {
	return &kvtierv1.GetLocalPurgesResponse{Purges: dirstate.EncodePurges(missed)}, nil
}

// startManager returns the Manager of the first of two nodes. Nothing runs its Follow.
func startManager(t *testing.T, save func(paging.PurgeList) error) (*Manager, *clustertest.Node) {
	t.Helper()
	tc := clustertest.New[*clustertest.Node](t)
	tc.Start(2, func(n *clustertest.Node) *clustertest.Node {
		n.NewServices = func(cfg *cluster.Config) ([]clustertest.Service, func() error) {
			cfg.PeerService = informedPeer{cfg.PeerService}
			return nil, nil
		}
		return n
	})
	tc.WaitReady()

	node := tc.Nodes[0]
	return New(Config{
		Hierarchy:      node.Tiers,
		Save:           save,
		Logger:         slog.New(slog.DiscardHandler),
		Applied:        func(uint64) {},
		SessionsErased: func() (uint64, error) { return missed.Latest(), nil },
		Cluster:        func() *cluster.Node { return node.Cluster },
	}), node
}

func TestCatchUpAppliesThePurgesOfPeers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var saved paging.PurgeList
		m, node := startManager(t, func(list paging.PurgeList) error { saved = list; return nil })
		hashes := clustertest.Chain(1, 0, 4)
		node.Write(hashes, 0, clustertest.Page)

		m.CatchUp(t.Context(), node.Cluster)
		if hits := node.ReadLocal(hashes); hits != 0 || !slices.Equal(saved, missed) {
			t.Errorf("%d purged blocks hit, and the saved list is %v", hits, saved)
		}
	})
}

func TestFailedSaveIsRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		diskErr := errors.New("the disk is full")
		m, node := startManager(t, func(paging.PurgeList) error { return diskErr })
		m.Adopt(missed)
		if _, status := m.Status(); status.GetError() == "" || node.Tiers.LatestPurge() != missed.Latest() {
			t.Errorf("got %v; want the purges applied, and an error", status)
		}

		diskErr = nil
		if err := m.reconcile(t.Context(), node.Cluster); err != nil {
			t.Fatal(err)
		}
		if _, status := m.Status(); status.GetError() != "" {
			t.Errorf("after a retry: %v", status)
		}
	})
}
