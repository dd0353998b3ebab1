package admin

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/transport"
)

// clusterStatus returns this node's view of the cluster, or nil if it is standalone.
func (s *Service) clusterStatus() *kvtierv1.ClusterStatus {
	if s.Cluster.Node() == nil {
		return nil
	}

	dir := s.Cluster.Node().Directory()
	raftStatus := dir.Status()
	claims := s.Cluster.Node().ClaimMetrics()
	self := s.Locator.Self()
	out := &kvtierv1.ClusterStatus{
		Cluster:             s.Cluster.Node().ID(),
		Name:                self.Name,
		Role:                raftStatus.Role,
		Voter:               raftStatus.Voter,
		Voters:              uint32(raftStatus.Voters),
		Replicas:            uint32(raftStatus.Replicas),
		AppliedIndex:        raftStatus.AppliedIndex,
		ApplyLag:            raftStatus.ApplyLag,
		StallReason:         raftStatus.StallReason,
		PendingClaims:       uint64(claims.Pending),
		RefusedClaimBatches: uint64(claims.FullRejections),
		PeerAddress:         s.Cluster.Node().PeerAddress(),
		UnclaimedBlocks:     uint64(s.Cluster.Node().UnclaimedBlocks()),
	}

	if raftStatus.HasLeader {
		out.Leader = raftStatus.Leader[:]
	}

	for _, m := range s.Cluster.Node().Members().View().Nodes {
		if m.Seen {
			out.NodesSeen++
		}
	}

	for _, p := range s.Cluster.Node().PageTransport().Peers() {
		if p.Unhealthy {
			out.UnhealthyPeers++
		}
	}

	dir.Read(func(state *dirstate.State) {
		out.Claims = uint64(state.Claims())
		out.MaxClaims = uint64(state.MaxClaims())
		out.Nodes = uint32(len(state.Nodes()))
	})
	return out
}

// ListNodes lists the nodes of the cluster, as this node sees them.
func (s *Service) ListNodes(ctx context.Context, _ *kvtierv1.ListNodesRequest) (*kvtierv1.ListNodesResponse, error) {
	// A standalone node reports itself as the only member.
	if s.Cluster.Node() == nil {
		self := s.Locator.Self()
		node := &kvtierv1.NodeStatus{
			Node:        self.ID[:],
			Name:        self.Name,
			Incarnation: s.Identity.Incarnation,
			State:       "up",
			InGossip:    true,
			Reachable:   true,
			Self:        true,
		}
		s.FillUsage(node)
		return &kvtierv1.ListNodesResponse{Nodes: []*kvtierv1.NodeStatus{node}}, nil
	}

	// Membership comes from the local replica, usage from each node itself.
	nodes := s.knownNodes()
	s.collectUsage(ctx, nodes, s.Locator.QueryTimeout)
	out := &kvtierv1.ListNodesResponse{Nodes: slices.Collect(maps.Values(nodes))}
	slices.SortFunc(out.Nodes, func(a, b *kvtierv1.NodeStatus) int {
		return cmp.Or(cmp.Compare(a.GetName(), b.GetName()), slices.Compare(a.GetNode(), b.GetNode()))
	})
	return out, nil
}

