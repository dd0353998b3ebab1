package sessions

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

// closeSession closes a session through this node.
func (m *testNode) closeSession(session string) {
	m.tc.T.Helper()
	_, err := m.svc.CloseSession(context.Background(), &kvtierv1.CloseSessionRequest{Session: session, Tenant: "t"})
	if err != nil {
		m.tc.T.Fatal(err)
	}
}

// readHashes reads a session's chain through this node.
func (m *testNode) readHashes(session string) ([]paging.BlockHash, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	return readChain(ctx, m.svc, session)
}

// readChain returns the block hashes of a session of tenant t.
func readChain(ctx context.Context, s *Service, session string) ([]paging.BlockHash, error) {
	rec := s.records.lookup(ctx, "t/"+session)
	if rec == nil {
		return nil, s.unknownSessionError("t/" + session)
	}
	return s.hashes.readAll(ctx, rec)
}

// waitCaughtUp waits until a restarted node is connected to the others and agrees with them on the
// session's epoch.
func (m *testNode) waitCaughtUp(session string) {
	m.tc.T.Helper()
	m.tc.Eventually(30*time.Second, "the restarted node to catch up", func() bool {
		if _, ok := m.Cluster.Directory().Leader(); !ok {
			return false
		}
		for _, o := range m.tc.Nodes {
			if !o.IsUp() {
				continue
			}

			sameEpoch := o.svc.records.get("t/"+session).GetEpoch() == m.svc.records.get("t/"+session).GetEpoch()
			bothServing := o.svc.isServing(m.ID) && m.svc.isServing(o.ID)
			connected := o == m || (o.Cluster.Reachable(m.ID) && m.Cluster.Reachable(o.ID))
			if !sameEpoch || !bothServing || !connected {
				return false
			}
		}
		return true
	})
}

// A reused name starts an empty session with a new epoch, on any node and across restarts.
func TestSessionIDReuse(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(tc *testCluster) { tc.RAMMiB = 16 }, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[0], tc.Nodes[1]
		epoch := uint64(0)

		// Open, fill and close the name four times. The second round includes a restart and the
		// third a migration.
		for i, owner := range []*testNode{nodeA, nodeA, nodeB, nodeA} {
			got := owner.mustOpen("s", nil).GetSession()
			if got.GetBlocks() != 0 || got.GetEpoch() <= epoch {
				t.Fatalf("open number %d: got %v, want an empty session with a higher epoch", i+1, got)
			}
			if i == 1 {
				owner.Crash()
				owner.Start()
				owner.waitCaughtUp("s")
				got = owner.mustOpen("s", nil).GetSession()
				if got.GetBlocks() != 0 {
					t.Fatalf("after a restart: got %v, want an empty session", got)
				}
			}

			epoch = got.GetEpoch()
			owner.writeAndAppend("s", 1+i, 0, 1100-i)
			if i == 2 {
				nodeB.mustMigrate("s", nodeA)
				epoch++
				owner = nodeA
			}

			owner.closeSession("s")
			tc.Eventually(time.Second, "all replicas to reflect the close", func() bool {
				return !slices.ContainsFunc(tc.Nodes, func(m *testNode) bool { return m.svc.records.get("t/s") != nil })
			})
		}
	})
}

// Hashes sent for a closed session's migration do not leak into a new session with the same name.
func TestClosedMigrationLeavesNothing(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 100)
		if err := source.svc.StartMigration(t.Context(), "t/s", target.ID, 50*pageBytes, time.Minute); err != nil {
			t.Fatal(err)
		}

		tc.Eventually(5*time.Second, "the copy to start", func() bool {
			p, err := source.svc.MigrationProgress(t.Context(), source.ID, "t/s")
			return err == nil && p.GetState() == migrate.Copying.String()
		})

		time.Sleep(300 * time.Millisecond)
		source.closeSession("s")
		tc.Eventually(time.Second, "all replicas to reflect the close",
			func() bool { return target.svc.records.get("t/s") == nil })
		target.mustOpen("s", nil)
		target.writeAndAppend("s", chainB, 0, 3)
		if hashes, err := target.readHashes("s"); err != nil || !slices.Equal(hashes, chain(chainB, 0, 3)) {
			t.Errorf("got %d hashes, %v; want the new session's 3", len(hashes), err)
		}
	})
}

