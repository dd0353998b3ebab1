package plans

import (
	"context"
	"strings"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// commits reports whether the directory takes a command within so long.
func (m *machine) commits(within time.Duration) bool {
	ctx, cancel := context.WithTimeout(context.Background(), within)
	defer cancel()
	return m.Cluster.Directory().Audit(ctx, "test", "looked", "", "") == nil
}

// stopped stops nodes at the same moment, which is that of the end of their drain, and has the others decide on: who leads before that
// leads after it, so nobody waits for an election.
func (w *world) stopped(nodes ...*machine) {
	w.T.Helper()
	rest := w.Running(nodes...)
	leader, _ := rest[0].Cluster.Directory().Leader()
	for _, x := range nodes {
		x.Crash()
	}
	for _, m := range rest {
		if !m.commits(time.Second) {
			w.T.Errorf("node %d: the directory takes nothing after drained nodes were stopped", m.Index)
		}
		if now, ok := m.Cluster.Directory().Leader(); !ok || now != leader {
			w.T.Errorf("node %d: another node leads after drained nodes were stopped", m.Index)
		}
	}
}

// A drained node gives its vote to another and hands over if it leads: stopping it costs
// no quorum and no election.
func TestDrainedLeaderGivesItsVote(t *testing.T) {
	inWorld(t, 4, func(t *testing.T, w *world) {
		x := w.Leader()
		if !x.Cluster.Directory().Status().Voter {
			t.Fatal("the leader has no vote")
		}
		rest := w.Running(x)
		rest[0].mustEnd(rest[0].drain(x, nil), done)
		w.Eventually(10*time.Second, "another node has its vote", func() bool {
			s := rest[0].Cluster.Directory().Status()
			return s.Voters == 3 && !x.Cluster.Directory().Status().Voter
		})
		w.stopped(x)
		x.Start()
		w.Eventually(20*time.Second, "the node is seen again", func() bool { return rest[0].Cluster.Reachable(x.ID) })
		time.Sleep(15 * time.Second)
		if s := x.Cluster.Directory().Status(); s.Voter {
			t.Error("a drained node that is back has a vote again")
		}
	})
}

// Of two nodes the one that decides alone is drained: the other decides alone.
func TestDrainOfTheOnlyVoter(t *testing.T) {
	inWorld(t, 2, func(t *testing.T, w *world) {
		x := w.Leader()
		rest := w.Running(x)
		x.session("a", 1, 40)
		x.put(3, 100)
		rest[0].mustEnd(rest[0].drain(x, nil), done)
		w.stopped(x)
		for c, n := range map[int]int{1: 40, 3: 100} {
			if got := rest[0].fetch(c, n); got != n {
				t.Errorf("%d of %d blocks of chain %d", got, n, c)
			}
		}
	})
}

// Two of three nodes are drained, the leader among them, and stopped at the same moment:
// the last one decides alone. Undrained, they vote again.
func TestDrainOfTwoVotersAtOnce(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		x := w.Leader()
		y := w.Running(x)[0]
		last := w.Running(x, y)[0]
		one, two := last.drain(x, nil), last.drain(y, nil)
		last.mustEnd(one, done)
		last.mustEnd(two, done)
		w.stopped(x, y)
		for _, m := range []*machine{x, y} {
			m.Start()
			if err := last.r.Undrain(t.Context(), m.ID, "operator"); err != nil {
				t.Fatal(err)
			}
		}
		w.Eventually(30*time.Second, "all three vote", func() bool { return last.Cluster.Directory().Status().Voters == 3 })
	})
}

// One of three is drained: nobody can take its vote, and two of three are a quorum, so it
// keeps it until it is stopped; then nobody waits for it.
func TestDrainedVoterThatNobodyReplaces(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		x := w.Leader()
		rest := w.Running(x)
		rest[0].mustEnd(rest[0].drain(x, nil), done)
		if s := rest[0].Cluster.Directory().Status(); s.Voters != 3 {
			t.Errorf("%d voters while all run", s.Voters)
		}
		w.stopped(x)
		w.Eventually(60*time.Second, "one decides alone, as of two nodes", func() bool { return w.Leader().Cluster.Directory().Status().Voters == 1 })
	})
}

