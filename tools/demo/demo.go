package demo

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/replay"
	"github.com/kvtier/kvtier/tools/harness/report"
)

// All replayed blocks fit in the NVMe tier, while RAM is small enough that many hits come from NVMe.
const (
	demoRAM        = 64 << 20
	demoNVMe       = 1 << 30
	demoHBM        = 64 << 20
	demoDecodes    = 48 // requests that also run attention
	demoBlockBytes = 64 << 10
	demoMaxBlocks  = demoNVMe / demoBlockBytes * 3 / 4 // distinct blocks; leaves the disk some slack

	generatedRequests = 500 // replayed from a generated workload
)

// Input is the traffic that a demo replays.
type Input struct {
	Trace       *replay.Trace
	BlockTokens int
	Workload    string // name of the generated workload; empty for a file
	Omitted     int    // requests at the end of the file that did not fit
}

// OpenInput returns the start of a trace, named as for replay.OpenTrace. It ends before the demo's
// disk would be full, because the demo could not tell an evicted block from one lost in a crash.
func OpenInput(name string) (Input, error) {
	trace, err := replay.OpenTrace(name, 1 /* seed */, replay.DefaultBlockTokens)
	if err != nil {
		return Input{}, err
	}

	total := len(trace.Requests)
	n := requestsThatFit(trace.Requests)
	if n == 0 {
		return Input{}, fmt.Errorf("trace %s: the first prompt exceeds the demo's %d blocks; use kvtier-bench replay",
			name, demoMaxBlocks)
	}

	in := Input{Trace: trace}
	if name == replay.AgentWorkload || name == replay.ChatWorkload {
		in.Workload = name
		n = min(n, generatedRequests)
	} else if n < total {
		in.Omitted = total - n
		trace.Name += fmt.Sprintf(", as far as it fits the demo's disk (%d of %d requests)", n, total)
	}
	trace.Requests = trace.Requests[:n]

	blockTokens := trace.Requests[0].BlockTokens
	if slices.ContainsFunc(trace.Requests, func(r sim.Request) bool { return r.BlockTokens != blockTokens }) {
		return Input{}, fmt.Errorf(
			"trace %s mixes block sizes; record one model with kvtier trace record --model",
			name,
		)
	}
	in.BlockTokens = int(cmp.Or(blockTokens, sim.InferBlockTokens(trace.Requests)))
	return in, nil
}

// requestsThatFit returns the number of leading requests that use at most demoMaxBlocks blocks.
func requestsThatFit(requests []sim.Request) int {
	blocks := map[uint64]bool{}
	for i, r := range requests {
		for _, id := range r.Blocks {
			blocks[id] = true
		}
		if len(blocks) > demoMaxBlocks {
			return i
		}
	}
	return len(requests)
}

// Run replays the input through one node, killing and restarting it halfway. It overwrites
// node.Dir and uses default tier sizes if node.RAM is zero.
func Run(
	ctx context.Context,
	in Input,
	node harness.NodeConfig,
	tempDir string,
	progress report.Progress,
) (*NodeReport, error) {
	if node.RAM == 0 {
		node.RAM = demoRAM
		node.NVMe = demoNVMe
		node.HBM = demoHBM
	}

	rep, err := replay.Run(ctx, replay.Config{
		Trace:        in.Trace,
		BlockBytes:   demoBlockBytes,
		BlockTokens:  in.BlockTokens,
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
	return &NodeReport{Report: *rep}, nil
}

// NodeReport is the result of the single-node demo.
type NodeReport struct {
	replay.Report
}
