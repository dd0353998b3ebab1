package server_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
)

func startNamed(t *testing.T, name, join string) testNode {
	cfg := clusterConfig(t, join)
	cfg.Name = name
	return startNode(t, cfg)
}

func awaitHealthy(t *testing.T, a *admin.Client, nodes int) {
	t.Helper()
	testutil.Eventually(t, fmt.Sprintf("%d healthy nodes", nodes), func() bool {
		health, err := a.Health(t.Context())
		return err == nil && health.Healthy && health.Nodes == nodes
	})
}

func TestNodeWithSameNameDoesNotReplaceLiveNode(t *testing.T) {
	t.Parallel()
	first := startNamed(t, "a", "")
	a := first.adminClient(t)
	awaitHealthy(t, a, 1)

	startNamed(t, "a", first.PeerAddr())
	awaitHealthy(t, a, 2)
	if records := fmt.Sprint(must(a.Audit(t.Context(), time.Time{}, 100))); strings.Contains(records, "node replaced") {
		t.Errorf("the live node was replaced; audit log: %s", records)
	}
}

func TestRemoveNode(t *testing.T) {
	t.Parallel()
	first := startNamed(t, "a", "")
	second := startNamed(t, "b", first.PeerAddr())
	a := first.adminClient(t)
	awaitHealthy(t, a, 2)

	for node, want := range map[string]string{"a": "would lose quorum", "b": "is running"} {
		_, err := a.RemoveNode(t.Context(), node)
		if !errors.Is(err, paging.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", node, err, want)
		}
	}

	if err := second.Stop(); err != nil {
		t.Fatal(err)
	}
	health := must(a.Health(t.Context()))
	if health.Healthy || !strings.Contains(health.Problems[0], "nodes remove b") {
		t.Errorf("got health %+v, want a problem that advises removing b", health)
	}

	testutil.Eventually(t, "the stopped node is removed", func() bool {
		_, err := a.RemoveNode(t.Context(), "b")
		return err == nil
	})
	awaitHealthy(t, a, 1)
	if slices.ContainsFunc(must(a.Nodes(t.Context())), func(n admin.NodeStatus) bool { return n.Name == "b" }) {
		t.Error("the removed node is listed")
	}

	// A removed node rejoins if it starts again.
	startNode(t, second.Config)
	awaitHealthy(t, a, 2)
}
