package cluster

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// Finalize raises the cluster version to this node's release. Each node then raises its gate within a
// maintenanceInterval. It returns paging.ErrIncompatible if the nodes' releases differ, and otherwise
// fails like directory.Propose.
func (n *Node) Finalize(ctx context.Context, requester string) error {
	// On a node that has not been upgraded, the command would succeed without doing what the operator wants.
	newest := release.Current
	n.Directory().Read(func(s *dirstate.State) {
		for _, node := range s.Nodes() {
			newest = max(newest, node.Release)
		}
	})
	if newest > release.Current {
		return fmt.Errorf("this node runs kvtier %v, but others run %v; upgrade it first: %w",
			release.Current, newest, paging.ErrIncompatible)
	}

	result, err := n.Directory().Propose(ctx, &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_FinalizeVersion{
			FinalizeVersion: &kvtierv1.FinalizeVersion{Version: uint32(release.Current), Requester: requester},
		},
	})
	if err == nil && result != dirstate.OK {
		return fmt.Errorf("a node with a release before %v has just joined; see kvtier nodes: %w",
			release.Current, paging.ErrIncompatible)
	}
	return err
}

// FollowVersion raises the node's gate to the cluster version, if the replica knows it.
func (n *Node) FollowVersion() error {
	if !n.CaughtUp() {
		return nil
	}
	var version release.Version
	n.Directory().Read(func(s *dirstate.State) { version = s.Version() })
	return n.cfg.Gate.Raise(version)
}

// VersionConflict returns why the directory has refused this node's version, or nil.
func (n *Node) VersionConflict() error { return n.claimer.Load().VersionConflict() }
