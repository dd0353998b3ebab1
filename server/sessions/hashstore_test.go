package sessions

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

// backup returns a session's backup node, or nil.
func (m *testNode) backup(session string) *testNode {
	var id ids.NodeID
	if copy(id[:], m.svc.records.get("t/"+session).GetBackup()) == 0 {
		return nil
	}
	return m.tc.Nodes[id[0]-1]
}

// Backups are spread evenly even for similar session IDs.
func TestBackups(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		backupCounts := map[*testNode]int{}
		for i := range 60 {
			name := fmt.Sprint("chat-", i)
			owner.mustOpen(name, nil)
			owner.writeAndAppend(name, i, 0, 2)
			backupCounts[owner.backup(name)]++
		}

		for _, m := range tc.Nodes[1:] {
			if backupCounts[m] < 8 {
				t.Errorf("node %d backs up %d of 60 sessions, want at least 8", m.Index, backupCounts[m])
			}
		}
	})
}

// If an append stays pending for minutes, the backup deletes its hashes as unused. They must be
// sent again before the append commits.
func TestBackupAfterLongPartition(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withCluster(t, 5, nil, func(t *testing.T, tc *testCluster) {
		owner, peer := tc.Nodes[3], tc.Nodes[4]
		if leader := tc.Leader(); leader == owner || leader == peer {
			t.Fatal("test setup: the leader is in the minority partition")
		}

		owner.mustOpen("s", nil)
		tc.Eventually(time.Second, "the peer to apply its log",
			func() bool {
				return peer.svc.records.get("t/s") != nil && peer.Cluster.Directory().Status().ApplyLag == 0
			})
		for _, m := range tc.Nodes[:3] {
			for _, cut := range []*testNode{owner, peer} {
				tc.Net.SetCut(m.Index, cut.Index, true)
				tc.Net.SetCut(cut.Index, m.Index, true)
			}
		}

		tc.Eventually(30*time.Second, "the owner to choose the peer as its backup",
			func() bool { return owner.svc.hashes.chooseBackup("t/s", ids.NodeID{}) == peer.ID })
		hashesOnBackup := func() int {
			hashes, err := peer.store.Hashes("t/s", 1)
			if err != nil {
				t.Fatal(err)
			}
			return len(hashes)
		}

		_, err := owner.append("s", 0, chain(chainA, 0, 10))
		if !errors.Is(err, paging.ErrUnavailable) ||
			hashesOnBackup() != 10 {
			t.Fatalf(
				"append without a quorum: got %v and %d hashes on the backup, want ErrUnavailable and 10",
				err,
				hashesOnBackup(),
			)
		}

		time.Sleep(3 * time.Minute)
		if hashesOnBackup() != 0 {
			t.Fatal("test setup: the backup still has the hashes")
		}

		tc.Net.Heal()
		tc.Eventually(30*time.Second, "the repeated append to succeed",
			func() bool { _, err := owner.append("s", 0, chain(chainA, 0, 10)); return err == nil })
		if backup := owner.backup("s"); backup == nil {
			t.Error("the session has no backup after the append committed")
		} else if hashes, err := backup.store.Hashes("t/s", 1); err != nil || len(hashes) != 10 {
			t.Errorf("recorded backup %d has %d hashes, %v", backup.Index, len(hashes), err)
		}
	})
}

func TestLongSessionsShrinkTheCacheAtOnce(t *testing.T) {
	const blocks = 1 << 14
	chain := paging.NewSessionChain()
	chain.Append(make([]paging.BlockHash, blocks), blocks)

	store := newHashStore(nil, nil)
	for i := range 3 * maxCachedHashes / blocks {
		state, release, err := store.lockSession(t.Context(), fmt.Sprint("t/", i))
		if err != nil {
			t.Fatal(err)
		}
		state.chain = chain
		release()
	}
	if cached := len(store.cachedSessions()) * blocks; cached > maxCachedHashes*3/2 {
		t.Errorf("the cache holds %d hashes", cached)
	}
}
