package plans

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// withDisk starts a node anew with an empty disk of another size.
func (m *machine) withDisk(bytes int64) {
	m.w.T.Helper()
	m.Crash()
	m.Disk = tiertest.NewMap(paging.TierNVMe, bytes)
	m.Start()
	m.w.Eventually(time.Minute, "the node is back", func() bool {
		for _, other := range m.w.Running(m) {
			if other.StateOf(m.ID) != nodeUp || !other.Cluster.Reachable(m.ID) || !m.Cluster.Reachable(other.ID) {
				return false
			}
		}
		return true
	})
}

// has is how many of the first blocks of a chain a node has itself, in whatever tier.
func (m *machine) has(c, n int) (held int) {
	m.w.T.Helper()
	parts, _, err := m.Tiers.Held(m.w.NamespaceID, chain(c, n), 0)
	if err != nil {
		m.w.T.Fatal(err)
	}
	for _, p := range parts {
		if p != 0 {
			held++
		}
	}
	return held
}

// A node that has more than the others can store is not drained: the drain says how much
// has no room, and the node goes on to have all of it.
func TestDrainWithoutRoom(t *testing.T) {
	inWorld(t, 2, func(t *testing.T, w *world) {
		x := w.Follower()
		y := w.Running(x)[0]
		x.withDisk((w.DiskMiB << 20))
		y.withDisk(4 << 20)
		x.put(3, 3000)
		time.Sleep(20 * time.Second) // written down
		p := y.ended(y.drain(x, nil), 10*time.Minute)
		if p.GetState() != failed || !strings.Contains(p.GetWhy(), "room") || p.GetLeftBytes() < 3000*pageBytes-(4<<20)-uint64(w.RAMMiB<<20) {
			t.Errorf("the drain is %v, %d bytes are left: %s", p.GetState(), p.GetLeftBytes(), p.GetWhy())
		}
		t.Logf("%v: %s; the other node has %d", p.GetState(), p.GetWhy(), y.has(3, 3000))
		if s, n := y.StateOf(x.ID), x.has(3, 3000); s != draining || n != 3000 {
			t.Errorf("the node is %v, and has %d blocks", s, n)
		}
	})
}

// What was on the disk of a drained node is on that of another one when the drain is done.
func TestDrainWaitsForDisks(t *testing.T) {
	inWorld(t, 2, func(t *testing.T, w *world) {
		x := w.Follower()
		y := w.Running(x)[0]
		x.session("a", 1, 40)
		x.put(3, 300)
		time.Sleep(20 * time.Second) // written down
		x.put(4, 100)
		y.fetch(4, 100) // has them in memory only, and so has the other
		time.Sleep(9 * time.Second)
		y.mustEnd(y.drain(x, nil), done)
		x.Crash()
		y.Crash()
		y.Start()
		for c, n := range map[int]int{1: 40, 3: 300} {
			if got := y.has(c, n); got != n {
				t.Errorf("%d of %d blocks of chain %d outlived both nodes", got, n, c)
			}
		}
	})
}

// A drain is done when another node keeps the names that the drained one kept for the
// owner of a session, who may be lost next.
func TestDrainOfTheSecondNode(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		a := w.Leader()
		for _, name := range []string{"s0", "s1", "s2", "s3", "s4", "s5"} {
			a.session(name, 10+int(name[1]), 20)
		}
		second := func(name string) (id [16]byte) {
			a.Cluster.Directory().Read(func(s *directory.State) {
				rec, _ := s.Session("t/" + name)
				id = idOf(rec.GetSecond())
			})
			return id
		}
		time.Sleep(40 * time.Second)
		x := w.Nodes[second("s0")[0]-1]
		a.mustEnd(a.drain(x, &kvtierv1.PlanOptions{}), done)
		for _, name := range []string{"s0", "s1", "s2", "s3", "s4", "s5"} {
			if id := second(name); id == x.ID || id == ([16]byte{}) {
				t.Errorf("the names of %s are kept by node %x", name, id[:1])
			}
		}
	})
}

