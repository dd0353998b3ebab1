package server_test

import (
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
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
	testutil.Eventually(t, "a block that was handed over", func() bool {
		write(t, c, ns, blockHashes(written, 4))
		written += 4
		first := max(0, written-4096)
		x, err := a.Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: blockHashes(first, written-first)})
		if err != nil {
			t.Fatal(err)
		}
		for _, b := range x.Blocks {
			if strings.HasPrefix(b.Text, "on ") && strings.Contains(b.Text, "handed over by") {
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