// A delayed close does not affect a newer session of the same name. A close through a lagging node
// still works.
func TestLateClose(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[0], tc.Nodes[1]
		nodeA.mustOpen("s", nil)
		oldEpoch := nodeA.svc.records.get("t/s").GetEpoch()
		nodeA.closeSession("s")
		tc.Eventually(time.Second, "all replicas to reflect the close",
			func() bool { return nodeB.svc.records.get("t/s") == nil })
		nodeB.mustOpen("s", nil)

		// A close of the first session arrives after the name was reused.
		result, _ := nodeA.svc.records.propose(t.Context(), "t/s", nodeA.ID, oldEpoch, &kvtierv1.SessionCommand{
			Change: &kvtierv1.SessionCommand_Close{Close: &kvtierv1.CloseSession{Forced: true}},
		})
		if result != dirstate.Stale {
			t.Errorf("close with the old epoch: got %v, want Stale", result)
		}

		nodeB.writeAndAppend("s", chainA, 0, 1)

		// Close a session through a node whose replica has not seen it yet.
		lagging := tc.Nodes[2]
		tc.Eventually(time.Second, "all replicas to reflect the session",
			func() bool { return lagging.svc.records.get("t/s") != nil })
		for _, m := range tc.Nodes[:2] {
			tc.Net.SetDelay(m.Index, lagging.Index, 300*time.Millisecond)
		}

		nodeB.mustOpen("new", nil)
		if lagging.svc.records.get("t/new") != nil {
			t.Fatal("test setup: the replica is not lagging")
		}

		lagging.closeSession("new")
		if nodeB.svc.records.get("t/new") != nil {
			if _, err := nodeB.append("new", 0, chain(chainC, 0, 1)); !errors.Is(err, paging.ErrNotFound) {
				t.Error("close succeeded but the session exists")
			}
		}
	})
}

// An append that the directory rejected does not reappear after the owner restarts.
func TestRefusedAppendIsNotKept(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[0], tc.Nodes[1]
		nodeA.mustOpen("s", nil)
		nodeA.writeAndAppend("s", chainA, 0, 1020)
		record := nodeA.svc.records.get("t/s")
		migrationID := make([]byte, 16)
		propose := func(c *kvtierv1.SessionCommand) {
			t.Helper()
			if _, err := nodeA.svc.records.propose(t.Context(), "t/s", nodeA.ID, record.GetEpoch(), c); err != nil {
				t.Fatal(err)
			}
		}

		// Run an append by hand: store its hashes, then freeze the session before it commits.
		_, state, release, err := nodeA.svc.hashes.lockOwned(t.Context(), "t/s")
		if err != nil {
			t.Fatal(err)
		}

		state.chain.Append(chain(chainB, 1020, 10), 160) // crosses a segment boundary
		if err := nodeA.svc.hashes.persistAndReplicateLocked(t.Context(), state, "t/s", 1020); err != nil {
			t.Fatal(err)
		}

		state.stageAppend(nil)
		propose(&kvtierv1.SessionCommand{
			Change: &kvtierv1.SessionCommand_Prepare{
				Prepare: &kvtierv1.PrepareMigration{Migration: migrationID, Target: nodeB.ID[:]},
			},
		})
		propose(&kvtierv1.SessionCommand{
			Change: &kvtierv1.SessionCommand_Freeze{Freeze: &kvtierv1.FreezeMigration{Migration: migrationID}},
		})
		if err := nodeA.svc.hashes.commitPendingLocked(t.Context(), "t/s", state); !errors.Is(err, paging.ErrFrozen) {
			t.Fatalf("append to a frozen session: got %v, want ErrFrozen", err)
		}

		// After a restart, different blocks can be appended at the same position.
		release()
		tc.awaitOwner("s", nodeA) // the orphaned migration is aborted
		nodeA.Crash()
		nodeA.Start()
		nodeA.waitCaughtUp("s")
		nodeA.writeAndAppend("s", chainA, 1020, 10)
		if hashes, err := nodeA.readHashes("s"); err != nil || !slices.Equal(hashes, chain(chainA, 0, 1030)) {
			t.Errorf("got %d hashes, %v; want the 1030 acknowledged ones", len(hashes), err)
		}
	})
}

