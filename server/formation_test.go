package server_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A node without a cluster serves its cache, reports the problem and does not bootstrap by itself.
func TestNodeServesWhileItWaitsForACluster(t *testing.T) {
	t.Parallel()
	n := startNode(t, clusterConfig(t, "127.0.0.1:1"))
	adminClient, c := n.adminClient(t), n.client(t, client.Config{Engine: "test"})
	ns := must(c.RegisterNamespace(t.Context(), testNamespace(10000, onePart)))
	write(t, c, ns, blockHashes(0, 5))
	if got := fetchPrefix(t, c, ns, blockHashes(0, 5), onePart); got != 5 {
		t.Errorf("fetched %d blocks, want 5", got)
	}

	status := must(adminClient.Status(t.Context()))
	if status.State != "joining" || !strings.Contains(fmt.Sprint(status.Problems), "not every join address") {
		t.Errorf(
			"got state %s, problems %q; want joining, because the join address is silent",
			status.State,
			status.Problems,
		)
	}
	if _, _, err := adminClient.Sessions(t.Context(), client.SessionFilter{}); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("listing sessions without a cluster: got %v, want ErrUnavailable", err)
	}

	// InitCluster refuses while a join address is unreachable, or fewer nodes than expected are
	// found.
	for want, options := range map[string]admin.InitOptions{
		"not every join address responded": {},
		"found 1 of 2":                     {Force: true, Expect: 2},
	} {
		_, err := adminClient.InitCluster(t.Context(), options)
		if !errors.Is(err, paging.ErrUnavailable) || !strings.Contains(err.Error(), want) {
			t.Errorf("%+v: %v, want %q", options, err, want)
		}
	}
	if _, err := os.Stat(filepath.Join(n.Config.Dir, "cluster.json")); !os.IsNotExist(err) {
		t.Errorf("stat cluster.json: got %v, want it not to exist", err)
	}

	// After a forced InitCluster, the new cluster's directory lists the blocks that were cached
	// before.
	if result := must(adminClient.InitCluster(t.Context(), admin.InitOptions{Force: true})); !result.Created {
		t.Errorf("forced InitCluster = %+v, want a new cluster", result)
	}
	testutil.Eventually(t, "the blocks are claimed", func() bool {
		cluster := n.Metrics().Cluster
		return cluster != nil && cluster.DirectoryClaims == 1 // one run
	})
	if result := must(adminClient.InitCluster(t.Context(), admin.InitOptions{})); result.Created {
		t.Errorf("repeated InitCluster = %+v, want the existing cluster", result)
	}
}

// Two nodes run InitCluster at the same time, and only one cluster may result. Their only join
// address is that of a third node, whose own join address names neither of them.
func TestSimultaneousInitsCreateOneCluster(t *testing.T) {
	t.Parallel()
	joinTarget := startNode(t, clusterConfig(t, "127.0.0.1:1"))
	founders := []testNode{
		startNode(t, clusterConfig(t, joinTarget.PeerAddr())),
		startNode(t, clusterConfig(t, joinTarget.PeerAddr())),
	}

	clients := []*admin.Client{founders[0].adminClient(t), founders[1].adminClient(t)}
	results := make([]*kvtierv1.InitClusterResponse, len(founders))
	testutil.Eventually(t, "both calls succeed", func() bool {
		var calls sync.WaitGroup
		for i, a := range clients {
			if results[i].GetCluster() == "" {
				calls.Go(func() { results[i], _ = a.InitCluster(t.Context(), admin.InitOptions{Expect: 2}) })
			}
		}
		calls.Wait()
		return results[0].GetCluster() != "" && results[1].GetCluster() != ""
	})

	if results[0].Cluster != results[1].Cluster || results[0].Created == results[1].Created {
		t.Fatalf("got %+v, want one cluster created by exactly one call", results)
	}

	// The third node has no cluster metrics until it has found the new cluster.
	testutil.Eventually(t, "all nodes are members", func() bool {
		cluster := joinTarget.Metrics().Cluster
		return cluster != nil && cluster.NodesSeen == 3
	})
}
