package drain

import (
	"context"
	"errors"
	"fmt"
	"syscall"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// A drained node was safe to stop when its drain ended. Since then, another voter may have failed, and its engines may
// have stored more. So a repeated drain makes it a draining node again, and then runs like the first.

// ErrStopped reports that a drained node has stopped, so that another drain has nothing to do.
var ErrStopped = errors.New("the node is drained and has stopped")

// checkRepeatable returns an error if node is drained and does not respond. That is ErrStopped only if it is known to
// have stopped, because a node that is merely cut off may hold anything. The replica must have caught up.
func (r *Runner) checkRepeatable(ctx context.Context, node ids.NodeID) error {
	rec := r.nodeRecord(node)
	if !rec.Drained() {
		return nil
	}
	if err := r.ping(ctx, node); err == nil {
		return nil
	}

	// A node that has restarted, or its replacement, opens the peer port before the directory learns of it. Silence
	// proves nothing, unless the node has promised to serve nothing until it has joined again.
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	_, err := r.cluster.Mux().Discover(ctx, rec.PeerAddress, "")
	isListening := err == nil || errors.Is(err, peer.ErrSelf)
	isPortClosed := errors.Is(err, syscall.ECONNREFUSED)
	isFenced := rec.RemoveAtMillis != 0 && !isListening
	if rec.Stopping() && (isPortClosed || isFenced) {
		return ErrStopped
	}
	return fmt.Errorf("node %[1]s was drained, but does not respond, so it cannot be checked again; retry once it is "+
		"ready or, if it is gone for good, run kvtier nodes remove %[1]s: %w", rec.Name, paging.ErrUnavailable)
}

// reopenDrain makes node a draining one if it is drained, because only then does the directory accept a plan for it.
// If no plan follows, the node stays cordoned, as after a drain that has failed.
func (r *Runner) reopenDrain(ctx context.Context, node ids.NodeID) error {
	rec := r.nodeRecord(node)
	if !rec.Drained() {
		return nil
	}

	result, err := r.propose(ctx, &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: &kvtierv1.SetNodeState{
			Node:        node[:],
			Incarnation: uint64(rec.Incarnation),
			State:       kvtierv1.NodeState_NODE_STATE_DRAINING,
		}},
	})
	if err == nil && result != dirstate.OK {
		return fmt.Errorf("node %s has just restarted or been replaced; try again: %w", rec.Name, paging.ErrUnavailable)
	}
	return err
}
