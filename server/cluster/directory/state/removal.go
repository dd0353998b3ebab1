package state

import (
	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A node that is permanently gone is first marked as removed, by an operator or by its successor (a
// new node with the same name). That frees its name at once. The leader then drops its claims and
// its vote, other nodes take over its sessions, and finally the record is deleted. If the node
// turns out to be alive, it joins again.

// replacePredecessors removes the nodes that n replaces, and passes their drain state on to n.
func (s *State) replacePredecessors(n *Node, predecessors []*kvtierv1.Predecessor) {
	for _, p := range predecessors {
		// If the predecessor has restarted since it was found dead, its incarnation no longer
		// matches and it is not replaced.
		old, _ := s.lookupIncarnation(p.GetNode(), p.GetIncarnation())
		if old == nil || old == n || old.Removed || old.Name != n.Name {
			continue
		}

		if old.Cordoned() && !n.Drained() {
			n.Cordon = old.Cordon
		}
		old.Successor = n.ID
		s.markRemoved(old, clusterRequester)
		s.audit(clusterRequester, "node replaced", s.nodeDisplayName(n.ID[:]), old.ID.Short()+" by "+n.ID.Short())
	}
}

// markRemoved marks a node as removed and cancels its drain.
func (s *State) markRemoved(n *Node, requester string) {
	s.cancelDrain(n.ID, requester, "the node was removed")
	n.Removed = true
	n.State = kvtierv1.NodeState_NODE_STATE_LEFT
	n.SinceMillis = s.nowMillis
}

// removeOnRequest executes an operator's RemoveNode.
func (s *State) removeOnRequest(c *kvtierv1.RemoveNode) Result {
	n, r := s.lookupIncarnation(c.GetNode(), c.GetIncarnation())
	if n == nil || n.Removed {
		return r
	}

	s.markRemoved(n, c.GetRequester())
	n.Cordon = kvtierv1.Cordon_CORDON_UNSPECIFIED
	s.audit(c.GetRequester(), "node removed", s.nodeDisplayName(n.ID[:]), n.ID.Short())
	return OK
}

// ScheduledRemovalCommand returns the command with which the leader removes a node at its RemoveAtMillis, as an
// operator would. It has no effect if the node has joined again since, because that raises its incarnation.
func ScheduledRemovalCommand(id ids.NodeID, incarnation ids.Incarnation) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_RemoveNode{
		RemoveNode: &kvtierv1.RemoveNode{Node: id[:], Incarnation: uint64(incarnation), Requester: clusterRequester},
	}}
}

// CancelScheduledRemovals is for a state that has been restored or recovered. A node may have joined again in the
// part of the log that is lost, and may now be serving while it is cut off.
func (s *State) CancelScheduledRemovals() {
	for _, n := range s.nodes {
		n.RemoveAtMillis = 0
	}
}

// NodeRemoved reports whether a node has been removed or replaced, and its record still exists.
func (s *State) NodeRemoved(id ids.NodeID) bool {
	n := s.nodes[id]
	return n != nil && n.Removed
}
