package drain

import (
	"errors"
	"testing"

	"github.com/kvtier/kvtier/paging"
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

		drained.write(1, 0, blocks)

		survivor.mustDrain(drained)
		tc.stopDrained(drained)
		if got := survivor.fetch(1, blocks); got != blocks {
			t.Errorf("%d blocks have moved, want %d", got, blocks)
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
