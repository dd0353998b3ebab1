package sessions

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/placement"
)

// A target with little free RAM receives a large session in chunks and flushes them, without
// starving its own engine.
func TestMigrationToASmallTarget(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		a, b := tc.Nodes[0], tc.Nodes[2]
		b.Crash()
		tc.RAMMiB = 1 // 256 pages
		b.Start()
		tc.Eventually(20*time.Second, "the small node is back",
			func() bool { return a.svc.isServing(b.ID) && a.Cluster.Reachable(b.ID) && b.Cluster.Reachable(a.ID) })
		const n = 900
		a.mustOpen("s", nil)
		a.writeAndAppend("s", chainA, 0, n)
		used := chain(chainB, 0, 200)
		b.put(used, 0)
		release := b.pin(used)
		defer release()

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
					b.put(chain(chainC, written, 1), written)
					written++
				}
			}
		}()

		start := time.Now()
		a.mustMigrate("s", b)
		took := time.Since(start)
		close(stop)
		<-ended
		if written == 0 && took > 50*time.Millisecond {
			t.Error("the engine of the target found no room while the session moved")
		}

		tc.awaitOwner("s", b)
		have := 0
		b.svc.eachLocalBlock(tc.NamespaceID, chain(chainA, 0, n), func(_ int, parts paging.PartSet, _ paging.Tier) {
			if !parts.IsEmpty() {
				have++
			}
		})

		if have != n {
			t.Errorf("%d of %d blocks are at the target", have, n)
		}
		if m := b.Tiers.Metrics(); m.Holds != 1 {
			t.Errorf("%d holds, want the one of this test", m.Holds)
		}
	})
}

func TestSingleNodeHasNoBackup(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) {
		a := tc.Nodes[0]
		a.mustOpen("s", nil)
		a.writeAndAppend("s", chainA, 0, 3)
		if backup := a.get("s").GetBackupName(); backup != "" {
			t.Errorf("got backup %q, want none", backup)
		}
	})
}

// Repeating a session's migration refreshes its place in the bounded result history.
func TestMigrationHistoryIsBounded(t *testing.T) {
	m := New(Config{})
	defer m.Close()

	end := func(fullName string) {
		v := newMigration(m.migrator, fullName, placement.NodeID{}, migrationOptions{})
		if err := m.migrator.register(v); err != nil {
			t.Fatal(err)
		}
		m.migrator.finish(v, &kvtierv1.MigrationProgress{Ended: true})
		m.migrator.wg.Done()
	}

	end("t/again")
	for i := range maxEnded - 1 {
		end(fmt.Sprint("t/", i))
	}

	end("t/again")
	if _, err := m.migrator.localProgress("t/again"); err != nil {
		t.Errorf("progress of the most recent migration: %v", err)
	}
	if n := len(m.migrator.ended); n != maxEnded || len(m.migrator.order) != n {
		t.Errorf("%d results and %d order entries, want %d", n, len(m.migrator.order), maxEnded)
	}
}

// Hits on a session without a TTL do not each write to the directory.
func TestTouchIsRateLimited(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) {
		a := tc.Nodes[0]
		a.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Retention = &kvtierv1.Retention{Priority: 60, RefreshOnHit: true}
		})

		a.writeAndAppend("s", chainA, 0, 3)
		before := a.svc.records.get("t/s").GetSequence()
		for range 600 { // a minute
			if _, err := a.hashes("s"); err != nil {
				t.Fatal(err)
			}
			time.Sleep(100 * time.Millisecond)
		}

		if after := a.svc.records.get("t/s").GetSequence(); after > before+1 {
			t.Errorf("%d commands for 600 hits in a minute", after-before)
		}
	})
}
