package state

import (
	"cmp"
	"fmt"
	"strings"

	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// The cluster version is that of the first node, until an operator raises it. Every node in the directory
// supports it: a join and a finalization each check that, and the log orders them.

// addedIn has the version of each command, and of each field of a command, that the first release lacks. A
// replica stops at an unknown command, and would diverge by ignoring an unknown field.
var addedIn = map[protoreflect.FullName]release.Version{}

// Version returns the cluster version.
func (s *State) Version() release.Version { return s.version }

// AdoptVersion moves a restored state to the version of the cluster whose state it replaces. It returns
// paging.ErrIncompatible if that would lower it.
func (s *State) AdoptVersion(v release.Version) error {
	if s.version > v {
		return fmt.Errorf("the snapshot is at version %v, but the cluster at %v; run kvtier cluster finalize first: %w",
			s.version, v, paging.ErrIncompatible)
	}
	s.version = v
	return nil
}

// Admit is the leader's check that every replica can apply a command. It returns paging.ErrIncompatible if the
// command must wait for a finalization, or conflicts with a node's version.
func (s *State) Admit(c *kvtierv1.DirectoryCommand) error {
	next, err := s.versionAfter(c)
	if err != nil {
		return err
	}
	if next > s.newest {
		return fmt.Errorf("the leader runs kvtier %v, and cannot move to version %v: %w",
			s.newest, next, paging.ErrIncompatible)
	}

	return protorange.Range(c.ProtoReflect(), func(p protopath.Values) error {
		step := p.Index(-1).Step
		if field := step.FieldDescriptor(); field != nil && addedIn[field.FullName()] > s.version {
			return fmt.Errorf("%s needs version %v, but the cluster is at %v; run kvtier cluster finalize: %w",
				field.Name(), addedIn[field.FullName()], s.version, paging.ErrIncompatible)
		}

		// The command is from a newer node. Protobuf would pass its new fields on to the newer replicas.
		if step.Kind() == protopath.UnknownAccessStep {
			return fmt.Errorf("the command needs a version after %v, which the leader runs; upgrade all nodes, "+
				"and run kvtier cluster finalize: %w", s.newest, paging.ErrIncompatible)
		}
		return nil
	})
}

// versionAfter returns the cluster version after a command, or why some node could not run at it.
func (s *State) versionAfter(c *kvtierv1.DirectoryCommand) (release.Version, error) {
	switch c := c.GetCommand().(type) {
	case *kvtierv1.DirectoryCommand_JoinNode:
		return s.versionAfterJoin(c.JoinNode)
	case *kvtierv1.DirectoryCommand_FinalizeVersion:
		next := max(s.version, release.Version(c.FinalizeVersion.GetVersion()))
		return next, s.checkNodesSupport(next)
	}
	return s.version, nil
}

func (s *State) versionAfterJoin(c *kvtierv1.JoinNode) (release.Version, error) {
	saved, newest := release.Version(c.GetSavedVersion()), release.Version(c.GetRelease())
	switch {
	case newest < s.version:
		return 0, release.Range{Newest: newest}.Check("the cluster", s.version)
	case len(s.nodes) == 0:
		return max(s.version, cmp.Or(saved, newest)), nil
	case newest.Skips(s.version):
		// The handshake lets a new node pass if the others run the release in between.
		return 0, release.Range{Oldest: newest - 1, Newest: newest}.Check("the cluster", s.version)
	case saved > s.version:
		return 0, fmt.Errorf("the node's data or settings need version %v, but the cluster is at %v; finish its "+
			"upgrade with kvtier cluster finalize, or empty the node's data directory and remove newer settings: %w",
			saved, s.version, paging.ErrIncompatible)
	}
	return s.version, nil
}

// checkNodesSupport also counts stopped nodes, which could otherwise not return. Only those that never vote
// are expected to be gone for good.
func (s *State) checkNodesSupport(v release.Version) error {
	var older []string
	for _, n := range s.nodesByNumber {
		if n == nil || n.Removed || (n.NeverVotes && n.State == kvtierv1.NodeState_NODE_STATE_DOWN) {
			continue
		}
		if n.Release < v {
			older = append(older, fmt.Sprintf("%s runs %v", s.nodeDisplayName(n.ID[:]), n.Release))
		}
	}
	if len(older) > 0 {
		return fmt.Errorf("version %v needs that release on every node, but %s; upgrade each or, if it is gone "+
			"for good, run kvtier nodes remove: %w", v, strings.Join(older, ", "), paging.ErrIncompatible)
	}
	return nil
}

// applyVersioned applies a command together with its effect on the cluster version.
func (s *State) applyVersioned(c *kvtierv1.DirectoryCommand) (Result, error) {
	next, conflict := s.versionAfter(c)
	if conflict != nil {
		return Stale, nil //nolint:nilerr // another command has come between Admit and this one
	}

	// This node has been rolled back, or has not joined yet, so the leader did not know its release.
	if next > s.newest {
		return Invalid, release.Range{Newest: s.newest}.Check("the cluster", next)
	}

	r, err := s.apply(c)
	if r == OK {
		s.version = next
	}
	return r, err
}

// finalizeVersion records a finalization in the audit log. applyVersioned does the rest.
func (s *State) finalizeVersion(c *kvtierv1.FinalizeVersion) Result {
	if next := release.Version(c.GetVersion()); next > s.version {
		s.audit(c.GetRequester(), "upgrade finalized", "cluster", fmt.Sprintf("version %v to %v", s.version, next))
	}
	return OK
}
