package sessions

import (
	"errors"
	"math"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

// One session on one owner goes through appends, reads from another node, a restart and a close.
func TestSessionGrows(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(tc *testCluster) { tc.RAMMiB = 8 }, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[0], tc.Nodes[1]
		opened := nodeA.mustOpen("s", nil).GetSession()
		if opened.GetEpoch() != 1 || opened.GetBlocks() != 0 || opened.GetOwnerName() != "node0" {
			t.Errorf("got session %v, want an empty one on node0 at epoch 1", opened)
		}

		// An append may overlap or repeat the chain, but may not leave a gap or diverge from it.
		nodeA.writeAndAppend("s", chainA, 0, 100)
		nodeA.writeAndAppend("s", chainA, 100, 1000) // crosses the first segment boundary, at 1,024 hashes
		r, err := nodeA.append("s", 50, chain(chainA, 50, 1100))
		if err != nil || r.GetBlocks() != 1150 ||
			r.GetTokens() != 1150*uint64(tc.Namespace.Layout.BlockTokens) {
			t.Errorf("overlapping append = %v, %v; want 1150 blocks", r, err)
		}

		if r, err := nodeA.append("s", 0, chain(chainA, 0, 1150)); err != nil || r.GetBlocks() != 1150 {
			t.Errorf("repeated append = %v, %v; want 1150 blocks", r, err)
		}
		if _, err := nodeA.append("s", 1151, chain(chainA, 1151, 1)); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("append after a gap: got %v, want ErrInvalid", err)
		}
		if _, err := nodeA.append("s", 1149, chain(chainB, 1149, 2)); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("divergent append: got %v, want ErrInvalid", err)
		}

		// Another node can neither append nor open.
		if _, err := nodeB.append("s", 1150, chain(chainA, 1150, 1)); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("append at a non-owner: got %v, want ErrMoved", err)
		}
		if _, err := nodeB.open("s", nil); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("open at a non-owner: got %v, want ErrMoved", err)
		}

		// It can read the session, though. The last 50 blocks were appended without their pages.
		tc.Eventually(time.Second, "a backup to be recorded",
			func() bool {
				return nodeB.getSession("s").GetBackupName() != "" && nodeB.getSession("s").GetBlocks() == 1150
			})
		hashes, err := nodeB.readHashes("s")
		if err != nil || len(hashes) != 1150 || !slices.Equal(hashes[1000:1100], chain(chainA, 1000, 100)) {
			t.Errorf("hashes at another node: %d, %v", len(hashes), err)
		}

		got, err := nodeB.svc.Get(t.Context(), &kvtierv1.GetSessionRequest{
			Session:   "s",
			Tenant:    "t",
			Usage:     true,
			Placement: true,
			FromBlock: 3,
			ToBlock:   5,
		})
		if err != nil || got.GetSession().GetAbsentBlocks() != 50 || len(got.GetRanges()) != 2 ||
			!slices.Equal(got.GetBlockHashes(), paging.PackHashes(chain(chainA, 3, 2))) {
			t.Errorf("Get = %v, %v; want 50 absent blocks, 2 runs and the hashes of blocks 3 and 4", got, err)
		}

		// The session and its last append survive a restart.
		nodeA.Crash()
		nodeA.Start()
		tc.Eventually(20*time.Second, "the owner to rejoin",
			func() bool { return nodeA.svc.records.get("t/s") != nil && nodeA.svc.isServing(nodeA.ID) })
		if got := nodeA.mustOpen("s", nil).GetSession(); got.GetBlocks() != 1150 || got.GetEpoch() != 1 {
			t.Errorf("after a restart: got %v, want 1150 blocks at epoch 1", got)
		}

		nodeA.writeAndAppend("s", chainA, 1150, 1)
		_, err = nodeA.svc.CloseSession(t.Context(), &kvtierv1.CloseSessionRequest{Session: "s", Tenant: "t"})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := nodeA.append("s", 1151, chain(chainA, 1151, 1)); !errors.Is(err, paging.ErrNotFound) {
			t.Errorf("append after the close: got %v, want ErrNotFound", err)
		}
	})
}

