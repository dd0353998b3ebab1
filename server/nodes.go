package server

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvtier/kvtier/server/peer"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/server/sessions"
	"github.com/kvtier/kvtier/server/transport"
)

// clusterStatus is how the cluster is, as this node sees it; nil: it is alone.
func (n *node) clusterStatus() *kvtierv1.ClusterStatus {
	if n.cluster == nil {
		return nil
	}
	d := n.cluster.Directory()
	st, claims, self := d.Status(), n.cluster.Claims(), n.self()
	out := &kvtierv1.ClusterStatus{
		Cluster: n.cluster.ID(), Name: self.Name, Role: st.Role, Voter: st.Voter, Voters: uint32(st.Voters), Replicas: uint32(st.Replicas),
		Applied: st.Applied, Behind: st.Behind, Stalled: st.Stalled,
		PendingClaims: uint64(claims.Pending), RefusedClaimBatches: uint64(claims.Full), PeerAddress: n.cluster.PeerAddress(),
		UnclaimedBlocks: uint64(n.cluster.Unclaimed()),
	}
	if st.HasLeader {
		out.Leader = st.Leader[:]
	}
	for _, m := range n.cluster.Members().View().Nodes {
		if m.Seen {
			out.NodesSeen++
		}
	}
	for _, p := range n.cluster.Pages().Peers() {
		if p.Out {
			out.PeersOut++
		}
	}
	d.Read(func(s *directory.State) {
		out.Claims, out.MaxClaims, out.Nodes = uint64(s.Claims()), uint64(s.MaxClaims()), uint32(len(s.Nodes()))
	})
	return out
}

// clusterProblems is what an operator should know of the cluster.
func (n *node) clusterProblems() []string {
	if n.cluster == nil {
		return nil
	}
	var out []string
	d := n.cluster.Directory()
	st := d.Status()
	if err := d.Err(); err != nil {
		out = append(out, "directory: this replica stopped: "+err.Error())
	}
	if st.Stalled != "" {
		out = append(out, "directory: "+st.Stalled)
	}
	if why := d.NoQuorum(); why != "" {
		out = append(out, "directory: "+why+"; ownership cannot change meanwhile, reads go on")
	} else if !st.HasLeader {
		out = append(out, "directory: no leader is known: ownership cannot change until most voters can be reached; reads go on")
	} else if away := n.votersAway(st.VoterIDs); len(away) > 0 {
		more := (st.Voters+1)/2 - len(away)
		out = append(out, fmt.Sprintf("directory: %s of its %d voters cannot be reached: when %d more cannot, ownership cannot change", strings.Join(away, " and "), st.Voters, more))
	}
	if n.cluster.Members().GossipBlocked() {
		out = append(out, "gossip: nodes answer on their peer port, and none of them to gossip: is gossip-key the same there, and are UDP and TCP of gossip-listen open both ways?")
	}
	if n.cluster.Claims().Refused > 0 {
		out = append(out, "directory: the claims of this node are refused: another process has its identity, or its data directory is older than the cluster's record")
	}
	return out
}

// votersAway names those of the directory's voters that do not answer.
func (n *node) votersAway(voters []placement.NodeID) (away []string) {
	view := n.cluster.Members().View()
	for _, id := range voters {
		if info, known := view.Find(id); !known || !info.Seen {
			away = append(away, cmp.Or(info.Name, id.Short()))
		}
	}
	return away
}

// ListNodes lists the nodes of the cluster, as this node sees them.
func (s *admin) ListNodes(ctx context.Context, _ *kvtierv1.ListNodesRequest) (*kvtierv1.ListNodesResponse, error) {
	n := s.node
	if n.cluster == nil {
		self := n.self()
		x := &kvtierv1.NodeStatus{Node: self.ID[:], Name: self.Name, Incarnation: n.identity.incarnation, State: "up", Seen: true, Reachable: true, Self: true}
		n.use(x)
		return &kvtierv1.ListNodesResponse{Nodes: []*kvtierv1.NodeStatus{x}}, nil
	}
	nodes := n.knownNodes()
	n.askUse(ctx, nodes)
	out := &kvtierv1.ListNodesResponse{Nodes: slices.Collect(maps.Values(nodes))}
	slices.SortFunc(out.Nodes, func(a, b *kvtierv1.NodeStatus) int {
		return cmp.Or(cmp.Compare(a.GetName(), b.GetName()), slices.Compare(a.GetNode(), b.GetNode()))
	})
	return out, nil
}

