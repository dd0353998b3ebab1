package server_test

import (
	"os"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

func (n testNode) mustStop(t *testing.T) {
	t.Helper()
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}
}

func TestWipedDrainedNodeAcceptsNoGrant(t *testing.T) {
	t.Parallel()
	first := startNamedNode(t, "a", "")
	drained := startNeverVotingNode(t, "b", first.PeerAddr())
	operator := first.adminClient(t)
	awaitHealthy(t, operator, 2)
	mustDrain(t, operator, "b")
	drained.mustStop(t)

	last, err := operator.Drain(t.Context(), "b", admin.PlanOptions{}, false, /* dryRun */
		func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {})
	if last != nil || err != nil {
		t.Errorf("the drain of a drained node that has stopped gives %v, %v; want neither", last, err)
	}

	if err := os.RemoveAll(drained.Config.Dir); err != nil {
		t.Fatal(err)
	}
	drained = startNode(t, drained.Config)
	testutil.Eventually(t, "the node knows its cluster", func() bool { return drained.JoinError() == nil })
	engine := drained.connectTwoModelEngine(t)
	if got := must(engine.Grant(t.Context(), engine.kept, blockHashes(0, 4), time.Hour)); got.Refusal != "draining" {
		t.Errorf("Grant = %+v, want the refusal of a drained node", got)
	}

	drained.awaitReady(t)
	mustDrain(t, operator, "b")
}

func TestStoppingNodeAcceptsNoGrantFromAPeer(t *testing.T) {
	t.Parallel()
	node := startNode(t, ramAndDiskConfig(t))
	ns, hashes := writeAndFlush(t, node, node.client(t, client.Config{}), 1)
	h, grant := node.Hierarchy(), []tier.BlockSettings{{Hash: hashes[0], Grant: time.Hour, GrantRemaining: time.Hour}}
	if applied := must(h.MergeSettings(ns, grant)); !applied[0] {
		t.Fatal("a running node has refused the grant")
	}

	// The node keeps following its cordon while it shuts down.
	h.SetStopping()
	h.SetDraining(false)
	if applied := must(h.MergeSettings(ns, grant)); applied[0] {
		t.Error("a stopping node has confirmed the grant")
	}
}
