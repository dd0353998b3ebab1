package state

import (
	"testing"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

// A joining node replaces the predecessor that it names, and inherits its cordon (the mark of a
// draining or drained node).
func TestSuccessorReplacesItsPredecessor(t *testing.T) {
	s := New(100)
	mustApply := func(c *kvtierv1.DirectoryCommand, want Result) {
		t.Helper()
		if got, err := s.Apply(c); got != want || err != nil {
			t.Fatalf("Apply(%v) = %v, %v; want %v", c, got, err, want)
		}
	}

	predecessor, successor := statetest.NodeID(1), statetest.NodeID(2)
	setState := func(state kvtierv1.NodeState) *kvtierv1.DirectoryCommand {
		return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_SetNodeState{
			SetNodeState: &kvtierv1.SetNodeState{Node: predecessor[:], Incarnation: 2, State: state},
		}}
	}
	joinAsSuccessor := func(incarnation uint64) *kvtierv1.DirectoryCommand {
		c := statetest.Join(successor, 1, "a")
		c.GetJoinNode().Predecessors = []*kvtierv1.Predecessor{{Node: predecessor[:], Incarnation: incarnation}}
		return c
	}
	mustApply(statetest.Join(predecessor, 2, "a"), OK)
	mustApply(setState(kvtierv1.NodeState_NODE_STATE_DRAINING), OK)

	// Naming an older incarnation of the predecessor replaces nothing.
	mustApply(joinAsSuccessor(1), OK)
	if s.NodeRemoved(predecessor) {
		t.Fatal("a node that had restarted was replaced")
	}

	mustApply(joinAsSuccessor(2), OK)
	s = snapshotAndRestore(t, s)
	if nodes := s.Nodes(); len(nodes) != 1 || nodes[0].ID != successor || !nodes[0].Cordoned() {
		t.Errorf("got nodes %+v, want only the successor, cordoned", nodes)
	}
	if n, _ := s.Node(predecessor); n.Successor != successor {
		t.Errorf("got predecessor %+v, want it to name its successor", n)
	}

	// An outdated report that the predecessor is up is rejected, but it can join again.
	mustApply(setState(kvtierv1.NodeState_NODE_STATE_UP), Stale)
	mustApply(statetest.Join(predecessor, 2, "a"), OK)
	if len(s.Nodes()) != 2 {
		t.Errorf("got nodes %+v, want both after the predecessor rejoined", s.Nodes())
	}
}
