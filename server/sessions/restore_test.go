package sessions

import (
	"bytes"
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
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

// A restore moves every session to an epoch that was never granted, even if the same snapshot was
// restored before, and the node reports that epoch at once.
func TestRestoreNeverReusesAnEpoch(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner, other := tc.Nodes[0], tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 10)
		var saved bytes.Buffer
		if err := tc.Leader().Cluster.Directory().SaveSnapshot(t.Context(), &saved); err != nil {
			t.Fatal(err)
		}

		req := &kvtierv1.MigrateSessionRequest{To: other.svc.cfg.Self.String()}
		if _, err := owner.svc.migrator.startLocal(t.Context(), "t/s", req); err != nil {
			t.Fatal(err)
		}
		tc.Eventually(time.Minute, "the session has moved",
			func() bool { return ownerOf(other.svc.records.get("t/s")) == other.svc.cfg.Self })
		granted := other.svc.records.get("t/s").GetEpoch()

		restore := func() {
			t.Helper()
			err := owner.Cluster.Directory().RestoreSnapshot(t.Context(), bytes.NewReader(saved.Bytes()))
			if err != nil {
				t.Fatal(err)
			}
			tc.Eventually(time.Second, "the node reports the restored owner at a new epoch", func() bool {
				rec := owner.svc.records.get("t/s")
				return ownerOf(rec) == owner.svc.cfg.Self && rec.GetEpoch() > granted
			})
			granted = owner.svc.records.get("t/s").GetEpoch()
		}

		// A new, empty directory knows none of the earlier epochs. At its second restore, it knows some.
		for range 2 {
			for _, n := range tc.Running() {
				n.Crash()
			}
			owner.Raft = clustertest.NewRaftStorage()
			owner.Start()
			time.Sleep(time.Minute)
			restore()
			restore()
		}
	})
}
