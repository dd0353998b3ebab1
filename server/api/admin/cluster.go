package admin

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/cluster/directory"
)

// InitCluster creates the cluster, unless it exists.
func (s *Service) InitCluster(
	ctx context.Context,
	req *kvtierv1.InitClusterRequest,
) (*kvtierv1.InitClusterResponse, error) {
	if s.Cluster == nil {
		return nil, fmt.Errorf("this node is standalone; restart it with --join: %w", paging.ErrIncompatible)
	}

	addresses := s.Monitor.Addresses
	addresses.Check(ctx)
	resp, err := s.findOrCreateCluster(ctx, req)
	if err != nil {
		return nil, fmt.Errorf("%s%w", strings.Join(append(addresses.Lines(), ""), "; "), err)
	}
	resp.AddressProblems = addresses.Lines()
	resp.WrongAddresses = addresses.Diagnoses()
	return resp, nil
}

// findOrCreateCluster is InitCluster without the check of the addresses.
func (s *Service) findOrCreateCluster(
	ctx context.Context,
	req *kvtierv1.InitClusterRequest,
) (*kvtierv1.InitClusterResponse, error) {
	if node := s.Cluster.Node(); node != nil {
		return &kvtierv1.InitClusterResponse{Cluster: node.ID()}, nil
	}

	resp, err := s.CreateCluster(ctx, req)
	if resp.GetCreated() {
		// Ignore a failure to write the audit record, because the cluster exists regardless.
		caller := auth.CallerFrom(ctx).String()
		_ = s.Cluster.Node().Directory().Audit(ctx, caller, "cluster created", resp.GetCluster(), "")
	}
	return resp, err
}

// RemoveNode removes a stopped node from the cluster.
func (s *Service) RemoveNode(
	ctx context.Context,
	req *kvtierv1.RemoveNodeRequest,
) (*kvtierv1.RemoveNodeResponse, error) {
	node, err := s.Cluster.Require()
	if err != nil {
		return nil, err
	}
	id, err := s.Sessions.FindNode(req.GetNode())
	if err != nil {
		return nil, err
	}

	resp := &kvtierv1.RemoveNodeResponse{Node: id[:], Name: node.Directory().NodeName(id)}
	return resp, node.RemoveNode(ctx, id, auth.CallerFrom(ctx).String())
}

// FinalizeUpgrade raises the cluster version, or that of a standalone node, to this node's release.
func (s *Service) FinalizeUpgrade(
	ctx context.Context,
	_ *kvtierv1.FinalizeUpgradeRequest,
) (*kvtierv1.FinalizeUpgradeResponse, error) {
	gate := s.Monitor.ClusterVersion
	resp := &kvtierv1.FinalizeUpgradeResponse{
		Version:         release.Current.String(),
		PreviousVersion: gate.Active().String(),
	}
	if s.Cluster != nil {
		node, err := s.Cluster.Require()
		if err != nil {
			return nil, err
		}
		if err := node.Finalize(ctx, auth.CallerFrom(ctx).String()); err != nil {
			return nil, err
		}
	}
	return resp, gate.Raise(release.Current)
}

// healthTimeout is the minimum time that nodes and the quorum get to respond to a health check.
const healthTimeout = 3 * time.Second

