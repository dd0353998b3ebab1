package sessions

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/migrate"
)

// Names of blocks cost memory and disk whether there are such blocks or not: a session has
// so many at most, and so have all of a tenant together, forks included. What a session has
// it keeps, and goes on with once there is room.
func TestNamesAreBounded(t *testing.T) {
	inWorld(t, 1, func(w *world) { w.change = func(c *Config) { c.MaxPerTenant = 3 } }, func(t *testing.T, w *world) {
		a := w.Nodes[0]
		a.mustOpen("long", nil)
		a.mustOpen("short", nil)
		names := chain(1, 0, maxBlocks)
		for first := 0; first < maxBlocks; first += maxCallNames {
			if _, err := a.append("long", first, names[first:first+maxCallNames]); err != nil {
				t.Fatal(err)
			}
		}
		refused := func(session string, first int, why string) {
			t.Helper()
			if _, err := a.append(session, first, chain(1, first, 1)); !errors.Is(err, paging.ErrOverQuota) || !strings.Contains(err.Error(), why) {
				t.Errorf("one more block of %s: %v", session, err)
			}
		}
		refused("long", maxBlocks, `session "long" has 1048576 blocks, and may have 1048576`)
		refused("short", 0, "the sessions of its tenant have 1048576 blocks, and may have 1048576")
		if _, err := a.m.Share(t.Context(), &kvtierv1.ShareSessionRequest{Tenant: "t", Session: "long", Fork: "fork", Blocks: 1}); !errors.Is(err, paging.ErrOverQuota) {
			t.Errorf("a fork: %v", err)
		}
		if got, err := a.append("long", maxBlocks-1, names[maxBlocks-1:]); err != nil || got.GetBlocks() != maxBlocks {
			t.Errorf("what it has, again: %v, %v", got, err)
		}
		if _, err := a.m.CloseSession(t.Context(), &kvtierv1.CloseSessionRequest{Tenant: "t", Session: "long"}); err != nil {
			t.Fatal(err)
		}
		a.grow("short", 1, 0, 1)
	})
}

// A copy may take many times as long as nothing of it may arrive: a session that is large
// beside its limit of bandwidth moves, and its engine is not held up before the end.
func TestLongCopy(t *testing.T) {
	inWorld(t, 2, func(w *world) {
		w.change = func(c *Config) { c.Limits.CopyWithin = time.Second }
	}, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 900)
		begun := time.Now()
		p, _, err := a.move("s", b, func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = 45 * pageBytes })
		if err != nil || p.GetState() != migrate.Done.String() || p.GetRound() != 1 || p.GetSentBytes() != 900*pageBytes || p.GetPause().AsDuration() > 100*time.Millisecond {
			t.Errorf("%v, %v", p, err)
		}
		if took := time.Since(begun); took < 15*time.Second {
			t.Errorf("it took %v: this tests nothing", took)
		}
		w.owner("s", b)
	})
}

// begin starts a move at the owner.
func (m *machine) begin(session string, to *machine, q *kvtierv1.MigrateSessionRequest) {
	m.w.T.Helper()
	q.To = to.ID.String()
	if _, err := m.m.migrateHere(m.w.T.Context(), "t/"+session, q); err != nil {
		m.w.T.Fatal(err)
	}
}

// A move whose source starts again keeps its bandwidth, tier, deadline and who asked for it.
func TestMoveKeepsItsLimits(t *testing.T) {
	inWorld(t, 3, func(w *world) { w.RAMMiB = 1 }, func(t *testing.T, w *world) {
		a, b := w.Nodes[1], w.Nodes[2]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 600) // most of it is on disk
		begun := time.Now()
		// So slow that no page gets there, which has no HBM.
		a.begin("s", b, &kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: 1, Tier: kvtierv1.Tier_TIER_HBM, Deadline: durationpb.New(40 * time.Second), Asker: "maria"})
		time.Sleep(2 * time.Second)
		a.Crash()
		a.Start()
		var o moveOptions
		w.Eventually(10*time.Second, "it goes on", func() bool {
			a.m.moves.mu.Lock()
			defer a.m.moves.mu.Unlock()
			v := a.m.moves.running["t/s"]
			if v != nil {
				o = v.opts
			}
			return v != nil
		})
		if off := o.until.Sub(begun.Add(40 * time.Second)).Abs(); o.rate != 1 || o.wanted != paging.TierHBM || o.who != "maria" || off > 2*time.Second {
			t.Errorf("%+v, %v off its deadline", o, off)
		}
		w.Eventually(time.Minute, "it ends", func() bool { return !a.m.moves.drives("t/s") })
		if took := time.Since(begun); took < 38*time.Second || took > 43*time.Second {
			t.Errorf("it was given up after %v, not 40 s", took)
		}
		w.owner("s", a)
	})
}

