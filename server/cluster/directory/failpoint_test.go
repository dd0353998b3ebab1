//go:build failpoint

package directory

import (
	"testing"

	"github.com/kvtier/kvtier/internal/check/failpoint"
	"github.com/kvtier/kvtier/internal/testutil"
)

// This is the negative control for TestLinearizable. Each failpoint injects a bug, which must make
// a recorded history of claim writes and reads non-linearizable.
func TestFailpointsAreDetected(t *testing.T) {
	for _, name := range []string{"drop-claim-releases", "apply-stale-updates", "stale-leader-read"} {
		t.Run(name, func(t *testing.T) {
			failpoint.Set(name)
			t.Cleanup(func() { failpoint.Set() })
			violations := 0
			// Record several histories, because about one in 60 does not expose the bug.
			for range 10 {
				violations = countViolations(recordHistory(t, testutil.Rounds(2000, 12_000)))
				if violations > 0 {
					break
				}
			}

			t.Logf("%d of %d blocks are not linearizable", violations, historyKeys)
			if violations == 0 {
				t.Error("the failpoint was not detected")
			}
		})
	}

	failpoint.Set()
	if violations := countViolations(recordHistory(t, testutil.Rounds(2000, 12_000)/4)); violations != 0 {
		t.Errorf("%d violations without a failpoint", violations)
	}
}
