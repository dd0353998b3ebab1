package sessions

import (
	"context"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// What sessions hold is asked of all owners at once. One that does not answer takes no time
// from the others, and its sessions count with their length.
func TestUsageOfASilentOwner(t *testing.T) {
	inWorld(t, 4, nil, func(t *testing.T, w *world) {
		asked := w.Nodes[0]
		for i, m := range w.Nodes {
			session := string(rune('a' + i))
			m.mustOpen(session, nil)
			m.grow(session, 1+i, 0, 100)
		}
		all := []string{"t/a", "t/b", "t/c", "t/d", "t/nobody"}
		w.Eventually(10*time.Second, "all sessions are known", func() bool {
			for _, full := range all[:4] {
				if asked.m.record(full).GetChain().GetBlocks() != 100 {
					return false
				}
			}
			return true
		})
		silent := w.Nodes[1]
		w.Net.SetCut(asked.Index, silent.Index, true)
		w.Net.SetCut(silent.Index, asked.Index, true)
		ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
		defer cancel()
		got, err := asked.m.SessionUsage(ctx, all)
		if err != nil || len(got) != 4 {
			t.Fatalf("%d sessions, %v", len(got), err)
		}
		for full, u := range got {
			if u.GetKnown() == (full == "t/b") || len(u.GetTiers()) != 1 || u.GetTiers()[0].GetBytes() != 100*pageBytes {
				t.Errorf("%s: %v", full, u)
			}
		}
		w.Net.Heal()
	})
}

// What sessions have in common counts once, and for each where there is no time to look.
func TestChainsOfForks(t *testing.T) {
	inWorld(t, 1, nil, func(t *testing.T, w *world) {
		m := w.Nodes[0]
		m.mustOpen("a", nil)
		m.grow("a", 1, 0, 100)
		w.Eventually(10*time.Second, "the session is known", func() bool { return m.m.record("t/a").GetChain().GetBlocks() == 100 })
		if _, err := m.m.Share(t.Context(), &kvtierv1.ShareSessionRequest{Session: "a", Tenant: "t", Fork: "b", Blocks: 60}); err != nil {
			t.Fatal(err)
		}
		m.grow("b", 2, 60, 10)
		w.Eventually(10*time.Second, "the fork is known", func() bool { return m.m.record("t/b").GetChain().GetBlocks() == 70 })
		late, cancel := context.WithCancel(t.Context())
		cancel()
		check := func(ctx context.Context, want int64) {
			got, err := m.m.Chains(ctx, []string{"t/a", "t/b", "t/nobody"})
			if err != nil || got.Bytes().Sum() != want*pageBytes {
				t.Errorf("%v, %v, want %d blocks", got.Bytes(), err, want)
			}
		}
		check(t.Context(), 110)
		check(late, 170)
	})
}

// That a session moves, that the target takes it over from a source that died meanwhile, and
// that another node keeps its names then, is no use of it: only its engine's.
func TestMovesAreNoUse(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b, c := w.Nodes[1], w.Nodes[2], w.Nodes[0]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 40)
		used := time.Now()
		idle := func(at *machine) {
			t.Helper()
			w.owner("s", at)
			w.Eventually(time.Minute, "a second node keeps its names", func() bool { return len(at.m.record("t/s").GetSecond()) > 0 })
			if i, since := at.get("s").GetIdle().AsDuration(), time.Since(used); i > since || i < since-time.Second {
				t.Errorf("it counts as used %v ago, not %v", i, since)
			}
		}
		time.Sleep(time.Minute)
		a.mustMove("s", b)
		idle(b)
		b.begin("s", c, &kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: pageBytes})
		time.Sleep(2 * time.Second)
		b.Crash()
		idle(c)
		c.grow("s", 1, 40, 1)
		w.Eventually(time.Second, "an append is a use", func() bool { return c.get("s").GetIdle().AsDuration() < 2*time.Second })
	})
}
