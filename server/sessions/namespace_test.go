package sessions

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// inVariant registers a variant of the cluster's namespace on all nodes, and returns an option that opens a session in
// it. Nothing announces the variant to the directory.
func (tc *testCluster) inVariant(edit func(*paging.Namespace)) func(*kvtierv1.OpenSessionRequest) {
	tc.T.Helper()
	ns := *tc.Namespace
	edit(&ns)
	for _, m := range tc.Nodes {
		if _, err := m.Tiers.RegisterNamespace(&ns); err != nil {
			tc.T.Fatal(err)
		}
	}
	id := ns.ID()
	return func(r *kvtierv1.OpenSessionRequest) { r.NamespaceId = id[:] }
}

// changeSetting edits a namespace as a rollout does.
func changeSetting(ns *paging.Namespace) { ns.Layout.EngineLayout += " with another setting" }

func (m *testNode) expectRefusal(want error, configure func(*kvtierv1.OpenSessionRequest)) {
	m.tc.T.Helper()
	if _, err := m.open("s", configure); !errors.Is(err, want) {
		m.tc.T.Fatalf("open: got %v, want %v", err, want)
	}
}

func TestSessionFollowsItsConversationIntoAnotherNamespace(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner, other := tc.Nodes[1], tc.Nodes[2]
		afterRollout := tc.inVariant(changeSetting)
		owner.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) { r.Pin, r.Ttl = true, durationpb.New(time.Hour) })
		owner.writeAndAppend("s", chainA, 0, 10)
		tc.awaitOwner("s", owner)
		before := owner.getSession("s")

		// The new engine is on another node. The session changes, but the pin keeps it on its owner.
		other.expectRefusal(paging.ErrMoved, func(r *kvtierv1.OpenSessionRequest) { afterRollout(r); migrateOnOpen(r) })
		after := owner.mustOpen("s", afterRollout).GetSession()
		hasRestarted := after.GetEpoch() > before.GetEpoch() && after.GetBlocks() == 0
		hasKeptSettings := after.GetPinned() && after.GetTtl().AsDuration() == time.Hour
		if !hasRestarted || !hasKeptSettings || bytes.Equal(after.GetNamespaceId(), before.GetNamespaceId()) {
			t.Fatalf("session %v became %v", before, after)
		}

		_, err := owner.svc.Append(t.Context(), &kvtierv1.AppendSessionRequest{
			Session: "s", Tenant: "t", Epoch: before.GetEpoch(), BlockHashes: paging.PackHashes(chain(chainA, 0, 11)),
		})
		if !errors.Is(err, paging.ErrMoved) {
			t.Errorf("append of the old engine: got %v, want ErrMoved", err)
		}
		owner.expectRefusal(paging.ErrOverQuota, nil)

		// The new chain is as durable as any other.
		owner.writeAndAppend("s", chainB, 0, 4)
		owner.Crash()
		var resp *kvtierv1.OpenSessionResponse
		tc.Eventually(time.Minute, "the takeover", func() bool {
			resp, err = other.open("s", afterRollout)
			return err == nil
		})
		if _, err := other.append("s", 0, chain(chainB, 0, 5)); err != nil || resp.GetSession().GetBlocks() != 4 {
			t.Errorf("took over %v, and then appended with %v; want the 4 blocks of the new chain", resp, err)
		}

		time.Sleep(time.Minute)
		if info := other.mustOpen("s", nil).GetSession(); !bytes.Equal(info.GetNamespaceId(), tc.NamespaceID[:]) {
			t.Errorf("after a rollback, got session %v, want it in its first namespace", info)
		}
	})
}

func TestSessionChangesNamespaceAndOwnerInOneOpen(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		afterRollout := tc.inVariant(changeSetting)
		for i, session := range []string{"a", "b", "c"} { // the leader has each role once
			owner, next := tc.Nodes[i], tc.Nodes[(i+1)%3]
			owner.mustOpen(session, nil)
			owner.writeAndAppend(session, chainA, 0, 10)
			tc.awaitOwner(session, owner)

			next.mustOpen(session, func(r *kvtierv1.OpenSessionRequest) { afterRollout(r); migrateOnOpen(r) })
			next.writeAndAppend(session, chainB, 0, 3)
		}
	})
}

func TestRefusedChangeOfNamespaceLosesNothing(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		epoch := owner.mustOpen("s", nil).GetSession().GetEpoch()
		owner.writeAndAppend("s", chainA, 0, 10)

		owner.expectRefusal(paging.ErrInvalid, tc.inVariant(func(ns *paging.Namespace) { ns.Layout.Model = "other" }))
		owner.expectRefusal(paging.ErrUnknownNamespace, tc.inVariant(func(ns *paging.Namespace) { ns.Tenant = "u" }))

		owner.prepareMigrationInDirectory(epoch, tc.Nodes[1])
		owner.expectRefusal(paging.ErrFrozen, tc.inVariant(changeSetting))

		if info := owner.mustOpen("s", nil).GetSession(); info.GetEpoch() != epoch || info.GetBlocks() != 10 {
			t.Errorf("got session %v, want it unchanged", info)
		}
	})
}

func TestMigrationBetweenFailedNodesDoesNotPreventAChangeOfNamespace(t *testing.T) {
	t.Parallel()
	withCluster(t, 5, nil, func(t *testing.T, tc *testCluster) {
		afterRollout := tc.inVariant(changeSetting)
		owner, target := tc.Nodes[3], tc.Nodes[4]
		owner.prepareMigrationInDirectory(owner.mustOpen("s", nil).GetSession().GetEpoch(), target)
		owner.Crash()
		target.Crash()
		tc.Eventually(2*time.Minute, "the session to follow", func() bool {
			_, err := tc.Nodes[0].open("s", afterRollout)
			return err == nil
		})
	})
}

// prepareMigrationInDirectory marks session "s" as migrating. Its owner aborts that after orphanDelay.
func (m *testNode) prepareMigrationInDirectory(epoch uint64, target *testNode) {
	m.tc.T.Helper()
	prepare := &kvtierv1.PrepareMigration{Migration: make([]byte, 16), Target: target.ID[:]}
	_, err := m.svc.records.propose(m.tc.T.Context(), "t/s", m.ID, epoch,
		&kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Prepare{Prepare: prepare}})
	if err != nil {
		m.tc.T.Fatal(err)
	}
}
