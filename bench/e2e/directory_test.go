//go:build e2e

package e2e

import (
	"testing"

	"github.com/kvtier/kvtier/bench"
)

func TestDirectoryWorkload(t *testing.T) {
	skipIfShort(t)
	r, err := bench.Directory(
		t.Context(),
		bench.DirectoryConfig{
			Claims:             20_000,
			ExtraClaims:        10_000,
			PropagationSamples: 6,
			Failovers:          1,
			FullBudget:         4000,
			Program:            daemonBinary(t),
			TempDir:            t.TempDir(),
		},
	)
	if err != nil {
		t.Fatal(err)
	}

	if err := r.Err(); err != nil {
		t.Error(err)
	}
	if r.ClaimsPerS <= 0 || r.Lookup512US.P50 <= 0 || r.BytesPerClaim <= 0 || r.VisibleMS.P50 <= 0 ||
		r.GCPauseUS.Max < r.GCStoppingUS.Max ||
		r.LateUS.Max <= 0 ||
		r.ApplyMS <= 0 ||
		r.FullPromptVisibleMS.P50 <= 0 ||
		r.ApplyStallMS <= 0 ||
		r.Snapshots < bench.DirectoryNodes ||
		r.FailoverMS <= 0 {
		t.Errorf("unexpected result: %+v", r)
	}
}