// A delayed prepare (a migration's first command) is aborted by the owner and does not overwrite
// the requested migration's result.
func TestLatePrepare(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source := tc.Nodes[0]
		target := tc.Nodes[1]
		other := tc.Nodes[2]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 50)
		proposeStrayPrepare := func(to *testNode) {
			t.Helper()
			rec := source.svc.records.get("t/s")
			_, err := source.svc.records.propose(
				t.Context(),
				"t/s",
				source.ID,
				rec.GetEpoch(),
				&kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Prepare{
					Prepare: &kvtierv1.PrepareMigration{Migration: make([]byte, 16), Target: to.ID[:]}}},
			)
			if err != nil {
				t.Fatal(err)
			}
		}

		// The owner aborts a migration that it did not start.
		proposeStrayPrepare(other)
		tc.awaitOwner("s", source)
		source.writeAndAppend("s", chainA, 50, 1)

		// Take every migration permit, so that the stray prepare arrives while a requested
		// migration is queued.
		var releases []func()
		for range source.svc.migrator.slots.Slots {
			release, _ := source.svc.migrator.slots.Acquire(t.Context(), fairslots.Operator)
			releases = append(releases, release)
		}

		if err := source.svc.StartMigration(t.Context(), "t/s", target.ID, noRateLimit, time.Minute); err != nil {
			t.Fatal(err)
		}

		proposeStrayPrepare(other)
		time.Sleep(100 * time.Millisecond)
		for _, release := range releases {
			release()
		}

		tc.Eventually(10*time.Second, "the migration to end", func() bool {
			p, err := source.svc.MigrationProgress(t.Context(), source.ID, "t/s")
			return err == nil && p.GetEnded()
		})

		tc.awaitOwner("s", source)
		p, err := source.svc.MigrationProgress(t.Context(), source.ID, "t/s")
		if err != nil || p.GetState() == migrate.Done.String() || p.GetReason() == "orphaned migration" {
			t.Errorf("got progress %v, %v; want the requested migration's own failure", p, err)
		}
		source.mustMigrate("s", target)
		target.writeAndAppend("s", chainA, 51, 1)
	})
}

// wipeStore deletes a stopped node's hashes.
func (m *testNode) wipeStore() { m.fs = vfs.NewMem() }

