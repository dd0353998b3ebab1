//go:build failpoint

package directory

import (
	"testing"

	"github.com/kvtier/kvtier/paging/check/failpoint"
	"github.com/kvtier/kvtier/paging/testutil"
)

// Negative controls: each failpoint must produce a non-linearizable history.
func TestFailpointIsFound(t *testing.T) {
	for _, name := range []string{"drop-claim-releases", "apply-older-sequences", "read-cut-off"} {
		t.Run(name, func(t *testing.T) {
			failpoint.Set(name)
			t.Cleanup(func() { failpoint.Set() })
			n := 0
			for range 10 { // about one history in 60 misses a stale read
				n = countViolations(recordHistory(t, testutil.Rounds(2000, 12_000)))
				if n > 0 {
					break
				}
			}

			t.Logf("%d of %d blocks are not linearizable", n, historyKeys)
			if n == 0 {
				t.Error("the failpoint was not detected")
			}
		})
	}

	failpoint.Set()
	if n := countViolations(recordHistory(t, testutil.Rounds(2000, 12_000)/4)); n != 0 {
		t.Errorf("%d violations without a failpoint", n)
	}
}
