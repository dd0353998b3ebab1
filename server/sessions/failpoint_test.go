//go:build failpoint

package sessions

import (
	"bytes"
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/cluster/clustertest"

	"github.com/kvtier/kvtier/paging/check/failpoint"
	"github.com/kvtier/kvtier/tier"
)

// TestFailpointIsFound: what is switched off shows as blocks that a session lost, as wrong
// bytes at its new node, or as appends of somebody who does not own it.
func TestFailpointIsFound(t *testing.T) {
	t.Cleanup(func() { failpoint.Set() })
	for name, measure := range map[string]func(*testing.T) int{
		"skip-target-check":   blocksAbsentAfterMove,
		"skip-receive-verify": wrongPagesAfterMove,
		"drop-freeze":         absentAfterLateAppend,
		"drop-epoch-check":    staleAppends,
		"lose-segment":        namesLostByTakeOver,
	} {
		failpoint.Set()
		if n := measure(t); n != 0 {
			t.Errorf("%d with nothing switched off", n)
		}
		failpoint.Set(name)
		n := measure(t)
		t.Logf("%s: %d", name, n)
		if n == 0 {
			t.Errorf("%s: 0: the switch does nothing, or nothing looks", name)
		}
	}
}

// blocksAbsentAfterMove counts blocks that a target lacks of a session that it owns.
func blocksAbsentAfterMove(t *testing.T) (n int) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 100)
		a.mustMove("s", b)
		n = 100 - b.ReadLocal(chain(1, 0, 100))
	})
	return n
}

// wrongPagesAfterMove counts the pages that are wrong at a target, of a session of which
// some pages were damaged in the memory of its source.
func wrongPagesAfterMove(t *testing.T) (wrong int) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		names := chain(1, 0, 100)
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 100)
		fetch := func(m *machine) *tier.PinnedPages {
			hold, err := m.Tiers.Fetch(t.Context(), tier.FetchRequest{Namespace: w.NamespaceID, Hashes: names, Local: true, Mode: tier.ModeSet})
			if err != nil {
				t.Fatal(err)
			}
			return hold
		}
		hold := fetch(a)
		for row := 10; row < 100; row += 10 {
			hold.Page(row, 0)[row] ^= 1
		}
		hold.Release()
		a.mustMove("s", b)
		hold = fetch(b)
		defer hold.Release()
		for row := range names {
			if p := hold.Page(row, 0); p != nil && !bytes.Equal(p, clustertest.Page(w.NamespaceID, names[row])) {
				wrong++
			}
		}
	})
	return wrong
}

// namesLostByTakeOver counts the blocks that are lost with an owner.
func namesLostByTakeOver(t *testing.T) (lost int) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[2], w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 600)
		a.grow("s", 1, 600, 600) // a segment becomes full
		a.Crash()
		w.Eventually(30*time.Second, "the owner is down", func() bool { return !b.m.serves(a.ID) })
		lost = int(b.mustOpen("s", nil).GetLostBlocks())
	})
	return lost
}
