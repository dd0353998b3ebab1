package server_test

import (
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
)

// A full node spills to a node without engines, and status and explain say so.
func TestSpillIsReported(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.RAMBytes, cfg.NVMeBytes, cfg.SpillBandwidth = 16<<20, 16<<20, 1<<30
	busy := startNode(t, cfg)
	cfg = clusterConfig(t, busy.PeerAddr())
	cfg.SpillBandwidth = 1 << 30
	idle := startNode(t, cfg)

	c, a := busy.client(t, client.Config{Engine: "test"}), busy.adminClient(t)
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(64<<10, onePart))
	if err != nil {
		t.Fatal(err)
	}

	written := 0
	testutil.Eventually(t, "a block that has moved", func() bool {
		write(t, c, ns, blockHashes(written, 4))
		written += 4
		first := max(0, written-4096)
		x, err := a.Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: blockHashes(first, written-first)})
		if err != nil {
			t.Fatal(err)
		}
		for _, b := range x.Blocks {
			if strings.HasPrefix(b.Text, "on ") && strings.Contains(b.Text, "moved from") {
				return true
			}
		}
		return false
	})

	sent, err := a.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	received, err := idle.adminClient(t).Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	from, to := sent.Tiers[len(sent.Tiers)-1].GetPool(), received.Tiers[len(received.Tiers)-1].GetPool()
	if from.GetSpilledBytes() == 0 || to.GetReceivedBytes() < from.GetSpilledBytes() {
		t.Errorf("the full node reports %v, and its peer %v", from, to)
	}
}

// A node with tenants takes only their spills.
func TestSpillNeedsItsTenantOnTheReceiver(t *testing.T) {
	t.Parallel()
	tenants := []config.Tenant{
		{Name: "a", Tokens: []config.Token{{Secret: tokenA}}},
		{Name: "b", Tokens: []config.Token{{Secret: tokenB}}},
	}
	start := func(join string, diskBytes units.Size, tenants []config.Tenant) testNode {
		cfg := clusterConfig(t, join)
		cfg.RAMBytes, cfg.NVMeBytes, cfg.SpillBandwidth = 16<<20, diskBytes, 1<<30
		cfg.Tenants, cfg.InsecureListeners = tenants, []string{config.PeerListener, config.GossipListener}
		return startNode(t, cfg)
	}
	busy := start("", 16<<20, tenants)
	idle := start(busy.PeerAddr(), 64<<20, tenants[:1])

	// spill writes as a tenant until the receiver has stored blocks, or has failed an offer if that is wanted.
	spill := func(token string, untilFailure bool) paging.NamespaceID {
		c := busy.client(t, client.Config{Token: token})
		ns, written := must(c.RegisterNamespace(t.Context(), testNamespace(64<<10, onePart))), 0
		testutil.Eventually(t, "an answer to a spill", func() bool {
			write(t, c, ns, blockHashes(written, 4))
			written += 4
			m := busy.Metrics().Cluster.Pool
			return m.SpilledBytes > 0 || (untilFailure && m.FailedOffers > 0 && m.RefusedBytes > 0)
		})
		return ns
	}

	if _, isRegistered := idle.Hierarchy().Namespace(spill(tokenB, true /* untilFailure */)); isRegistered {
		t.Fatalf("the receiver has b's namespace and %d blocks", idle.Hierarchy().Metrics().Blocks)
	}
	spill(tokenA, false /* untilFailure */)
}
