//go:build e2e

package e2e

import (
	"testing"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/internal/testutil"
)

// A small run of "kvtier-bench directory" finds no wrong claims and takes every measurement.
func TestDirectoryWorkload(t *testing.T) {
	testutil.SkipIfShort(t)
	r, err := bench.Directory(
		t.Context(),
		bench.DirectoryConfig{
			Claims:             20_000,
			ExtraClaims:        10_000,
			PropagationSamples: 6,
			Failovers:          1,
			FullBudget:         125,
			Program:            daemonBinary(t),
			ReplicaProgram:     benchBinary(t),
			TempDir:            t.TempDir(),
		},
	)
	if err != nil {
		t.Fatal(err)
	}

	if err := r.Err(); err != nil {
		t.Error(err)
	}

	for name, value := range map[string]float64{
		"claims per second":              r.ClaimsPerSecond,
		"lookup latency":                 r.Lookup512US.P50,
		"bytes per claim":                r.BytesPerClaim,
		"propagation delay":              r.VisibleMS.P50,
		"scheduler delay":                r.SchedulerDelayUS.Max,
		"apply latency":                  r.ApplyMS,
		"apply latency during snapshots": r.ApplyStallMS,
		"prompt visibility when full":    r.FullPromptVisibleMS.P50,
		"failover time":                  r.FailoverMS,
	} {
		if value <= 0 {
			t.Errorf("%s = %v, want a positive measurement", name, value)
		}
	}

	if r.GCPauseUS.Max < r.GCStoppingUS.Max {
		t.Errorf("the longest GC pause, %v us, is shorter than its stopping phase, %v us",
			r.GCPauseUS.Max, r.GCStoppingUS.Max)
	}
	if r.Snapshots < bench.DirectoryNodes {
		t.Errorf("got %d snapshots, want at least one per node", r.Snapshots)
	}
}
