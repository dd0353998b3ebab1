package directory

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// Barrier waits until the local replica has applied everything that was committed before the call.
// It needs a quorum, and fails like Propose.
func (d *Directory) Barrier(ctx context.Context) error {
	ctx, cancel := withDefaultTimeout(ctx)
	defer cancel()

	// Commit an empty command, and wait until its request ID appears in the local replica.
	start := time.Now()
	var id dirstate.RequestID
	_, _ = rand.Read(id[:]) // never fails
	tick := tickCommand(false)
	tick.RequestId = id[:]
	if _, err := d.Propose(ctx, tick); err != nil {
		return err
	}

	for {
		var applied bool
		d.Read(func(s *dirstate.State) { applied = s.HasApplied(id) })
		if applied {
			d.freshness.advance(start)
			return nil
		}

		select {
		case <-ctx.Done():
			return fmt.Errorf("the local directory replica is behind: %w", paging.ErrUnavailable)
		case <-time.After(catchUpPollInterval):
		}
	}
}

// VoterHealth lists the voters of the Raft configuration by health. A node that has lost its
// replica can be in both lists.
type VoterHealth struct {
	Healthy   []ids.NodeID
	Unhealthy []ids.NodeID // voters that did not respond, or whose replica is isolated or gone
}

// Total returns the number of voters.
func (v VoterHealth) Total() int { return len(v.Healthy) + len(v.Unhealthy) }

// Tolerance returns how many more voters can fail without a loss of quorum. It is negative if the
// quorum is lost.
func (v VoterHealth) Tolerance() int { return len(v.Healthy) - (v.Total()/2 + 1) }

// MinVoters returns the number of voters below which the operator must add one.
func (d *Directory) MinVoters() int {
	var nodes []dirstate.Node
	d.Read(func(s *dirstate.State) { nodes = s.Nodes() })
	if slices.ContainsFunc(nodes, func(n dirstate.Node) bool { return n.DirectoryOnly() }) {
		return topology.MinDedicatedVoters
	}
	return 1
}

// CheckVoters asks every voter for its status, because gossip would take seconds to notice a
// failure.
func (d *Directory) CheckVoters(ctx context.Context) (v VoterHealth) {
	r := d.current.Load()
	servers, _ := r.configuration()
	servers = slices.DeleteFunc(servers, func(s server) bool { return !s.voter })

	isVoter := func(node ids.NodeID) bool {
		return slices.ContainsFunc(servers, func(s server) bool { return s.node == node })
	}
	statuses := d.pollReplicas(ctx, isVoter, statusOnly, d.cfg.StallTimeout)

	for _, s := range servers {
		// A voter is one replica instance, so a node that now runs another instance does not
		// count as healthy. This node is not polled, and checks itself.
		healthy := statuses[s.node].GetInstance() == s.instance && !statuses[s.node].GetIsolated()
		if s.node == d.cfg.ID {
			healthy = s.replicaID == r.id && d.StallReason() == "" && d.Err() == nil
		}

		if healthy {
			v.Healthy = append(v.Healthy, s.node)
		} else {
			v.Unhealthy = append(v.Unhealthy, s.node)
		}
	}
	return v
}

// leaderChangeLogger logs changes of the leader. It is owned by watchdogLoop.
type leaderChangeLogger struct {
	leader ids.NodeID // zero if there is none
	name   string
}

// observe logs the current leader if it has changed. A new replica learns the leader's ID before
// its name, so it logs the leader a second time once it has the name.
func (l *leaderChangeLogger) observe(d *Directory, r *replica) {
	var current leaderChangeLogger
	if leader, ok := d.Leader(); ok {
		current = leaderChangeLogger{leader, d.NodeName(leader)}
	}

	switch {
	case current == *l:
	case current.name == "":
		d.log.Warn("directory has no leader", "previous", l.name)
	default:
		d.log.Info("directory has a new leader", "leader", current.name, "node", current.leader.Short(),
			"term", r.raft.CurrentTerm())
	}
	*l = current
}
