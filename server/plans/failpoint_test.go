//go:build failpoint

package plans

import (
	"testing"

	"github.com/kvtier/kvtier/paging/check/failpoint"
)

// Negative control: a drain that copies nothing must lose blocks.
func TestFailpointIsFound(t *testing.T) {
	failpoint.Set("drain-copies-nothing")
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
