package state

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

// replicaOf returns the empty state of a program with the given release. These tests count releases from 0.1, so that
// they stay the same from one release to the next.
func replicaOf(newest release.Version) *State {
	s := New(1)
	s.version, s.newest = 1, newest
	return s
}

func joinWith(node int, program, saved uint32) *kvtierv1.DirectoryCommand {
	c := statetest.Join(statetest.NodeID(node), 1, fmt.Sprint("n", node))
	c.GetJoinNode().Release, c.GetJoinNode().SavedVersion = program, saved
	return c
}

func finalize(version uint32) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_FinalizeVersion{
		FinalizeVersion: &kvtierv1.FinalizeVersion{Version: version, Requester: "operator"},
	}}
}

// The leader refuses a command that would leave a node behind. So does every replica, if it gets past the leader.
func TestEveryNodeSupportsTheClusterVersion(t *testing.T) {
	lost := statetest.NodeID(2)
	remove := &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_RemoveNode{
		RemoveNode: &kvtierv1.RemoveNode{Node: lost[:], Incarnation: 1, Requester: "operator"},
	}}

	spot := joinWith(5, 1, 0)
	spot.GetJoinNode().NeverVotes = true
	markDown := func(node int) *kvtierv1.DirectoryCommand {
		id := statetest.NodeID(node)
		return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_SetNodeState{
			SetNodeState: &kvtierv1.SetNodeState{
				Node: id[:], Incarnation: 1, State: kvtierv1.NodeState_NODE_STATE_DOWN,
			},
		}}
	}

	s := replicaOf(2)
	for i, step := range []struct {
		command *kvtierv1.DirectoryCommand
		refusal string
		version release.Version
	}{
		{joinWith(1, 2, 1), "", 1},
		{joinWith(2, 1, 0), "", 1},
		{joinWith(3, 2, 0), "", 1},
		{joinWith(4, 3, 0), "at version 0.1, but kvtier 0.3 needs 0.2", 1},
		{joinWith(4, 2, 2), "need version 0.2, but the cluster is at 0.1", 1},
		{finalize(2), "n2 runs 0.1", 1},
		{joinWith(2, 2, 1), "", 1},
		{joinWith(2, 1, 1), "", 1}, // rolled back
		{finalize(2), "n2 runs 0.1", 1},
		{markDown(2), "", 1},
		{finalize(2), "n2 runs 0.1", 1}, // a stopped voter could not return
		{remove, "", 1},
		{spot, "", 1},
		{finalize(2), "n5 runs 0.1", 1},
		{markDown(5), "", 1},
		{finalize(2), "", 2},
		{finalize(1), "", 2},
		{joinWith(2, 1, 1), "version 0.2, which kvtier 0.1 cannot use", 2},
		{joinWith(2, 2, 1), "", 2},
	} {
		err := s.Admit(step.command)
		if (err != nil) != (step.refusal != "") || !strings.Contains(fmt.Sprint(err), step.refusal) {
			t.Errorf("step %d: the leader returns %v, want %q", i, err, step.refusal)
		}
		r, err := s.Apply(step.command)
		if err != nil || (r == OK) != (step.refusal == "") || s.version != step.version {
			t.Errorf("step %d: %v, %v at version %v, want %v", i, r, err, s.version, step.version)
		}
	}
}

func TestNodeFromBeforeTheFirstReleaseCannotJoin(t *testing.T) {
	s, join := New(1), joinWith(1, uint32(release.First-1), 0)
	if err := s.Admit(join); !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("as the leader: got %v, want ErrIncompatible", err)
	}
	if r, err := s.Apply(join); r == OK || err != nil {
		t.Errorf("as a follower: got %v, %v; want a refusal", r, err)
	}
}

func TestNewClusterStartsAtItsRelease(t *testing.T) {
	s := replicaOf(2)
	if _, err := s.Apply(joinWith(1, 2, 0)); err != nil || s.Version() != 2 {
		t.Errorf("version %v, %v; want 0.2", s.Version(), err)
	}
	if err := s.AdoptVersion(1); !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("restoring it in an older cluster: got %v, want ErrIncompatible", err)
	}
}

// A node has been rolled back, but the directory does not know that yet.
func TestOlderReplicaStopsAtAFinalization(t *testing.T) {
	s := replicaOf(1)
	if _, err := s.Apply(joinWith(1, 2, 1)); err != nil {
		t.Fatal(err)
	}
	if err := s.Admit(finalize(2)); !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("as the leader: got %v, want ErrIncompatible", err)
	}
	if _, err := s.Apply(finalize(2)); !errors.Is(err, paging.ErrIncompatible) || s.Version() != 1 {
		t.Errorf("as a follower: got %v at version %v, want ErrIncompatible", err, s.Version())
	}
}

func TestOlderLeaderRefusesNewFields(t *testing.T) {
	c := joinWith(1, 2, 1)
	c.GetJoinNode().ProtoReflect().SetUnknown([]byte{0x98, 0x06, 0x01}) // field 99
	if err := replicaOf(1).Admit(c); !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("got %v, want ErrIncompatible", err)
	}
}

func TestNewFieldWaitsForTheFinalization(t *testing.T) {
	addedIn["kvtier.v1.Tick.digest"] = 2
	defer delete(addedIn, "kvtier.v1.Tick.digest")
	tick := func(digest bool) *kvtierv1.DirectoryCommand {
		return &kvtierv1.DirectoryCommand{
			Command: &kvtierv1.DirectoryCommand_Tick{Tick: &kvtierv1.Tick{Digest: digest}},
		}
	}

	s := replicaOf(2)
	if without, with := s.Admit(tick(false)), s.Admit(tick(true)); without != nil || with == nil {
		t.Errorf("got %v without the field, and %v with it", without, with)
	}
	if _, err := s.Apply(finalize(2)); err != nil || s.Admit(tick(true)) != nil {
		t.Errorf("the field is still refused: %v", err)
	}
}