// Lost hashes are recovered from the backup, then from the engine. Unrecoverable ones are reported.
func TestHashesAreLost(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[2]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 1500)
		var backup *testNode
		tc.Eventually(time.Second, "a backup to be recorded", func() bool {
			for _, m := range tc.Nodes {
				if owner.getSession("s").GetBackupName() == "node"+string(rune('0'+m.Index)) {
					backup = m
				}
			}
			return backup != nil
		})

		other := tc.Nodes[1-backup.Index]
		restartWithEmptyStore := func(nodes ...*testNode) {
			t.Helper()
			for _, m := range nodes {
				m.Crash()
				m.wipeStore()
			}
			for _, m := range nodes {
				m.Start()
				m.waitCaughtUp("s")
			}
		}

		// The owner recovers its hashes from the backup.
		restartWithEmptyStore(owner)
		if hashes, err := owner.readHashes("s"); err != nil || !slices.Equal(hashes, chain(chainA, 0, 1500)) {
			t.Fatalf("after wiping the owner's store: got %d hashes, %v; want 1500", len(hashes), err)
		}

		// The next append refills a wiped backup, so the owner can recover from it again.
		restartWithEmptyStore(backup)
		owner.writeAndAppend("s", chainA, 1500, 1)
		owner.Crash()
		owner.wipeStore()
		owner.Start()
		owner.waitCaughtUp("s")
		if hashes, err := owner.readHashes("s"); err != nil || len(hashes) != 1501 {
			t.Fatalf("after wiping the backup and then the owner: got %d hashes, %v; want 1501", len(hashes), err)
		}

		// With both copies lost, only an open that supplies the matching hashes repairs the
		// session.
		restartWithEmptyStore(owner, backup)
		if _, err := owner.append("s", 1501, chain(chainA, 1501, 1)); !errors.Is(err, paging.ErrLost) {
			t.Fatalf("append after wiping both stores: got %v, want ErrLost", err)
		}
		_, err := owner.open("s",
			func(r *kvtierv1.OpenSessionRequest) { r.BlockHashes = paging.PackHashes(chain(chainB, 0, 1501)) })
		if !errors.Is(err, paging.ErrLost) {
			t.Fatalf("open with a different chain: got %v, want ErrLost", err)
		}

		repaired, err := owner.open("s",
			func(r *kvtierv1.OpenSessionRequest) { r.BlockHashes = paging.PackHashes(chain(chainA, 0, 1501)) })
		if err != nil || repaired.GetSession().GetBlocks() != 1501 {
			t.Fatalf("open with the engine's hashes = %v, %v; want 1501 blocks", repaired, err)
		}

		owner.writeAndAppend("s", chainA, 1501, 1)

		// The owner is permanently down, and the engine has only part of the chain. A partial chain
		// can be verified only in whole segments of 1024 hashes.
		owner.Crash()
		backup.Crash()
		backup.wipeStore()
		backup.Start()
		tc.Eventually(
			30*time.Second,
			"the owner to be marked down",
			func() bool { return !other.svc.isServing(owner.ID) },
		)
		got := other.mustOpen("s",
			func(r *kvtierv1.OpenSessionRequest) { r.BlockHashes = paging.PackHashes(chain(chainA, 0, 1100)) })
		if !got.GetTakenOver() || got.GetLostBlocks() != 1502-1024 || got.GetSession().GetBlocks() != 1024 {
			t.Errorf("got %v, want a takeover that keeps 1024 of 1502 blocks", got)
		}
		other.writeAndAppend("s", chainC, 1024, 5)
	})
}

// If the new owner fails right after a migration, the hashes come from the former owner.
func TestFormerOwnerKeepsHashes(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		source := tc.Nodes[1]
		target := tc.Nodes[3]
		successor := tc.Nodes[2]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 700)

		// Delete the backup's copy.
		for _, m := range tc.Nodes {
			if m != source && m.svc.cfg.Store.Drop("t/s", ^uint64(0)) != nil {
				t.Fatal("cannot drop the stored hashes")
			}
		}

		source.mustMigrate("s", target)
		target.Crash()
		tc.Eventually(
			30*time.Second,
			"the owner to be marked down",
			func() bool { return !successor.svc.isServing(target.ID) },
		)
		got := successor.mustOpen("s", nil)
		if !got.GetTakenOver() || got.GetLostBlocks() != 0 || got.GetSession().GetBlocks() != 700 {
			t.Errorf("got %v, want a takeover that keeps all 700 blocks", got)
		}
	})
}

