package drainrebalance

import (
	"errors"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

func TestRepeatedDrainChecksTheQuorum(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(_ *testing.T, tc *testCluster) {
		survivor, drained := tc.Leader(), tc.Follower()
		survivor.mustDrain(drained)
		tc.Running(survivor, drained)[0].Crash()

		survivor.mustDrain(drained)
		tc.stopDrained(drained)
	})
}

func TestRepeatedDrainMovesWhatHasArrived(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		const blocks = 16
		survivor, drained := tc.Leader(), tc.Follower()
		survivor.mustDrain(drained)

		// A node accepts grants while it does not know of its drain.
		tc.Eventually(time.Minute, "a grant", func() bool {
			drained.Tiers.SetDraining(false)
			return drained.grant(1, blocks) == tier.NotRefused
		})
		drained.write(1, 0, blocks)
		drained.write(2, 0, blocks)

		survivor.mustDrain(drained)
		tc.stopDrained(drained)
		if granted, ordinary := len(survivor.grants()), survivor.fetch(2, blocks); granted+ordinary != 2*blocks {
			t.Errorf("%d granted and %d ordinary blocks have moved, want %d of each", granted, ordinary, blocks)
		}
	})
}

func TestRepeatedDrainOfAnAbsentNode(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		vanish func(*testNode)
		want   error
	}{
		"stopped": {(*testNode).Terminate, ErrStopped},
		"cut off": {func(m *testNode) { m.tc.Net.Isolate(m.Index, len(m.tc.Nodes), true) }, paging.ErrUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 2, func(t *testing.T, tc *testCluster) {
				survivor, drained := tc.Leader(), tc.Follower()
				survivor.mustDrain(drained)
				test.vanish(drained)
				if _, err := survivor.runner.ProposeDrain(t.Context(), drained.ID, nil); !errors.Is(err, test.want) {
					t.Errorf("got %v, want %v", err, test.want)
				}
			})
		})
	}
}
