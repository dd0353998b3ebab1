package plans

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// grow opens a session that has the first blocks of a chain and then n of another one, or
// goes on with one that has those.
func (m *machine) grow(name string, c, first, of, n int) {
	m.w.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	m.write(of, first, n)
	a, err := m.m.Open(ctx, &kvtierv1.OpenSessionRequest{Session: name, Tenant: "t", NamespaceId: m.w.NamespaceID[:]})
	if err != nil {
		m.w.T.Fatal(err)
	}
	names := append(chain(c, first), chain(of, first+n)[first:]...)
	var packed []byte
	has := a.GetSession().GetBlocks()
	for _, x := range names[has:] {
		packed = append(packed, x[:]...)
	}
	if _, err := m.m.Append(ctx, &kvtierv1.AppendSessionRequest{Session: name, Tenant: "t", FirstBlock: has, BlockHashes: packed}); err != nil {
		m.w.T.Fatal(err)
	}
}

func (m *machine) fork(name, fork string, blocks uint64) {
	m.w.T.Helper()
	m.w.Eventually(10*time.Second, "the session has so many blocks", func() (has bool) {
		m.Cluster.Directory().Read(func(s *directory.State) { x, _ := s.Session("t/" + name); has = x.GetChain().GetBlocks() >= blocks })
		return has
	})
	if _, err := m.m.Share(m.w.T.Context(), &kvtierv1.ShareSessionRequest{Session: name, Tenant: "t", Fork: fork, Blocks: blocks}); err != nil {
		m.w.T.Fatal(err)
	}
}

// sessionBytes is what a node says that its sessions have.
func (m *machine) sessionBytes() (sum int64) {
	m.w.T.Helper()
	a, err := m.r.usageAt(m.w.T.Context(), m.ID, &kvtierv1.GetNodeUsageRequest{})
	if err != nil {
		m.w.T.Fatal(err)
	}
	for _, use := range a.GetTiers() {
		sum += int64(use.GetSessionBytes())
	}
	return sum
}

// family gives a node sessions that have 300 blocks in common, in all or in part, and 130
// that one of them has alone.
func family(x *machine) (blocks int64) {
	x.session("a", 1, 300)
	for i, fork := range []string{"b", "c", "d", "e"} {
		x.fork("a", fork, 300)
		x.grow(fork, 1, 300, 10+i, 20)
	}
	x.fork("b", "f", 310) // 300 of a, and 10 of b
	x.fork("a", "g", 100)
	x.grow("g", 1, 100, 20, 30)
	x.grow("h", 1, 200, 21, 20) // begins as they do, and is no fork
	time.Sleep(5 * time.Second)
	return 300 + 4*20 + 30 + 20
}

// Blocks that sessions have in common count once: in what their node holds, and in the plan of
// a drain, which is what is copied then.
func TestDrainOfForks(t *testing.T) {
	inWorld(t, 2, func(t *testing.T, w *world) {
		x := w.Follower()
		y := w.Running(x)[0]
		want := family(x) * pageBytes
		if got := x.sessionBytes(); got != want {
			t.Errorf("sessions have %d bytes, want %d", got, want)
		}
		plan, err := y.r.ProposeDrain(t.Context(), x.ID, nil)
		if err != nil || int64(plan.GetBytes()) != want || len(plan.GetSteps()) != 8 {
			t.Errorf("a plan of %d bytes, want %d: %v, %v", plan.GetBytes(), want, plan, err)
		}
		before := y.Tiers.Metrics().RemoteBytes
		y.mustEnd(y.drain(x, &kvtierv1.PlanOptions{NodeBytesPerSecond: 1 << 20}), done) // one session after another
		if got := y.Tiers.Metrics().RemoteBytes - before; got != want {
			t.Errorf("%d bytes were copied, want %d", got, want)
		}
		if got := y.sessionBytes(); got != want {
			t.Errorf("sessions have %d bytes when they have moved, want %d", got, want)
		}
	})
}

