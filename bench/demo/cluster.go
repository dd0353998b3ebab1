package demo

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
)

// Sizes of the demo of a cluster: each node is as small as the one of the demo, and
// keeps its share of the trace on disk, and copies.
const (
	demoClusterNVMe = 256 << 20 // of each node, beside its share of demoNVMe
	// MinNodes is the smallest cluster of the demo.
	MinNodes = 2
	// MaxNodes is the largest: its processes share one machine.
	MaxNodes = 5
)

// Config describes "demo --nodes".
type Config struct {
	Nodes    int // MinDemoNodes to MaxDemoNodes
	Node     harness.NodeConfig
	TempDir  string
	Requests int // of the trace; 0: all
	Progress report.Progress
}

// RunCluster replays the embedded trace through nodes that know nothing of each
// other, and then through the same nodes as a cluster, of which the leader and then
// another node are killed.
func RunCluster(ctx context.Context, cfg Config) (*ClusterReport, error) {
	trace, err := bench.OpenTrace(bench.ShortTrace)
	if err != nil {
		return nil, err
	}
	n := len(trace.Requests)
	if cfg.Requests > 0 {
		n = min(n, cfg.Requests)
	}
	if cfg.Node.RAM == 0 {
		cfg.Node.RAM, cfg.Node.NVMe = demoRAM, int64(demoNVMe/cfg.Nodes+demoClusterNVMe)
	}
	cfg.Node.Args = append([]string{"--http-listen", "off"}, cfg.Node.Args...)
	step := report.Stepper(cfg.Progress, int64(2*n+bench.ActSteps))
	run := bench.ClusterConfig{
		Trace: trace, Requests: n, BlockBytes: demoBlockBytes, BlockTokens: bench.DefaultBlockTokens, DurableEvery: 8,
		Nodes: cfg.Nodes, Alone: true, Seed: 1, Node: cfg.Node, TempDir: cfg.TempDir, Step: step,
	}
	start := time.Now()
	apart, err := bench.PlayCluster(ctx, &run)
	if err != nil {
		return nil, fmt.Errorf("without a directory: %w", err)
	}
	run.Alone, run.Kills = false, true
	together, err := bench.PlayCluster(ctx, &run)
	if err != nil {
		return nil, err
	}
	act, err := bench.PlayAct(ctx, harness.NodeConfig{Program: cfg.Node.Program, Env: cfg.Node.Env}, cfg.TempDir, step)
	if err != nil {
		return nil, fmt.Errorf("a session that moves: %w", err)
	}
	r := newClusterReport(apart, together, time.Since(start))
	r.Session = act
	return r, nil
}

// ClusterReport is the answer of "demo --nodes": a replay through a cluster.
type ClusterReport struct {
	bench.ReplayReport
	Nodes               int               `json:"nodes"`
	RemoteHitBlocks     int64             `json:"remote_hit_blocks"`     // hits that came from another node
	HitWithoutDirectory float64           `json:"hit_without_directory"` // of the same nodes, each by itself, none killed
	ServedMeanwhile     int64             `json:"served_meanwhile"`      // requests, while a node was down
	RecoveryMS          float64           `json:"recovery_ms"`           // the worst of all outages
	Outages             []bench.Outage    `json:"outages"`
	Session             *bench.SessionAct `json:"session"` // the act in which a session moves

	apart *bench.ReplayReport
}

func newClusterReport(apart, together *bench.ClusterRun, took time.Duration) *ClusterReport {
	r := &ClusterReport{
		ReplayReport: *together.Report(took), Nodes: together.Config.Nodes,
		ServedMeanwhile: together.Meanwhile.Load(), Outages: together.Outages, apart: apart.Report(took),
	}
	r.RemoteHitBlocks, r.HitWithoutDirectory = r.HitByTier.Remote, r.apart.Hit
	for _, o := range r.Outages {
		r.RecoveryMS = max(r.RecoveryMS, o.OwnershipMS, o.FoundMS)
	}
	return r
}

// Rows implements Report.
func (r *ClusterReport) Rows() []report.Row {
	single := r.ReplayReport.Rows()
	rows := []report.Row{
		report.NewRow("nodes", fmt.Sprint(r.Nodes), "one cluster on this machine; each request goes to one of them at random"),
		report.NewRow("requests", fmt.Sprint(r.Requests), fmt.Sprintf("%d served, %d while their node was down, %d failed", r.ServedRequests, r.UnavailableRequests, r.FailedRequests)),
		report.NewRow("hit rate, blocks", report.FormatFraction(r.Hit), fmt.Sprintf("of at most %s with any cache (%d of %d blocks)", report.FormatFraction(r.BestHit), r.HitBlocks, r.Blocks)),
		report.NewRow("  without directory", report.FormatFraction(r.HitWithoutDirectory), "the same nodes, each by itself, none killed"),
		report.NewRow("  from the node's RAM", fmt.Sprint(r.HitByTier.RAM), report.FormatPercent(r.HitByTier.RAM, r.HitBlocks)),
		report.NewRow("  from its NVMe", fmt.Sprint(r.HitByTier.NVMe), report.FormatPercent(r.HitByTier.NVMe, r.HitBlocks)),
		report.NewRow("  from other nodes", fmt.Sprint(r.RemoteHitBlocks), report.FormatPercent(r.RemoteHitBlocks, r.HitBlocks)),
	}
	from := slices.IndexFunc(single, func(row report.Row) bool { return row.Name == "stored" })
	to := slices.IndexFunc(single, func(row report.Row) bool { return row.Name == "kills (SIGKILL)" })
	if to < 0 {
		to = len(single) - 1
	}
	rows = append(rows, single[from:to]...)
	for _, o := range r.Outages {
		name := "node killed (SIGKILL)"
		if o.Leader {
			name = "leader killed (SIGKILL)"
		}
		rows = append(rows, report.NewRow(name, o.Node, fmt.Sprintf("blocks stored after %s are known to others; ready %s after its start, its blocks found after %s",
			report.FormatMicros(1e3*o.OwnershipMS), report.FormatMicros(1e3*o.ReadyMS), report.FormatMicros(1e3*o.FoundMS))))
	}
	rows = append(rows, report.NewRow("served meanwhile", fmt.Sprint(r.ServedMeanwhile), "requests, while a node was down"))
	for _, row := range single[to:] {
		if row.Name != "kills (SIGKILL)" {
			rows = append(rows, row)
		}
	}
	return append(rows, r.Session.Rows()...)
}

// Err implements Report.
func (r *ClusterReport) Err() error {
	if err := r.apart.Err(); err != nil {
		return errors.Join(r.ReplayReport.Err(), fmt.Errorf("without a directory: %w", err))
	}
	return errors.Join(r.ReplayReport.Err(), r.Session.Err())
}
