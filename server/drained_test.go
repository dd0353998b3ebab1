package server_test

import (
	"os"
	"testing"

	"github.com/kvtier/kvtier/client/admin"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

func (n testNode) mustStop(t *testing.T) {
	t.Helper()
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}
}

func TestDrainedNodeCanBeDrainedAgainAfterAWipe(t *testing.T) {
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
	drained.awaitReady(t)
	mustDrain(t, operator, "b")
}
