//go:build failpoint

package transport

import (
	"testing"

	"github.com/kvtier/kvtier/internal/check/failpoint"
)

// Negative control: without checksum verification, a bit flipped in flight produces a wrong page.
func TestFailpointSkipPeerChecksum(t *testing.T) {
	network, sender, _, local := startThreeNodes(t, nil)
	sender.src.put(hashOf(block0), part0, 300000, inRAM)

	// countWrongPages fetches the page with one bit flipped, and returns 1 if it was accepted.
	countWrongPages := func() int {
		flipBitInNextPage(network, sender, 200000)
		sink := newSink(t, wantedPage(block0, part0, 300000, sender))
		mustFetch(t, local, sink)
		if sink.result(0).Err == nil && sink.hasWrongBytes(0) {
			return 1
		}
		return 0
	}

	if n := countWrongPages(); n != 0 {
		t.Errorf("%d wrong pages without the failpoint, want 0", n)
	}

	failpoint.Set("skip-peer-checksum")
	t.Cleanup(func() { failpoint.Set() })
	if n := countWrongPages(); n != 1 {
		t.Errorf("%d wrong pages with the failpoint, want 1", n)
	}
}
