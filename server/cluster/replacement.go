package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// This file handles nodes that are permanently gone. An operator can remove such a node, or a new
// node that starts under the same name replaces it. The replaced node is called the new node's
// predecessor.

const (
	// stopCheckTimeout is how long gossip gets to confirm that an unresponsive node has stopped.
	stopCheckTimeout  = 20 * time.Second
	stopCheckInterval = 250 * time.Millisecond
)

// hasStopped reports whether a node appears to have stopped: either another node has its address,
// or it does not answer this node and gossip no longer sees it. It waits while that is unclear.
func (n *Node) hasStopped(ctx context.Context, id ids.NodeID) bool {
	ctx, cancel := context.WithTimeout(ctx, stopCheckTimeout)
	defer cancel()

	for {
		// Probe the address to learn which node listens there. ErrSelf means that this node now has
		// that address. If the probe fails while gossip still sees the node, it may only be
		// unreachable from here.
		address, _ := n.resolve(id)
		intro, err := n.mux.Discover(ctx, address, "")
		info, _ := n.members.View().Find(id)
		switch {
		case err == nil:
			return intro.Node != id
		case ctx.Err() != nil:
			return false
		case errors.Is(err, peer.ErrSelf) || !info.Seen:
			return true
		}

		select {
		case <-ctx.Done():
			return false
		case <-time.After(stopCheckInterval):
		}
	}
}

// findPredecessors returns the stopped nodes with this node's name, if this node is new to the
// directory. It implements directory.ClaimerConfig.Predecessors.
func (n *Node) findPredecessors(ctx context.Context) ([]*kvtierv1.Predecessor, error) {
	if _, known := n.nodeRecord(n.cfg.ID); known {
		return nil, nil
	}

	// The local replica may lack this node's record only because it lags, so catch up and check
	// again.
	if err := n.Directory().Barrier(ctx); err != nil {
		return nil, err
	}
	if _, known := n.nodeRecord(n.cfg.ID); known || n.cfg.Name == "" {
		return nil, nil
	}

	var sameName []dirstate.Node
	n.Directory().Read(func(s *dirstate.State) { sameName = s.Nodes() })
	sameName = slices.DeleteFunc(sameName, func(node dirstate.Node) bool { return node.Name != n.cfg.Name })

	// Each check can take up to stopCheckTimeout, so run them in parallel.
	stopped := make([]bool, len(sameName))
	var checks sync.WaitGroup
	for i := range sameName {
		checks.Go(func() { stopped[i] = n.hasStopped(ctx, sameName[i].ID) })
	}
	checks.Wait()

	// A name that running nodes share, such as a host name, does not identify a predecessor.
	nameIsShared := slices.Contains(stopped, false)
	if nameIsShared {
		n.log.Warn("another running node has this node's name; refer to them by ID in commands",
			"name", n.cfg.Name)
	}

	var predecessors []*kvtierv1.Predecessor
	for i, node := range sameName {
		// If the name is shared, only a stopped node at this node's own address counts as replaced.
		if stopped[i] && (!nameIsShared || node.PeerAddress == n.PeerAddress()) {
			n.log.Info("replacing a stopped node of the same name", "name", node.Name, "node", node.ID.Short())
			predecessors = append(predecessors,
				&kvtierv1.Predecessor{Node: node.ID[:], Incarnation: uint64(node.Incarnation)})
		}
	}
	return predecessors, nil
}

// rejoinIfRemoved registers this node again if it was wrongly removed as dead, for example during a
// partition.
func (n *Node) rejoinIfRemoved() {
	if rec, _ := n.nodeRecord(n.cfg.ID); !rec.Removed || rec.Incarnation != n.cfg.Incarnation {
		return
	}

	n.log.Warn("this node was removed or replaced while it was unreachable; joining again")
	join := &kvtierv1.DirectoryCommand_JoinNode{JoinNode: n.registration()}
	_, _ = n.propose(&kvtierv1.DirectoryCommand{Command: join}) // the next tick retries
}

