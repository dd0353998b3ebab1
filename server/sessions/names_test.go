package sessions

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/placement"
)

// second is the node that keeps the names of a session beside its owner; nil: none does.
func (m *machine) second(session string) *machine {
	var id placement.NodeID
	if copy(id[:], m.m.record("t/"+session).GetSecond()) == 0 {
		return nil
	}
	return m.w.Nodes[id[0]-1]
}

// The names of sessions are kept by all nodes alike, however little their own names differ;
// those of a fork too, soon.
func TestSecondNodes(t *testing.T) {
	inWorld(t, 4, nil, func(t *testing.T, w *world) {
		a, kept := w.Nodes[0], map[*machine]int{}
		for i := range 60 {
			name := fmt.Sprint("chat-", i)
			a.mustOpen(name, nil)
			a.grow(name, i, 0, 2)
			kept[a.second(name)]++
		}
		for _, m := range w.Nodes[1:] {
			if kept[m] < 8 {
				t.Errorf("node %d keeps the names of %d of 60 sessions", m.Index, kept[m])
			}
		}
		if _, err := a.m.Share(t.Context(), &kvtierv1.ShareSessionRequest{Tenant: "t", Session: "chat-1", Fork: "fork"}); err != nil {
			t.Fatal(err)
		}
		w.Eventually(3*time.Second, "another node keeps the names of a fork", func() bool { return a.second("fork") != nil })
	})
}

// A range of a long session costs what the range is, not what the session is; another
// node, and one that has to read the names from its disk, name the same.
func TestNamesOfARange(t *testing.T) {
	inWorld(t, 2, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		const blocks = 60_000
		all := chain(1, 0, blocks)
		a.mustOpen("s", nil)
		for first := 0; first < blocks; first += 20_000 {
			if _, err := a.append("s", first, all[first:first+20_000]); err != nil {
				t.Fatal(err)
			}
		}
		w.Eventually(10*time.Second, "both know of all", func() bool {
			return a.m.record("t/s").GetChain().GetBlocks() == blocks && b.m.record("t/s").GetChain().GetBlocks() == blocks
		})
		for _, x := range []struct{ from, to, want uint64 }{{0, 10, 10}, {59_990, 0, 10}, {30_000, 30_001, 1}, {0, 0, blocks}, {blocks, 0, 0}} {
			for _, m := range w.Nodes {
				ns, names, err := m.m.Names(t.Context(), "t", "s", x.from, x.to)
				if err != nil || ns != w.NamespaceID || uint64(len(names)) != x.want {
					t.Fatalf("node %d, blocks %d to %d: %d names, %v", m.Index, x.from, x.to, len(names), err)
				}
				for i := range names {
					if names[i] != all[x.from+uint64(i)] {
						t.Fatalf("node %d, blocks %d to %d: another name at %d", m.Index, x.from, x.to, i)
					}
				}
			}
		}
		for _, m := range []*machine{a, b} {
			for _, x := range [][2]uint64{{0, blocks + 1}, {5, 4}, {blocks + 1, 0}} {
				if _, _, err := m.m.Names(t.Context(), "t", "s", x[0], x[1]); !errors.Is(err, paging.ErrInvalid) {
					t.Errorf("node %d, blocks %d to %d: %v", m.Index, x[0], x[1], err)
				}
			}
		}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		const calls = 50
		for range calls {
			if _, _, err := a.m.Names(t.Context(), "t", "s", 100, 110); err != nil {
				t.Fatal(err)
			}
		}
		runtime.ReadMemStats(&after)
		if each := (after.TotalAlloc - before.TotalAlloc) / calls; each > 32*blocks/10 {
			t.Errorf("ten names of %d take %d bytes", blocks, each)
		}
	})
}

// What a quorum has of a session is named at once, while an append waits for a quorum.
func TestNamesDuringAnAppend(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a := w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 50)
		w.Net.Isolate(1, 3, true)
		appended := make(chan error, 1)
		go func() { // ends within the time of an append
			_, err := a.append("s", 50, chain(1, 50, 2))
			appended <- err
		}()
		time.Sleep(100 * time.Millisecond)
		names := func(from, to uint64) ([]paging.BlockHash, error) {
			ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
			defer cancel()
			_, names, err := a.m.Names(ctx, "t", "s", from, to)
			return names, err
		}
		for _, to := range []uint64{0, 50} {
			if got, err := names(10, to); err != nil || !slices.Equal(got, chain(1, 10, 40)) {
				t.Errorf("blocks 10 to %d: %d names, %v", to, len(got), err)
			}
		}
		if _, err := names(10, 52); !errors.Is(err, paging.ErrExpired) {
			t.Errorf("blocks that are being appended: %v", err)
		}
		if err := <-appended; !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("the append: %v", err)
		}
		w.Net.Heal()
		w.Eventually(30*time.Second, "the append", func() bool { _, err := a.append("s", 50, chain(1, 50, 2)); return err == nil })
		if got, err := names(0, 0); err != nil || !slices.Equal(got, chain(1, 0, 52)) {
			t.Errorf("%d names, %v", len(got), err)
		}
	})
}

// An append that nobody could commit for minutes names a second node which has the names:
// that one, of which no record spoke, had forgotten them.
func TestSecondNodeAfterALongSplit(t *testing.T) {
	inWorld(t, 5, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[3], w.Nodes[4]
		if l := w.Leader(); l == a || l == b {
			t.Fatal("the part that is cut off leads: this test shows nothing")
		}
		a.mustOpen("s", nil)
		w.Eventually(time.Second, "b has applied its log", func() bool { return b.m.record("t/s") != nil && b.Cluster.Directory().Status().Behind == 0 })
		for _, m := range w.Nodes[:3] {
			for _, cut := range []*machine{a, b} {
				w.Net.SetCut(m.Index, cut.Index, true)
				w.Net.SetCut(cut.Index, m.Index, true)
			}
		}
		w.Eventually(30*time.Second, "a sees b alone", func() bool { return a.m.chooseSecond("t/s", placement.NodeID{}) == b.ID })
		kept := func() int {
			names, err := b.store.Names("t/s", 1)
			if err != nil {
				t.Fatal(err)
			}
			return len(names)
		}
		if _, err := a.append("s", 0, chain(1, 0, 10)); !errors.Is(err, paging.ErrUnavailable) || kept() != 10 {
			t.Fatalf("without a quorum: %v, %d names at the second node", err, kept())
		}
		time.Sleep(3 * time.Minute)
		if kept() != 0 {
			t.Fatal("the second node has the names still: this test shows nothing")
		}
		w.Net.Heal()
		w.Eventually(30*time.Second, "an append", func() bool { _, err := a.append("s", 0, chain(1, 0, 10)); return err == nil })
		if second := a.second("s"); second == nil {
			t.Error("no second node")
		} else if names, err := second.store.Names("t/s", 1); err != nil || len(names) != 10 {
			t.Errorf("node %d is named, and has %d names, %v", second.Index, len(names), err)
		}
	})
}
