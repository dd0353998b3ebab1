package bench

import (
	"fmt"
	"math"
	"time"

	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/server/cluster/topology"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// SimulateConfig configures "kvtier-bench replay --simulate".
type SimulateConfig struct {
	Trace       *Trace
	Policy      string
	Capacity    int64 // blocks per node
	BlockTokens int64
	Nodes       int
	Route       string // one of sim.Routes
	NoDirectory bool   // disables remote hits
	Seed        uint64 // seeds random routing
}

// Simulate replays a trace through a cluster's eviction policies and replica selection, without
// data or networking.
func Simulate(cfg SimulateConfig) (*SimulateReport, error) {
	route, err := sim.NewRoute(cfg.Route, cfg.Nodes, cfg.Seed, cfg.Trace.Requests)
	if err != nil {
		return nil, err
	}

	// Without a Source, a node cannot read from its peers.
	cluster := sim.Cluster{Nodes: cfg.Nodes, Route: route}
	if !cfg.NoDirectory {
		cluster.Source, cluster.Pool = leastLoaded, &sim.Pool{SpillRate: math.MaxInt32} // no block size, so no limit
	}

	trace := sim.Trace{Requests: cfg.Trace.Requests, BlockTokens: cfg.BlockTokens}
	res, err := sim.ReplayCluster(cfg.Policy, cfg.Capacity, trace, cluster)
	if err != nil {
		return nil, err
	}

	return &SimulateReport{
		PolicyReport: PolicyReport{
			Trace:        cfg.Trace.Name,
			Policy:       cfg.Policy,
			Capacity:     cfg.Capacity,
			BlockTokens:  cfg.BlockTokens,
			Requests:     res.Requests,
			Blocks:       res.Blocks,
			HitRate:      res.HitRate(),
			TokenHitRate: res.TokenHitRate(),
			Evicted:      res.Evicted,
			MaxHitRate:   sim.Optimal(cfg.Capacity*int64(cfg.Nodes), trace).HitRate(),
		},
		Nodes: cfg.Nodes, Route: cfg.Route, Directory: !cfg.NoDirectory, Seed: cfg.Seed,
		LocalHitBlocks: res.LocalHits, RemoteHitBlocks: res.RemoteHits, hitBlocks: res.Hits,
	}, nil
}

// All simulated nodes are equally distant, so only their load affects replica selection.
const (
	simulatedBlockBytes = 1 << 20
	simulatedDistance   = 100 * time.Microsecond
)

// leastLoaded picks a holder with the production replica selection logic.
func leastLoaded(holders []int, load []int64) int {
	sources := make([]topology.Source, len(holders))
	for i, node := range holders {
		sources[i] = topology.Source{RoundTrip: simulatedDistance, QueuedBytes: load[node] * simulatedBlockBytes}
	}
	best, _ := topology.ChooseSource(sources, simulatedBlockBytes)
	return holders[best]
}

// SimulateReport is the result of "kvtier-bench replay --simulate". Capacity is per node. MaxHitRate assumes
// a single cache with the combined capacity.
type SimulateReport struct {
	PolicyReport
	Nodes           int    `json:"nodes"`
	Route           string `json:"route"`
	Directory       bool   `json:"directory"`
	Seed            uint64 `json:"seed"`
	LocalHitBlocks  int64  `json:"local_hit_blocks"`
	RemoteHitBlocks int64  `json:"remote_hit_blocks"`

	hitBlocks int64
}

// Rows implements Report.
func (r *SimulateReport) Rows() []report.Row {
	remoteHits := "enabled"
	if !r.Directory {
		remoteHits = "disabled"
	}

	return []report.Row{
		report.NewRow("nodes", fmt.Sprint(r.Nodes),
			fmt.Sprintf("%s, %d blocks of %d tokens per node", r.Policy, r.Capacity, r.BlockTokens)),
		report.NewRow("trace", r.Trace, fmt.Sprintf("%d requests, %d blocks", r.Requests, r.Blocks)),
		report.NewRow("route", r.Route, "remote hits "+remoteHits),
		report.NewRow("block hit rate", report.FormatFraction(r.HitRate),
			"offline optimum "+report.FormatFraction(r.MaxHitRate)+" for the combined capacity"),
		report.NewRow("token hit rate", report.FormatFraction(r.TokenHitRate), ""),
		report.NewRow("hits", fmt.Sprint(r.LocalHitBlocks+r.RemoteHitBlocks),
			fmt.Sprintf("blocks: %d local, %d remote", r.LocalHitBlocks, r.RemoteHitBlocks)),
		report.NewRow("blocks evicted", fmt.Sprint(r.Evicted), ""),
	}
}

// Err implements Report.
func (r *SimulateReport) Err() error {
	if r.LocalHitBlocks+r.RemoteHitBlocks != r.hitBlocks {
		return fmt.Errorf("hit count mismatch: %d local + %d remote != %d",
			r.LocalHitBlocks, r.RemoteHitBlocks, r.hitBlocks)
	}
	return nil
}
