package sessions

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A target with little free RAM receives a large session in chunks and flushes them to disk, without
// starving its own engine.
func TestMigrationToASmallTarget(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[2]
		target.Crash()
		tc.RAMMiB = 1 // 256 pages
		target.Start()
		tc.Eventually(20*time.Second, "the target to rejoin",
			func() bool {
				return source.svc.isServing(target.ID) && source.Cluster.Reachable(target.ID) &&
					target.Cluster.Reachable(source.ID)
			})
		const n = 900
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, n)
		pinnedBlocks := chain(chainB, 0, 200)
		target.writePages(pinnedBlocks, 0)
		release := target.pin(pinnedBlocks)
		defer release()

		// Simulate the target's own engine, which writes a block every 20 ms during the migration.
		stop := make(chan struct{})
		ended := make(chan struct{})
		written := 0
		go func() {
			defer close(ended)
			for {
				select {
				case <-stop:
					return
				case <-time.After(20 * time.Millisecond):
					target.writePages(chain(chainC, written, 1), written)
					written++
				}
			}
		}()

		start := time.Now()
		source.mustMigrate("s", target)
		took := time.Since(start)
		close(stop)
		<-ended
		if written == 0 && took > 50*time.Millisecond {
			t.Error("the engine of the target found no room while the session moved")
		}

		tc.awaitOwner("s", target)
		storedBlocks := 0
		eachStoredBlock(
			target.svc.tier.StoredParts,
			tc.NamespaceID,
			chain(chainA, 0, n),
			func(_ int, parts paging.PartSet, _ paging.Tier) {
				if !parts.IsEmpty() {
					storedBlocks++
				}
			},
		)

		if storedBlocks != n {
			t.Errorf("%d of %d blocks are at the target", storedBlocks, n)
		}
		if m := target.Tiers.Metrics(); m.PinnedSets != 1 {
			t.Errorf("%d sets of pages are pinned, want only the one that this test pinned", m.PinnedSets)
		}
	})
}

// A node without peers accepts appends and records no backup.
func TestSingleNodeHasNoBackup(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 3)
		if backup := owner.getSession("s").GetBackupName(); backup != "" {
			t.Errorf("got backup %q, want none", backup)
		}
	})
}

// Repeating a session's migration refreshes its place in the bounded result history.
func TestMigrationHistoryIsBounded(t *testing.T) {
	svc := New(Config{})
	defer svc.Close()

	finishMigration := func(fullName string) {
		mg := newMigration(svc.migrator, fullName, ids.NodeID{}, migrationOptions{})
		if err := svc.migrator.register(mg); err != nil {
			t.Fatal(err)
		}
		svc.migrator.finish(mg, &kvtierv1.MigrationProgress{Ended: true})
		svc.migrator.wg.Done()
	}

	finishMigration("t/again")
	for i := range maxEndedMigrations - 1 {
		finishMigration(fmt.Sprint("t/", i))
	}

	finishMigration("t/again")
	if _, err := svc.migrator.localProgress("t/again"); err != nil {
		t.Errorf("progress of the most recent migration: %v", err)
	}
	if n := len(svc.migrator.ended); n != maxEndedMigrations || len(svc.migrator.endedOrder) != n {
		t.Errorf("%d results and %d order entries, want %d", n, len(svc.migrator.endedOrder), maxEndedMigrations)
	}
}

// Hits on a session without a TTL do not each write to the directory.
func TestTouchIsRateLimited(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		owner.mustOpen("s", nil)

		owner.writeAndAppend("s", chainA, 0, 3)
		before := owner.svc.records.get("t/s").GetSequence()
		for range 600 { // a minute
			if _, err := owner.readHashes("s"); err != nil {
				t.Fatal(err)
			}
			time.Sleep(100 * time.Millisecond)
		}

		if after := owner.svc.records.get("t/s").GetSequence(); after > before+1 {
			t.Errorf("got %d commands for 600 hits in a minute, want at most 1", after-before)
		}
	})
}
