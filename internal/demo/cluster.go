package demo

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/harness"
	"github.com/kvtier/kvtier/internal/harness/replay"
	"github.com/kvtier/kvtier/internal/harness/report"
)

const (
	demoClusterNVMe = 256 << 20 // extra space per node for copies of its peers' blocks
	// MinNodes is the smallest supported cluster.
	MinNodes = 2
	// MaxNodes is the largest supported cluster. All nodes share one machine.
	MaxNodes = 5
)

// Config configures "demo --nodes".
type Config struct {
	Input
	Nodes    int // MinNodes to MaxNodes
	Node     harness.NodeConfig
	TempDir  string
	Requests int // number of requests to replay; 0 for all
	Progress report.Progress
}

// RunCluster replays the input through standalone nodes as a baseline, and then through a
// cluster whose leader and one follower are killed. It ends with a session migration and a drain.
func RunCluster(ctx context.Context, cfg Config) (*ClusterReport, error) {
	n := len(cfg.Trace.Requests)
	if cfg.Requests > 0 {
		n = min(n, cfg.Requests)
	}
	if cfg.Node.RAM == 0 {
		cfg.Node.RAM, cfg.Node.NVMe = demoRAM, int64(demoNVMe/cfg.Nodes+demoClusterNVMe)
	}

	cfg.Node.Args = append([]string{"--http-listen", "off"}, cfg.Node.Args...)

	// One progress bar covers both replays and the session scenario.
	step := report.Stepper(cfg.Progress, int64(2*n+ScenarioSteps))
	run := replay.ClusterConfig{
		Trace:        cfg.Trace,
		Requests:     n,
		BlockBytes:   demoBlockBytes,
		BlockTokens:  cfg.BlockTokens,
		DurableEvery: 8,
		Nodes:        cfg.Nodes,
		Standalone:   true,
		Seed:         1,
		Node:         cfg.Node,
		TempDir:      cfg.TempDir,
		Step:         step,
	}

	start := time.Now()
	standalone, err := replay.RunCluster(ctx, &run)
	if err != nil {
		return nil, fmt.Errorf("standalone baseline: %w", err)
	}

	// Replay the same requests with the same seed, so that the two hit rates are comparable.
	run.Standalone = false
	run.Kills = true
	clustered, err := replay.RunCluster(ctx, &run)
	if err != nil {
		return nil, err
	}

	// The session scenario starts its own nodes, and takes only the program and its environment
	// from cfg.
	session, err := runSessionScenario(ctx, harness.NodeConfig{Program: cfg.Node.Program, Env: cfg.Node.Env},
		cfg.TempDir, step)
	if err != nil {
		return nil, fmt.Errorf("session migration: %w", err)
	}

	r := newClusterReport(standalone, clustered, time.Since(start))
	r.Session = session
	return r, nil
}

// ClusterReport is the result of "demo --nodes".
type ClusterReport struct {
	replay.Report
	Nodes                   int             `json:"nodes"`
	RemoteHitBlocks         int64           `json:"remote_hit_blocks"`     // hits served by a peer
	HitRateWithoutDirectory float64         `json:"hit_without_directory"` // standalone baseline
	ServedDuringOutage      int64           `json:"served_meanwhile"`      // requests served during outages
	RecoveryMS              float64         `json:"recovery_ms"`           // slowest recovery
	Outages                 []replay.Outage `json:"outages"`
	Session                 *SessionReport  `json:"session"`

	standalone *replay.Report
}

func newClusterReport(standalone, clustered *replay.ClusterRun, elapsed time.Duration) *ClusterReport {
	r := &ClusterReport{
		Report:             *clustered.Report(elapsed),
		Nodes:              clustered.Config.Nodes,
		ServedDuringOutage: clustered.ServedDuringOutage.Load(),
		Outages:            clustered.Outages,
		standalone:         standalone.Report(elapsed),
	}

	r.RemoteHitBlocks = r.HitsByTier.Remote
	r.HitRateWithoutDirectory = r.standalone.HitRate
	for _, o := range r.Outages {
		r.RecoveryMS = max(r.RecoveryMS, o.FailoverMS, o.RejoinMS)
	}
	return r
}

// Rows implements Report.
func (r *ClusterReport) Rows() []report.Row {
	replayRows := r.Report.Rows()
	rows := append(r.HeadlineRows(),
		report.NewRow("nodes", fmt.Sprint(r.Nodes), "local cluster with random request routing"),
		report.NewRow(
			"requests",
			fmt.Sprint(r.Requests),
			fmt.Sprintf("%d served, %d while their node was down, %d failed",
				r.ServedRequests, r.UnavailableRequests, r.FailedRequests),
		),
		report.NewRow(
			"hit rate, blocks",
			report.FormatFraction(r.HitRate),
			fmt.Sprintf(
				"upper bound %s (%d of %d blocks)",
				report.FormatFraction(r.MaxHitRate),
				r.HitBlocks,
				r.Blocks,
			),
		),
		report.NewRow("  without directory", report.FormatFraction(r.HitRateWithoutDirectory),
			"baseline: standalone nodes, no kills"),
		report.NewRow("  from local RAM", fmt.Sprint(r.HitsByTier.RAM),
			report.FormatPercent(r.HitsByTier.RAM, r.HitBlocks)),
		report.NewRow("  from local NVMe", fmt.Sprint(r.HitsByTier.NVMe),
			report.FormatPercent(r.HitsByTier.NVMe, r.HitBlocks)),
		report.NewRow("  from other nodes", fmt.Sprint(r.RemoteHitBlocks),
			report.FormatPercent(r.RemoteHitBlocks, r.HitBlocks)),
	)

	// Reuse the single-node rows, replacing the kill count with one row per outage.
	from := slices.IndexFunc(replayRows, func(row report.Row) bool { return row.Name == "stored" })
	to := slices.IndexFunc(replayRows, func(row report.Row) bool { return row.Name == "kills (SIGKILL)" })
	if to < 0 {
		to = len(replayRows) - 1
	}

	rows = append(rows, replayRows[from:to]...)
	for _, o := range r.Outages {
		name := "node killed (SIGKILL)"
		if o.Leader {
			name = "leader killed (SIGKILL)"
		}

		rows = append(
			rows,
			report.NewRow(name, o.Node, fmt.Sprintf(
				"directory writable after %s; restarted in %s, serving peers after %s",
				report.FormatMicros(1e3*o.FailoverMS),
				report.FormatMicros(1e3*o.ReadyMS),
				report.FormatMicros(1e3*o.RejoinMS),
			)),
		)
	}

	rows = append(rows, report.NewRow("served during outages", fmt.Sprint(r.ServedDuringOutage), "requests"))
	for _, row := range replayRows[to:] {
		if row.Name != "kills (SIGKILL)" {
			rows = append(rows, row)
		}
	}
	return append(rows, r.Session.Rows()...)
}

// Err implements Report.
func (r *ClusterReport) Err() error {
	if err := r.standalone.Err(); err != nil {
		return errors.Join(r.Report.Err(), fmt.Errorf("standalone baseline: %w", err))
	}
	return errors.Join(r.Report.Err(), r.Session.Err())
}
