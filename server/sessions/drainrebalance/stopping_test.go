package drainrebalance

import (
	"context"
	"fmt"
	"testing"
	"time"
)

func TestDrainAvoidsAPeerThatIsShuttingDown(t *testing.T) {
	t.Parallel()
	withGrants(t, 4, 0, func(t *testing.T, drained *testNode, peers []*testNode) {
		const sessions = 4
		for i := range sessions {
			drained.createSession(fmt.Sprint(i), 10+i, 4)
		}

		// A peer that has copies is otherwise the first choice for their grants.
		stopping, survivor := peers[0], peers[1]
		stopping.put(1, grantedBlocks)
		stopping.Cluster.HandOverVote(t.Context())

		survivor.mustDrain(drained)
		if got := len(survivor.grants()) + len(peers[2].grants()); got != grantedBlocks {
			t.Errorf("the nodes that stay have %d grants, want %d", got, grantedBlocks)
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
		stopping.Cluster.HandOverVote(ctx)

		if err := source.sessionService.StartMigration(t.Context(), "t/a", stopping.ID, 0, 10*time.Second); err != nil {
			t.Fatal(err)
		}
		time.Sleep(20 * time.Second)
		if source.owner("a") != source {
			t.Error("the session has moved")
		}
	})
}
