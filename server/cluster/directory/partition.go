package directory

import (
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// Raft is content with a leader that can dial a majority of the voters. But every node also dials the
// leader, to forward its proposals, and every node needs the leader's log. This file moves the
// leadership to the voter that the most nodes can talk to, and keeps it there. Among equals, it prefers
// one that can use the object store, because no node can upload unless the leader can.

const (
	// transferDelay is how long a leader waits after it finds a broken link. By then the other voters
	// have probed their own links, so a fault that affects them too causes no election.
	transferDelay = 5 * time.Second

	// refusalTimeouts is the number of election timeouts without a leader after which a voter supports
	// even a candidate to which its link is broken. Such a leader is better than none.
	refusalTimeouts = 20
)

// transferLeadershipIfImpaired transfers the leadership if this leader has broken links or cannot use the object
// store, and another voter would do better. It reports whether it did.
func (d *Directory) transferLeadershipIfImpaired(r *replica, leader *leaderState) bool {
	members := d.cfg.Peers.Members()
	isCutOff := slices.ContainsFunc(members, func(m topology.Member) bool { return m.Link.Broken() })
	lacksStore := d.cfg.StoreAccess() == kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_FAILING
	if !isCutOff && !lacksStore {
		leader.impairedSince = time.Time{}
		return false
	}
	if leader.impairedSince.IsZero() {
		leader.impairedSince = time.Now()
	}
	if time.Since(leader.impairedSince) < transferDelay {
		return false
	}

	// A successor must be caught up. A drained, stopping or never-voting one would hand the leadership back.
	var voters []ids.NodeID
	eligible := map[ids.NodeID]replicaID{}
	servers, index := r.configuration()
	for _, s := range servers {
		if !s.voter {
			continue
		}
		voters = append(voters, s.node)

		rec := d.nodeRecord(s.node)
		declines := rec.Drained() || rec.NeverVotes || rec.StopPhase != dirstate.NotStopping
		if !declines && !d.retiring.isRetiring(s.node) && d.followerStatus(r, leader, s.replicaID).CaughtUp {
			eligible[s.node] = s.replicaID
		}
	}

	isEligible := func(node ids.NodeID) bool { return eligible[node].node == node }
	statuses := d.pollReplicas(d.ctx, isEligible, statusOnly, max(d.cfg.ElectionTimeout, leaderInterval/2))
	var successors []topology.Successor
	for _, node := range voters {
		successor := topology.Successor{ID: node, CanLeadStore: statuses[node].GetCanLeadStore()}
		if !isCutOff && !successor.CanLeadStore {
			continue
		}
		for _, encoded := range statuses[node].GetLinkedNodes() {
			if id, ok := dirstate.DecodeNodeID(encoded); ok {
				successor.Linked = append(successor.Linked, id)
			}
		}
		successors = append(successors, successor)
	}

	best, found := topology.BetterLeader(successors, members, voters, d.cfg.ID, lacksStore)

	// Wait again after a failed transfer. Also poll less often for the store, which a cluster may not have at all.
	if found || !isCutOff {
		leader.impairedSince = time.Time{}
	}
	if !found {
		return false
	}

	reason := "more nodes can reach it"
	if lacksStore && successors[best].CanLeadStore {
		reason = "it can use the object store, and this node cannot"
	}
	to := eligible[successors[best].ID]
	return d.makeChange(r, index, topology.Change{
		Kind:     topology.TransferLeadership,
		Node:     to.node,
		Instance: to.instance,
		Reason:   reason,
	})
}

// linkedNodes returns the encoded IDs of the nodes to which this node's links work.
func (d *Directory) linkedNodes() (linked [][]byte) {
	for _, m := range d.cfg.Peers.Members() {
		if m.Link.Tested && !m.Link.Failing() {
			linked = append(linked, m.ID[:])
		}
	}
	return linked
}

// CutOffFromMostVoters reports whether this node's links to a majority of the voters are broken.
func (d *Directory) CutOffFromMostVoters() bool {
	return topology.CutOffFromMostVoters(d.cfg.Peers.Members(), d.Status().VoterIDs)
}

// refusesCandidate reports whether this replica withholds its pre-vote because its link to the
// candidate is broken. A node that most voters cannot reach therefore does not become the leader.
func (d *Directory) refusesCandidate(candidate raft.ServerID) bool {
	id, err := parseReplicaID(candidate)
	hadLeaderAt := d.hadLeaderAt.Load()
	if err != nil || hadLeaderAt == nil || time.Since(*hadLeaderAt) > refusalTimeouts*d.cfg.ElectionTimeout {
		return false
	}
	return d.isLinkBroken(id.node)
}

// isLinkBroken reports whether this node's link to another is broken in either direction.
func (d *Directory) isLinkBroken(node ids.NodeID) bool {
	return slices.ContainsFunc(d.cfg.Peers.Members(), func(m topology.Member) bool {
		return m.ID == node && m.Link.Broken()
	})
}
