//go:build simulation

package simulation

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"text/tabwriter"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

var (
	seedsFlag    = flag.String("seeds", "0-29", "one seed, whose log is printed, or a range such as 100-199")
	scenarioFlag = flag.String("scenario", randomScenario, "one of the scenarios in scenarios_test.go")
	bugFlag      = flag.String("bug", "", "one of the planted bugs in scenarios_test.go")
)

const (
	// jobVariable passes a job to the process that runs it.
	jobVariable = "KVTIER_SIMULATION_JOB"
	// resultFile is where that process leaves its result, in its working directory.
	resultFile = "result.json"

	// maxJobCPUSeconds ends a process that spins, and so keeps fake time from advancing. It counts CPU time, so that
	// a busy machine cannot fail a seed.
	maxJobCPUSeconds = 300
	// jobTimeout ends a process that is stuck in a system call, and so uses no CPU time.
	jobTimeout = time.Hour

	// minSeedsForCoverage is the size of a run in which every operation must succeed. One seed leaves many out.
	minSeedsForCoverage = 30
)

// job is all that determines a run, besides the source code.
type job struct {
	Seed     uint64
	Scenario string
	Bug      string
}

// tally counts the attempts at an operation or a fault, and those that took effect.
type tally struct{ Tried, Succeeded int }

type result struct {
	Violation string           // the first one, as "check: details"; empty if there was none
	Tallies   map[string]tally // by "kind name", such as "fault kill"

	log []byte
}

func (j job) replayCommand() string {
	command := fmt.Sprint("make simulate SEEDS=", j.Seed)
	if j.Scenario != randomScenario {
		command += " SCENARIO=" + j.Scenario
	}
	if j.Bug != "" {
		command += " BUG=" + j.Bug
	}
	return command
}

// run runs the job in a process of its own, because libraries keep global state that would leak into the next seed.
func (j job) run(ctx context.Context) (r result) {
	// On tmpfs, fsync costs nothing.
	dir := must(os.MkdirTemp("/dev/shm", "kvtier-simulation"))
	defer os.RemoveAll(dir)

	ctx, cancel := context.WithTimeout(ctx, jobTimeout)
	defer cancel()
	child := exec.CommandContext(ctx, must(os.Executable()), "-test.run=^TestSeeds$")
	child.Dir = dir
	child.Env = []string{
		jobVariable + "=" + string(must(json.Marshal(j))),
		"KVTIER_FAILPOINTS=" + j.Bug,
		"GOMAXPROCS=1", "GOGC=off", "GODEBUG=asyncpreemptoff=1", "TZ=UTC",
	}

	var stderr bytes.Buffer
	var err error
	child.Stderr = &stderr
	if r.log, err = child.Output(); err != nil {
		r.log = append(r.log, stderr.Bytes()...)
		r.Violation = fmt.Sprintf("crash: %v\n%.2000s", err, &stderr)
		return r
	}
	mustSucceed(json.Unmarshal(must(os.ReadFile(filepath.Join(dir, resultFile))), &r))
	return r
}

func parseSeeds(t *testing.T) (first, last uint64) {
	from, to, isRange := strings.Cut(*seedsFlag, "-")
	if !isRange {
		to = from
	}
	first, firstErr := strconv.ParseUint(from, 10, 63)
	last, lastErr := strconv.ParseUint(to, 10, 63)
	if firstErr != nil || lastErr != nil || last < first {
		t.Fatalf("SEEDS=%s: want a number, or a range such as 100-199", *seedsFlag)
	}
	return first, last
}

func TestSeeds(t *testing.T) {
	if encoded := os.Getenv(jobVariable); encoded != "" {
		var j job
		mustSucceed(json.Unmarshal([]byte(encoded), &j))
		mustSucceed(unix.Setrlimit(unix.RLIMIT_CPU, &unix.Rlimit{Cur: maxJobCPUSeconds, Max: maxJobCPUSeconds}))
		simulate(t, j) // exits
	}

	first, last := parseSeeds(t)
	if scenarios[*scenarioFlag] == nil {
		t.Fatalf("SCENARIO=%s: want one of %v", *scenarioFlag, slices.Sorted(maps.Keys(scenarios)))
	}
	isPlanted := slices.ContainsFunc(plantedBugs, func(p plantedBug) bool { return p.bug == *bugFlag })
	if *bugFlag != "" && !isPlanted {
		t.Fatalf("BUG=%s: want one of plantedBugs in scenarios_test.go", *bugFlag)
	}

	var mu sync.Mutex
	var jobs errgroup.Group
	jobs.SetLimit(runtime.GOMAXPROCS(0))
	totals := map[string]tally{}
	for seed := first; seed <= last; seed++ {
		jobs.Go(func() error {
			j := job{Seed: seed, Scenario: *scenarioFlag, Bug: *bugFlag}
			r := j.run(t.Context())

			mu.Lock()
			defer mu.Unlock()
			if first == last {
				os.Stdout.Write(r.log)
			}
			if r.Violation != "" {
				t.Errorf("seed %d: %s\nreplay: %s", seed, r.Violation, j.replayCommand())
			}
			for name, count := range r.Tallies {
				totals[name] = tally{totals[name].Tried + count.Tried, totals[name].Succeeded + count.Succeeded}
			}
			return nil
		})
	}
	jobs.Wait()

	printTotals(totals)
	if last-first+1 >= minSeedsForCoverage && *scenarioFlag == randomScenario {
		for _, name := range slices.Sorted(maps.Keys(totals)) {
			if totals[name].Succeeded == 0 {
				t.Errorf("%s never succeeded, so these seeds do not test it", name)
			}
		}
	}
}

func printTotals(totals map[string]tally) {
	injected := 0
	table := tabwriter.NewWriter(os.Stdout, 0, 8, 2, ' ', 0)
	fmt.Fprintln(table, "\ttried\tsucceeded")
	for _, name := range slices.Sorted(maps.Keys(totals)) {
		fmt.Fprintf(table, "%s\t%d\t%d\n", name, totals[name].Tried, totals[name].Succeeded)
		if strings.HasPrefix(name, "fault ") {
			injected += totals[name].Succeeded
		}
	}
	table.Flush()
	fmt.Println(injected, "faults injected")
}

// The log has each line that a server wrote, with its fake time, so equal logs mean equal runs.
func TestSeedsReplayExactly(t *testing.T) {
	for seed := range uint64(4) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			j := job{Seed: seed, Scenario: randomScenario}
			first := strings.Split(string(j.run(t.Context()).log), "\n")
			second := strings.Split(string(j.run(t.Context()).log), "\n")
			for i := range min(len(first), len(second)) {
				if first[i] != second[i] {
					t.Fatalf("two runs of %q differ in line %d:\n%s\n%s", j.replayCommand(), i+1, first[i], second[i])
				}
			}
		})
	}
}

// must panics on an error of the simulation itself, as opposed to one that a server may return.
func must[T any](value T, err error) T {
	mustSucceed(err)
	return value
}

func mustSucceed(err error) {
	if err != nil {
		panic(err)
	}
}
