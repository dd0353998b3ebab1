package sim

import (
	"cmp"
	"fmt"
	"math"
	"os"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/internal/check"
	"github.com/kvtier/kvtier/internal/testutil"
)

// shortChat returns the first 500 requests of the chat workload.
func shortChat() Trace {
	tr := Chat().Generate(1, PublicBlockTokens)
	tr.Requests = tr.Requests[:500]
	return tr
}

// fittedRates holds the block hit rates at one capacity.
type fittedRates struct {
	capacity       int64
	publicLRU      float64 // on the public trace
	lru, byDefault float64 // of lru and of the default policy, on the workload with seed 1
}

var fittedWorkloads = []struct {
	name, publicTrace string
	workload          Workload
	rates             []fittedRates
}{
	{"agent", "agent_trace.jsonl.gz", Agent(), []fittedRates{
		{1000, .1655, .1680, .2437},
		{2000, .3793, .3710, .4197},
		{4000, .7108, .7071, .7031},
	}},
	{"chat", conversationTrace, Chat(), []fittedRates{
		{2000, .0543, .0571, .1021},
		{5859, .1361, .1307, .1821},
		{50000, .3546, .3700, .3667},
	}},
}

// A seed gives the same hit rates on every machine, and under LRU, different seeds give about those
// of the public trace.
func TestWorkloadHitRates(t *testing.T) {
	testutil.SkipIfShort(t)
	if check.Race {
		t.Skip("race builds are too slow")
	}

	for _, w := range fittedWorkloads {
		t.Run(w.name, func(t *testing.T) {
			t.Parallel()
			fixed := w.workload.Generate(1, PublicBlockTokens)
			other := w.workload.Generate(2, PublicBlockTokens)
			for _, want := range w.rates {
				lru, byDefault := hitRate(
					t,
					"lru",
					want.capacity,
					fixed,
				), hitRate(
					t,
					"default",
					want.capacity,
					fixed,
				)
				if lru != want.lru || byDefault != want.byDefault {
					t.Errorf("%d blocks: lru hits %.4f and default %.4f, want %.4f and %.4f",
						want.capacity, lru, byDefault, want.lru, want.byDefault)
				}
				for _, got := range []float64{lru, hitRate(t, "lru", want.capacity, other)} {
					if math.Abs(got/want.publicLRU-1) > 0.2 {
						t.Errorf(
							"%d blocks: lru hits %.4f, want within 20%% of %.4f",
							want.capacity,
							got,
							want.publicLRU,
						)
					}
				}
			}
		})
	}
}

// The rates that the workloads are fitted to are those of the public traces.
func TestPublicLRUHitRates(t *testing.T) {
	for _, w := range fittedWorkloads {
		t.Run(w.name, func(t *testing.T) {
			// Users cannot download the agent trace as it is, so their directory may lack it.
			if _, err := os.Stat(testutil.PublicTrace(t, w.publicTrace)); err != nil && w.name == "agent" {
				t.Skip(err)
			}
			tr := loadTrace(t, w.publicTrace)
			for _, want := range w.rates {
				if got := hitRate(t, "lru", want.capacity, tr); got != want.publicLRU {
					t.Errorf("%d blocks: lru hits %.4f, want %.4f", want.capacity, got, want.publicLRU)
				}
			}
		})
	}
}

// At any block size, a workload is the same valid trace: sorted, within the context, and with one
// parent for each block. Some histories are shared, some branch and some are compacted.
func TestWorkloadStructure(t *testing.T) {
	w := Agent()
	w.Conversations = 6
	w.SharedPrompts = 1
	reference := w.Generate(1, PublicBlockTokens).Requests
	if other := w.Generate(2, PublicBlockTokens).Requests; other[0].Timestamp == reference[0].Timestamp {
		t.Error("two seeds start at the same time")
	}

	for _, blockTokens := range []int64{16, 500, PublicBlockTokens} {
		t.Run(fmt.Sprint(blockTokens), func(t *testing.T) {
			requests := w.Generate(1, blockTokens).Requests
			if !slices.EqualFunc(requests, reference, func(a, b Request) bool {
				return a.Timestamp == b.Timestamp && a.InputTokens == b.InputTokens && a.OutputTokens == b.OutputTokens
			}) {
				t.Error("the block size changes times or token counts")
			}
			if !slices.IsSortedFunc(requests, func(a, b Request) int { return cmp.Compare(a.Timestamp, b.Timestamp) }) {
				t.Error("the requests are not in time order")
			}
			for i, r := range requests {
				if r.InputTokens > w.ContextTokens || int64(len(r.Blocks)) != r.InputTokens/blockTokens {
					t.Fatalf("request %d has %d tokens in %d blocks", i, r.InputTokens, len(r.Blocks))
				}
			}

			// The first block after the shared prompt differs in each conversation and after each
			// compaction. A later difference is a branch.
			widths := blocksByPosition(t, requests)
			shared := w.SharedPromptTokens / blockTokens
			if widths[shared-1] != 1 || widths[shared] <= w.Conversations || slices.Max(widths) <= widths[shared] {
				t.Errorf("%d blocks end the shared prompt, %d follow it, and at most %d have one position; "+
					"want 1, more than %d, and more again",
					widths[shared-1], widths[shared], slices.Max(widths), w.Conversations)
			}
		})
	}
}

// blocksByPosition counts the distinct blocks at each position of a prompt. It fails the test if a
// block has two parents.
func blocksByPosition(t *testing.T, requests []Request) (counts []int) {
	t.Helper()
	parents := map[uint64]uint64{}
	for _, r := range requests {
		parent := uint64(math.MaxUint64)
		for position, id := range r.Blocks {
			if position == len(counts) {
				counts = append(counts, 0)
			}
			if known, ok := parents[id]; !ok {
				parents[id] = parent
				counts[position]++
			} else if known != parent {
				t.Fatalf("block %d follows both %d and %d", id, known, parent)
			}
			parent = id
		}
	}
	return counts
}
