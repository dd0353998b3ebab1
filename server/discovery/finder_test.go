package discovery

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/peer"
	"github.com/kvtier/kvtier/server/placement"
)

type testNode struct {
	Finder
	address string
	cluster atomic.Pointer[string]
	down    atomic.Bool
}

func addressOf(i int) string { return fmt.Sprintf("10.0.0.%d:1", i) }

// newNodes connects nodes with random delays. views lists the nodes that each one can see.
func newNodes(views ...[]int) []*testNode {
	nodes := make([]*testNode, len(views))
	for i, view := range views {
		n := &testNode{address: addressOf(i)}
		n.cluster.Store(new(""))
		for _, j := range view {
			n.Join = append(n.Join, addressOf(j))
		}

		n.Ask = func(_ context.Context, address, founder string) (peer.Introduction, error) {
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
				Node:    placement.NodeID{byte(j)},
				Founder: holder,
				Cluster: *nodes[j].cluster.Load(),
			}, nil
		}
		nodes[i] = n
	}
	return nodes
}

// step joins a cluster if there is one, and otherwise tries to create it if found is set.
func (n *testNode) step(ctx context.Context, found, force bool) error {
	s := n.Survey(ctx)
	seed, err := s.Seed()
	switch {
	case err == nil:
		n.cluster.Store(&seed.Cluster)
	case found:
		if err = n.Elect(ctx, s, Election{Self: n.address, Force: force}); err == nil {
			time.Sleep(rand.N(time.Second))
			n.cluster.Store(&n.address)
		}
	}
	return err
}

func TestSimultaneousFoundersCreateOneCluster(t *testing.T) {
	for name, views := range map[string][][]int{
		"the same view":            {{0, 1, 2}, {0, 1, 2}, {0, 1, 2}},
		"views that only overlap":  {{0, 2}, {1, 2}, {2}},
		"a view without a founder": {{0, 1}, {1}, {0}},
	} {
		for round := range 100 {
			synctest.Test(t, func(t *testing.T) {
				nodes := newNodes(views...)
				var running sync.WaitGroup
				for i, n := range nodes {
					running.Go(func() {
						for try := 0; try < 1000 && n.step(t.Context(), i < 2, round%2 == 0) != nil; try++ {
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

func TestReservationOfAVanishedFounderNeedsForce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := newNodes([]int{0, 1}, []int{0, 1}, []int{1, 2})
		nodes[1].Reserve(nodes[2].address)
		nodes[2].down.Store(true)

		for _, n := range nodes[:2] {
			if err := n.step(t.Context(), true, false); !errors.Is(err, paging.ErrUnavailable) {
				t.Errorf("election on %s: got %v, want ErrUnavailable", n.address, err)
			}
		}
		if err := nodes[0].step(t.Context(), true, true); err != nil {
			t.Error(err)
		}
	})
}

func TestSeveralClustersAreNotJoined(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := newNodes([]int{1, 2}, nil, nil)
		nodes[1].cluster.Store(new("a"))
		nodes[2].cluster.Store(new("b"))
		if _, err := nodes[0].Survey(t.Context()).Seed(); !errors.Is(err, paging.ErrIncompatible) {
			t.Error(err)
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

	got, err := r.Resolve(t.Context(), []string{"all:1", "10.0.0.1:1", "late:1"})
	if !slices.Equal(got, []string{"10.0.0.1:1", "10.0.0.2:1"}) || !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("Resolve = %v, %v; want both IPv4 addresses and ErrUnavailable", got, err)
	}

	r.PreferIPv6 = true
	if got, err := r.Resolve(t.Context(), []string{"all:1"}); !slices.Equal(got, []string{"[fd00::1]:1"}) ||
		err != nil {
		t.Errorf("Resolve = %v, %v; want only the IPv6 address", got, err)
	}
}