// A migration copies only the blocks that the target lacks, and fences the former owner.
func TestSessionMigrates(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[0], tc.Nodes[1]
		nodeA.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) { r.Ttl = durationpb.New(time.Hour) })
		nodeA.writeAndAppend("s", chainA, 0, 300)

		// The target already has the first 100 of the 300 blocks.
		nodeB.writePages(chain(chainA, 0, 100), 0)
		_, plan, err := tc.Nodes[2].migrate("s", nodeB, func(r *kvtierv1.MigrateSessionRequest) { r.DryRun = true })
		if err != nil || plan.GetMissingBlocks() != 200 || plan.GetMissingBytes() != 200*pageBytes {
			t.Fatalf("dry run = %v, %v; want 200 missing blocks", plan, err)
		}

		p := tc.Nodes[2].mustMigrate("s", nodeB)
		if p.GetSentBytes() != 200*pageBytes || p.GetMissingBytes() != p.GetSentBytes() {
			t.Errorf("got progress %v, want 200 pages missing and sent", p)
		}
		if epoch := tc.awaitOwner("s", nodeB); epoch != 2 {
			t.Errorf("unexpected epoch %d after the migration", epoch)
		}
		if got := nodeB.ReadLocal(chain(chainA, 0, 300)); got != 300 {
			t.Errorf("%d of 300 blocks are at the target", got)
		}

		if _, err := nodeA.append("s", 300, chain(chainA, 300, 1)); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("append at the former owner: got %v, want ErrMoved", err)
		}

		nodeB.writeAndAppend("s", chainA, 300, 5)

		// Migrating back copies only the new blocks.
		if p := nodeB.mustMigrate("s", nodeA); p.GetSentBytes() != 5*pageBytes {
			t.Errorf("migration back: got %v, want 5 pages sent", p)
		}

		nodeA.writeAndAppend("s", chainA, 305, 1)
		if epoch := tc.awaitOwner("s", nodeA); epoch != 3 {
			t.Errorf("unexpected epoch %d after the migration", epoch)
		}
		if _, _, err := nodeA.migrate("s", nodeA, nil); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("migration to the owner: got %v, want ErrInvalid", err)
		}
		nodeA.mustMigrate("s", nodeB)
		tc.awaitOwner("s", nodeB)
		nodeB.writeAndAppend("s", chainA, 306, 1)
	})
}

// No append is lost during a migration if rejected ones are retried.
func TestAppendsDuringMigration(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 200)
		done := make(chan *kvtierv1.MigrationProgress)
		go func() { done <- source.mustMigrate("s", target) }()

		// Append every 5 ms, following the owner, and measure the longest gap between successes.
		owner, n := source, 200
		var longest time.Duration
		last := time.Now()
		for range 200 {
			owner.writePages(chain(chainA, n, 1), n)
			_, err := owner.append("s", n, chain(chainA, n, 1))
			switch {
			case err == nil:
				n++
				longest = max(longest, time.Since(last))
				last = time.Now()
			case errors.Is(err, paging.ErrMoved):
				owner = target
			case !errors.Is(err, paging.ErrFrozen):
				t.Fatal(err)
			}
			time.Sleep(5 * time.Millisecond)
		}

		p := <-done
		if owner != target {
			t.Fatal("the session did not migrate")
		}

		t.Logf("pause %v, longest time without an append %v", p.GetPause().AsDuration(), longest)
		if longest > 50*time.Millisecond {
			t.Errorf("the longest gap between appends was %v, want at most 50 ms", longest)
		}

		tc.awaitOwner("s", target)
		if got := target.ReadLocal(chain(chainA, 0, n)); got != n {
			t.Errorf("%d of %d blocks are at the target", got, n)
		}
	})
}

// Once the owner is marked down, an open on another node takes the session over with all its
// blocks.
func TestTakeOver(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[2], tc.Nodes[1]
		nodeA.mustOpen("s", nil)
		nodeA.writeAndAppend("s", chainA, 0, 1500)
		backup := tc.Nodes[0].getSession("s").GetBackupName()
		tc.Eventually(time.Second, "a backup to be recorded",
			func() bool { backup = tc.Nodes[0].getSession("s").GetBackupName(); return backup != "" })
		nodeA.Crash()
		if _, err := nodeB.open("s", nil); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("open before the owner is marked down: got %v, want ErrMoved", err)
		}

		tc.Eventually(
			30*time.Second,
			"the owner to be marked down",
			func() bool { return !nodeB.svc.isServing(nodeA.ID) },
		)
		got := nodeB.mustOpen("s", nil)
		if !got.GetTakenOver() || got.GetLostBlocks() != 0 || got.GetSession().GetBlocks() != 1500 ||
			got.GetSession().GetEpoch() != 2 {
			t.Errorf("got %v, want a takeover at epoch 2 that keeps all 1500 blocks", got)
		}

		nodeB.writeAndAppend("s", chainA, 1500, 3)

		// The former owner comes back and is fenced.
		nodeA.Start()
		tc.Eventually(30*time.Second, "the node to rejoin", func() bool {
			return nodeA.svc.records.get("t/s").GetEpoch() == 2 && nodeB.svc.isServing(nodeA.ID) &&
				nodeB.Cluster.Reachable(nodeA.ID)
		})

		if _, err := nodeA.append("s", 1500, chain(9, 1500, 1)); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("append at the former owner: got %v, want ErrMoved", err)
		}

		// The session can migrate back to its former owner, and no page is sent twice.
		if p := nodeB.mustMigrate("s", nodeA); p.GetSentBytes() > 1503*pageBytes {
			t.Errorf("got progress %v, want at most 1503 pages sent", p)
		}
		nodeA.writeAndAppend("s", chainA, 1503, 1)
	})
}

