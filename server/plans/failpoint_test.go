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
		x := tc.Follower()
		rest := tc.Running(x)
		x.put(3, 100)
		rest[0].waitForPlanState(rest[0].startDrain(x, nil), done)
		x.Crash()
		if got := rest[0].fetch(3, 100); got == 100 {
			t.Error("no block was lost despite the failpoint")
		}
	})
}
