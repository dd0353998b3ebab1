//go:build failpoint

package transport

import (
	"testing"

	"github.com/kvtier/kvtier/paging/check/failpoint"
)

// Negative control: without checksum verification, a bit flipped in flight produces a wrong page.
func TestFailpointSkipReceiveVerify(t *testing.T) {
	m, a, _, local := startThreeNodes(t, nil)
	a.src.put(hashOf(block0), part0, 300000, inRAM)
	wrong := func() int {
		flipBitInNextPage(m, a, 200000)
		sink := newSink(t, wantedPage(block0, part0, 300000, a))
		mustFetch(t, local, sink)
		if sink.result(0).Err == nil && sink.hasWrongBytes(0) {
			return 1
		}
		return 0
	}

	if n := wrong(); n != 0 {
		t.Errorf("%d wrong pages without the failpoint", n)
	}

	failpoint.Set("skip-receive-verify")
	t.Cleanup(func() { failpoint.Set() })
	if n := wrong(); n != 1 {
		t.Errorf("%d wrong pages with the failpoint, want 1", n)
	}
}