// The target takes over when the source fails. If only the source has the hashes, the target waits
// for it until the grace period ends or an engine opens the session.
func TestTakenOverByTheTarget(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for _, scenario := range []string{"owner returns", "owner stays down", "engine opens the session"} {
		t.Run(scenario, func(t *testing.T) {
			withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
				source, target := tc.Nodes[2], tc.Nodes[1]
				source.mustOpen("s", nil)
				source.writeAndAppend("s", chainA, 0, 300)
				err := source.svc.StartMigration(t.Context(), "t/s", target.ID, 5*pageBytes, time.Minute)
				if err != nil {
					t.Fatal(err)
				}

				// Crash the source mid-copy and delete every other copy of the hashes.
				time.Sleep(2 * time.Second)
				source.Crash()
				for _, m := range tc.Nodes[:2] {
					if err := m.store.Drop("t/s", math.MaxUint64); err != nil {
						t.Fatal(err)
					}
				}

				tc.Eventually(
					20*time.Second,
					"the owner to be marked down",
					func() bool { return !target.svc.isServing(source.ID) },
				)
				switch scenario {
				case "owner returns":
					time.Sleep(time.Minute)
					source.Start()
					source.waitCaughtUp("s")
					tc.checkConverged("s", target, chain(chainA, 0, 300))
					return
				case "owner stays down":
					time.Sleep(9 * time.Minute)
					rec := target.svc.records.get("t/s")
					if ownerOf(rec) != source.ID || rec.GetChain().GetBlocks() != 300 {
						t.Errorf("taken over without its hashes: %v", rec)
					}
					time.Sleep(time.Minute)
					tc.awaitOwner("s", target)
				}

				// The loss is reported to the first open only.
				got := target.mustOpen("s", nil)
				if !got.GetTakenOver() || got.GetLostBlocks() != 300 || got.GetSession().GetBlocks() != 0 {
					t.Errorf("got %v, want a takeover that loses all 300 blocks", got)
				}
				if got := target.mustOpen("s", nil); got.GetTakenOver() || got.GetLostBlocks() != 0 {
					t.Errorf("the takeover was reported twice: %v", got)
				}
			})
		})
	}
}

// The prefix that two sessions share is sent only once when both migrate.
func TestSharedPrefixMigratesOnce(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 30)
		source.writeAndAppend("s", chainA, 30, 1)
		source.mustOpen("f", nil)
		source.writeAndAppend("f", chainA, 0, 20)
		source.writeAndAppend("f", chainB, 20, 5)

		if p := source.mustMigrate("s", target); p.GetSentBytes() != 31*pageBytes {
			t.Errorf("got progress %v, want 31 pages sent", p)
		}
		if p := source.mustMigrate("f", target); p.GetSentBytes() != 5*pageBytes {
			t.Errorf("got progress %v, want only the fork's own 5 pages sent", p)
		}
	})
}

// An expired session frees room under the tenant's session limit.
func TestSessionLimitAndExpiry(t *testing.T) {
	t.Parallel()
	limitSessions := func(tc *testCluster) { tc.configure = func(c *Config) { c.MaxPerTenant = 2 } }
	withCluster(t, 2, limitSessions, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		owner.mustOpen("short", func(r *kvtierv1.OpenSessionRequest) {
			r.Ttl = durationpb.New(20 * time.Second)
		})

		owner.mustOpen("long", nil)
		if _, err := owner.open("more", nil); !errors.Is(err, paging.ErrOverQuota) {
			t.Errorf("open over the tenant's limit: got %v, want ErrOverQuota", err)
		}

		// Wait until another node sees the short session expire.
		tc.awaitOwner("short", owner)
		tc.Eventually(time.Minute, "the session to expire",
			func() bool { return tc.Nodes[1].svc.records.get("t/short") == nil })

		owner.mustOpen("more", nil)
		tc.awaitOwner("more", owner)

		// List returns the two remaining sessions, one per page.
		list, err := tc.Nodes[1].svc.List(t.Context(), &kvtierv1.ListSessionsRequest{Tenant: "t", PageSize: 1})
		if err != nil || len(list.GetSessions()) != 1 || list.GetSessions()[0].GetSession() != "long" ||
			list.GetNextPageToken() == "" {
			t.Fatalf("first page = %v, %v; want session long and a page token", list, err)
		}

		list, err = tc.Nodes[1].svc.List(t.Context(),
			&kvtierv1.ListSessionsRequest{Node: "node0", PageToken: list.GetNextPageToken(), Usage: true})
		if err != nil || len(list.GetSessions()) != 1 || list.GetSessions()[0].GetSession() != "more" ||
			list.GetNextPageToken() != "" {
			t.Fatalf("last page = %v, %v; want session more and no page token", list, err)
		}
	})
}

