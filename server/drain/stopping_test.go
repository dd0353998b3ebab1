package drain

import (
	"context"
	"fmt"
	"testing"
	"time"
)

func TestDrainAvoidsAPeerThatIsShuttingDown(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		const sessions, blocks = 4, 100
		drained := tc.Follower()
		peers := tc.Running(drained)
		drained.put(1, blocks)
		for i := range sessions {
			drained.createSession(fmt.Sprint(i), 10+i, 4)
		}

		// A peer that has copies is otherwise the first choice for those blocks.
		stopping, survivor := peers[0], peers[1]
		stopping.put(1, blocks)
		stopping.Cluster.TransferVote(t.Context())

		survivor.mustDrain(drained)
		drained.Crash()
		stopping.Crash()
		if got := survivor.fetch(1, blocks); got != blocks {
			t.Errorf("the nodes that stay have %d blocks, want %d", got, blocks)
		}
		for i := range sessions {
			if owner := survivor.owner(fmt.Sprint(i)); owner == stopping {
				t.Errorf("session %d has moved to node %d", i, owner.Index)
			}
		}
	})
}

func TestStoppingNodeRefusesASessionBeforeItsPeersKnow(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		source, stopping := tc.Leader(), tc.Follower()
		source.createSession("a", 1, 4)

		// With no time left, the node announces nothing.
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		stopping.Cluster.TransferVote(ctx)

		if err := source.sessionService.StartMigration(t.Context(), "t/a", stopping.ID, 0, 10*time.Second); err != nil {
			t.Fatal(err)
		}
		time.Sleep(20 * time.Second)
		if source.owner("a") != source {
			t.Error("the session has moved")
		}
	})
}
