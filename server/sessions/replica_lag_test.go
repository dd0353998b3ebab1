package sessions

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// These tests check session calls on a node whose replica of the directory lags behind the leader.
// A backup is something else: the node that keeps a second copy of a session's block hashes.

// A restarted node must not return ErrNotFound while replaying its log, or the engine would abandon
// the session.
func TestAppendDuringLogReplayIsRetryable(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 10)
		owner.Crash()

		// A replica applies its log only once it hears from a leader.
		tc.Net.Isolate(owner.Index, len(tc.Nodes), true)
		owner.Start()
		tryAppend := func() bool {
			_, err := owner.append("s", 10, chain(chainA, 10, 1))
			if errors.Is(err, paging.ErrNotFound) || (err != nil && !errors.Is(err, paging.ErrUnavailable)) {
				t.Fatalf("append after the restart: got %v, want success or ErrUnavailable", err)
			}
			return err == nil
		}
		if tryAppend() {
			t.Fatal("an isolated node acknowledged an append")
		}

		tc.Net.Heal()
		tc.Eventually(time.Minute, "the append to succeed", tryAppend)
	})
}

// An owner with a stale replica must not acknowledge a repeated append to a closed session.
func TestRepeatedAppendToAClosedSession(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[2]
		if tc.Leader() != tc.Nodes[0] {
			t.Fatal("test setup: node 0 is not the leader")
		}

		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 10)
		tc.Net.SetCut(0, 2, true)
		tc.Net.SetCut(2, 0, true)
		tc.Nodes[1].closeSession("s")
		if resp, err := owner.append("s", 0, chain(chainA, 0, 10)); err == nil {
			t.Errorf("append succeeded with %d blocks", resp.GetBlocks())
		}
	})
}

// A script that removes a node takes ErrNotFound as success.
func TestUnknownNodeIsReportedOnlyByACurrentReplica(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		restarted, other := tc.Nodes[1], tc.Nodes[2].svc.cfg.Self.String()
		restarted.Crash()
		tc.Net.Isolate(restarted.Index, len(tc.Nodes), true)
		restarted.Start()
		if _, err := restarted.svc.FindNode(other); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("a member, before the log is replayed: got %v, want ErrUnavailable", err)
		}

		tc.Net.Heal()
		tc.Eventually(time.Minute, "the member to be found", func() bool {
			_, err := restarted.svc.FindNode(other)
			if errors.Is(err, paging.ErrNotFound) {
				t.Fatal(err)
			}
			return err == nil
		})
		tc.Eventually(time.Minute, "an unknown name to be reported", func() bool {
			_, err := restarted.svc.FindNode("nobody")
			return errors.Is(err, paging.ErrNotFound)
		})

		// Once it is cut off again, it would not hear of a new member.
		tc.Net.Isolate(restarted.Index, len(tc.Nodes), true)
		time.Sleep(10 * time.Second)
		if _, err := restarted.svc.FindNode("nobody"); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("an unknown name, while cut off: got %v, want ErrUnavailable", err)
		}
	})
}

// setLeaderTargetCut cuts or restores the link between nodes 0 and 2.
func setLeaderTargetCut(tc *testCluster, isCut bool) {
	tc.Net.SetCut(0, 2, isCut)
	tc.Net.SetCut(2, 0, isCut)
}

// withLaggingTarget migrates session "s" to a node that has not heard of the result when test runs.
func withLaggingTarget(t *testing.T, test func(t *testing.T, tc *testCluster, source, target *testNode)) {
	withCluster(t, 3, func(tc *testCluster) {
		tc.configure = func(c *Config) {
			c.Logger = slog.New(&migrationStateHook{hook: func(_, s string) {
				if s == "freezing" {
					setLeaderTargetCut(tc, true)
				}
			}})
		}
	}, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[1], tc.Nodes[2]
		if tc.Leader() != tc.Nodes[0] {
			t.Fatal("test setup: node 0 is not the leader")
		}

		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 50)
		source.mustMigrate("s", target)
		target.svc.records.mu.Lock()
		delete(target.svc.records.mu.provisional, "t/s") // simulate a lost NotifyOwner
		target.svc.records.mu.Unlock()

		if target.svc.records.get("t/s").GetEpoch() != 1 {
			t.Fatal("test setup: the replica already reflects the migration")
		}
		test(t, tc, source, target)
	})
}

// The source of a migration asks the new owner again if that has not heard of the migration yet.
func TestGetFromLaggingTarget(t *testing.T) {
	t.Parallel()
	withLaggingTarget(t, func(t *testing.T, tc *testCluster, source, target *testNode) {
		defer setLeaderTargetCut(tc, false)
		time.AfterFunc(10*time.Millisecond, func() { // a late NotifyOwner
			target.svc.records.setProvisional(source.svc.records.get("t/s"))
		})

		ctx, cancel := context.WithTimeout(t.Context(), confirmTimeout/2)
		defer cancel()
		got, err := source.svc.Get(ctx, &kvtierv1.GetSessionRequest{Session: "s", Tenant: "t", Usage: true})
		if err != nil || len(got.GetSession().GetOwnerUsage()) == 0 {
			t.Errorf("Get = %v, %v; want the usage that only the owner knows", got, err)
		}
	})
}