// knownNodes merges the directory's nodes with those seen by gossip.
func (s *Service) knownNodes() map[ids.NodeID]*kvtierv1.NodeStatus {
	out := map[ids.NodeID]*kvtierv1.NodeStatus{}
	removed := map[ids.NodeID]bool{}
	dir := s.Cluster.Node().Directory()
	dir.Read(func(state *dirstate.State) {
		for _, node := range state.AllNodes() {
			removed[node.ID] = node.Removed
			if node.Removed {
				continue
			}
			out[node.ID] = &kvtierv1.NodeStatus{
				Node:        node.ID[:],
				Name:        node.Name,
				Incarnation: uint64(node.Incarnation),
				State:       node.StateName(),
				Since:       timestamppb.New(time.UnixMilli(node.SinceMillis)),
				PeerAddress: node.PeerAddress,
				RpcAddress:  node.RPCAddress,
				Claims:      uint64(node.Claims),
				Drained:     node.Drained(),
				NeverVotes:  node.NeverVotes,
			}
		}
	})

	// Add what gossip knows: which nodes are alive, and their current addresses.
	for _, member := range s.Cluster.Node().Members().View().Nodes {
		node := out[member.ID]
		if node == nil && member.ID != s.Identity.Node && (!member.Seen || removed[member.ID]) {
			continue // gossip can still list nodes that are no longer in the directory
		}
		if node == nil {
			node = &kvtierv1.NodeStatus{
				Node: member.ID[:], Name: member.Name, Incarnation: uint64(member.Incarnation), State: "unknown",
			}
			out[member.ID] = node
		}
		node.InGossip = member.Seen
		if member.Seen {
			node.PeerAddress = member.PeerAddress
			node.RpcAddress = member.RPCAddress
			node.NeverVotes = member.NeverVotes
		}
	}

	// Add each node's Raft role, reachability and round-trip time.
	peers := map[ids.NodeID]transport.PeerState{}
	for _, p := range s.Cluster.Node().PageTransport().Peers() {
		peers[p.Node] = p
	}

	leader, hasLeader := dir.Leader()
	voters := dir.Status().VoterIDs
	for id, node := range out {
		node.Self = id == s.Identity.Node
		node.Voter = slices.Contains(voters, id)
		node.Leader = hasLeader && id == leader
		node.Reachable = node.Self || s.Cluster.Node().Reachable(id)
		if p, ok := peers[id]; ok {
			node.RoundTrip = durationpb.New(p.RTT)
		}
	}
	return out
}

// FillUsage fills status with this node's version, readiness, tier usage, problems and traffic.
func (s *Service) FillUsage(status *kvtierv1.NodeStatus) {
	snapshot := s.Monitor.Snapshot()
	status.Version = s.Monitor.Version
	status.NotReady = s.Monitor.NotReady()
	status.Tiers = s.tierStatus(&snapshot)
	status.ObjectStore = snapshot.ObjectStore
	_, status.Problems = s.Monitor.Health()
	status.Traffic = s.nodeTraffic(&snapshot)
	if node := s.Cluster.Node(); node != nil {
		status.BrokenLinks = append(s.Monitor.Addresses.Lines(), node.BrokenLinks()...)
		status.WrongAddresses = s.Monitor.Addresses.Diagnoses()
		status.StaleReason = node.Directory().StaleReason()
		status.StallReason = node.Directory().StallReason()
		status.SpaceProblem = s.Monitor.Disks.SpaceProblem()
		if report, isOutlier := node.ClockReport(); isOutlier {
			status.ClockProblem = report
		}
	}
	for _, limits := range s.Hierarchy.Limits() {
		status.HasMaxAge = status.GetHasMaxAge() || limits.MaxAgeSeconds > 0
	}
}

// collectUsage fills in the usage of every node that responds in time.
func (s *Service) collectUsage(
	ctx context.Context,
	nodes map[ids.NodeID]*kvtierv1.NodeStatus,
	timeout time.Duration,
) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var wg sync.WaitGroup

	// Each goroutine fills in a different node, so no lock is needed. Nodes that gossip does not
	// see are skipped, so that they do not delay the response until the timeout.
	for id, node := range nodes {
		if node.GetSelf() {
			s.FillUsage(node)
		}
		if node.GetSelf() || !node.GetInGossip() {
			continue
		}

		wg.Go(func() {
			if resp, err := s.Cluster.Node().Peer(id).GetNodeStatus(ctx, &kvtierv1.GetNodeStatusRequest{}); err == nil {
				node.Version = resp.GetVersion()
				node.Tiers = resp.GetTiers()
				node.ObjectStore = resp.GetObjectStore()
				node.Traffic = resp.GetTraffic()
				node.Problems = resp.GetProblems()
				node.NotReady = resp.GetNotReady()
				node.BrokenLinks = resp.GetBrokenLinks()
				node.WrongAddresses = resp.GetWrongAddresses()
				node.StaleReason = resp.GetStaleReason()
				node.StallReason = resp.GetStallReason()
				node.SpaceProblem = resp.GetSpaceProblem()
				node.ClockProblem = resp.GetClockProblem()
				node.HasMaxAge = resp.GetHasMaxAge()
			}
		})
	}
	wg.Wait()
}
