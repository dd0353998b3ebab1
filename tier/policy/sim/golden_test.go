package sim

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/kvtier/kvtier/internal/check"
	"github.com/kvtier/kvtier/internal/testutil"
)

// loadTrace returns a public trace, with 512 tokens per block. It skips the test if KVTIER_TRACES is
// unset.
func loadTrace(tb testing.TB, name string) Trace {
	tb.Helper()
	if tr, ok := traceCache[name]; ok {
		return tr
	}
	f, err := os.Open(testutil.PublicTrace(tb, name))
	if err != nil {
		tb.Fatal(err)
	}
	defer f.Close()

	reqs, err := ReadTrace(f)
	if err != nil {
		tb.Fatal(err)
	}
	traceCache[name] = Trace{Requests: reqs, BlockTokens: 512}
	return traceCache[name]
}

// traceCache caches loaded traces. Tests must load theirs before calling t.Parallel.
var traceCache = map[string]Trace{}

const conversationTrace = "conversation_trace.jsonl"

// goldenResult is the expected result of one replay in golden.json. Omitted fields are not
// compared.
type goldenResult struct {
	Requests *int64
	Blocks   *int64
	Evicted  *int64
	Hit      *float64
	Any      *float64
	Token    *float64 `json:"token_hit"`
	Subblock *float64 `json:"token_hit_subblock"`
}

// lruTolerance is how far a hit rate of the policy "lru", which compares only a sample of the chains' ends, may be
// from that of an exact LRU.
const lruTolerance = 0.00025

// compare checks the counts exactly, and the rates within a tolerance.
func (want goldenResult) compare(t *testing.T, r Result, tolerance float64) {
	t.Helper()
	compare(t, "requests", want.Requests, r.Requests, 0)
	compare(t, "blocks", want.Blocks, r.Blocks, 0)
	compare(t, "evicted", want.Evicted, r.Evicted, 0)
	compare(t, "hit", want.Hit, Rate(r.Hits, r.Blocks), tolerance)
	compare(t, "any", want.Any, Rate(r.CachedBlocks, r.Blocks), tolerance)
	compare(t, "token_hit", want.Token, Rate(r.HitTokens, r.InputTokens), tolerance)
	compare(t, "token_hit_subblock", want.Subblock, Rate(r.SubblockTokens, r.InputTokens), tolerance)
}

func compare[T int64 | float64](t *testing.T, name string, want *T, got, tolerance T) {
	t.Helper()
	if want != nil && max(*want-got, got-*want) > tolerance {
		t.Errorf("%s = %v, want %v", name, got, *want)
	}
}

// TestGolden checks every entry of golden.json. Race builds are ten times slower and skip
// the long trace.
func TestGolden(t *testing.T) {
	data, err := os.ReadFile(filepath.Join("..", "testdata", "golden.json"))
	if err != nil {
		t.Fatal(err)
	}

	var short struct {
		Conversation goldenTrace `json:"conversation_500"`
		Synthetic    goldenTrace `json:"synthetic_500"`
	}

	var long struct {
		Trace map[string]json.RawMessage `json:"conversation_trace"`
	}

	if err := json.Unmarshal(data, &short); err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(data, &long); err != nil {
		t.Fatal(err)
	}

	entries := checkGoldenTrace(t, "conversation_500.jsonl", short.Conversation) +
		checkGoldenTrace(t, "synthetic_500.jsonl", short.Synthetic)

	// The long trace has a flatter layout in the file, with "infinite" next to the capacities.
	fullTrace := goldenTrace{BlockTokens: 512, Capacity: map[string]map[string]goldenResult{}}
	for c, raw := range long.Trace {
		if c == "infinite" {
			if err := json.Unmarshal(raw, &fullTrace.Infinite); err != nil {
				t.Fatal(err)
			}
			continue
		}
		byPolicy := map[string]goldenResult{}
		if err := json.Unmarshal(raw, &byPolicy); err != nil {
			t.Fatal(err)
		}
		fullTrace.Capacity[c] = byPolicy
	}

	if check.Race {
		fullTrace.Capacity = nil
	}

	entries += checkGoldenTrace(t, conversationTrace, fullTrace)

	// Guard against silently skipped entries. Each trace has one for unlimited capacity. The two
	// short traces have 2 policies at 2 capacities, and the long one has 2 policies per capacity.
	if want := 2*(1+2*2) + 1 + 2*len(fullTrace.Capacity); entries != want {
		t.Errorf("compared %d entries, want %d", entries, want)
	}
}

// goldenTrace holds the expected results for one trace.
type goldenTrace struct {
	BlockTokens int64                              `json:"block_tokens"`
	Infinite    goldenResult                       // with unlimited capacity
	Capacity    map[string]map[string]goldenResult // by capacity, then by policy name
}

// checkGoldenTrace runs a subtest for each expected result of one trace, and returns their number.
func checkGoldenTrace(t *testing.T, file string, g goldenTrace) int {
	tr := loadTrace(t, file)
	tr.BlockTokens = g.BlockTokens
	t.Run(file+"/infinite", func(t *testing.T) {
		t.Parallel()
		r, err := Replay("lru", 1<<40, tr)
		if err != nil {
			t.Fatal(err)
		}
		g.Infinite.compare(t, r, 0)
	})

	entries := 1
	for c, byPolicy := range g.Capacity {
		capacity, err := strconv.ParseInt(c, 10, 64)
		if err != nil {
			t.Fatal(err)
		}

		for name, want := range byPolicy {
			entries++
			t.Run(file+"/"+c+"/"+name, func(t *testing.T) {
				t.Parallel()
				if name == "belady" {
					want.compare(t, Optimal(capacity, tr), 0)
					return
				}
				r, err := Replay(name, capacity, tr)
				if err != nil {
					t.Fatal(err)
				}
				want.compare(t, r, lruTolerance)
			})
		}
	}
	return entries
}
