package topology

import (
	"cmp"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// NodeStatus is a node's state in the directory.
type NodeStatus uint8

// Statuses. The numbers are those of the wire enum NodeState.
const (
	Up       NodeStatus = 1
	Down     NodeStatus = 2
	Draining NodeStatus = 3
	Departed NodeStatus = 4 // left gracefully
)

// NodeRecord is the directory's view of a node.
type NodeRecord struct {
	ID          ids.NodeID
	Incarnation ids.Incarnation
	Status      NodeStatus
	StatusAge   time.Duration // how long it has had this status
	Claims      int64         // number of its claims: directory records that it stores a block
	Drained     bool          // stays departed even while it is alive
	Cordoned    bool          // drained or being drained
	Removed     bool          // permanently removed, even if gossip still lists it
	Responsive  bool          // recently responded to Raft, which overrides gossip
	Voter       bool          // holds a vote in the directory
	RemovalDue  bool          // has announced its stop, and asked to be removed by now
}

// NodeTimeouts determines when the leader acts on a failed node.
type NodeTimeouts struct {
	DownAfter   time.Duration // time unreachable before it is marked down
	CutOffAfter time.Duration // the same for a live node whose link to the leader is broken; 0 means never
	GracePeriod time.Duration // time down before its claims are dropped
	ForgetAfter time.Duration // time down before its record counts towards maxAbsentRecords
}

// NodeActionKind is the type of a NodeAction.
type NodeActionKind uint8

// Node actions, in order of urgency.
const (
	MarkUp NodeActionKind = iota + 1
	MarkDown
	MarkDeparted
	Remove
	DropClaims
	Forget
)

// String is the lower-case name used in logs.
func (k NodeActionKind) String() string {
	return [...]string{"none", "up", "down", "left", "removed", "claims dropped", "forgotten"}[k]
}

// NodeAction is a change that the leader should make to a node's record.
type NodeAction struct {
	Kind NodeActionKind
	Node NodeRecord
}

// NextNodeActions returns the changes that the leader self should make to the node records now, at
// most one per node. uptime is how long the leader has been running, and counts as the downtime of
// nodes that it has never seen.
func NextNodeActions(
	records []NodeRecord,
	members []Member,
	self ids.NodeID,
	uptime time.Duration,
	timeouts NodeTimeouts,
) (out []NodeAction) {
	byID := make(map[ids.NodeID]Member, len(members))
	for _, m := range members {
		byID[m.ID] = m
	}

	for _, r := range records {
		m, known := byID[r.ID]
		if !known {
			m = Member{ID: r.ID, AbsentFor: uptime}
		}
		if kind := nextNodeAction(&r, m, r.ID == self, timeouts); kind != 0 {
			out = append(out, NodeAction{kind, r})
		}
	}
	out = keepAbsentRecords(out)
	slices.SortStableFunc(out, func(a, b NodeAction) int { return int(a.Kind) - int(b.Kind) })
	return out
}

// maxAbsentRecords limits the records that are kept of long-stopped nodes, which must leave room in the
// directory for new nodes.
const maxAbsentRecords = 512

// keepAbsentRecords drops the actions that would forget a node that nobody has removed. A purge would no
// longer name it, and a cordoned one would return to service when it starts. Beyond maxAbsentRecords, those
// stopped longest are forgotten anyway, the cordoned ones last.
func keepAbsentRecords(actions []NodeAction) (out []NodeAction) {
	var absent, cordoned []NodeAction
	for _, action := range actions {
		switch {
		case action.Kind != Forget || action.Node.Removed:
			out = append(out, action)
		case action.Node.Cordoned:
			cordoned = append(cordoned, action)
		default:
			absent = append(absent, action)
		}
	}

	oldestFirst := func(a, b NodeAction) int { return cmp.Compare(b.Node.StatusAge, a.Node.StatusAge) }
	slices.SortStableFunc(absent, oldestFirst)
	slices.SortStableFunc(cordoned, oldestFirst)
	absent = append(absent, cordoned...)
	return append(out, absent[:max(0, len(absent)-maxAbsentRecords)]...)
}

// nextNodeAction returns the action that is due for one node, or 0 if there is none. r is the
// directory's record, m is gossip's view, and self reports that the node is the leader.
func nextNodeAction(r *NodeRecord, m Member, self bool, timeouts NodeTimeouts) NodeActionKind {
	// A node that answers Raft is alive even if gossip has lost it, unless it announced its
	// departure. One that is cut off from the leader cannot use its sessions, so it does not count.
	alive := self || (!m.Left && (m.Seen || r.Responsive) && !m.Link.Broken())
	cutOff := m.Link.Broken() && timeouts.CutOffAfter > 0 && m.Link.FailingFor >= timeouts.CutOffAfter
	inService := r.Status == Up || r.Status == Draining
	switch {
	case r.Removed && r.Claims > 0:
		return DropClaims
	case r.Removed && r.StatusAge >= timeouts.GracePeriod: // until then, the record names the node's successor
		return Forget
	case r.Removed:
		return 0
	case alive && (r.Status == Down || (r.Status == Departed && !r.Drained)):
		return MarkUp
	case alive:
		return 0
	case r.RemovalDue && !r.Voter:
		// A stopped node keeps its vote only if no other can take it. Removing it would reduce the number of voters,
		// which is the operator's decision.
		return Remove
	case inService && m.Left:
		return MarkDeparted
	case inService && (cutOff || (m.AbsentFor >= timeouts.DownAfter && !r.Responsive)):
		return MarkDown
	case inService || (!m.Left && (m.AbsentFor < timeouts.DownAfter || r.Responsive)):
		// The node may have just returned, or a new leader may not have heard from it yet.
		return 0
	// The node has been away for a while. Its claims are dropped first, and its record only after
	// that.
	case r.Claims > 0 && r.StatusAge >= timeouts.GracePeriod:
		return DropClaims
	case r.Claims == 0 && r.StatusAge >= timeouts.ForgetAfter:
		return Forget
	}
	return 0
}
