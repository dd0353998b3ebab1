package formation

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/discovery"
	"github.com/kvtier/kvtier/server/datadir"
)

const recoveryCheckInterval = 5 * time.Second

// MissedRecovery finds out whether the cluster was recovered while this node was away. The node would otherwise report
// only a lost quorum, and its operator might recover a second cluster from it.
//
// The node does not rejoin by itself, because its replica may be the last copy of changes that the recovery has lost.
// It serves nothing meanwhile, because no purge can reach it.
//
// The old cluster may have a leader again, if its only voter or most of its voters have returned. A recovery that was
// run by mistake beside a healthy cluster looks alike, so the sizes decide: the old cluster yields unless it has more
// running nodes. Only its own members decide that, so new nodes join the other once these have stopped serving.
type MissedRecovery struct {
	// Found is the recovered cluster, or nil. Only Run changes it.
	Found atomic.Pointer[Successor]
}

// Successor describes a cluster that was recovered from this node's.
type Successor struct {
	Nodes   int    // how many of them have responded
	Problem string // what has happened, and what the operator must do
}

// Problem returns what has happened and what the operator must do, or "".
func (r *MissedRecovery) Problem() string {
	if found := r.Found.Load(); found != nil {
		return found.Problem
	}
	return ""
}

// Check returns the problem as an error, or nil.
func (r *MissedRecovery) Check() error {
	if problem := r.Problem(); problem != "" {
		return fmt.Errorf("%s: %w", problem, paging.ErrUnavailable)
	}
	return nil
}

// Run looks for a cluster that was recovered from this node's cluster, for as long as the state of this
// node's cluster is in doubt, until ctx ends. It also tells the nodes that probe this one whether its
// cluster works.
//
// The obvious rule is to stop serving as soon as any peer belongs to a recovered cluster. But an
// operator may run a recovery by mistake, on one node of a healthy cluster, and that rule would take
// all the other nodes out of service. The opposite rule, to go on whenever this node has a leader,
// fails too: the lost voters may return after a real recovery, elect a leader among themselves, and
// serve pages that the recovered cluster has purged.
//
// The invariant is that this node serves beside a recovered cluster that it has found only if its own
// cluster has a leader and more running nodes. To keep healthy clusters from probing each other all the
// time, the node searches only while it has no leader or may be outnumbered, and only if that has been
// so for two checks in a row. A node may be outnumbered if at most half of its cluster's members are
// running, and a search could find as many nodes.
//
// A node that has stopped serving searches again only once its own cluster has a leader and more
// running nodes than the recovered cluster had. The node returns to service if that still holds after
// the new search, or if the search finds no recovered cluster.
func (r *MissedRecovery) Run(ctx context.Context, j *Joiner, node *cluster.Node) {
	// A single check in doubt may only have met the node's start or an election.
	wasInDoubt := false
	for {
		_, hasLeader := node.Directory().Leader()
		running, members := countMembers(node)
		prevailsOver := func(s *Successor) bool { return hasLeader && running > s.Nodes }

		// A search sees only a few nodes, so it could not show that a larger cluster is outnumbered.
		mayBeOutnumbered := 2*running <= members && running <= maxConcurrentProbes
		isInDoubt := !hasLeader || mayBeOutnumbered

		// The recovered cluster may have grown since it was found, so count again before returning to service.
		found := r.Found.Load()
		mayResume := found != nil && prevailsOver(found)
		mayHaveMissed := found == nil && isInDoubt && wasInDoubt
		if mayResume || mayHaveMissed {
			found = findSuccessor(ctx, j, hasLeader)
		}
		if found != nil && prevailsOver(found) {
			found = nil // the recovery was a mistake, or has been undone
		}
		wasInDoubt = isInDoubt

		previous := r.Found.Swap(found)
		if previous == nil && found != nil {
			j.Log.Error("this node belongs to a former cluster", "problem", found.Problem)
		}
		node.Mux().SetHasLeader(hasLeader && found == nil)

		select {
		case <-ctx.Done():
			return
		case <-time.After(recoveryCheckInterval):
		}
	}
}

// countMembers returns how many members of the node's cluster it can reach, including itself, and how many there are.
func countMembers(node *cluster.Node) (running, members int) {
	var records []dirstate.Node
	node.Directory().Read(func(state *dirstate.State) { records = state.Nodes() })
	for _, record := range records {
		if record.ID == node.Self() || node.Reachable(record.ID) {
			running++
		}
	}
	return running, len(records)
}

// findSuccessor asks a few of the known peers for their cluster. It returns nil if none has been recovered from this
// node's, or if this node lacks a leader only because it is cut off from a cluster that works.
func findSuccessor(ctx context.Context, j *Joiner, hasLeader bool) *Successor {
	peers := j.probeAll(ctx, j.KnownPeers())
	showsOwnClusterWorks := func(peer probeResult) bool { return peer.Cluster == j.Record.Cluster && peer.HasLeader }
	if !hasLeader && slices.ContainsFunc(peers, showsOwnClusterWorks) {
		return nil
	}

	// A node may respond at several addresses.
	var address string
	nodes := map[ids.NodeID]bool{}
	for _, peer := range peers {
		if peer.err == nil && discovery.Supersedes(peer.Cluster, j.Record.Cluster) {
			nodes[peer.Node] = true
			address = peer.address
		}
	}
	if len(nodes) == 0 {
		return nil
	}

	problem := fmt.Sprintf("the cluster was recovered without this node, and continues at %s; do not recover it "+
		"again: stop this node, remove %s and %s/ from %s, and start it, which keeps its pages; "+
		"if the recovery was a mistake, stop that cluster instead, and restart this node",
		address, datadir.ClusterFile, datadir.RaftDir, j.Config.Dir)
	return &Successor{Nodes: len(nodes), Problem: problem}
}