// A migrated session gets a backup promptly even when idle, because its source may be stopped next.
func TestBackupAfterMigration(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 5)
		source.mustMigrate("s", target)
		tc.Eventually(4*time.Second, "a backup to be recorded",
			func() bool { return target.getSession("s").GetBackupName() != "" })
	})
}

// Any node can observe and cancel a migration. A retry reuses the blocks already copied.
func TestMigrationIsCancelled(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[0], tc.Nodes[1]
		nodeA.mustOpen("s", nil)
		nodeA.writeAndAppend("s", chainA, 0, 500)
		if err := nodeA.svc.StartMigration(t.Context(), "t/s", nodeB.ID, 100*pageBytes, time.Minute); err != nil {
			t.Fatal(err)
		}
		err := nodeB.svc.StartMigration(t.Context(), "t/s", nodeB.ID, noRateLimit, time.Minute)
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("concurrent second migration: got %v, want ErrInvalid", err)
		}

		time.Sleep(time.Second)
		p, err := nodeB.svc.MigrationProgress(t.Context(), nodeA.ID, "t/s")
		if err != nil || p.GetState() != migrate.Copying.String() || p.GetSentBytes() == 0 ||
			p.GetSentBytes()+p.GetRemainingBytes() != 500*pageBytes ||
			p.GetBytesPerSecond() == 0 {
			t.Errorf("got progress %v, %v; want a running copy of 500 pages", p, err)
		}
		if err := nodeB.svc.AbortMigration(t.Context(), "t/s"); err != nil {
			t.Fatal(err)
		}

		tc.Eventually(5*time.Second, "the migration to end", func() bool {
			p, err = nodeB.svc.MigrationProgress(t.Context(), nodeA.ID, "t/s")
			return err == nil && p.GetEnded()
		})

		if p.GetState() != migrate.Aborted.String() || p.GetReason() != "cancelled" {
			t.Errorf("got progress %v, want an abort with the reason cancelled", p)
		}

		tc.awaitOwner("s", nodeA)
		nodeA.writeAndAppend("s", chainA, 500, 1)
		if p := nodeA.mustMigrate("s", nodeB); p.GetSentBytes() >= 501*pageBytes {
			t.Errorf("the retry copied blocks again: %v", p)
		}
	})
}

// Migrate returns as soon as the migration ends, whether it was called on the owner or another
// node.
func TestMigrationEndIsReportedPromptly(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source := tc.Nodes[0]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 128)
		for _, via := range []*testNode{tc.Nodes[2], source} {
			// Note when the migration ends at the source.
			ended := make(chan time.Time, 1)
			go func() {
				for t.Context().Err() == nil {
					source.svc.migrator.mu.Lock()
					migration := source.svc.migrator.running["t/s"]
					source.svc.migrator.mu.Unlock()
					if migration != nil {
						<-migration.ended
						ended <- time.Now()
						return
					}
					time.Sleep(time.Millisecond)
				}
			}()

			p, _, err := via.migrate("s", tc.Nodes[1],
				func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = 300 << 10 })
			if err != nil || p.GetState() != migrate.Done.String() {
				t.Fatalf("migration requested via node %d: %v, %v", via.Index, p, err)
			}

			if delay := time.Since(<-ended); delay > time.Millisecond {
				t.Errorf("node %d reported the end %v late", via.Index, delay)
			}

			// Move the session back and empty the target for the next round.
			tc.awaitOwner("s", tc.Nodes[1])
			tc.Nodes[1].mustMigrate("s", source)
			tc.awaitOwner("s", source)
			if _, err := tc.Nodes[1].Tiers.Drop(tc.NamespaceID, chain(chainA, 0, 128)); err != nil {
				t.Fatal(err)
			}
		}
	})
}
