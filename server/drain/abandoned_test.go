package drain

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// createEvicted creates a session of n blocks, of which only the first is stored.
func (m *testNode) createEvicted(name string, chainID, n int) {
	m.tc.T.Helper()
	m.createSession(name, chainID, 1)
	req := &kvtierv1.AppendSessionRequest{Session: name, Tenant: "t", BlockHashes: paging.PackHashes(chain(chainID, n))}
	if _, err := m.sessionService.Append(m.tc.T.Context(), req); err != nil {
		m.tc.T.Fatal(err)
	}
}

// readHashes returns the number of hashes that all nodes have read from their stores.
func (tc *testCluster) readHashes() (sum int64) {
	for _, m := range tc.Nodes {
		sum += m.sessionService.Metrics().ReadHashes
	}
	return sum
}

// Only a rebalance by bytes reads the hashes of idle sessions. A drain moves them all the same.
func TestPlansDoNotReadAbandonedSessions(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		const abandoned, abandonedBlocks, liveBlocks = 12, 500, 10
		source := tc.Follower()
		others := tc.Running(source)
		for i := range abandoned {
			source.createEvicted(fmt.Sprint("abandoned", i), 10+i, abandonedBlocks)
		}
		time.Sleep(5 * time.Second)
		source.createSession("live", 1, liveBlocks)
		opts := &kvtierv1.PlanOptions{HotWindowMs: 4000}

		// A plan reads a session twice: for its own size, and for the blocks that it shares.
		const liveHashes, allHashes = 2 * liveBlocks, 2 * (liveBlocks + abandoned*abandonedBlocks)
		for _, test := range []struct {
			name       string
			rebalance  *kvtierv1.PlanRebalanceRequest // nil for a drain
			wantHashes int64
			wantSteps  bool
		}{
			{"default", &kvtierv1.PlanRebalanceRequest{Options: opts}, liveHashes, false},
			{"by traffic", &kvtierv1.PlanRebalanceRequest{Options: opts, WeightHitTraffic: 1}, liveHashes, false},
			{"by bytes", &kvtierv1.PlanRebalanceRequest{Options: opts, WeightBytes: 1}, allHashes, true},
			{"drain", nil, liveHashes, true},
		} {
			before := tc.readHashes()
			var plan *kvtierv1.PlanProposal
			var err error
			if test.rebalance != nil {
				plan, err = others[0].runner.ProposeRebalance(t.Context(), test.rebalance)
			} else {
				plan, err = others[0].runner.ProposeDrain(t.Context(), source.ID, opts)
			}

			if read := tc.readHashes() - before; err != nil || read != test.wantHashes {
				t.Errorf("%s: read %d hashes, want %d: %v", test.name, read, test.wantHashes, err)
			}
			if hasSteps := len(plan.GetSteps()) > 0; hasSteps != test.wantSteps {
				t.Errorf("%s: got the plan %v", test.name, plan)
			}
		}

		others[0].waitForPlanState(others[0].startDrain(source, opts), planDone)
		for _, m := range others {
			if n := len(others[0].runner.sessionsOf(m.ID)); n < abandoned/2 {
				t.Errorf("node %d got %d sessions, want half of the %d abandoned ones", m.Index, n, abandoned)
			}
		}
	})
}