// GetHealth reports whether all nodes are ready, and how many voter failures the cluster can
// tolerate.
func (s *Service) GetHealth(ctx context.Context, _ *kvtierv1.GetHealthRequest) (*kvtierv1.GetHealthResponse, error) {
	node := s.Cluster.Node()
	if node == nil {
		if reason := s.Monitor.NotReady(); reason != "" {
			return &kvtierv1.GetHealthResponse{Nodes: 1, Problems: append(s.Monitor.Addresses.Lines(), reason)}, nil
		}
		return &kvtierv1.GetHealthResponse{Nodes: 1, ReadyNodes: 1, Healthy: true}, nil
	}

	// The other problems would be those of the former cluster, and their remedies wrong.
	if problem := s.Monitor.MissedRecovery(); problem != "" {
		return &kvtierv1.GetHealthResponse{Nodes: 1, Problems: []string{problem}}, nil
	}

	// Poll the voters, query the nodes and test the quorum. A dead node can make each of these wait
	// for its timeout, so they run concurrently.
	timeout := max(healthTimeout, s.Locator.QueryTimeout)
	dir := node.Directory()
	nodes := s.knownNodes()
	var voters directory.VoterHealth
	var checks sync.WaitGroup
	checks.Go(func() { voters = dir.CheckVoters(ctx) })
	checks.Go(func() { s.collectUsage(ctx, nodes, timeout) })
	barrierCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	quorumErr := dir.Barrier(barrierCtx)
	checks.Wait()

	out := &kvtierv1.GetHealthResponse{
		Quorum:        quorumErr == nil,
		Voters:        uint32(voters.Total()),
		HealthyVoters: uint32(len(voters.Healthy)),
		Problems:      brokenLinks(nodes), // first, because they may be the cause of the others
		Warnings:      cordonWarnings(nodes),
	}
	addSpaceProblems(out, nodes)
	if quorumErr != nil {
		out.Problems = append(out.Problems, "the directory cannot commit: "+quorumErr.Error())
	} else {
		out.FailureTolerance = uint32(max(0, voters.Tolerance()))
	}

	// List the other problems: unhealthy voters, nodes that are not ready, and sessions without a backup.
	for _, id := range voters.Unhealthy {
		problem := fmt.Sprintf("voter %s (%s) is not working", dir.NodeName(id), id.Short())
		if reason := nodes[id].GetStallReason(); reason != "" {
			problem += ": " + reason
		}
		out.Problems = append(out.Problems, problem)
	}
	if change := node.PendingVoterChange(voters); change != "" && len(voters.Unhealthy) == 0 {
		out.Problems = append(out.Problems, change)
	}
	// Adding a voter needs a quorum, so do not advise it without one.
	if minVoters := dir.MinVoters(); len(voters.Healthy) < minVoters && out.GetQuorum() {
		out.Problems = append(out.Problems, fmt.Sprintf("a cluster with dedicated voters needs %d working voters, but "+
			"has %d; stop none of them, and start the missing ones or add a voter with directory-only",
			minVoters, len(voters.Healthy)))
	}
	addNodeHealth(out, nodes)
	out.Problems = append(out.Problems, leaderStoreProblems(nodes)...)
	out.Problems = append(out.Problems, clockProblems(nodes)...)
	if n := len(s.Sessions.SingleCopySessions()); n > 0 {
		out.Problems = append(out.Problems,
			fmt.Sprintf("the block hashes of %s have only one copy", units.Count(n, "session")))
	}
	if n := s.Sessions.OwnerlessSessions(); n > 0 {
		out.Warnings = append(out.Warnings, fmt.Sprintf("the block hashes of %s have only one copy until a node that "+
			"stores pages is in service; wipe no node meanwhile", units.Count(n, "session")))
	}
	out.Healthy = len(out.Problems) == 0
	return out, nil
}

// addNodeHealth counts the nodes and adds a problem for each one that is not ready. It skips a
// drained or never-voting node that does not respond, because such a node is allowed to be stopped.
func addNodeHealth(out *kvtierv1.GetHealthResponse, nodes map[ids.NodeID]*kvtierv1.NodeStatus) {
	var problems []string
	for _, n := range nodes {
		responded := n.GetTraffic() != nil
		switch {
		case !responded && (n.GetDrained() || n.GetNeverVotes()):
			continue
		case !responded && !out.GetQuorum(): // removing a node needs a quorum, so do not advise it
			problems = append(problems, fmt.Sprintf("node %s is not responding", n.GetName()))
		case !responded:
			problems = append(
				problems,
				fmt.Sprintf("node %[1]s is not responding; start it, check its gossip port or, "+
					"if it is gone for good, run kvtier nodes remove %[1]s", n.GetName()),
			)
		case n.GetNotReady() != "":
			problems = append(problems, fmt.Sprintf("node %s is not ready: %s", n.GetName(), n.GetNotReady()))
		case n.GetStaleReason() != "" && out.GetQuorum():
			problems = append(
				problems,
				fmt.Sprintf("node %s is cut off or behind: %s", n.GetName(), n.GetStaleReason()),
			)
		case n.GetState() == "down":
			problems = append(
				problems,
				fmt.Sprintf("node %s is running, but the leader has marked it down", n.GetName()),
			)
		case n.GetNeverVotes() && n.GetVoter():
			problems = append(problems, fmt.Sprintf("node %s has never-vote set, but votes until another node "+
				"can take over; start a node without that setting", n.GetName()))
		default:
			out.ReadyNodes++
		}
		out.Nodes++
	}

	slices.Sort(problems)
	out.Problems = append(out.Problems, problems...)
}

