package replay

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// DefaultBlockTokens is the block size of the public traces.
const DefaultBlockTokens = sim.PublicBlockTokens

// Names of the generated workloads.
const (
	AgentWorkload = "agent"
	ChatWorkload  = "chat"
)

// Help texts of the flags that select a trace.
const (
	TraceUsage = "JSON Lines trace `file` (plain or gzip), or " +
		AgentWorkload + " or " + ChatWorkload + " for a generated workload"
	BlockTokensUsage = "tokens per block of the trace (default: as recorded, or inferred from the prompts)"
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
	defer f.Close()

	requests, err := sim.ReadTrace(f)
	if err != nil {
		return nil, fmt.Errorf("trace %s: %w; want JSON Lines in the Mooncake format, plain or gzip", name, err)
	}
	if len(requests) == 0 {
		return nil, fmt.Errorf("trace %s is empty", name)
	}
	return &Trace{Name: filepath.Base(name), Requests: requests}, nil
}

// ResolveBlockTokens returns the trace's block size. requested is the value of --block-tokens, or 0.
// If the trace mixes block sizes, only the requests of the requested size are kept.
func (t *Trace) ResolveBlockTokens(requested int64, warnings io.Writer) (int64, error) {
	counts := map[int64]int{} // requests by recorded block size; 0 means not recorded
	for _, r := range t.Requests {
		counts[r.BlockTokens]++
	}
	recordedSizes := slices.Sorted(maps.Keys(counts))

	tokens := requested
	switch {
	case len(recordedSizes) == 1 && (recordedSizes[0] == 0 || requested == 0):
		// There is no conflict. Prefer the flag, then the recorded size, and infer it as a last
		// resort.
		tokens = cmp.Or(requested, recordedSizes[0], sim.InferBlockTokens(t.Requests))
	case requested == 0:
		return 0, fmt.Errorf("the trace mixes block sizes %v; select one with --block-tokens, "+
			"or record one model at a time with kvtier trace record --model", recordedSizes)
	case counts[requested] == 0:
		return 0, fmt.Errorf("--block-tokens %d contradicts the trace, which was recorded with block_tokens %v",
			requested, recordedSizes)
	case len(recordedSizes) > 1:
		fmt.Fprintf(warnings, "warning: ignoring %d of %d requests, which have another block size\n",
			len(t.Requests)-counts[requested], len(t.Requests))
		t.Requests = slices.DeleteFunc(t.Requests, func(r sim.Request) bool { return r.BlockTokens != requested })
	}
	return tokens, t.checkBlockTokens(tokens, requested > 0, warnings)
}

// checkBlockTokens fails if a block size contradicts the lengths of some prompts. It only warns if the user
// has requested that size, and no other fits them all.
func (t *Trace) checkBlockTokens(tokens int64, isRequested bool, warnings io.Writer) error {
	countMismatches := func(tokens int64) (n int) {
		for _, r := range t.Requests {
			if !r.FitsBlockTokens(tokens) {
				n++
			}
		}
		return n
	}
	n := countMismatches(tokens)
	if n == 0 {
		return nil
	}

	problem := fmt.Sprintf("a block size of %d tokens contradicts input_length and hash_ids in %d of %d requests",
		tokens, n, len(t.Requests))
	if inferred := sim.InferBlockTokens(t.Requests); countMismatches(inferred) == 0 {
		return fmt.Errorf("%s; a size of %d fits them all", problem, inferred)
	}
	if !isRequested {
		return fmt.Errorf("%s; set --block-tokens", problem)
	}
	fmt.Fprintf(warnings, "warning: %s, so the hit rates may be wrong; check --block-tokens\n", problem)
	return nil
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
