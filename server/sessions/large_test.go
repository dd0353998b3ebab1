package sessions

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/migrate"
)

// A target that takes half of a session, and then has no room for the rest, in RAM or on
// disk: the session stays, and goes on; when there is room only the rest is copied.
func TestTargetBecomesFullHalfWay(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		const n = 400
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, n)
		if err := a.m.BeginMove(t.Context(), "t/s", b.ID, 100*pageBytes, time.Minute); err != nil {
			t.Fatal(err)
		}
		w.Eventually(10*time.Second, "half of it is copied", func() bool {
			p, err := a.m.MoveProgress(t.Context(), a.ID, "t/s")
			return err == nil && !p.GetEnded() && b.Tiers.Metrics().MigratedBlocks >= n/2
		})
		holds := []func(){b.pin(chain(1, 0, n/2))}
		for c, size := 2, 256; size > 0; c++ { // its engines use all that is left
			before := b.Tiers.Metrics().LeasedBytes
			b.put(chain(c, 0, size), 0)
			holds = append(holds, b.pin(chain(c, 0, size)))
			if b.Tiers.Metrics().LeasedBytes < before+int64(size)*pageBytes {
				size /= 4
			}
		}
		if p := a.endOfMove("s"); p.GetState() != migrate.Aborted.String() || p.GetWhy() != "the target has no room" {
			t.Errorf("%v", p)
		}
		w.owner("s", a)
		a.grow("s", 1, n, 1)
		for _, release := range holds {
			release()
		}
		if p := a.mustMove("s", b); p.GetSentBytes() > (n/2+1)*pageBytes {
			t.Errorf("what arrived before is copied again: %v", p)
		}
		w.ended("s", b, chain(1, 0, n+1))
	})
}

// Two operators move a session at the same moment, asked at two nodes, to two others: one
// move is made, and the other one is told of it.
func TestTwoMovesOfOneSession(t *testing.T) {
	inWorld(t, 4, nil, func(t *testing.T, w *world) {
		a := w.Nodes[0]
		for i, rate := range []uint64{0, 200 * pageBytes} {
			session := string(rune('p' + i))
			a.mustOpen(session, nil)
			a.grow(session, 1+i, 0, 100)
			w.Eventually(time.Second, "all know it", func() bool {
				return w.Nodes[2].m.record("t/"+session) != nil && w.Nodes[3].m.record("t/"+session) != nil
			})
			var calls sync.WaitGroup
			ends := make([]*kvtierv1.MoveProgress, 2)
			errs := make([]error, 2)
			for k := range ends {
				calls.Go(func() {
					ends[k], _, errs[k] = w.Nodes[2+k].move(session, w.Nodes[1+k], func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = rate })
				})
			}
			calls.Wait()
			moved := 0
			for k, err := range errs {
				switch {
				case err == nil && ends[k].GetState() == migrate.Done.String():
					moved++
				case !errors.Is(err, paging.ErrInvalid) && !errors.Is(err, paging.ErrMoved):
					t.Errorf("%s to node %d: %v, %v", session, 1+k, ends[k], err)
				}
			}
			w.ended(session, w.Nodes[3], chain(1+i, 0, 100))
			if epoch := w.Nodes[3].m.record("t/" + session).GetEpoch(); moved == 0 || epoch != uint64(1+moved) {
				t.Errorf("%d moves of %s ended well, and its epoch is %d", moved, session, epoch)
			}
		}
	})
}

// A session of a million tokens in blocks of 16 moves, and is taken over from a node that
// is down: no name is lost, and nothing that the target has is copied.
func TestMillionTokensMove(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b, c := w.Nodes[0], w.Nodes[1], w.Nodes[2]
		const blocks, stored = 62_500, 700
		names := chain(1, 0, blocks)
		a.mustOpen("s", nil)
		a.put(names[:stored], 0)
		if got, err := a.append("s", 0, names); err != nil || got.GetTokens() != uint64(blocks*w.Namespace.Layout.BlockTokens) {
			t.Fatalf("%v, %v", got, err)
		}
		b.put(names[:100], 0)
		if p := a.mustMove("s", b); p.GetSentBytes() != (stored-100)*pageBytes || p.GetNowhereBlocks() != blocks-stored || p.GetPause().AsDuration() > 50*time.Millisecond {
			t.Errorf("%v", p)
		}
		w.owner("s", b)
		if n := b.ReadLocal(names[:stored]); n != stored {
			t.Errorf("%d of %d blocks are at the target", n, stored)
		}
		b.grow("s", 1, blocks, 1)
		b.Crash()
		w.Eventually(30*time.Second, "the owner is down", func() bool { return !c.m.serves(b.ID) })
		got := c.mustOpen("s", nil)
		if got.GetLostBlocks() != 0 || got.GetSession().GetBlocks() != blocks+1 {
			t.Errorf("%v", got)
		}
		c.grow("s", 1, blocks+1, 1)
		w.idle()
	})
}
