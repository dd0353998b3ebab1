//go:build failpoint

package transport

import (
	"testing"

	"github.com/kvtier/kvtier/paging/check/failpoint"
)

// Negative control: without checksum verification, a bit flipped in flight produces a wrong page.
func TestFailpointSkipReceiveVerify(t *testing.T) {
	m, a, _, local := inMemory(t, nil)
	a.src.put(hashOf(0), 0, 300000, false)
	wrong := func() int {
		flip(m, a, 200000)
		sink := newSink(t, want(0, 0, 300000, a))
		fetch(t, local, sink)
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
