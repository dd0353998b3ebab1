package state

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

func announceStop(node byte) *kvtierv1.DirectoryCommand {
	c := setNodeState(node, kvtierv1.NodeState_NODE_STATE_UNSPECIFIED)
	c.GetSetNodeState().StopPhase = StopRequested
	return c
}

func TestNoMigrationCommitsToAStoppingNode(t *testing.T) {
	f := newSessionFixture(t)
	f.mustApply(OK, f.openSession(1))
	f.mustApply(OK, prepareCommand(1, 1, 1, 2))
	f.mustApply(OK, freezeCommand(1, 1, 1))
	f.mustApply(OK, announceStop(2))
	f.mustApply(Unknown, commitCommand(1, 1, 1))
}

func scheduleRemoval(nowMillis int64) *kvtierv1.DirectoryCommand {
	c := announceStop(1)
	c.NowUnixMs = nowMillis
	c.GetSetNodeState().RemoveAfterMs = 500
	return c
}

func TestScheduledRemoval(t *testing.T) {
	for name, test := range map[string]struct {
		then     func(f *sessionFixture)
		removeAt int64
	}{
		"repeated request": {func(f *sessionFixture) { f.mustApply(OK, scheduleRemoval(1200)) }, 1500},
		"snapshot":         {func(f *sessionFixture) { f.s = snapshotAndRestore(f.t, f.s) }, 1500},
		"recovery":         {func(f *sessionFixture) { f.s.Recover("operator", 1, time.UnixMilli(2000)) }, 0},
		"return before delayed commands": {func(f *sessionFixture) {
			f.mustApply(OK, joinNode(1, 2))
			f.mustApply(Stale, scheduleRemoval(1200))
			f.mustApply(Stale, ScheduledRemovalCommand(ids.NodeID{1}, 1))
		}, 0},
		"return after the removal": {func(f *sessionFixture) {
			f.mustApply(OK, ScheduledRemovalCommand(ids.NodeID{1}, 1))
			f.mustApply(OK, joinNode(1, 2))
		}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			f := newSessionFixture(t)
			f.mustApply(OK, scheduleRemoval(1000))
			test.then(f)
			if n, _ := f.s.Node(ids.NodeID{1}); n.Removed || n.RemoveAtMillis != test.removeAt {
				t.Errorf("got %+v, want a member with RemoveAtMillis %d", n, test.removeAt)
			}
		})
	}
}
