package bench

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// DefaultBlockTokens is the block size of the public traces.
const DefaultBlockTokens = sim.PublicBlockTokens

// Names of the generated workloads.
const (
	AgentWorkload = "agent"
	ChatWorkload  = "chat"
)

var workloads = map[string]sim.Workload{AgentWorkload: sim.Agent(), ChatWorkload: sim.Chat()}

// Trace is a sequence of requests to replay.
type Trace struct {
	Name     string // for reports; says if the requests are generated
	Requests []sim.Request
}

// OpenTrace generates AgentWorkload or ChatWorkload, or reads the trace file of any other name. seed
// and blockTokens apply only to a generated workload; a blockTokens of 0 means DefaultBlockTokens.
func OpenTrace(name string, seed uint64, blockTokens int64) (*Trace, error) {
	if w, ok := workloads[name]; ok {
		generated := w.Generate(seed, cmp.Or(blockTokens, DefaultBlockTokens))
		return &Trace{Name: "generated " + name + " workload", Requests: generated.Requests}, nil
	}

	f, err := os.Open(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("trace: %w; name a file, or %s or %s for a generated workload",
			err, AgentWorkload, ChatWorkload)
	}
	if err != nil {
		return nil, fmt.Errorf("trace: %w", err)
	}
	defer f.Close() //nolint:errcheck // read-only use

	requests, err := sim.ReadTrace(f)
	if err != nil {
		return nil, fmt.Errorf("trace %s: %w; want JSON Lines in the Mooncake format, plain or gzip", name, err)
	}
	if len(requests) == 0 {
		return nil, fmt.Errorf("trace %s is empty", name)
	}
	return &Trace{Name: filepath.Base(name), Requests: requests}, nil
}

// ReplayUnlimited simulates the first n requests with an unlimited cache, giving an upper bound on the hit
// rate.
func (t *Trace) ReplayUnlimited(n, blockTokens int) (sim.Result, error) {
	return sim.Replay("lru", sim.Unlimited, sim.Trace{Requests: t.Requests[:n], BlockTokens: int64(blockTokens)})
}

// Chain returns the blocks of request i. Every durableEvery-th request is durable; zero means none.
func (t *Trace) Chain(i, blockTokens, durableEvery int) *workload.Chain {
	req := &t.Requests[i]
	c := &workload.Chain{Tokens: req.InputTokens, BlockTokens: int64(blockTokens)}
	c.Durable = durableEvery > 0 && i%durableEvery == 0
	for _, id := range req.Blocks {
		c.Hashes = append(c.Hashes, workload.TraceBlock(id))
	}
	return c
}
