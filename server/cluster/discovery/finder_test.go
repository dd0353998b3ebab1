package discovery

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// testNode is a simulated node without a cluster.
type testNode struct {
	Finder
	address string
	cluster atomic.Pointer[string] // ID of its cluster, or ""
	down    atomic.Bool
}

func addressOf(i int) string { return fmt.Sprintf("10.0.0.%d:1", i) }

// newNodes returns nodes that reach each other with random delays. views[i] lists the indexes of
// the nodes in the join addresses of node i.
func newNodes(views ...[]int) []*testNode {
	nodes := make([]*testNode, len(views))
	for i, view := range views {
		n := &testNode{address: addressOf(i)}
		n.cluster.Store(new(""))
		for _, j := range view {
			n.Join = append(n.Join, addressOf(j))
		}

		n.Probe = func(_ context.Context, address, founder string) (peer.Introduction, error) {
			time.Sleep(rand.N(time.Second))
			defer time.Sleep(rand.N(time.Second))

			j := slices.IndexFunc(nodes, func(n *testNode) bool { return n.address == address })
			switch {
			case j == i:
				return peer.Introduction{}, peer.ErrSelf
			case nodes[j].down.Load():
				return peer.Introduction{}, paging.ErrUnavailable
			}
			holder := nodes[j].Reserve(founder)
			return peer.Introduction{
				Node:    ids.NodeID{byte(j)},
				Founder: holder,
				Cluster: *nodes[j].cluster.Load(),
			}, nil
		}
		nodes[i] = n
	}
	return nodes
}

// joinOrCreate joins a cluster if there is one. Otherwise, if mayCreate is set, it runs an election
// with the given Force option and creates a cluster if it wins.
func (n *testNode) joinOrCreate(ctx context.Context, mayCreate, force bool) error {
	s := n.Survey(ctx)
	seed, err := s.Seed()
	switch {
	case err == nil:
		n.cluster.Store(&seed.Cluster)
	case mayCreate:
		if err = n.Elect(ctx, s, Election{Self: n.address, Force: force}); err == nil {
			time.Sleep(rand.N(time.Second))
			n.cluster.Store(&n.address)
		}
	}
	return err
}

// Nodes 0 and 1 try to create a cluster at the same time. All nodes must end up in the same one.
func TestSimultaneousFoundersCreateOneCluster(t *testing.T) {
	for name, views := range map[string][][]int{
		"all nodes list all nodes":       {{0, 1, 2}, {0, 1, 2}, {0, 1, 2}},
		"the founders share only node 2": {{0, 2}, {1, 2}, {2}},
		"founder 1 lists only itself":    {{0, 1}, {1}, {0}},
	} {
		for round := range 100 {
			synctest.Test(t, func(t *testing.T) {
				nodes := newNodes(views...)
				var running sync.WaitGroup
				for i, n := range nodes {
					mayCreate, force := i < 2, round%2 == 0
					running.Go(func() {
						for try := 0; try < 1000 && n.joinOrCreate(t.Context(), mayCreate, force) != nil; try++ {
							time.Sleep(rand.N(10 * time.Second))
						}
					})
				}
				running.Wait()

				for _, n := range nodes {
					if got, want := *n.cluster.Load(), *nodes[0].cluster.Load(); got != want || got == "" {
						t.Fatalf("%s: %s is in cluster %q, and the first node in %q", name, n.address, got, want)
					}
				}
			})
		}
	}
}

// Node 2 reserves node 1 and then goes down. Only a forced election can override that reservation.
func TestReservationOfAVanishedFounderNeedsForce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := newNodes([]int{0, 1}, []int{0, 1}, []int{1, 2})
		nodes[1].Reserve(nodes[2].address)
		nodes[2].down.Store(true)

		for _, n := range nodes[:2] {
			err := n.joinOrCreate(t.Context(), true /* mayCreate */, false /* force */)
			if !errors.Is(err, paging.ErrUnavailable) {
				t.Errorf("election on %s: got %v, want ErrUnavailable", n.address, err)
			}
		}
		if err := nodes[0].joinOrCreate(t.Context(), true /* mayCreate */, true /* force */); err != nil {
			t.Error(err)
		}
	})
}

func TestInitIsSuggestedOnlyIfAllAddressesRespond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := newNodes([]int{0, 1, 2}, nil, nil)
		for _, down := range []bool{true, false} {
			nodes[2].down.Store(down)
			_, err := nodes[0].Survey(t.Context()).Seed()
			if err == nil || strings.Contains(err.Error(), "cluster init") == down {
				t.Errorf("Seed with a silent address (%v): got %v", down, err)
			}
		}
	})
}

func TestSeveralClustersAreNotJoined(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := newNodes([]int{1, 2}, nil, nil)
		nodes[1].cluster.Store(new("a"))
		nodes[2].cluster.Store(new("b"))
		if _, err := nodes[0].Survey(t.Context()).Seed(); !errors.Is(err, paging.ErrIncompatible) {
			t.Errorf("Seed with two clusters: got %v, want ErrIncompatible", err)
		}
	})
}

func TestResolveExpandsNames(t *testing.T) {
	r := Resolver{Lookup: func(_ context.Context, _, host string) ([]netip.Addr, error) {
		if host != "all" {
			return nil, errors.New("no such host")
		}
		return []netip.Addr{
			netip.MustParseAddr("fd00::1"), netip.MustParseAddr("::ffff:10.0.0.2"), netip.MustParseAddr("10.0.0.1"),
		}, nil
	}}

	got, err := r.Resolve(t.Context(), []string{"all:1", "10.0.0.1:1", "unresolvable:1"})
	if !slices.Equal(got, []string{"10.0.0.1:1", "10.0.0.2:1"}) || !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("Resolve = %v, %v; want both IPv4 addresses and ErrUnavailable", got, err)
	}

	r.PreferIPv6 = true
	got, err = r.Resolve(t.Context(), []string{"all:1"})
	if err != nil || !slices.Equal(got, []string{"[fd00::1]:1"}) {
		t.Errorf("Resolve = %v, %v; want only the IPv6 address", got, err)
	}
}
