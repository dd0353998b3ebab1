package server_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// startNamedNode starts a cluster member with the given name. An empty join bootstraps a cluster.
func startNamedNode(t *testing.T, name, join string) testNode {
	cfg := clusterConfig(t, join)
	cfg.Name = name
	return startNode(t, cfg)
}

// awaitHealthy waits until the cluster is healthy and has the given number of nodes.
func awaitHealthy(t *testing.T, adminClient *admin.Client, nodes int) {
	t.Helper()
	testutil.Eventually(t, fmt.Sprintf("%d healthy nodes", nodes), func() bool {
		health, err := adminClient.Health(t.Context())
		return err == nil && health.Healthy && int(health.Nodes) == nodes
	})
}

// A new node can replace a stopped node of the same name, but never a running one.
func TestNodeWithSameNameDoesNotReplaceLiveNode(t *testing.T) {
	t.Parallel()
	first := startNamedNode(t, "a", "")
	adminClient := first.adminClient(t)
	awaitHealthy(t, adminClient, 1)

	startNamedNode(t, "a", first.PeerAddr())
	awaitHealthy(t, adminClient, 2)
	records := fmt.Sprint(must(adminClient.Audit(t.Context(), time.Time{}, 100)))
	if strings.Contains(records, "node replaced") {
		t.Errorf("the live node was replaced; audit log: %s", records)
	}
}

// Only a stopped node can be removed from the cluster.
func TestRemoveNode(t *testing.T) {
	t.Parallel()
	first := startNamedNode(t, "a", "")
	second := startNamedNode(t, "b", first.PeerAddr())
	adminClient := first.adminClient(t)
	awaitHealthy(t, adminClient, 2)

	for node, want := range map[string]string{"a": "would lose quorum", "b": "is running"} {
		_, err := adminClient.RemoveNode(t.Context(), node)
		if !errors.Is(err, paging.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("RemoveNode(%s): got %v, want ErrInvalid with %q", node, err, want)
		}
	}

	// Once node b has stopped, the health check advises removing it, and that succeeds.
	if err := second.Stop(); err != nil {
		t.Fatal(err)
	}
	health := must(adminClient.Health(t.Context()))
	if health.Healthy || !strings.Contains(health.Problems[0], "nodes remove b") {
		t.Errorf("got health %+v, want a problem that advises removing b", health)
	}

	testutil.Eventually(t, "the stopped node is removed", func() bool {
		_, err := adminClient.RemoveNode(t.Context(), "b")
		return err == nil
	})
	awaitHealthy(t, adminClient, 1)
	nodes := must(adminClient.Nodes(t.Context()))
	if slices.ContainsFunc(nodes, func(n *kvtierv1.NodeStatus) bool { return n.Name == "b" }) {
		t.Error("the removed node is listed")
	}

	// A removed node rejoins if it starts again.
	startNode(t, second.Config)
	awaitHealthy(t, adminClient, 2)
}
