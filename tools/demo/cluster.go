package demo

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/replay"
	"github.com/kvtier/kvtier/tools/harness/report"
)

const (
	demoClusterNVMe = 256 << 20 // extra space per node for copies of its peers' blocks
	// MinNodes is the smallest supported cluster.
	MinNodes = 2
	// MaxNodes is the largest supported cluster. All nodes share one machine.
	MaxNodes = 5
)

// Config configures the cluster demo.
type Config struct {
	Input
	Nodes    int // in the replay, from MinNodes to MaxNodes; the scenario always has three
	Node     harness.NodeConfig
	TempDir  string
	Requests int             // number of requests to replay; 0 for all
	Progress report.Progress // of the replay
	// OnStep, if set, receives each step as soon as it has ended. An error ends the demo.
	OnStep func(Step) error
}

// RunCluster runs the scenario and then the replay. It returns an error only if the demo could not
// finish; the report's Err method covers the steps that had a wrong result.
func RunCluster(ctx context.Context, cfg Config) (_ *ClusterReport, err error) {
	start := time.Now()
	r := &ClusterReport{Nodes: cfg.Nodes, HBMEmulated: true}
	addStep := func(step Step) error {
		r.Steps = append(r.Steps, step)
		if cfg.OnStep == nil {
			return nil
		}
		return cfg.OnStep(step)
	}

	// The scenario chooses its own sizes, and takes only the program and its environment from cfg.
	node := harness.NodeConfig{Program: cfg.Node.Program, Env: cfg.Node.Env}
	if r.Session, err = runSessionScenario(ctx, node, cfg.TempDir, addStep); err != nil {
		return nil, err
	}

	standalone, clustered, err := replayTwice(ctx, cfg)
	if err != nil {
		return nil, fmt.Errorf("replay: %w", err)
	}

	elapsed := time.Since(start)
	baseline := standalone.Report(elapsed)
	r.Report = *clustered.Report(elapsed)
	r.RemoteHitBlocks = r.HitsByTier.Remote
	r.HitRateWithoutDirectory = baseline.HitRate
	r.TokenHitRateWithoutDirectory = baseline.TokenHitRate
	r.ServedDuringOutage = clustered.ServedDuringOutage.Load()
	r.Outages = clustered.Outages
	for _, o := range r.Outages {
		r.RecoveryMS = max(r.RecoveryMS, o.FailoverMS, o.RejoinMS)
	}

	for _, step := range []Step{r.replayStep(cfg.Input), r.crashStep(), r.verifyStep(baseline)} {
		if err := addStep(step); err != nil {
			return nil, err
		}
	}
	return r, nil
}

// replayTwice replays the input through standalone nodes as a baseline, and then through a cluster
// whose leader and one follower are killed.
func replayTwice(ctx context.Context, cfg Config) (standalone, clustered *replay.ClusterRun, err error) {
	n := len(cfg.Trace.Requests)
	if cfg.Requests > 0 {
		n = min(n, cfg.Requests)
	}
	if cfg.Node.RAM == 0 {
		cfg.Node.HBM = demoHBM
		cfg.Node.RAM = demoRAM
		cfg.Node.NVMe = int64(demoNVMe/cfg.Nodes + demoClusterNVMe)
	}

	cfg.Node.Args = append([]string{"--http-listen", "off"}, cfg.Node.Args...)

	// One progress bar covers both replays.
	step := report.Stepper(cfg.Progress, int64(2*n))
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

	standalone, err = replay.RunCluster(ctx, &run)
	if err != nil {
		return nil, nil, fmt.Errorf("standalone baseline: %w", err)
	}

	// Replay the same requests with the same seed, so that the two hit rates are comparable.
	run.Standalone = false
	run.Kills = true
	clustered, err = replay.RunCluster(ctx, &run)
	return standalone, clustered, err
}

// ClusterReport is the result of the cluster demo.
type ClusterReport struct {
	replay.Report
	Nodes                        int             `json:"nodes"`
	RemoteHitBlocks              int64           `json:"remote_hit_blocks"`     // hits served by a peer
	HitRateWithoutDirectory      float64         `json:"hit_without_directory"` // standalone baseline
	TokenHitRateWithoutDirectory float64         `json:"token_hit_without_directory"`
	ServedDuringOutage           int64           `json:"served_meanwhile"` // requests
	RecoveryMS                   float64         `json:"recovery_ms"`      // slowest recovery
	Outages                      []replay.Outage `json:"outages"`
	Session                      *SessionReport  `json:"session"`
	HBMEmulated                  bool            `json:"hbm_emulated"` // always, even beside a GPU
	Steps                        []Step          `json:"steps"`
}

// Err returns an error for each step that failed.
func (r *ClusterReport) Err() error {
	var errs []error
	for _, step := range r.Steps {
		if step.Failure != "" {
			errs = append(errs, fmt.Errorf("step %s failed: %s", step.Name, step.Failure))
		}
	}
	return errors.Join(errs...)
}