// RemoveNode removes a stopped node from the cluster permanently.
//
// It returns paging.ErrNotFound if the node is unknown, and paging.ErrInvalid if the node is running
// or is needed for the quorum. In both cases the cluster is unchanged. It returns
// paging.ErrUnavailable if there is no quorum.
func (n *Node) RemoveNode(ctx context.Context, id ids.NodeID, requester string) error {
	// A command that is proposed without a quorum might take effect later, so check that first.
	d := n.Directory()
	voters := d.CheckVoters(ctx)
	if voters.Tolerance() < 0 {
		return fmt.Errorf("no quorum: %d of %d voters are healthy; start the others or, if they are permanently "+
			"lost, %s: %w", len(voters.Healthy), voters.Total(), directory.RecoveryAdvice, paging.ErrUnavailable)
	}

	rec, known := n.nodeRecord(id)
	if !known {
		return fmt.Errorf("node %s is not in the cluster: %w", id.Short(), paging.ErrNotFound)
	}

	// A healthy voter may be removed only if the other healthy voters still form a quorum.
	if slices.Contains(voters.Healthy, id) && voters.Tolerance() == 0 {
		return fmt.Errorf("removing node %s would lose quorum: it is a voter, and only %d of %d are healthy: %w",
			rec.Name, len(voters.Healthy), voters.Total(), paging.ErrInvalid)
	}
	if id == n.cfg.ID || !n.hasStopped(ctx, id) {
		return fmt.Errorf("node %s is running and would join again; drain and stop it first: %w",
			rec.Name, paging.ErrInvalid)
	}

	// The command names the incarnation, so the directory rejects it if the node has restarted
	// since the check above.
	result, err := d.Propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_RemoveNode{
		RemoveNode: &kvtierv1.RemoveNode{Node: id[:], Incarnation: uint64(rec.Incarnation), Requester: requester},
	}})
	if err != nil {
		return err
	}
	if result != dirstate.OK {
		return fmt.Errorf("node %s has just restarted; stop it first: %w", rec.Name, paging.ErrInvalid)
	}

	_ = d.Barrier(ctx) // only so that the caller's next query shows the removal
	return nil
}

// PendingVoterChange describes the change of voters that must happen before another node may be
// stopped, or returns "". Unhealthy voters are ignored if no running node can replace them.
func (n *Node) PendingVoterChange(voters directory.VoterHealth) (change string) {
	var running, undrained int

	// An unhealthy voter that has this node's ID, or the ID of a node that this node replaced, is a
	// replica that no longer exists.
	n.Directory().Read(func(s *dirstate.State) {
		for _, id := range voters.Unhealthy {
			if rec, _ := s.Node(id); id == n.cfg.ID || rec.Successor == n.cfg.ID {
				change = "this node's predecessor is still a voter"
			}
		}

		// Count the live nodes that could be voters, which determines how many voters to expect.
		for _, m := range n.members.View().Nodes {
			rec, _ := s.Node(m.ID)
			hasStopped := rec.StopPhase != dirstate.NotStopping && rec.Incarnation >= m.Incarnation
			if !m.Seen || m.NeverVotes || hasStopped || rec.Removed || slices.Contains(voters.Unhealthy, m.ID) {
				continue
			}
			running++
			if !rec.Drained() {
				undrained++
			}
		}
	})

	// An even number of voters means that a change is halfway done, unless two dedicated voters are waiting for
	// the operator to add a third.
	awaitsNewNode := max(voters.Total(), running) < n.Directory().MinVoters()
	isHalfway := voters.Total()%2 == 0 && !awaitsNewNode
	wantVoters := topology.ExpectedVoters(running, undrained)
	if change == "" && (len(voters.Healthy) < wantVoters || isHalfway) {
		change = fmt.Sprintf("the voters are changing: %d of %d are healthy, and the target is %d",
			len(voters.Healthy), voters.Total(), wantVoters)
	}
	return change
}