// What sessions of the target have already is not copied, and no plan says so.
func TestRebalanceOfForks(t *testing.T) {
	inWorld(t, 2, func(t *testing.T, w *world) {
		x := w.Follower()
		y := w.Running(x)[0]
		y.session("y0", 1, 100)
		y.grow("y1", 1, 100, 30, 10)
		for i := range 8 {
			x.write(1, 0, 100)
			x.grow("x"+string(rune('0'+i)), 1, 100, 40+i, 50)
		}
		time.Sleep(5 * time.Second)
		plan, err := y.r.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{WeightBytes: 1})
		if err != nil || len(plan.GetSteps()) == 0 {
			t.Fatalf("%v, %v", plan, err)
		}
		var steps []*kvtierv1.PlanStep
		for _, s := range plan.GetSteps() {
			if steps = append(steps, s.GetStep()); s.GetStep().GetBytes() != 50*pageBytes {
				t.Errorf("%v", s)
			}
		}
		before := y.Tiers.Metrics().RemoteBytes
		id, err := y.r.Apply(t.Context(), steps, slow, "operator")
		if err != nil {
			t.Fatal(err)
		}
		y.mustEnd(id, done)
		if got := y.Tiers.Metrics().RemoteBytes - before; got != int64(plan.GetBytes()) {
			t.Errorf("%d bytes were copied, the plan said %d", got, plan.GetBytes())
		}
		if again, err := y.r.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{WeightBytes: 1}); err != nil || len(again.GetSteps()) != 0 {
			t.Errorf("the next plan: %v, %v", again, err)
		}
	})
}

// shareAll is what a plan is made from where a node has sessions with these chains, of blocks
// of one byte, and what the node tells of them.
func shareAll(chains [][]paging.BlockHash) (*placement.Usage, []*kvtierv1.SharedRun) {
	c, node := &placement.Chains{}, placement.NodeID{1}
	u := &placement.Usage{Nodes: []placement.NodeUsage{{ID: node}}}
	for i, names := range chains {
		id := placement.SessionID(fmt.Sprint("tenant/session", i))
		c.Add(string(id), paging.NamespaceID{}, names, func(from, to int) placement.TierBytes { return placement.TierBytes{placement.RAM: int64(to - from)} })
		u.Sessions = append(u.Sessions, placement.SessionUsage{ID: id, Owner: node, Bytes: placement.TierBytes{placement.RAM: int64(len(names))}})
	}
	told := tellShared(c)
	share(u, map[placement.NodeID][]*kvtierv1.SharedRun{node: told})
	return u, told
}

// However much the sessions of a node have in common, what it tells fits into an answer, and
// what was left out counts for each session.
func TestSharedIsBounded(t *testing.T) {
	var families, generations [][]paging.BlockHash
	for i := range 2 * maxSharing {
		families = append(families, chain(i/4, 10))
	}
	u, told := shareAll(families)
	for _, x := range told { // as large as they can be
		x.HbmBytes, x.RamBytes, x.NvmeBytes = 1<<48, 1<<48, 1<<48
	}
	if n := proto.Size(&kvtierv1.GetNodeUsageResponse{Shared: told}); n > 900<<10 || len(told) != maxSharedRuns {
		t.Errorf("%d runs in %d bytes", len(told), n)
	}
	sharing := 0
	for _, s := range u.Sessions {
		if len(s.Shared) > 0 {
			sharing++
		}
		if alone := s.Bytes.Sum(); alone != int64(10-10*len(s.Shared)) {
			t.Fatalf("session %s has %d runs, and %d blocks alone", s.ID, len(s.Shared), alone)
		}
	}
	if sharing != maxSharing {
		t.Errorf("%d sessions share", sharing)
	}

	for i := range 100 { // each goes on from the one before
		generations = append(generations, chain(1, i+1))
	}
	u, _ = shareAll(generations)
	if last := u.Sessions[99]; len(last.Shared) != maxSharedDepth || last.Bytes.Sum() != 100-maxSharedDepth {
		t.Errorf("the last of 100 generations has %d runs, and %d blocks alone", len(last.Shared), last.Bytes.Sum())
	}
	share(u, map[placement.NodeID][]*kvtierv1.SharedRun{{1}: {{Before: 7}}}) // no node says so
}