// One of three is down when another is drained: the last one decides alone, as two of three
// would be gone when the drained one is stopped. Those that are back vote again.
func TestDrainWhileAnotherVoterIsDown(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		last, x := w.Leader(), w.Follower()
		y := w.Running(last, x)[0]
		y.Crash()
		w.Eventually(time.Minute, "a node is down", func() bool { return last.StateOf(y.ID) == nodeDown })
		last.mustEnd(last.drain(x, nil), done)
		w.stopped(x)
		for _, m := range []*machine{x, y} {
			m.Start()
		}
		if err := last.r.Undrain(t.Context(), x.ID, "operator"); err != nil {
			t.Fatal(err)
		}
		w.Eventually(30*time.Second, "all three vote", func() bool { return last.Cluster.Directory().Status().Voters == 3 })
	})
}

// The replica of the only other node takes nothing, so that it cannot vote: the drain ends, and
// says what stopping the node would cost.
func TestDrainOfAVoterThatIsNeeded(t *testing.T) {
	inWorld(t, 2, func(t *testing.T, w *world) {
		x := w.Leader()
		y := w.Running(x)[0]
		y.Raft.Hang(true)
		time.Sleep(5 * time.Second) // it does not answer the leader
		defer y.Raft.Hang(false)
		id := x.drain(x, nil)
		time.Sleep(relievePatience / 2)
		x.write(9, 0, 50)
		p := x.mustEnd(id, done)
		if took := time.Duration(p.GetEndedUnixMs()-p.GetStartedUnixMs()) * time.Millisecond; took < relievePatience || !strings.Contains(p.GetWhy(), "quorum") {
			t.Errorf("it ended after %v: %q", took, p.GetWhy())
		}
		if n := y.has(9, 50); n != 50 {
			t.Errorf("%d of 50 blocks are elsewhere that engines wrote while the drain waited", n)
		}
	})
}

// The deadline of a drain that waits for nothing but its node's vote does not make it fail.
func TestDeadlineWhileAVoteIsNeeded(t *testing.T) {
	inWorld(t, 2, func(t *testing.T, w *world) {
		x := w.Leader()
		y := w.Running(x)[0]
		y.Raft.Hang(true)
		time.Sleep(5 * time.Second)
		defer y.Raft.Hang(false)
		if p := x.mustEnd(x.drain(x, &kvtierv1.PlanOptions{DeadlineMs: 12_000}), done); !strings.Contains(p.GetWhy(), "quorum") {
			t.Errorf("it ended with %q", p.GetWhy())
		}
	})
}

// The only other node can have the vote of a drained one while that copies what engines wrote as it
// waited; or long after, as what they wrote could not be copied at first. The vote goes there.
func TestVoteIsWaitedForAnew(t *testing.T) {
	for _, cut := range []bool{false, true} {
		inWorld(t, 2, func(t *testing.T, w *world) {
			x := w.Leader()
			y := w.Running(x)[0]
			y.Raft.Hang(true)
			defer y.Raft.Hang(false)
			time.Sleep(5 * time.Second)
			id := x.drain(x, &kvtierv1.PlanOptions{NodeBytesPerSecond: 16 << 10})
			time.Sleep(relievePatience - time.Second)
			x.write(1, 0, 40) // takes 10 s
			w.Net.Isolate(x.Index, 2, cut)
			time.Sleep(4 * time.Second)
			w.Net.Heal()
			if cut {
				time.Sleep(relievePatience)
			}
			y.Raft.Hang(false)
			if p := y.mustEnd(id, done); p.GetWhy() != "" {
				t.Errorf("cut %v: it ended with %q", cut, p.GetWhy())
			}
			w.stopped(x)
			if n := y.has(1, 40); n != 40 {
				t.Errorf("cut %v: %d of 40 blocks are elsewhere", cut, n)
			}
		})
	}
}