// A takeover waits for a partitioned backup instead of truncating the session.
func TestTakeOverWaitsForHashes(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[3]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 100)

		// Find the node that holds the backup, and another one to take the session over.
		var backup, successor *testNode
		tc.Eventually(
			time.Second,
			"a backup to be recorded",
			func() bool { return owner.getSession("s").GetBackupName() != "" },
		)
		for _, m := range tc.Nodes[:3] {
			switch hashes, _ := m.svc.cfg.Store.Hashes("t/s", 1); {
			case len(hashes) == 100:
				backup = m
			default:
				successor = m
			}
		}

		// The takeover fails while the backup is unreachable, and loses nothing afterwards.
		owner.Crash()
		tc.Eventually(
			30*time.Second,
			"the owner to be marked down",
			func() bool { return !successor.svc.isServing(owner.ID) },
		)
		tc.Net.SetCut(successor.Index, backup.Index, true)
		_, err := successor.open("s", nil)
		if !errors.Is(err, paging.ErrUnavailable) && !errors.Is(err, paging.ErrExpired) {
			t.Errorf("takeover while the backup is unreachable: got %v, want ErrUnavailable or ErrExpired", err)
		}

		tc.Net.Heal()
		tc.Eventually(30*time.Second, "the nodes to reconnect",
			func() bool { return successor.Cluster.Reachable(backup.ID) && successor.svc.isServing(backup.ID) })
		if got := successor.mustOpen("s", nil); got.GetLostBlocks() != 0 || got.GetSession().GetBlocks() != 100 {
			t.Errorf("open: got %v, want 100 blocks and none lost", got)
		}
	})
}

// A takeover based on a stale record cannot drop appends of an owner that has come back.
func TestTakeOverFromAnOwnerThatIsBack(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		owner, other := tc.Nodes[3], tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 10)
		tc.awaitOwner("s", owner)

		// The owner is partitioned, is marked down, and then appends again while still marked down.
		tc.Net.Isolate(owner.Index, len(tc.Nodes), true)
		tc.Eventually(30*time.Second, "the owner to be marked down",
			func() bool { return !other.svc.isServing(owner.ID) })
		before := other.svc.records.get("t/s")
		tc.Gossip.Freeze(true) // keep it marked down
		tc.Net.Heal()
		tc.Eventually(10*time.Second, "the owner to append",
			func() bool { _, err := owner.append("s", 10, chain(chainA, 10, 3)); return err == nil })
		tc.Eventually(time.Second, "the append to replicate",
			func() bool { return other.svc.records.get("t/s").GetChain().GetBlocks() == 13 })
		if other.svc.isServing(owner.ID) {
			t.Fatal("test setup: the owner is recorded as up")
		}

		// Neither the stale record nor the current one allows a takeover.
		err := other.svc.hashes.takeOver(t.Context(), before, nil, "", false /* waitForRestart */)
		if !errors.Is(err, paging.ErrMoved) {
			t.Errorf("takeover with a stale record: got %v, want ErrMoved", err)
		}
		if got, err := other.open("s", nil); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("open while the owner is active again = %v, %v; want ErrUnavailable", got, err)
		}

		tc.Gossip.Freeze(false)
		tc.Eventually(10*time.Second, "the owner to be marked up",
			func() bool { _, err := other.open("s", nil); return errors.Is(err, paging.ErrMoved) })
		owner.writeAndAppend("s", chainA, 13, 1)
	})
}

// Open reports only committed blocks. Otherwise the engine would not repeat an append that may
// never be applied.
func TestOpenReportsCommittedBlocksOnly(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[2]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 10)
		tc.Net.Isolate(owner.Index, len(tc.Nodes), true)
		if _, err := owner.append("s", 10, chain(chainA, 10, 3)); err == nil {
			t.Fatal("an append without a quorum is acknowledged")
		}
		got := owner.mustOpen("s", nil)
		if got.GetSession().GetBlocks() != 10 ||
			got.GetSession().GetTokens() != 10*16 {
			t.Errorf("open: got %v, want only the 10 committed blocks", got)
		}

		tc.Net.Heal()
		tc.Eventually(30*time.Second, "the append to succeed", func() bool {
			got, err := owner.append("s", 10, chain(chainA, 10, 4))
			return err == nil && got.GetBlocks() == 14
		})
	})
}