// An engine can open a migrated session on the target even if the target's replica lags.
func TestOpenOnLaggingTarget(t *testing.T) {
	t.Parallel()
	withLaggingTarget(t, func(t *testing.T, tc *testCluster, _, target *testNode) {
		go func() {
			time.Sleep(2 * replicaLagTimeout)
			setLeaderTargetCut(tc, false)
		}()

		if _, err := target.open("s", nil); err != nil {
			t.Error(err)
		}
		tc.awaitOwner("s", target)
	})
}

// A takeover loses no blocks, even if the backup's replica has not applied the last append. It may
// fail with ErrUnavailable, which the engine retries.
func TestTakeOverFromLaggingBackup(t *testing.T) {
	t.Parallel()
	withCluster(t, 5, nil, func(t *testing.T, tc *testCluster) {
		leader := tc.Nodes[0]
		successor := tc.Nodes[1]
		owner := tc.Nodes[3]
		backupNode := tc.Nodes[4]
		if tc.Leader() != leader {
			t.Fatal("test setup: node 0 is not the leader")
		}

		// Find a session name whose backup is backupNode.
		session := ""
		for i := 0; session == ""; i++ {
			name := fmt.Sprint("s", i)
			owner.mustOpen(name, nil)
			if owner.svc.hashes.chooseBackup("t/"+name, ids.NodeID{}) == backupNode.ID {
				session = name
			}
		}

		owner.writeAndAppend(session, chainA, 0, 10)
		tc.Eventually(time.Second, "the backup to reflect the first append",
			func() bool { return backupNode.svc.records.get("t/"+session).GetSequence() == 1 })

		// Cut off from the leader, the backup receives the next hashes but not the Raft entry that
		// commits them.
		tc.Net.SetCut(leader.Index, backupNode.Index, true)
		tc.Net.SetCut(backupNode.Index, leader.Index, true)
		owner.writeAndAppend(session, chainA, 10, 10)
		owner.Crash()
		tc.Eventually(
			30*time.Second,
			"the owner to be marked down",
			func() bool { return !successor.svc.isServing(owner.ID) },
		)
		if backupNode.svc.records.get("t/"+session).GetSequence() != 1 {
			t.Fatal("test setup: the backup is not behind")
		}

		got, err := successor.open(session, nil)
		if got.GetLostBlocks() != 0 || (err != nil && !errors.Is(err, paging.ErrUnavailable)) {
			t.Errorf("open = %v, %v; want no lost blocks and no error other than ErrUnavailable", got, err)
		}
	})
}

// Every node reports an append as soon as it is acknowledged, even if the hashes span several
// peer RPCs.
func TestGetIncludesAcknowledgedAppends(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[2]
		owner.mustOpen("s", nil)
		var all []paging.BlockHash
		for _, n := range []int{1, 1, 1, hashesPerCall, 1, 1} {
			for _, reader := range tc.Nodes {
				added := chain(chainA, len(all), n)
				if _, err := owner.append("s", len(all), added); err != nil {
					t.Fatal(err)
				}
				all = append(all, added...)

				got, err := reader.svc.Get(t.Context(),
					&kvtierv1.GetSessionRequest{Session: "s", Tenant: "t", ToBlock: math.MaxUint64})
				if err != nil || got.GetSession().GetBlocks() != uint64(len(all)) ||
					!bytes.Equal(got.GetBlockHashes(), paging.PackHashes(all)) {
					t.Fatalf("node %d has %d of %d blocks: %v", reader.Index, got.GetSession().GetBlocks(), len(all),
						err)
				}
			}
		}
	})
}

// Reopening a session that another node has just closed starts a new one.
func TestOpenRightAfterCloseElsewhere(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[2]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 10)

		// Keep the close from reaching the owner's replica until the owner has started to reopen.
		leader := tc.Leader()
		tc.Net.SetCut(leader.Index, owner.Index, true)
		leader.closeSession("s")
		if owner.svc.records.get("t/s") == nil {
			t.Fatal("test setup: the owner's replica reflects the close already")
		}
		time.AfterFunc(time.Millisecond, func() { tc.Net.SetCut(leader.Index, owner.Index, false) })

		if blocks := owner.mustOpen("s", nil).GetSession().GetBlocks(); blocks != 0 {
			t.Errorf("the reopened session has %d blocks, want 0", blocks)
		}
	})
}
