//go:build e2e

package sessions

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/testutil"
	harness "github.com/kvtier/kvtier/tools/harness/replay"
)

var (
	resultFile = flag.String("results", "", "run the benchmark, and add its results to this JSON `file`")
	build      = flag.String("build", "unknown", "the version of kvtier, for the results")
	isTiny     = flag.Bool("tiny", false, "run at a size whose figures mean nothing")
)

const publicTrace = "agent_trace.jsonl.gz"

// As in "make bench-cluster", an engine's cache is 38% of its node's RAM.
var (
	fullSize  = size{Copies: 3, WarmUp: 700, Minutes: 5, RAMMiB: 4, EngineBlocks: 390}
	smallSize = size{Copies: 3, WarmUp: 400, Minutes: 2, RAMMiB: 3, EngineBlocks: 290}
	tinySize  = size{Copies: 1, WarmUp: 50, Minutes: 3, RAMMiB: 1, EngineBlocks: 98}
)

func TestMain(m *testing.M) {
	// Goroutines in fake time mostly wake each other in turn, so further threads would only spin.
	runtime.GOMAXPROCS(1)
	debug.SetGCPercent(300)
	goleak.VerifyTestMain(m)
}

// Behind a round-robin balancer, session IDs add no prefill, and large disks store each block about once.
func TestRoundRobinSessionsCostNothing(t *testing.T) {
	testutil.SkipIfShort(t)
	w := newWorkload(t, openTrace(t, testutil.PublicTrace(t, publicTrace)).Requests, 2, smallSize)

	// Eviction depends on random samples and on the order of goroutines, so one pair of runs gives 1.00 with a standard
	// deviation of 0.03. The bound is far from that, and from the ratio of about 2 that sessions give if they keep their
	// pages on their owner. TestBenchmark measures the ratio more precisely.
	const maxPrefill = 1.2
	with := float64(roundRobin.run(t, withIDs, w, smallSize).PrefillTokens)
	without := float64(roundRobin.run(t, noIDs, w, smallSize).PrefillTokens)

	const maxWrites = 1.15
	disks := largeDisks.run(t, withIDs, w, smallSize)
	prefill, writes := with/without, float64(disks.WrittenPages)/float64(disks.SavedPages)
	t.Logf("%.3f times the prefill without IDs, %.3f disk writes per saved block", prefill, writes)
	if prefill > maxPrefill || writes > maxWrites {
		t.Errorf("want at most %.2f times the prefill, and %.2f disk writes", maxPrefill, maxWrites)
	}
}

// TestBenchmark runs each case in each window. Its subtests are named WINDOW/SCENARIO/HANDLING.
func TestBenchmark(t *testing.T) {
	if *resultFile == "" {
		t.Skip(`run it with "make bench-sessions"`)
	}

	scale := fullSize
	if *isTiny {
		scale = tinySize
	}
	name, description := harness.AgentWorkload, "the generated agent workload"
	if os.Getenv("KVTIER_TRACES") != "" {
		name, description = testutil.PublicTrace(t, publicTrace), "the public agent trace"
	}
	trace := openTrace(t, name)
	all := readReport(t, description, scale)

	for window := 1; window <= len(windowStarts); window++ {
		w := newWorkload(t, trace.Requests, window, scale)
		if blocks := w.warmUpBlocks(); blocks < servers*scale.pages() && !*isTiny {
			t.Errorf("the warm-up of window %d has only %d blocks, and does not fill the nodes", window, blocks)
		}

		for _, s := range scenarios {
			for _, h := range s.handlings {
				t.Run(fmt.Sprint(window, "/", s.name, "/", h.name), func(t *testing.T) {
					r := s.run(t, h, w, scale)
					t.Logf("%.2f times the minimum; %+v", float64(r.PrefillTokens)/float64(r.MinimumTokens), r)
					if !t.Failed() {
						all.add(s.name+"/"+h.name, window, r)
						all.write(t)
					}
				})
			}
		}
	}
}

func openTrace(t *testing.T, name string) *harness.Trace {
	t.Helper()
	trace, err := harness.OpenTrace(name, 1 /* seed */, harness.DefaultBlockTokens)
	if err != nil {
		t.Fatal(err)
	}
	return trace
}

// report is the result file, which bench/scripts/publish.py reads.
type report struct {
	Workload string                   `json:"workload"`
	Size     size                     `json:"size"`
	Runs     map[string][]reportedRun `json:"runs"` // by SCENARIO/HANDLING, in the order of their windows
}

type reportedRun struct {
	Window int    `json:"window"`
	Date   string `json:"date"`
	Build  string `json:"kvtier"`
	result
}

// readReport returns the earlier results, so that cases can run separately.
func readReport(t *testing.T, workload string, scale size) *report {
	t.Helper()
	r := &report{Workload: workload, Size: scale, Runs: map[string][]reportedRun{}}
	data, err := os.ReadFile(*resultFile)
	if errors.Is(err, fs.ErrNotExist) {
		return r
	}
	if err == nil {
		err = json.Unmarshal(data, r)
	}
	if err != nil {
		t.Fatalf("read %s: %v", *resultFile, err)
	}
	if r.Workload != workload || r.Size != scale {
		t.Fatalf("%s has results for %s at size %+v; remove it to start anew", *resultFile, r.Workload, r.Size)
	}
	return r
}

// add records a run, in place of an earlier one of the same case and window.
func (r *report) add(name string, window int, counts result) {
	runs := slices.DeleteFunc(r.Runs[name], func(run reportedRun) bool { return run.Window == window })
	today := time.Now().Format(time.DateOnly)
	runs = append(runs, reportedRun{Window: window, Date: today, Build: *build, result: counts})
	slices.SortFunc(runs, func(a, b reportedRun) int { return a.Window - b.Window })
	r.Runs[name] = runs
}

func (r *report) write(t *testing.T) {
	t.Helper()
	data, err := json.MarshalIndent(r, "", " ")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.MkdirAll(filepath.Dir(*resultFile), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(*resultFile, append(data, '\n'), 0o644); err != nil {
		t.Fatal(err)
	}
}
