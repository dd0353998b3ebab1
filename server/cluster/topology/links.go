package topology

import (
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// This file holds the policies for partial partitions, in which gossip still sees a node that some
// others cannot talk to.

// Link is one node's view of its connection to another. The zero value means that it is not probed.
type Link struct {
	Tested       bool          // at least one probe has ended
	Failures     int           // consecutive failures of this node's probes
	PeerFailures int           // the same for the peer's probes of this node, as far as it is known
	FailingFor   time.Duration // from the first to the latest probe that showed either kind of failure
}

// linkFailureLimit is the number of consecutive failed probes after which a link counts as broken.
const linkFailureLimit = 2

// Failing reports whether the latest probe in either direction has failed.
func (l Link) Failing() bool { return l.Failures > 0 || l.PeerFailures > 0 }

// BrokenOutbound reports whether this node cannot reach the peer.
func (l Link) BrokenOutbound() bool { return l.Failures >= linkFailureLimit }

// BrokenInbound reports whether the peer cannot reach this node.
func (l Link) BrokenInbound() bool { return l.PeerFailures >= linkFailureLimit }

// Broken reports whether the link is broken in either direction.
func (l Link) Broken() bool { return l.BrokenOutbound() || l.BrokenInbound() }

// Successor is a voter that could take over the leadership.
type Successor struct {
	ID     ids.NodeID
	Linked []ids.NodeID // the nodes to which its links are known to work in both directions

	CanLeadStore bool // it can use the object store
}

// BetterLeader returns the index of the successor that is linked to the most nodes, if that is more
// than the leader is linked to and enough to win an election. members is the leader's view. The object
// store breaks ties, so a leader that lacksStore also yields to an equally linked node that can use it.
//
// Every node knows both directions of its own links, so the ranking does not depend on which node
// leads. A lasting fault therefore cannot pass the leadership back and forth.
func BetterLeader(
	successors []Successor,
	members []Member,
	voters []ids.NodeID,
	leader ids.NodeID,
	lacksStore bool,
) (best int, ok bool) {
	// Doubts favor the leader: its links count until they are broken, and nodes that it does not
	// probe count for nobody.
	mostLinks, hasStore := 0, !lacksStore
	for _, m := range members {
		if m.Link.Tested && !m.Link.Broken() {
			mostLinks++
		}
	}

	for i, s := range successors {
		links, votes := 0, 1
		for _, m := range members {
			if !slices.Contains(s.Linked, m.ID) || (!m.Link.Tested && m.ID != leader) {
				continue
			}
			links++
			if slices.Contains(voters, m.ID) {
				votes++
			}
		}

		isBetter := links > mostLinks || (links == mostLinks && s.CanLeadStore && !hasStore)
		if isBetter && votes >= quorum(len(voters)) {
			best, mostLinks, hasStore, ok = i, links, s.CanLeadStore, true
		}
	}
	return best, ok
}

// CutOffFromMostVoters reports whether the links to a majority of the voters are broken.
func CutOffFromMostVoters(members []Member, voters []ids.NodeID) bool {
	broken := 0
	for _, m := range members {
		if m.Link.Broken() && slices.Contains(voters, m.ID) {
			broken++
		}
	}
	return broken >= quorum(len(voters))
}
