package sessions

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/cluster/clustertest"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/migrate"
	"github.com/kvtier/kvtier/tier"
)

// A session does not end by its time while it moves; it does after that.
func TestTimeEndsDuringMove(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		a.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Retention = &kvtierv1.Retention{Ttl: durationpb.New(10 * time.Second)}
		})
		a.grow("s", 1, 0, 200)
		if err := a.m.BeginMove(t.Context(), "t/s", b.ID, 4*pageBytes, 2*time.Minute); err != nil {
			t.Fatal(err)
		}
		time.Sleep(30 * time.Second)
		if x := b.m.record("t/s"); x.GetState() != kvtierv1.SessionState_SESSION_STATE_MIGRATING {
			t.Fatalf("after thrice its time: %v", x)
		}
		if p := a.endOfMove("s"); p.GetState() != migrate.Done.String() {
			t.Errorf("%v", p)
		}
		w.Eventually(30*time.Second, "its time ends", func() bool {
			return !slices.ContainsFunc(w.Nodes, func(m *machine) bool { return m.m.record("t/s") != nil })
		})
		if _, err := b.append("s", 200, chain(1, 200, 1)); !errors.Is(err, paging.ErrNotFound) {
			t.Errorf("an append after it: %v", err)
		}
		w.idle()
	})
}

// The source of a move and its target both die, and neither comes back: the session ends when
// its time is over, as any other does.
func TestTimeEndsWithBothEndsOfAMove(t *testing.T) {
	inWorld(t, 4, nil, func(t *testing.T, w *world) {
		var voters, others []*machine
		for _, m := range w.Nodes {
			if s := m.Cluster.Directory().Status(); s.Voter && s.Role != "leader" {
				voters = append(voters, m)
			} else if !s.Voter {
				others = append(others, m)
			}
		}
		a, b := voters[0], others[0] // without them there is a quorum
		a.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Retention = &kvtierv1.Retention{Ttl: durationpb.New(30 * time.Second)}
		})
		a.grow("s", 1, 0, 200)
		a.begin("s", b, &kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: pageBytes})
		c := voters[1]
		w.Eventually(10*time.Second, "it moves", func() bool { return targetOf(c.m.record("t/s")) == b.ID })
		a.Crash()
		b.Crash()
		time.Sleep(20 * time.Second)
		if c.m.record("t/s") == nil {
			t.Error("it ended before its time")
		}
		w.Eventually(30*time.Second, "its time ends", func() bool { return c.m.record("t/s") == nil })
	})
}

// Sessions whose time ends together are forgotten together, however many they are.
func TestManyTimesEnd(t *testing.T) {
	inWorld(t, 1, nil, func(t *testing.T, w *world) {
		a := w.Nodes[0]
		const n = 3*maxExpire + 1
		a.mustOpen("stays", nil) // the directory knows the namespace then
		for i := range n {
			if _, err := a.m.propose(t.Context(), fmt.Sprint("t/s", i), a.ID, 0, &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Open{Open: &kvtierv1.OpenSession{
				NamespaceId: w.NamespaceID[:], Retention: &kvtierv1.RetainSession{TtlMs: 5000}}}}); err != nil {
				t.Fatal(err)
			}
		}
		left := func() (n int) {
			a.Cluster.Directory().Read(func(s *directory.State) { n = s.Sessions() })
			return n
		}
		w.Eventually(20*time.Second, "the first ends", func() bool { return left() < 1+n })
		w.Eventually(time.Second, "all end", func() bool { return left() == 1 })
	})
}

// otherBytes are right bytes of a block too, as another machine computes them.
func otherBytes(ns paging.NamespaceID, name paging.BlockHash) []byte {
	b := clustertest.Page(ns, name)
	for i := range b {
		b[i] ^= 0x40
	}
	return b
}

// Where source and target have computed a block both, each with bytes of its own, the
// target keeps its own, and no page is of both.
func TestBothHaveRightBytes(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b, c := w.Nodes[0], w.Nodes[1], w.Nodes[2]
		names := chain(1, 0, 100)
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 100)
		b.Write(names[:60], 0, otherBytes)
		if p := a.mustMove("s", b); p.GetSentBytes() != 40*pageBytes {
			t.Errorf("%v", p)
		}
		for _, m := range []*machine{b, c, a} { // c has it all from the others
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			hold, err := m.Tiers.Fetch(ctx, tier.FetchRequest{Namespace: w.NamespaceID, Hashes: names})
			cancel()
			if err != nil || hold.Usable != 100 {
				t.Fatalf("node %d: %v", m.Index, err)
			}
			for row := range names {
				page, want, other := hold.Page(row, 0), clustertest.Page(w.NamespaceID, names[row]), otherBytes(w.NamespaceID, names[row])
				switch {
				case m == b && row < 60 && !bytes.Equal(page, other), (m == a || row >= 60) && !bytes.Equal(page, want),
					!bytes.Equal(page, want) && !bytes.Equal(page, other):
					t.Errorf("node %d: wrong bytes of block %d", m.Index, row)
				}
			}
			hold.Release()
		}
	})
}