// Concurrent takeovers do not overwrite each other.
func TestConcurrentCalls(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[2], tc.Nodes[1]
		nodeA.mustOpen("s", nil)
		nodeA.writeAndAppend("s", chainA, 0, 60)

		// Five calls race to take the session over and repeat the same append.
		nodeA.Crash()
		tc.Eventually(
			30*time.Second,
			"the owner to be marked down",
			func() bool { return !nodeB.svc.isServing(nodeA.ID) },
		)
		var calls sync.WaitGroup
		for range 5 {
			calls.Go(func() {
				if _, err := nodeB.open("s", nil); err != nil {
					t.Error(err)
				}
				if _, err := nodeB.append("s", 60, chain(chainA, 60, 3)); err != nil {
					t.Error(err)
				}
			})
		}

		calls.Wait()

		// A delayed write from the former owner is ignored.
		req := &kvtierv1.PutSessionHashesRequest{
			Session:     "t/s",
			Epoch:       nodeB.svc.records.get("t/s").GetEpoch(),
			BlockHashes: paging.PackHashes(chain(9, 0, 2)),
		}

		if err := nodeB.svc.hashes.storeBackup(t.Context(), req); err != nil {
			t.Error(err)
		}
		hashes, err := nodeB.svc.cfg.Store.Hashes("t/s", nodeB.svc.records.get("t/s").GetEpoch())
		if err != nil || !slices.Equal(hashes, chain(chainA, 0, 63)) {
			t.Errorf("got %d stored hashes, %v; want the 63 acknowledged ones", len(hashes), err)
		}
	})
}

// A node that restarts without a quorum sees no sessions, but must not sweep their hashes.
func TestHashesOutliveTheQuorum(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[2]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 100)
		for _, m := range tc.Nodes {
			m.Crash()
		}

		owner.Start()
		time.Sleep(10 * time.Minute)
		if kept, err := owner.store.Hashes("t/s", 1); err != nil || len(kept) != 100 {
			t.Errorf("got %d stored hashes, %v; want 100", len(kept), err)
		}

		for _, m := range tc.Nodes[:2] {
			m.Start()
		}
		owner.waitCaughtUp("s")
		owner.writeAndAppend("s", chainA, 100, 1)
	})
}

// The sweep deletes a closed session's hashes, unless the name was reused meanwhile.
func TestHashesAreSwept(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		storedEpochs := func() int {
			epochs, err := owner.store.Epochs("t/s")
			if err != nil {
				t.Fatal(err)
			}
			return len(epochs)
		}

		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 10)
		owner.closeSession("s")
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainB, 0, 5)
		if err := owner.svc.hashes.deleteObsolete("t/s"); err != nil || storedEpochs() != 2 {
			t.Errorf("after the name was reused: %d epochs are stored, %v; want 2", storedEpochs(), err)
		}

		owner.writeAndAppend("s", chainB, 5, 5)
		owner.closeSession("s")
		tc.Eventually(3*time.Minute, "the hashes to be deleted", func() bool { return storedEpochs() == 0 })
	})
}

// A backup that rejects writes is retried occasionally, without flooding the Raft log.
func TestBackupRejectsWrites(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[0], tc.Nodes[1]
		nodeB.svc.Close()
		for i := range maxRepairsPerPass + 1 {
			name := fmt.Sprint("s", i)
			nodeA.mustOpen(name, nil)
			nodeA.writeAndAppend(name, i, 0, 1)
		}

		time.Sleep(sweepInterval + 5*time.Second)
		before := nodeA.Cluster.Directory().Status().AppliedIndex
		time.Sleep(sweepInterval)
		if added := nodeA.Cluster.Directory().Status().AppliedIndex - before; added > maxRepairsPerPass/2 {
			t.Errorf("%d log entries in %v while idle", added, sweepInterval)
		}
	})
}

// Every append restarts a session's TTL.
func TestAppendRestartsSessionTTL(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) { // no backup
		owner := tc.Nodes[0]
		owner.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Ttl = durationpb.New(20 * time.Second)
		})

		for i := range 18 {
			time.Sleep(5 * time.Second)
			owner.writeAndAppend("s", chainA, i, 1)
		}

		time.Sleep(20*time.Second + 2*expireInterval)
		if hashes, err := owner.readHashes("s"); !errors.Is(err, paging.ErrNotFound) {
			t.Errorf("unused session: got %d hashes, %v; want ErrNotFound", len(hashes), err)
		}
	})
}
