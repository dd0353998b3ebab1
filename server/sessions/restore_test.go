package sessions

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/cluster/clustertest"
)

// After a permanent quorum loss, a survivor bootstraps an empty directory. The hashes must survive
// until the operator restores a snapshot.
func TestHashesOutliveTheDirectory(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		owner.mustOpen("closed", nil)
		owner.writeAndAppend("closed", chainB, 0, 10)
		owner.closeSession("closed") // later sessions get higher epochs
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 100)
		var saved bytes.Buffer
		if err := owner.Cluster.Directory().SaveSnapshot(t.Context(), &saved); err != nil {
			t.Fatal(err)
		}

		for _, m := range tc.Nodes {
			m.Crash()
		}

		// Restart one node with an empty Raft log, and give it time to delete unused hashes.
		owner.Raft = clustertest.NewRaftStorage()
		owner.Start()
		time.Sleep(2 * time.Minute)
		if owner.svc.records.get("t/s") != nil {
			t.Fatal("test setup: the directory did not start empty")
		}
		if err := owner.Cluster.Directory().RestoreSnapshot(t.Context(), &saved); err != nil {
			t.Fatal(err)
		}

		if got := owner.mustOpen("s", nil); got.GetSession().GetBlocks() != 100 || got.GetLostBlocks() != 0 {
			t.Errorf("open: got %v, want 100 blocks and none lost", got)
		}
		owner.writeAndAppend("s", chainA, 100, 1)
	})
}

// After a snapshot restore, the next append also recommits the blocks added since the snapshot.
func TestAppendAfterARestore(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		for _, owner := range tc.Nodes[:2] { // the leader and a follower
			session := fmt.Sprint("s", owner.Index)
			owner.mustOpen(session, nil)
			owner.writeAndAppend(session, chainA, 0, 10)
			var saved bytes.Buffer
			if err := tc.Leader().Cluster.Directory().SaveSnapshot(t.Context(), &saved); err != nil {
				t.Fatal(err)
			}

			for i := range 3 {
				owner.writeAndAppend(session, chainA, 10+i, 1)
			}

			if err := tc.Leader().Cluster.Directory().RestoreSnapshot(t.Context(), &saved); err != nil {
				t.Fatal(err)
			}

			start := time.Now()
			owner.writeAndAppend(session, chainA, 13, 1)
			if took := time.Since(start); took > time.Second {
				t.Errorf("the append took %v, want at most 1 s", took)
			}
			if hashes, err := owner.readHashes(session); err != nil || !slices.Equal(hashes, chain(chainA, 0, 14)) {
				t.Errorf("got %d hashes, %v; want 14", len(hashes), err)
			}

			tc.Eventually(time.Second, "all blocks in the directory",
				func() bool { return owner.getSession(session).GetBlocks() == 14 })
		}
	})
}