// knownNodes are those of the directory and those that gossip sees.
func (n *node) knownNodes() map[placement.NodeID]*kvtierv1.NodeStatus {
	out := map[placement.NodeID]*kvtierv1.NodeStatus{}
	d := n.cluster.Directory()
	d.Read(func(s *directory.State) {
		for _, x := range s.Nodes() {
			out[x.ID] = &kvtierv1.NodeStatus{
				Node: x.ID[:], Name: x.Name, Incarnation: uint64(x.Incarnation), State: directory.StateName(x.State), Since: timestamppb.New(time.UnixMilli(x.SinceMillis)),
				PeerAddress: x.PeerAddress, RpcAddress: x.RPCAddress, Claims: uint64(x.Claims),
			}
		}
	})
	for _, m := range n.cluster.Members().View().Nodes {
		x := out[m.ID]
		if x == nil {
			x = &kvtierv1.NodeStatus{Node: m.ID[:], Name: m.Name, Incarnation: uint64(m.Incarnation), State: "unknown"}
			out[m.ID] = x
		}
		x.Seen = m.Seen
		if m.Seen {
			x.PeerAddress, x.RpcAddress = m.PeerAddress, m.RPCAddress
		}
	}
	peers := map[placement.NodeID]transport.PeerState{}
	for _, p := range n.cluster.Pages().Peers() {
		peers[p.Node] = p
	}
	leader, led := d.Leader()
	for id, x := range out {
		x.Self = id == placement.NodeID(n.identity.node)
		x.Leader = led && id == leader
		x.Reachable = x.Self || n.cluster.Reachable(id)
		if p, ok := peers[id]; ok {
			x.Distance = durationpb.New(p.Distance)
		}
	}
	return out
}

// use enters what the tiers of this node hold, what it serves, and what is wrong.
func (n *node) use(x *kvtierv1.NodeStatus) {
	m := n.metrics()
	x.Tiers, x.Problems = n.tierStatus(&m), n.problems()
	x.Traffic = &kvtierv1.NodeTraffic{
		Attachments: uint32(m.Attachments), Leases: uint64(m.Leases), Fetches: uint64(m.Hierarchy.Fetches),
		RequestedBlocks: uint64(m.Hierarchy.RequestedBlocks), MissedBlocks: uint64(m.Hierarchy.MissedBlocks), RemoteBytes: uint64(m.Hierarchy.RemoteBytes),
	}
}

// askUse asks all nodes how they are used.
func (n *node) askUse(ctx context.Context, nodes map[placement.NodeID]*kvtierv1.NodeStatus) {
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	var asked sync.WaitGroup
	for id, x := range nodes {
		if x.GetSelf() {
			n.use(x)
		}
		if x.GetSelf() || !x.GetSeen() {
			continue
		}
		asked.Go(func() { // owner: this call; exits with ctx; bound: the nodes of a cluster
			if a, err := n.cluster.Peer(id).GetNodeStatus(ctx, &kvtierv1.GetNodeStatusRequest{}); err == nil {
				x.Tiers, x.Traffic, x.Problems = a.GetTiers(), a.GetTraffic(), a.GetProblems()
			}
		})
	}
	asked.Wait()
}

// ClusterMetrics is what a node counts as one of a cluster. Zero: it is alone.
type ClusterMetrics struct {
	Unclaimed       int64 // blocks that the directory has no room for
	NodesSeen       int   // that answer gossip, this one included
	Conflicts       int64 // gossip about nodes at another address than the one known
	GossipRefused   int64 // what came in and was no gossip of this cluster
	Leads           bool
	DirectoryClaims int64
	Directory       directory.Status
	Claims          directory.ClaimerMetrics
	Pages           transport.Metrics
	Port            peer.MuxMetrics
	Sessions        sessions.Metrics
}

func (n *node) clusterMetrics() (m ClusterMetrics) {
	if n.cluster == nil {
		return m
	}
	m.Directory, m.Claims = n.cluster.Directory().Status(), n.cluster.Claims()
	m.Pages, m.Port = n.cluster.Pages().Metrics(), n.cluster.Port().Metrics()
	m.Conflicts, m.GossipRefused = n.cluster.Members().Conflicts(), n.cluster.Members().Refused()
	m.Unclaimed, m.Sessions = n.cluster.Unclaimed(), n.sessions.Metrics()
	m.Leads = m.Directory.HasLeader && m.Directory.Leader == placement.NodeID(n.identity.node)
	n.cluster.Directory().Read(func(s *directory.State) { m.DirectoryClaims = s.Claims() })
	for _, x := range n.cluster.Members().View().Nodes {
		if x.Seen {
			m.NodesSeen++
		}
	}
	return m
}
