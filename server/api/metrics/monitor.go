// Package metrics collects a node's statistics and health, and serves them over HTTP.
package metrics

import (
	"io"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/api/rpc"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/auth/conngate"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/dialback"
	"github.com/kvtier/kvtier/server/cluster/directory"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/transport"
	"github.com/kvtier/kvtier/server/disks"
	"github.com/kvtier/kvtier/server/drain"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/server/sessions"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// maxScrapes limits concurrent requests to /metrics.
const maxScrapes = 4

// Monitor reads the state of a node's components and presents it as a Snapshot of statistics, as
// health problems (Health), as warnings about misconfigured engines (Findings) and as HTTP
// endpoints (Routes). Its exported fields must not change once it is in use.
type Monitor struct {
	NodeID      ids.NodeID
	Name        string
	Version     string
	Started     time.Time
	Hierarchy   *tier.Hierarchy
	RAM         attach.RAM
	Disks       *disks.Manager
	Attachments *attach.Manager
	RPC         *rpc.Server
	HTTPRefused *atomic.Uint64
	Gate        *conngate.Gate
	Denials     *auth.Denials
	Config      func() ConfigStatus
	NotReady    func() string // why the node is not ready, or ""
	Locator     *locate.Locator

	SocketProblem func() string // why a socket cannot be restored, or ""

	// RemovalProblem returns why remove-after-stop keeps the node from serving or has no effect, or nil.
	RemovalProblem func() error
	// MissedRecovery returns what to do if the cluster was recovered without this node, or "".
	MissedRecovery func() string
	ClusterVersion *release.Gate

	// These are nil if the node does not have them.
	Devices     attach.Devices
	Certs       *auth.CertReloader
	Cluster     *cluster.Ref
	Addresses   *dialback.Checker
	Sessions    *sessions.Service
	Plans       *drain.Runner
	ObjectStore *objectstore.Store

	history trafficHistory
}

// Snapshot holds a node's gauges, and its counters since startup.
type Snapshot struct {
	attach.Stats
	HTTPRefused uint64 // connections that sent data but no valid request

	Denied      uint64 // gRPC calls and HTTP requests denied for their credentials
	DeniedAdmin uint64 // the subset of Denied that was administrative

	Config    ConfigStatus
	Anonymous conngate.Metrics // connections that have not authenticated
	RPC       rpc.Metrics
	TLS       auth.CertStatus // zero without TLS
	Hierarchy tier.Metrics
	Traffic   []tier.ModelTraffic
	RAM       storage.Usage
	Disks     []disks.Status
	NVMe      disks.Status             // all disks together
	HBM       *storage.Usage           // nil without the tier
	Devices   map[string]storage.Usage // HBM usage by device name
	Cluster   *ClusterSnapshot         // nil unless the node is in a cluster

	ObjectStore *kvtierv1.ObjectStoreStatus // nil without one
	ErasureLag  time.Duration
}

// ConfigStatus describes the reloads of the configuration.
type ConfigStatus struct {
	Failures     uint64   // reloads that were rejected
	Error        string   // why the latest reload failed, if it did
	NeedsRestart []string // changed settings that are not in effect
	Warnings     []string // credentials that the configuration in effect denies
}

// ClusterSnapshot holds the statistics of a cluster member.
type ClusterSnapshot struct {
	UnclaimedBlocks  int64 // local blocks that do not fit in the directory
	NodesSeen        int   // live nodes, including this one
	NodesDown        int   // in the directory and expected to run, but not live
	FailureTolerance int   // further voters that may fail; negative once the quorum is lost
	MinVoters        int   // see directory.Directory.MinVoters
	Conflicts        int64 // gossip address conflicts
	GossipRefused    int64
	IsLeader         bool  // this node is the Raft leader
	DirectoryClaims  int64 // block location records in the directory
	MaxClaims        int64
	SpillBandwidth   int64
	Pool             cluster.PoolMetrics
	Directory        directory.Status
	Claims           directory.ClaimerMetrics
	Transport        transport.Metrics
	Mux              peer.MuxMetrics
	Sessions         sessions.Metrics
}

// Snapshot returns the current statistics.
func (m *Monitor) Snapshot() Snapshot {
	s := Snapshot{
		Stats:       m.Attachments.Stats(),
		HTTPRefused: m.HTTPRefused.Load(),
		Config:      m.Config(),
		Anonymous:   m.Gate.Metrics(),
		RPC:         m.RPC.Metrics(),
		Hierarchy:   m.Hierarchy.Metrics(),
		Traffic:     m.Hierarchy.Traffic(),
		RAM:         m.RAM.Usage(),
		Disks:       m.Disks.Statuses(),
		ObjectStore: m.ObjectStore.Status(),
	}
	s.ErasureLag, _ = m.erasureLag()
	s.NVMe = disks.Total(s.Disks)
	s.Denied, s.DeniedAdmin = m.Denials.Counts()

	if m.Certs != nil {
		s.TLS = m.Certs.Status()
	}
	if total := m.Devices.TotalUsage(); m.Devices.HasHBM() || total.Reason != "" {
		s.HBM = &total
		s.Devices = make(map[string]storage.Usage)
		for _, d := range m.Devices {
			s.Devices[d.String()] = d.Usage()
		}
	}

	if m.Cluster.Node() != nil {
		s.Cluster = m.clusterSnapshot()
	}
	return s
}

// clusterSnapshot returns the cluster statistics. The node must be in a cluster.
func (m *Monitor) clusterSnapshot() *ClusterSnapshot {
	clusterNode := m.Cluster.Node()
	snapshot := &ClusterSnapshot{
		Directory:       clusterNode.Directory().Status(),
		MinVoters:       clusterNode.Directory().MinVoters(),
		Claims:          clusterNode.ClaimMetrics(),
		Transport:       clusterNode.PageTransport().Metrics(),
		Mux:             clusterNode.Mux().Metrics(),
		Conflicts:       clusterNode.Members().Conflicts(),
		GossipRefused:   clusterNode.Members().Refused(),
		UnclaimedBlocks: clusterNode.UnclaimedBlocks(),
		SpillBandwidth:  clusterNode.SpillBandwidth(),
		Pool:            clusterNode.PoolMetrics(),
		Sessions:        m.Sessions.Metrics(),
	}

	snapshot.IsLeader = snapshot.Directory.HasLeader && snapshot.Directory.Leader == m.NodeID
	healthyVoters := snapshot.Directory.Voters - len(m.unreachableVoters(snapshot.Directory.VoterIDs))
	snapshot.FailureTolerance = healthyVoters - (snapshot.Directory.Voters/2 + 1)

	// Count the nodes that should be running but that gossip does not see or that are cut off from the
	// leader. A drained or never-voting node may have been stopped on purpose.
	view := clusterNode.Members().View()
	clusterNode.Directory().Read(func(state *dirstate.State) {
		snapshot.DirectoryClaims, snapshot.MaxClaims = state.Claims(), state.MaxClaims()
		for _, node := range state.Nodes() {
			info, _ := view.Find(node.ID)
			mayBeDown := node.Drained() || (node.NeverVotes && !info.Seen)
			if isDown := !info.Seen || node.State == kvtierv1.NodeState_NODE_STATE_DOWN; isDown && !mayBeDown {
				snapshot.NodesDown++
			}
		}
	})
	for _, node := range view.Nodes {
		if node.Seen {
			snapshot.NodesSeen++
		}
	}
	return snapshot
}

// Collectors returns all Prometheus collectors of the node.
func (m *Monitor) Collectors() []prometheus.Collector {
	return append([]prometheus.Collector{&exporter{m}}, m.RPC.Collectors()...)
}

// Routes returns /metrics, the liveness check /healthz and the readiness check /readyz. Metrics name
// tenants and their usage, so they are for administrators.
func (m *Monitor) Routes() []auth.Route {
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(m.Collectors()...)
	registry.MustRegister(
		collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
	)
	scrape := promhttp.HandlerFor(registry, promhttp.HandlerOpts{MaxRequestsInFlight: maxScrapes})

	return []auth.Route{
		{Pattern: "GET /metrics", Permission: auth.ReadAdmin, Handler: scrape},
		{Pattern: "GET /healthz", Permission: auth.Public, Handler: http.HandlerFunc(serveLiveness)},
		{Pattern: "GET /readyz", Permission: auth.Public, Handler: http.HandlerFunc(m.serveReadiness)},
	}
}

func serveLiveness(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "ok\n") }

// serveReadiness serves /readyz. A degraded node counts as ready, because it still serves the pages
// that it has.
func (m *Monitor) serveReadiness(w http.ResponseWriter, _ *http.Request) {
	if m.Attachments.CheckServing() != nil {
		http.Error(w, stateStopping, http.StatusServiceUnavailable)
		return
	}

	// The reason can name addresses, and this endpoint needs no credentials.
	if m.NotReady() != "" {
		http.Error(w, "not ready; see kvtier health", http.StatusServiceUnavailable)
		return
	}
	_, _ = io.WriteString(w, "ok\n")
}
