package topology

import (
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// NodeInfo is a node's gossiped state.
type NodeInfo struct {
	ID            ids.NodeID
	Incarnation   ids.Incarnation
	Name          string    // display name
	PeerAddress   string    // host:port of its peer port
	GossipAddress string    // ip:port of its gossip port
	RPCAddress    string    // host:port of its gRPC port, if any
	NeverVotes    bool      // must not be made a voter
	Seen          bool      // currently alive
	Left          bool      // announced its departure
	Since         time.Time // when Seen or Left last changed
}

// View is an immutable snapshot of gossip membership. It is only a hint.
type View struct {
	Version uint64     // increases with every change
	Nodes   []NodeInfo // sorted by ID; includes the local node
}

// Find returns the record of a node.
func (v *View) Find(id ids.NodeID) (NodeInfo, bool) {
	i, ok := slices.BinarySearchFunc(v.Nodes, id,
		func(n NodeInfo, id ids.NodeID) int { return slices.Compare(n.ID[:], id[:]) })
	if !ok {
		return NodeInfo{}, false
	}
	return v.Nodes[i], true
}

// Members converts the view for NextChange and NextNodeActions.
func (v *View) Members(now time.Time) []Member {
	out := make([]Member, len(v.Nodes))
	for i, n := range v.Nodes {
		out[i] = Member{ID: n.ID, Seen: n.Seen, Left: n.Left, NeverVotes: n.NeverVotes}
		if !n.Seen {
			out[i].AbsentFor = max(0, now.Sub(n.Since))
		}
	}
	return out
}
