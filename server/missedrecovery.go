package server

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/discovery"
	"github.com/kvtier/kvtier/server/node/datadir"
)

const recoveryCheckInterval = 5 * time.Second

// missedRecovery finds out whether the cluster was recovered while this node was away. The node would otherwise report
// only a lost quorum, and its operator might recover a second cluster from it.
//
// The node does not rejoin by itself, because its replica may be the last copy of changes that the recovery has lost.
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

// run looks for a recovered cluster whenever the node has no leader, until ctx ends.
func (r *missedRecovery) run(ctx context.Context, j *joiner, node *cluster.Node) {
	for {
		if _, hasLeader := node.Directory().Leader(); hasLeader {
			r.found.Store(nil) // the old cluster works, so the recovery was a mistake or has been undone
		} else if r.problem() == "" {
			r.search(ctx, j)
		}

		select {
		case <-ctx.Done():
			return
		case <-time.After(recoveryCheckInterval):
		}
	}
}

// search asks a few of the known peers for their cluster.
func (r *missedRecovery) search(ctx context.Context, j *joiner) {
	for _, peer := range j.probeAll(ctx, j.knownPeers()) {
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
