package demo

import (
	"context"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
)

// The whole trace fits in the NVMe tier, while RAM is small enough that most hits come from NVMe.
const (
	demoRAM        = 64 << 20
	demoNVMe       = 1 << 30
	demoHBM        = 64 << 20
	demoDecodes    = 48 // requests that also run attention
	demoBlockBytes = 64 << 10
)

// Run replays the embedded trace through one node, killing and restarting it halfway. It overwrites
// node.Dir and uses default tier sizes if node.RAM is zero.
func Run(ctx context.Context, node harness.NodeConfig, tempDir string, progress report.Progress) (*NodeReport, error) {
	trace, err := bench.OpenTrace(bench.ShortTrace)
	if err != nil {
		return nil, err
	}
	if node.RAM == 0 {
		node.RAM = demoRAM
		node.NVMe = demoNVMe
		node.HBM = demoHBM
	}

	rep, err := bench.Replay(ctx, bench.ReplayConfig{
		Trace:        trace,
		BlockBytes:   demoBlockBytes,
		BlockTokens:  bench.DefaultBlockTokens,
		Clients:      1,
		KillAt:       []float64{0.5},
		DurableEvery: 8,
		Decodes:      demoDecodes,
		Seed:         1,
		Node:         node,
		TempDir:      tempDir,
		Progress:     progress,
	})
	if err != nil {
		return nil, err
	}
	return &NodeReport{ReplayReport: *rep}, nil
}

// NodeReport is the result of the single-node demo.
type NodeReport struct {
	bench.ReplayReport
}