// A node that is full of what only it has, and has not used for long, takes what a drain
// brings: that stays, and the other goes.
func TestDrainToAFullNode(t *testing.T) {
	inWorld(t, 2, func(t *testing.T, w *world) {
		x := w.Follower()
		y := w.Running(x)[0]
		for c := range 10 { // each was hit, as what is moved was not
			y.put(10+c, 400)
			for range 3 {
				time.Sleep(20 * time.Second)
				y.fetch(10+c, 400)
			}
		}
		x.put(3, 2500)
		time.Sleep(5 * time.Minute)
		p := y.ended(y.drain(x, nil), 10*time.Minute)
		t.Logf("%v: %s; y has %d", p.GetState(), p.GetWhy(), y.has(3, 2500))
		if p.GetState() != done || y.has(3, 2500) != 2500 {
			t.Errorf("%v: %s", p.GetState(), p.GetWhy())
		}
	})
}

// What cannot be read from the disk of a node that is drained, and is nowhere else, is told of.
func TestDrainOfABrokenDisk(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		x := w.Follower()
		rest := w.Running(x)
		x.session("a", 1, 40)
		x.put(3, 300)
		time.Sleep(20 * time.Second) // written down
		x.Crash()                    // so that it has them on disk only
		broken := slices.Concat(chain(3, 300)[100:110], chain(1, 40)[20:23])
		x.LoadFault = func(_ context.Context, p tier.Page) error {
			if slices.Contains(broken, p.ID.Hash) {
				return paging.ErrIO
			}
			return nil
		}
		x.Start()
		w.Eventually(time.Minute, "the node is back", func() bool {
			return rest[0].StateOf(x.ID) == nodeUp && rest[0].Cluster.Reachable(x.ID) && x.Cluster.Reachable(rest[0].ID)
		})
		time.Sleep(5 * time.Second)
		p := rest[0].mustEnd(rest[0].drain(x, nil), done)
		for _, want := range []string{"blocks of 1 session could not be read", "10 blocks (40.0 KiB) could not be read"} {
			if !strings.Contains(p.GetWhy(), want) {
				t.Errorf("the drain ended with %q, want %q", p.GetWhy(), want)
			}
		}
		if n := rest[0].fetch(3, 300); n != 100 {
			t.Errorf("the first %d blocks are there", n)
		}
	})
}

// Sessions leave a node whose whole disk answers no reader. What only that has may be read yet: it
// is given up where that is asked for.
func TestDrainOfADiskThatReadsNothing(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		x := w.Follower()
		rest := w.Running(x)
		x.session("a", 1, 40)
		time.Sleep(20 * time.Second) // written down
		x.Crash()                    // so that it has them on disk only
		x.LoadFault = func(context.Context, tier.Page) error { return paging.ErrUnavailable }
		x.Start()
		w.Eventually(time.Minute, "the node is back", func() bool {
			return rest[0].StateOf(x.ID) == nodeUp && rest[0].Cluster.Reachable(x.ID) && x.Cluster.Reachable(rest[0].ID)
		})
		time.Sleep(5 * time.Second)
		p := rest[0].mustEnd(rest[0].drain(x, nil), failed)
		if !strings.Contains(p.GetWhy(), "40 blocks (160 KiB) could not be copied") || rest[0].owner("a") == x {
			t.Errorf("the drain ended with %q, the session is at node %d", p.GetWhy(), rest[0].owner("a").Index)
		}
		time.Sleep(2 * time.Minute) // cold
		rest[0].mustEnd(rest[0].drain(x, &kvtierv1.PlanOptions{DropCold: true}), done)
	})
}

// Blocks that could not be read, and that the node has still, are told as lost once it has them no more.
func TestLostAfterALaterTry(t *testing.T) {
	a, b := paging.BlockID{Hash: paging.BlockHash{1}}, paging.BlockID{Hash: paging.BlockHash{2}}
	e := &evacuation{unread: map[paging.BlockID]int64{a: pageBytes, b: pageBytes}}
	for _, c := range []struct {
		left []soleBlock
		want string
	}{{[]soleBlock{{id: a}, {id: b}}, ""}, {[]soleBlock{{id: b}}, "1 block (4.0 KiB)"}, {nil, "2 blocks (8.0 KiB)"}} {
		if got := e.lost(c.left); !strings.HasPrefix(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%d are left: %q, want %q", len(c.left), got, c.want)
		}
	}
}
