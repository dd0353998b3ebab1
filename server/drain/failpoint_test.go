//go:build failpoint

package drain

import (
	"testing"

	"github.com/kvtier/kvtier/internal/check/failpoint"
)

// This is a negative control for the drain tests. The failpoint makes a drain succeed without
// copying anything, so blocks must be missing once the drained node stops.
func TestFailpointSkipDrainCopy(t *testing.T) {
	failpoint.Set("skip-drain-copy")
	t.Cleanup(func() { failpoint.Set() })
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		drained.put(3, 100)
		otherNodes[0].waitForPlanState(otherNodes[0].startDrain(drained, nil), planDone)
		drained.Crash()
		if got := otherNodes[0].fetch(3, 100); got == 100 {
			t.Error("no block was lost despite the failpoint")
		}
	})
}
