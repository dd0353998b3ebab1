package directory

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// After a snapshot is restored, nodes publish the claims, releases and restarts that followed it
// again, until the directory matches their inventories (the blocks that they hold).
func TestRestoredDirectoryFollowsTheInventories(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		r := rand.New(rand.NewPCG(testutil.Seed(t), 6))
		notRestarted := statetest.NodeID(1)
		restarted := statetest.NodeID(2)
		inventories := map[ids.NodeID]*fakeInventory{}
		claimers := map[ids.NodeID]*Claimer{}

		// Two nodes publish their claims before the snapshot is saved.
		for _, id := range []ids.NodeID{notRestarted, restarted} {
			inventories[id] = newFakeInventory()
			for range 500 {
				inventories[id].set(statetest.RandomKey(r, 100_000), paging.PartsOf(0))
			}
			claimers[id] = startClaimer(t, tc, id, 1, inventories[id])
			tc.waitForClaims(t, id, inventories[id], 10*time.Second)
		}

		var saved bytes.Buffer
		if err := tc.node(notRestarted).SaveSnapshot(t.Context(), &saved); err != nil {
			t.Fatal(err)
		}

		// After the snapshot, one node restarts and both change their inventories.
		claimers[restarted].Close()
		claimers[restarted] = startClaimer(t, tc, restarted, 2, inventories[restarted])
		for id, inventory := range inventories {
			for range 300 {
				k := statetest.RandomKey(r, 100_000)
				parts := paging.PartMask(r.Uint64N(2))
				inventory.set(k, parts)
				claimers[id].Set(k, runs.Claim{Parts: parts})
			}

			for k := range inventory.held { // release one arbitrary claim
				inventory.set(k, paging.PartSet{})
				claimers[id].Set(k, runs.Claim{})
				break
			}
			tc.waitForClaims(t, id, inventory, 10*time.Second)
		}

		// The restore discards those changes, so the nodes must publish them again.
		leader := tc.leader(t, 5*time.Second)
		if err := tc.node(leader).RestoreSnapshot(t.Context(), bytes.NewReader(saved.Bytes())); err != nil {
			t.Fatal(err)
		}

		for id, inventory := range inventories {
			tc.waitForClaims(t, id, inventory, 15*time.Second)
		}

		tc.awaitSameState(t, 10*time.Second)
		tc.upNodes()[0].dir.Read(func(s *dirstate.State) {
			if got := nodeRecord(s, restarted).Incarnation; got != 2 {
				t.Errorf("the restarted node has incarnation %d, want 2", got)
			}
		})

		// New claims still work.
		for id, inventory := range inventories {
			k := statetest.RandomKey(r, 100_000)
			inventory.set(k, paging.PartMask(3))
			claimers[id].Set(k, runs.Claim{Parts: paging.PartMask(3)})
			tc.waitForClaims(t, id, inventory, 5*time.Second)
		}

		if voters := tc.node(leader).Status().Voters; voters != 3 {
			t.Errorf("got %d voters after the restore, want 3", voters)
		}
	})
}

// A rejected restore changes nothing.
func TestRestoreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		leader := tc.leader(t, 5*time.Second)
		tc.propose(t, leader, statetest.Join(statetest.NodeID(50), 1, "before"), 5*time.Second)
		var saved, oversized, newerVersion bytes.Buffer
		if err := tc.node(leader).SaveSnapshot(t.Context(), &saved); err != nil {
			t.Fatal(err)
		}

		// Besides the valid snapshot, prepare one that exceeds the claim budget and one of a newer
		// version.
		if err := stateWithClaims(t, 500).Snapshot().Write(&oversized); err != nil {
			t.Fatal(err)
		}

		newerVersion.Write(editSnapshot(dirstate.New(1), func(header *kvtierv1.SnapshotHeader) { header.Version++ }))
		tc.propose(t, leader, statetest.Join(statetest.NodeID(51), 1, "after"), 5*time.Second)
		tc.awaitSameState(t, 5*time.Second)

		// Each restore fails with its own error.
		intact := saved.Bytes()
		flipped := slices.Clone(intact)
		flipped[len(flipped)/2] ^= 4
		leaderDir := tc.node(leader)
		leaderDir.cfg.MaxClaims = 499 // one less than the oversized snapshot needs
		cancelled, cancel := context.WithCancel(t.Context())
		cancel()
		for what, restore := range map[string]struct {
			ctx  context.Context
			node *Directory
			data []byte
			want error
		}{
			"on a follower":         {t.Context(), tc.otherRunningNode(leader), intact, paging.ErrUnavailable},
			"flipped bit":           {t.Context(), leaderDir, flipped, paging.ErrCorrupt},
			"truncated":             {t.Context(), leaderDir, intact[:len(intact)-1], paging.ErrCorrupt},
			"trailing data":         {t.Context(), leaderDir, append(slices.Clone(intact), 0), paging.ErrCorrupt},
			"empty":                 {t.Context(), leaderDir, nil, paging.ErrCorrupt},
			"newer version":         {t.Context(), leaderDir, newerVersion.Bytes(), paging.ErrIncompatible},
			"over the claim budget": {t.Context(), leaderDir, oversized.Bytes(), paging.ErrNoSpace},
			"cancelled context":     {cancelled, leaderDir, intact, context.Canceled},
		} {
			err := restore.node.RestoreSnapshot(restore.ctx, bytes.NewReader(restore.data))
			if !errors.Is(err, restore.want) {
				t.Errorf("%s: got %v, want %v", what, err, restore.want)
			}
		}

		// The command committed after the snapshot is still there.
		for _, node := range tc.upNodes() {
			node.dir.Read(func(state *dirstate.State) {
				if !hasNode(state, statetest.NodeID(51)) {
					t.Errorf("node %s reverted to an older state", node.id.Short())
				}
			})
		}
	})
}

// otherRunningNode returns a running node other than id.
func (tc *testCluster) otherRunningNode(id ids.NodeID) *Directory {
	for _, n := range tc.upNodes() {
		if n.id != id {
			return n.dir
		}
	}
	return nil
}

// stateWithClaims returns a state in which one node has count claims.
func stateWithClaims(t *testing.T, count int) *dirstate.State {
	t.Helper()
	var changes []byte
	for i := range count {
		changes = dirstate.AppendChange(changes, statetest.SpreadKey(i), runs.Claim{Parts: paging.PartsOf(0)})
	}

	s := dirstate.New(int64(count))
	node := statetest.NodeID(1)
	for _, c := range []*kvtierv1.DirectoryCommand{
		statetest.Join(node, 1, "a"), statetest.ClaimBatch(node, 1, 1, changes),
	} {
		if result, err := s.Apply(c); err != nil || result != dirstate.OK {
			t.Fatal(result, err)
		}
	}
	return s
}