// has is how many blocks a node has itself, whatever is missing between them.
func (m *machine) has(names []paging.BlockHash) (n int) {
	m.w.T.Helper()
	parts, _, err := m.Tiers.Held(m.w.NamespaceID, names, 0)
	if err != nil {
		m.w.T.Fatal(err)
	}
	for _, x := range parts {
		if x != 0 {
			n++
		}
	}
	return n
}

// A disk that fails at the source while a session leaves it, in places or as a whole: what
// cannot be read is not waited for, the rest is at the target, and nothing wrong is.
func TestDiskFailsAtTheSource(t *testing.T) {
	for what, load := range map[string]func(context.Context, tier.Page) error{
		"places": func(_ context.Context, p tier.Page) error {
			if p.ID.Hash[0]%10 == 3 {
				return paging.ErrIO
			}
			return nil
		},
		"all": func(context.Context, tier.Page) error { return paging.ErrUnavailable },
	} {
		t.Run(what, func(t *testing.T) {
			inWorld(t, 3, func(w *world) { w.RAMMiB = 1 }, func(t *testing.T, w *world) {
				a, b := w.Nodes[0], w.Nodes[1]
				b.Crash()
				w.RAMMiB = 8
				b.Start()
				b.back("s")
				names := chain(1, 0, 600)
				a.mustOpen("s", nil)
				a.grow("s", 1, 0, 600)
				a.FaultyDisk.SetLoad(load)
				p := a.mustMove("s", b)
				have := b.has(names)
				if have == 0 || p.GetNowhereBlocks() == 0 || have+int(p.GetNowhereBlocks()) != len(names) || p.GetSentBytes() != uint64(have)*pageBytes {
					t.Errorf("%d of %d blocks are at the target, %v", have, len(names), p)
				}
				a.FaultyDisk.SetLoad(nil)
				w.ended("s", b, names)
			})
		})
	}
}

// A node that stops in the middle of a move goes on with it when it is back.
func TestMoveGoesOnAfterRestart(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		for i, a := range w.Nodes { // the leader too
			b := w.Nodes[(i+1)%3]
			session := string(rune('p' + i))
			a.mustOpen(session, nil)
			a.grow(session, 1+i, 0, 300)
			if err := a.m.BeginMove(t.Context(), "t/"+session, b.ID, 100*pageBytes, time.Minute); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
			a.Crash()
			a.Start()
			w.owner(session, b)
			if b.m.record("t/"+session).GetEpoch() != 2 {
				t.Errorf("node %d: %v", i, b.m.record("t/"+session))
			}
			w.ended(session, b, chain(1+i, 0, 300))
		}
	})
}

// A node that stops after it has written names, and before it has proposed them, goes on
// with them: they may have been proposed.
func TestStopBeforeProposal(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		for i, same := range []bool{true, false} {
			a := w.Nodes[0]
			session := string(rune('p' + i))
			a.mustOpen(session, nil)
			a.grow(session, 1+i, 0, 50)
			_, l, release, err := a.m.own(t.Context(), "t/"+session)
			if err != nil {
				t.Fatal(err)
			}
			l.chain.Append(chain(1+i, 50, 5), 80)
			if err := a.m.keep(t.Context(), l, "t/"+session, 50); err != nil {
				t.Fatal(err)
			}
			release()
			a.Crash()
			a.Start()
			a.back(session)
			if same {
				a.grow(session, 1+i, 50, 7)
			} else if _, err := a.append(session, 50, chain(9, 50, 2)); !errors.Is(err, paging.ErrInvalid) {
				t.Errorf("others in their place: %v", err)
			}
			want := chain(1+i, 0, 55)
			if same {
				want = chain(1+i, 0, 57)
			}
			w.ended(session, w.Nodes[1], want)
		}
	})
}

// A source that dies while it copies: whoever asked for the move hears that the new owner
// lacks blocks.
func TestSourceDiesWhileAnotherNodeWaits(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		source, target, asking := w.Nodes[0], w.Nodes[1], w.Nodes[2]
		if w.Leader() == source {
			source, target = target, source
		}
		source.mustOpen("s", nil)
		source.grow("s", 1, 0, 200)
		go func() { // owner: this test; ends with the crash
			for {
				if p, err := source.m.MoveProgress(context.Background(), source.ID, "t/s"); err == nil && p.GetSentBytes() > 10*pageBytes {
					source.Crash()
					return
				}
				time.Sleep(10 * time.Millisecond)
			}
		}()
		p, _, err := asking.move("s", target, func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = 20 * pageBytes })
		if have := target.ReadLocal(chain(1, 0, 200)); err != nil || p.GetState() != migrate.Done.String() || have == 200 || int(p.GetNowhereBlocks()) != 200-have {
			t.Errorf("the new owner has %d of 200 blocks; told: %v, %v", have, p, err)
		}
	})
}
