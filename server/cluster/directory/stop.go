package directory

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// A clean stop is a handshake in the log. The node commits a request, the leader changes the voters, and then
// the leader commits a release. Only the leader chooses successors, so nodes that stop together cannot choose
// the same one or each other. A node that has applied its release has also stored every change before it.
//
// Non-voters take part too, because the leader may be about to promote them, and so that their peers give them
// no more sessions or blocks.

const (
	stopPollInterval = 50 * time.Millisecond

	// stopRequestTimeout limits one request, so that a node soon notices when the other voters have exited.
	stopRequestTimeout = 500 * time.Millisecond
)

// TransferVote announces that this incarnation of the node is stopping, and waits until the leader has moved
// its vote or has found no successor. It returns paging.ErrUnavailable if there is no quorum or ctx ends.
// The node can stop in any case.
func (d *Directory) TransferVote(ctx context.Context, incarnation ids.Incarnation) error {
	d.isStopping.Store(true)
	request := &kvtierv1.SetNodeState{
		Node: d.cfg.ID[:], Incarnation: uint64(incarnation), StopPhase: dirstate.StopRequested,
	}
	return d.announceStop(ctx, request, func(rec *dirstate.Node) bool {
		needsNoRelease := rec.NeverVotes && !d.Status().Voter
		return rec.StopPhase == dirstate.StopReleased || (needsNoRelease && rec.Stopping())
	})
}

// ScheduleRemoval asks the leader to remove this node after delay, unless it has joined again by then. See
// dirstate.Node.RemoveAtMillis for what the caller must ensure first. It fails like TransferVote, and may have taken
// effect even then.
func (d *Directory) ScheduleRemoval(ctx context.Context, incarnation ids.Incarnation, delay time.Duration) error {
	request := &kvtierv1.SetNodeState{
		Node: d.cfg.ID[:], Incarnation: uint64(incarnation), StopPhase: dirstate.StopRequested,
		RemoveAfterMs: delay.Milliseconds(),
	}
	return d.announceStop(ctx, request, func(rec *dirstate.Node) bool { return rec.RemoveAtMillis != 0 })
}

// announceStop repeats request until isDone accepts the record of this incarnation in the local replica.
func (d *Directory) announceStop(
	ctx context.Context,
	request *kvtierv1.SetNodeState,
	isDone func(*dirstate.Node) bool,
) error {
	for {
		rec, status := d.nodeRecord(d.cfg.ID), d.Status()
		hasJoined := uint64(rec.Incarnation) == request.GetIncarnation()
		switch {
		case status.Replicas <= 1 || (hasJoined && isDone(&rec)):
			return nil
		case d.Err() != nil || status.StallReason != "":
			return fmt.Errorf("the directory replica is not working: %w", paging.ErrUnavailable)
		case ctx.Err() != nil:
			return fmt.Errorf("timed out waiting for the leader: %w", paging.ErrUnavailable)
		case d.isQuorumGone(ctx, status.VoterIDs):
			return fmt.Errorf("most voters have stopped or are unreachable: %w", paging.ErrUnavailable)
		}

		// Repeat the request whatever its result, because each one wakes the current leader.
		requestCtx, cancel := context.WithTimeout(ctx, stopRequestTimeout)
		_, _ = d.proposeOnce(requestCtx, stopCommand(request))
		cancel()

		select {
		case <-time.After(stopPollInterval):
		case <-ctx.Done():
		}
	}
}

// IsStopping reports whether TransferVote has been called. The log may not show that yet.
func (d *Directory) IsStopping() bool { return d.isStopping.Load() }

// isQuorumGone reports whether waiting for a release is pointless, as it is for the last nodes of a cluster
// that is shutting down. It polls the voters only if that is likely.
func (d *Directory) isQuorumGone(ctx context.Context, voters []ids.NodeID) bool {
	stopping := 0
	for _, id := range voters {
		if id != d.cfg.ID && d.nodeRecord(id).StopPhase != dirstate.NotStopping {
			stopping++
		}
	}

	_, hasLeader := d.Leader()
	ledAt := d.hadLeaderAt.Load()
	isLeaderless := !hasLeader && (ledAt == nil || time.Since(*ledAt) > d.cfg.ElectionTimeout)
	return (isLeaderless || 2*stopping >= len(voters)) && d.CheckVoters(ctx).Tolerance() < 0
}

// release lets the waiting non-voters exit, and with includeVoters the others too. It must not forward the
// commands, because another leader may have other plans for those nodes.
func (d *Directory) release(waiting []dirstate.Node, includeVoters bool) {
	ctx, cancel := context.WithTimeout(d.ctx, d.cfg.StallTimeout)
	defer cancel()

	for _, node := range waiting {
		if !includeVoters && slices.Contains(d.Status().VoterIDs, node.ID) {
			continue
		}
		change := &kvtierv1.SetNodeState{
			Node: node.ID[:], Incarnation: uint64(node.Incarnation), StopPhase: dirstate.StopReleased,
		}
		if _, err := d.ProposeAsLeader(ctx, stopCommand(change)); err != nil {
			return // the next review tries again
		}
	}
}

// stopCommand returns an encoded, idempotent command that advances a node's stop.
func stopCommand(change *kvtierv1.SetNodeState) []byte {
	command := &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: change}}
	encoded, _ := proto.Marshal(command) // never fails
	return encoded
}
