package state

import (
	"testing"

	"github.com/kvtier/kvtier/internal/release"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

func announceStop(node byte) *kvtierv1.DirectoryCommand {
	c := setNodeState(node, kvtierv1.NodeState_NODE_STATE_UNSPECIFIED)
	c.GetSetNodeState().StopPhase = StopRequested
	return c
}

func TestNoMigrationCommitsToAStoppingNode(t *testing.T) {
	for version, want := range map[release.Version]Result{release.BindingStops - 1: OK, release.BindingStops: Unknown} {
		f := newSessionFixture(t)
		f.s.version = version
		f.mustApply(OK, f.openSession(1))
		f.mustApply(OK, prepareCommand(1, 1, 1, 2))
		f.mustApply(OK, freezeCommand(1, 1, 1))
		f.mustApply(OK, announceStop(2))
		f.mustApply(want, commitCommand(1, 1, 1))
	}
}
