package server

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/discovery"
	"github.com/kvtier/kvtier/server/node/datadir"
)

const recoveryCheckInterval = 5 * time.Second

// missedRecovery finds out whether the cluster was recovered while this node was away. The node would otherwise report
// only a lost quorum, and its operator might recover a second cluster from it.
//
// The node does not rejoin by itself, because its replica may be the last copy of changes that the recovery has lost.
// It serves nothing meanwhile, because no purge can reach it.
type missedRecovery struct {
	found atomic.Pointer[string]
}

// problem returns what has happened and what the operator must do, or "".
func (r *missedRecovery) problem() string {
	if problem := r.found.Load(); problem != nil {
		return *problem
	}
	return ""
}

// check returns the problem as an error, or nil.
func (r *missedRecovery) check() error {
	if problem := r.problem(); problem != "" {
		return fmt.Errorf("%s: %w", problem, paging.ErrUnavailable)
	}
	return nil
}

// run tells other nodes whether this one has a leader, and looks for a recovered cluster while it has none, until ctx
// ends.
func (r *missedRecovery) run(ctx context.Context, j *joiner, node *cluster.Node) {
	// One check without a leader may only have met the node's start or an election.
	hadLeader := true
	for {
		_, hasLeader := node.Directory().Leader()
		node.Mux().SetHasLeader(hasLeader)
		if hasLeader {
			r.found.Store(nil) // the old cluster works, so the recovery was a mistake or has been undone
		} else if !hadLeader && r.problem() == "" {
			r.search(ctx, j)
		}
		hadLeader = hasLeader

		select {
		case <-ctx.Done():
			return
		case <-time.After(recoveryCheckInterval):
		}
	}
}

// search asks a few of the known peers for their cluster.
func (r *missedRecovery) search(ctx context.Context, j *joiner) {
	peers := j.probeAll(ctx, j.knownPeers())
	showsOwnClusterWorks := func(peer probeResult) bool { return peer.Cluster == j.record.Cluster && peer.HasLeader }
	if slices.ContainsFunc(peers, showsOwnClusterWorks) {
		return
	}

	for _, peer := range peers {
		if peer.err != nil || !discovery.Supersedes(peer.Cluster, j.record.Cluster) {
			continue
		}
		problem := fmt.Sprintf("the cluster was recovered without this node, and continues at %s; do not recover it "+
			"again: stop this node, remove %s and %s/ from %s, and start it, which keeps its pages",
			peer.address, datadir.ClusterFile, datadir.RaftDir, j.cfg.Dir)
		r.found.Store(&problem)
		j.log.Error("this node belongs to a former cluster", "problem", problem)
		return
	}
}
