package drain

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/sessions/placement"
)

// createWithPrefix opens a session whose chain is prefixBlocks blocks of prefixChain, followed by n
// blocks of suffixChain. It stores only the suffix, and appends whatever the session lacks.
func (m *testNode) createWithPrefix(name string, prefixChain, prefixBlocks, suffixChain, n int) {
	m.tc.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()

	m.write(suffixChain, prefixBlocks, n)
	_, err := m.sessionService.Open(ctx,
		&kvtierv1.OpenSessionRequest{Session: name, Tenant: "t", NamespaceId: m.tc.NamespaceID[:]})
	if err != nil {
		m.tc.T.Fatal(err)
	}

	hashes := append(chain(prefixChain, prefixBlocks), chain(suffixChain, prefixBlocks+n)[prefixBlocks:]...)
	var packed []byte
	for _, hash := range hashes {
		packed = append(packed, hash[:]...)
	}

	_, err = m.sessionService.Append(ctx,
		&kvtierv1.AppendSessionRequest{Session: name, Tenant: "t", BlockHashes: packed})
	if err != nil {
		m.tc.T.Fatal(err)
	}
}

// sessionBytes returns the session bytes that a node reports.
func (m *testNode) sessionBytes() (sum int64) {
	m.tc.T.Helper()
	usage, err := m.runner.getNodeUsage(m.tc.T.Context(), m.ID, endlessWindow)
	if err != nil {
		m.tc.T.Fatal(err)
	}
	for _, use := range usage.GetTiers() {
		sum += int64(use.GetSessionBytes())
	}
	return sum
}

// createForks creates eight sessions that share prefixes of one 300-block chain, and returns the
// number of distinct blocks.
func createForks(node *testNode) (blocks int64) {
	node.createSession("a", 1, 300)
	for i, fork := range []string{"b", "c", "d", "e"} {
		node.createWithPrefix(fork, 1, 300, 10+i, 20)
	}
	node.createWithPrefix("f", 1, 300, 10, 10) // 300 of a, and 10 of b
	node.createWithPrefix("g", 1, 100, 20, 30)
	node.createWithPrefix("h", 1, 200, 21, 20)
	time.Sleep(5 * time.Second)
	return 300 + 4*20 + 30 + 20
}

// Shared blocks count once in usage, in the plan and in the bytes copied.
func TestDrainOfForks(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		source := tc.Follower()
		target := tc.Running(source)[0]
		want := createForks(source) * pageBytes
		if got := source.sessionBytes(); got != want {
			t.Errorf("sessions have %d bytes, want %d", got, want)
		}

		plan, err := target.runner.ProposeDrain(t.Context(), source.ID, nil)
		if err != nil || int64(plan.GetUnplaced()[0].GetBytes()) != want || len(plan.GetSteps()) != 8 {
			t.Errorf("want a plan with 8 steps that offers %d bytes: %v, %v", want, plan, err)
		}

		before := target.Tiers.Metrics().RemoteBytes
		target.waitForPlanState(target.startDrain(source, &kvtierv1.PlanOptions{NodeBytesPerSecond: 1 << 20}), planDone)
		if got := target.Tiers.Metrics().RemoteBytes - before; got != want {
			t.Errorf("%d bytes were copied, want %d", got, want)
		}
		if got := target.sessionBytes(); got != want {
			t.Errorf("sessions have %d bytes when they have moved, want %d", got, want)
		}
	})
}