// A move to the HBM of a node that has none says so.
func TestMoveToATierThatIsNotThere(t *testing.T) {
	inWorld(t, 2, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 10)
		p, _, err := a.move("s", b, func(r *kvtierv1.MigrateSessionRequest) { r.Tier = kvtierv1.Tier_TIER_HBM })
		if err != nil || p.GetState() != migrate.Aborted.String() || p.GetWhy() != "the target has not the tier that was asked for" {
			t.Errorf("%v, %v", p, err)
		}
		w.owner("s", a)
	})
}

// What a move waits for its turn is a part of its time.
func TestDeadlineCountsTheWait(t *testing.T) {
	inWorld(t, 2, func(w *world) {
		w.change = func(c *Config) { c.MaxMoves = 1 }
	}, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		for i, s := range []string{"first", "second"} {
			a.mustOpen(s, nil)
			a.grow(s, 1+i, 0, 300)
		}
		begun := time.Now()
		a.begin("first", b, &kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: 15 * pageBytes})
		a.begin("second", b, &kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: pageBytes, Deadline: durationpb.New(30 * time.Second)})
		w.Eventually(2*time.Minute, "both end", func() bool { return !a.m.moves.drives("t/first") && !a.m.moves.drives("t/second") })
		if took := time.Since(begun); took < 29*time.Second || took > 32*time.Second {
			t.Errorf("the second was given up after %v, not 30 s", took)
		}
		w.owner("first", b)
		w.owner("second", a)
	})
}

// Who asked for a move that came to nothing is remembered, with the reason, and so many
// of one asker at most; a dry run is nothing that anybody did.
func TestFailedMovesAreRemembered(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b, c := w.Nodes[0], w.Nodes[1], w.Nodes[2]
		trail := func() (lines []string) {
			a.Cluster.Directory().Read(func(s *directory.State) {
				s.Audit(func(r *directory.AuditRecord) {
					if strings.HasPrefix(r.GetWhat(), "session") {
						lines = append(lines, fmt.Sprintf("%s: %s %s %s", r.GetWho(), r.GetWhat(), r.GetSubject(), r.GetOutcome()))
					}
				})
			})
			return lines
		}
		want := func(n int, line string) {
			t.Helper()
			w.Eventually(time.Second, line, func() bool { return len(trail()) >= n })
			if got := trail(); len(got) != n || !strings.HasPrefix(got[n-1], line) {
				t.Errorf("%q, want %d, the last %q", got, n, line)
			}
		}
		try := func(session string, to *machine, change func(*kvtierv1.MigrateSessionRequest)) {
			t.Helper()
			p, _, err := c.move(session, to, func(r *kvtierv1.MigrateSessionRequest) {
				r.Asker = "maria"
				change(r)
			})
			if err == nil && p.GetState() == migrate.Done.String() {
				t.Fatal("it moved")
			}
		}
		none := func(*kvtierv1.MigrateSessionRequest) {}
		b.mustOpen("s", nil)
		b.grow("s", 1, 0, 300)
		try("s", b, func(r *kvtierv1.MigrateSessionRequest) { r.DryRun = true })
		try("s", b, none)
		want(1, `maria: session move refused t/s to node1: session "s" is at node node1 already`)
		try("s", a, func(r *kvtierv1.MigrateSessionRequest) { r.To = "node9" })
		want(2, "maria: session move refused t/s to node9: ")
		try("nobody", a, none)
		want(3, "maria: session move refused t/nobody to node0: ")
		try("s", a, func(r *kvtierv1.MigrateSessionRequest) {
			r.MaxBytesPerSecond, r.Deadline = pageBytes, durationpb.New(3*time.Second)
		})
		want(4, "maria: session move aborted t/s to node0: it took longer than it may")
		for range maxFailedMoves {
			try("s", b, none)
		}
		want(maxFailedMoves+1, "maria: ") // of this node, and that of the owner
	})
}

// The bound is that of an hour and of one asker.
func TestFailedMovesOfAnHour(t *testing.T) {
	var f failedMoves
	start := time.Now()
	for i := 1; i <= maxFailedMoves+2; i++ {
		ok, last := f.another("maria", start.Add(time.Duration(i)*time.Second))
		if ok != (i <= maxFailedMoves) || last != (i == maxFailedMoves) {
			t.Errorf("move %d: told %v, last %v", i, ok, last)
		}
	}
	if ok, _ := f.another("joe", start.Add(time.Minute)); !ok {
		t.Error("what one asker did counts against another")
	}
	for after, want := range map[time.Duration]bool{time.Hour: false, time.Hour + time.Second: true} {
		g := failedMoves{since: f.since, told: map[string]int{"maria": maxFailedMoves}}
		if ok, _ := g.another("maria", start.Add(after)); ok != want {
			t.Errorf("after %v: told %v, want %v", after, ok, want)
		}
	}
}
