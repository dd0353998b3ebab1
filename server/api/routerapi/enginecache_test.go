package routerapi

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
)

// engineNode is a node that tells its peers about one engine of the model "m".
type engineNode struct {
	*clustertest.Node
	url    atomic.Value
	isHung atomic.Bool
	calls  atomic.Int64
}

type enginePeerService struct {
	kvtierv1.PeerServiceServer
	node *engineNode
}

func (s enginePeerService) ListInstances(
	ctx context.Context,
	req *kvtierv1.ListInstancesRequest,
) (*kvtierv1.ListInstancesResponse, error) {
	s.node.calls.Add(1)
	if s.node.isHung.Load() {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	if req.GetTenant() != "t" || req.GetModel() != "m" {
		return &kvtierv1.ListInstancesResponse{}, nil
	}
	return &kvtierv1.ListInstancesResponse{Instances: []*instance{{Url: s.node.url.Load().(string)}}}, nil
}

func newEngineNode(node *clustertest.Node) *engineNode {
	n := &engineNode{Node: node}
	n.url.Store(fmt.Sprintf("http://e%d", node.Index))
	node.NewServices = func(cfg *cluster.Config) ([]clustertest.Service, func() error) {
		cfg.PeerService = enginePeerService{PeerServiceServer: cfg.PeerService, node: n}
		return nil, func() error { return nil }
	}
	return n
}

// A hung peer neither delays the lookups nor loses its traffic, and the lookups share their calls. Time is fake.
func TestLookupsDoNotDependOnEveryPeer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := clustertest.New[*engineNode](t)
		c.Start(3, newEngineNode)
		c.WaitReady()
		self, healthy, hung := c.Nodes[0], c.Nodes[1], c.Nodes[2]

		locator := &locate.Locator{NodeID: self.ID, Cluster: new(cluster.Ref), QueryTimeout: 500 * time.Millisecond}
		locator.Cluster.Set(self.Cluster)
		accounts := auth.NewAccounts(nil, 0)
		api := New(accounts, nil, locator, new(attach.Manager), nil, nil, slog.New(slog.DiscardHandler))
		defer api.Close()

		inService := func() []string {
			found, err := api.findRoute(t.Context(), "t", "m", "", true /* listsEngines */)
			if err != nil {
				t.Fatal(err)
			}
			return found.InServiceURLs
		}
		expect := func(when string, want ...string) {
			t.Helper()
			if got := inService(); !slices.Equal(got, want) {
				t.Errorf("%s: got %v, want %v", when, got, want)
			}
		}
		expect("at first", "http://e1", "http://e2")

		hung.isHung.Store(true)
		healthy.calls.Store(0)
		lookups := 0
		for end := time.Now().Add(10 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
			expect("while a peer hangs", "http://e1", "http://e2")
			lookups++
		}
		if calls := healthy.calls.Load(); lookups < 900 || calls > 10 {
			t.Errorf("got %d lookups and %d calls to a peer, want at least 900 and at most 10", lookups, calls)
		}

		healthy.url.Store("http://e1-new")
		time.Sleep(engineRefreshInterval)
		expect("after an engine is replaced", "http://e1-new", "http://e2")

		hung.Crash()
		c.Eventually(time.Minute, "the crashed peer to be unreachable", func() bool {
			return !self.Cluster.Reachable(hung.ID)
		})
		expect("after a crash", "http://e1-new")

		// Neither another tenant's lookup, which finds no engine, nor an idle model stays in the cache.
		if found, err := api.findRoute(t.Context(), "other", "m", "", true /* listsEngines */); err == nil {
			t.Errorf("another tenant got %v", found)
		}
		time.Sleep(engineRefreshInterval)
		synctest.Wait()
		if got := len(api.engines.lists); got != 1 {
			t.Errorf("got %d lists, want 1", got)
		}
		api.Sweep(time.Now().Add(engineListIdleTimeout))
		if got := len(api.engines.lists); got != 0 {
			t.Errorf("got %d lists after a sweep, want 0", got)
		}
	})
}