// Blocks that the target already has are neither planned nor copied.
func TestRebalanceOfForks(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		source := tc.Follower()
		target := tc.Running(source)[0]
		target.createSession("y0", 1, 100)
		target.createWithPrefix("y1", 1, 100, 30, 10)
		for i := range 8 {
			source.write(1, 0, 100)
			source.createWithPrefix("x"+string(rune('0'+i)), 1, 100, 40+i, 50)
		}

		time.Sleep(5 * time.Second)
		plan, err := target.runner.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{WeightBytes: 1})
		if err != nil || len(plan.GetSteps()) == 0 {
			t.Fatalf("ProposeRebalance = %v, %v; want at least one step", plan, err)
		}

		var steps []*kvtierv1.PlanStep
		for _, s := range plan.GetSteps() {
			steps = append(steps, s.GetStep())
			if s.GetStep().GetBytes() != 50*pageBytes {
				t.Errorf("got step %v, want only its 50 unshared pages", s)
			}
		}

		before := target.Tiers.Metrics().RemoteBytes
		id, err := target.runner.Apply(t.Context(), steps, throttledOptions, "operator")
		if err != nil {
			t.Fatal(err)
		}

		target.waitForPlanState(id, planDone)
		if got := target.Tiers.Metrics().RemoteBytes - before; got != int64(plan.GetBytes()) {
			t.Errorf("%d bytes were copied, the plan said %d", got, plan.GetBytes())
		}
		again, err := target.runner.ProposeRebalance(t.Context(), &kvtierv1.PlanRebalanceRequest{WeightBytes: 1})
		if err != nil || len(again.GetSteps()) != 0 {
			t.Errorf("the next plan = %v, %v; want no steps", again, err)
		}
	})
}

// usageOfChains returns the planner input and the report for sessions with the given chains of
// one-byte blocks.
func usageOfChains(chains [][]paging.BlockHash) (*placement.Usage, []*kvtierv1.SharedRun) {
	c := &placement.Chains{}
	node := ids.NodeID{1}
	u := &placement.Usage{Nodes: []placement.NodeUsage{{ID: node}}}
	for i, hashes := range chains {
		id := ids.SessionID(fmt.Sprint("tenant/session", i))
		c.Add(string(id), paging.NamespaceID{}, hashes,
			func(from, to int) placement.TierBytes { return placement.TierBytes{placement.RAM: int64(to - from)} })
		u.Sessions = append(u.Sessions,
			placement.SessionUsage{ID: id, Owner: node, Bytes: placement.TierBytes{placement.RAM: int64(len(hashes))}})
	}

	report := encodeShared(c)
	applyShared(u, map[ids.NodeID][]*kvtierv1.SharedRun{node: report})
	return u, report
}

// The report always fits in one message. Omitted runs count once per session.
func TestSharedRunReportIsBounded(t *testing.T) {
	var identical, nested [][]paging.BlockHash

	// Many groups of four identical sessions exceed the limit on runs.
	for i := range 2 * maxSharingSessions {
		identical = append(identical, chain(i/4, 10))
	}

	u, report := usageOfChains(identical)
	for _, run := range report { // use large sizes, which have the longest encoding
		run.HbmBytes = 1 << 48
		run.RamBytes = 1 << 48
		run.NvmeBytes = 1 << 48
	}

	if n := proto.Size(&kvtierv1.GetNodeUsageResponse{Shared: report}); n > 900<<10 || len(report) != maxSharedRuns {
		t.Errorf("the report has %d runs in %d bytes, want %d in at most 900 KiB", len(report), n, maxSharedRuns)
	}

	sharing := 0
	for _, s := range u.Sessions {
		if len(s.Shared) > 0 {
			sharing++
		}
		if unshared := s.Bytes.Sum(); unshared != int64(10-10*len(s.Shared)) {
			t.Fatalf("session %s has %d runs, and %d unshared blocks", s.ID, len(s.Shared), unshared)
		}
	}

	if sharing != maxSharingSessions {
		t.Errorf("got %d sessions with shared runs, want %d", sharing, maxSharingSessions)
	}

	// Sessions that each extend the previous one exceed the limit on depth.
	for i := range 100 {
		nested = append(nested, chain(1, i+1))
	}

	u, _ = usageOfChains(nested)
	if last := u.Sessions[99]; len(last.Shared) != maxSharedDepth || last.Bytes.Sum() != 100-maxSharedDepth {
		t.Errorf("the last of 100 nested sessions has %d runs, and %d unshared blocks", len(last.Shared),
			last.Bytes.Sum())
	}
	applyShared(u, map[ids.NodeID][]*kvtierv1.SharedRun{{1}: {{Before: 7}}}) // a malformed report must not panic
}
