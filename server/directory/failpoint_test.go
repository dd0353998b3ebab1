//go:build failpoint

package directory

import (
	"testing"

	"github.com/kvtier/kvtier/paging/check/failpoint"
)

// TestFailpointIsFound: what is switched off shows as blocks whose history is not
// linearizable.
func TestFailpointIsFound(t *testing.T) {
	for _, name := range []string{"drop-claim-releases", "apply-older-sequences", "read-cut-off"} {
		t.Run(name, func(t *testing.T) {
			failpoint.Set(name)
			t.Cleanup(func() { failpoint.Set() })
			n := 0
			for range 10 { // one history in 60 shows nothing of a read that is cut off
				if n = violations(linearHistory(t, linearOps)); n > 0 {
					break
				}
			}
			t.Logf("%d of %d blocks are not linearizable", n, linearKeys)
			if n == 0 {
				t.Error("0 violations: the switch does nothing, or nothing looks")
			}
		})
	}
	failpoint.Set()
	if n := violations(linearHistory(t, linearOps/4)); n != 0 {
		t.Errorf("%d violations with nothing switched off", n)
	}
}
