package directory

import (
	"bytes"
	"context"
	"errors"
	"io"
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
	for name, incarnation := range map[string]ids.Incarnation{"same process": 1, "restarted": 2} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { restoreAfterChanges(t, incarnation) })
		})
	}
}

func restoreAfterChanges(t *testing.T, incarnation ids.Incarnation) {
	tc, id := newCluster(t, 1), statetest.NodeID(1)
	r := rand.New(rand.NewPCG(testutil.Seed(t), 6))
	inventory := newFakeInventory()
	for range 500 {
		inventory.set(statetest.RandomKey(r, 100_000), paging.PartsOf(0))
	}
	claimer := startClaimer(t, tc, id, 1, inventory)
	tc.waitForClaims(t, id, inventory, 10*time.Second)

	var saved bytes.Buffer
	must(t, tc.node(id).SaveSnapshot(t.Context(), &saved))

	// After the snapshot, the node may restart, and changes its inventory.
	if incarnation > 1 {
		claimer.Close()
		claimer = startClaimer(t, tc, id, uint64(incarnation), inventory)
	}
	set := func(k ids.BlockKey, parts paging.PartSet) {
		inventory.set(k, parts)
		claimer.Set(k, runs.Claim{Parts: parts})
	}
	for range 300 {
		set(statetest.RandomKey(r, 100_000), paging.PartMask(r.Uint64N(2)))
	}
	for k := range inventory.held { // release one arbitrary claim
		set(k, paging.PartSet{})
		break
	}
	tc.waitForClaims(t, id, inventory, 10*time.Second)

	// The restore discards those changes, so the node must publish them again.
	must(t, tc.node(id).RestoreSnapshot(t.Context(), &saved))
	tc.waitForClaims(t, id, inventory, 15*time.Second)
	tc.node(id).Read(func(s *dirstate.State) {
		if got := nodeRecord(s, id).Incarnation; got != incarnation {
			t.Errorf("the node has incarnation %d, want %d", got, incarnation)
		}
	})

	// Other nodes join the restored cluster, and new claims reach them.
	tc.add(t)
	tc.add(t)
	tc.awaitVoters(t, 3)
	set(statetest.RandomKey(r, 100_000), paging.PartMask(3))
	tc.waitForClaims(t, id, inventory, 5*time.Second)
	tc.awaitSameState(t, 10*time.Second)
}

// Raft could leave a replica behind if the leader changed during a restore. So a cluster with other members refuses
// one, even if they join while the snapshot is being read.
func TestRestoreNeedsAClusterOfOne(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc, first := newCluster(t, 1), statetest.NodeID(1)
		var saved bytes.Buffer
		must(t, tc.node(first).SaveSnapshot(t.Context(), &saved))
		tc.propose(t, first, statetest.Join(statetest.NodeID(51), 1, "after"), 5*time.Second)

		upload, uploader := io.Pipe()
		restored := make(chan error, 1)
		go func() { restored <- tc.node(first).RestoreSnapshot(t.Context(), upload) }()
		synctest.Wait()
		tc.add(t)
		tc.add(t)
		tc.awaitVoters(t, 3)
		_, err := uploader.Write(saved.Bytes())
		must(t, errors.Join(err, uploader.Close()))
		if err := <-restored; !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("a restore during which nodes joined: got %v, want ErrInvalid", err)
		}

		tc.awaitSameState(t, 5*time.Second)
		for _, node := range tc.upNodes() {
			err := node.dir.RestoreSnapshot(t.Context(), bytes.NewReader(saved.Bytes()))
			if !errors.Is(err, paging.ErrInvalid) {
				t.Errorf("a restore on a %s: got %v, want ErrInvalid", node.dir.Status().Role, err)
			}
			node.dir.Read(func(state *dirstate.State) {
				if !hasNode(state, statetest.NodeID(51)) {
					t.Errorf("node %s reverted to an older state", node.id.Short())
				}
			})
		}
	})
}

// A rejected restore changes nothing.
func TestRestoreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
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
			data []byte
			want error
		}{
			"flipped bit":           {t.Context(), flipped, paging.ErrCorrupt},
			"truncated":             {t.Context(), intact[:len(intact)-1], paging.ErrCorrupt},
			"trailing data":         {t.Context(), append(slices.Clone(intact), 0), paging.ErrCorrupt},
			"empty":                 {t.Context(), nil, paging.ErrCorrupt},
			"newer version":         {t.Context(), newerVersion.Bytes(), paging.ErrIncompatible},
			"over the claim budget": {t.Context(), oversized.Bytes(), paging.ErrNoSpace},
			"cancelled context":     {cancelled, intact, context.Canceled},
		} {
			err := leaderDir.RestoreSnapshot(restore.ctx, bytes.NewReader(restore.data))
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