// addSpaceProblems lists the nodes whose data directory is short of space. That is only a warning while the node's
// replica works, because a rolling restart waits for health.
func addSpaceProblems(out *kvtierv1.GetHealthResponse, nodes map[ids.NodeID]*kvtierv1.NodeStatus) {
	byName := func(a, b *kvtierv1.NodeStatus) int { return strings.Compare(a.GetName(), b.GetName()) }
	for _, n := range slices.SortedFunc(maps.Values(nodes), byName) {
		switch problem := n.GetSpaceProblem(); {
		case problem == "":
		case n.GetStallReason() == "":
			out.Warnings = append(out.Warnings,
				fmt.Sprintf("node %s is running out of space: %s", n.GetName(), problem))
		default:
			out.Problems = append(out.Problems, fmt.Sprintf("node %s is out of space: %s", n.GetName(), problem))
		}
	}
}

// cordonWarnings lists the nodes that are out of service because of a drain. That is no problem, since a rolling
// restart waits for health before it undrains a node.
func cordonWarnings(nodes map[ids.NodeID]*kvtierv1.NodeStatus) (warnings []string) {
	for _, n := range nodes {
		switch {
		case n.GetDrained():
			warnings = append(warnings, fmt.Sprintf("node %[1]s is drained, and stays cordoned until you run "+
				"kvtier undrain %[1]s; if it is gone for good, run kvtier nodes remove %[1]s", n.GetName()))
		case n.GetState() == "draining":
			warnings = append(warnings, fmt.Sprintf("node %[1]s is cordoned by a drain that is running or has "+
				"failed; see kvtier drain --status %[1]s, or run kvtier undrain %[1]s", n.GetName()))
		}
	}
	slices.Sort(warnings)
	return warnings
}

// clockProblems reports the nodes with a wrong clock if a tenant has a maximum age on any node, because that
// tenant's pages could then outlive it.
func clockProblems(nodes map[ids.NodeID]*kvtierv1.NodeStatus) (problems []string) {
	hasMaxAge := false
	for _, n := range nodes {
		hasMaxAge = hasMaxAge || n.GetHasMaxAge()
		if problem := n.GetClockProblem(); problem != "" {
			problems = append(problems, fmt.Sprintf("node %s: %s", n.GetName(), problem))
		}
	}
	if !hasMaxAge {
		return nil
	}
	slices.Sort(problems)
	return problems
}

// leaderStoreProblems reports a leader that cannot use the object store while another node can. An outage of the
// whole store is no problem of the cluster, and must not hold up a rolling update.
func leaderStoreProblems(nodes map[ids.NodeID]*kvtierv1.NodeStatus) []string {
	var leader *kvtierv1.NodeStatus
	var working []string
	for _, n := range nodes {
		if n.GetLeader() {
			leader = n
		} else if n.GetObjectStore().GetAccess() == kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_WORKING {
			working = append(working, n.GetName())
		}
	}

	store := leader.GetObjectStore()
	hasNone := store == nil && leader.GetTraffic() != nil
	isFailing := hasNone || store.GetAccess() == kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_FAILING
	if !isFailing || len(working) == 0 {
		return nil
	}

	cause := store.GetProblem()
	if hasNone {
		cause = "it has no object-store setting"
	}
	return []string{fmt.Sprintf("the leader, %s, cannot use the object store although %s can, "+
		"which stops uploads and deletes on all nodes: %s", leader.GetName(), slices.Min(working), cause)}
}

// maxReportedLinks limits the broken links that GetHealth lists. A fault of the whole network breaks
// thousands.
const maxReportedLinks = 32

// brokenLinks lists the wrong addresses and broken links that the nodes have reported.
func brokenLinks(nodes map[ids.NodeID]*kvtierv1.NodeStatus) (problems []string) {
	for _, n := range nodes {
		for _, link := range n.GetBrokenLinks() {
			problems = append(problems, "network: "+link)
		}
	}

	slices.Sort(problems)
	problems = slices.Compact(problems) // both sides of a check report a wrong address
	if omitted := len(problems) - maxReportedLinks; omitted > 0 {
		problems = append(problems[:maxReportedLinks], "network: "+units.Count(omitted, "more broken link"))
	}
	return problems
}
