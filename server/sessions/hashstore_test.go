package sessions

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// backup returns a session's backup node, or nil.
func (m *testNode) backup(session string) *testNode {
	var id ids.NodeID
	if copy(id[:], m.svc.records.get("t/"+session).GetBackup()) == 0 {
		return nil
	}
	return m.tc.Nodes[id[0]-1]
}

// Backups are spread evenly even for similar session IDs. A fork gets a backup promptly.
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

		_, err := owner.svc.Share(t.Context(),
			&kvtierv1.ShareSessionRequest{Tenant: "t", Session: "chat-1", Fork: "fork"})
		if err != nil {
			t.Fatal(err)
		}
		tc.Eventually(3*time.Second, "the fork to get a backup", func() bool { return owner.backup("fork") != nil })
	})
}

// Reading a range costs memory proportional to the range. The result is the same from the cache,
// the disk and another node.
func TestHashesOfARange(t *testing.T) {
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[0], tc.Nodes[1]
		const blocks = 60_000
		all := chain(chainA, 0, blocks)
		nodeA.mustOpen("s", nil)
		for first := 0; first < blocks; first += 20_000 {
			if _, err := nodeA.append("s", first, all[first:first+20_000]); err != nil {
				t.Fatal(err)
			}
		}

		tc.Eventually(10*time.Second, "both replicas to reflect all blocks", func() bool {
			return nodeA.svc.records.get("t/s").GetChain().GetBlocks() == blocks &&
				nodeB.svc.records.get("t/s").GetChain().GetBlocks() == blocks
		})

		for _, span := range []struct{ from, to, want uint64 }{
			{0, 10, 10}, {59_990, 0, 10}, {30_000, 30_001, 1}, {0, 0, blocks}, {blocks, 0, 0},
		} {
			for _, m := range tc.Nodes {
				ns, hashes, err := m.svc.Hashes(t.Context(), "t", "s", span.from, span.to)
				if err != nil || ns != tc.NamespaceID || uint64(len(hashes)) != span.want {
					t.Fatalf("node %d, blocks %d to %d: %d hashes, %v", m.Index, span.from, span.to, len(hashes), err)
				}
				for i := range hashes {
					if hashes[i] != all[span.from+uint64(i)] {
						t.Fatalf("node %d, blocks %d to %d: wrong hash at %d", m.Index, span.from, span.to, i)
					}
				}
			}
		}

		for _, m := range []*testNode{nodeA, nodeB} {
			// Ranges that are reversed or extend beyond the chain are invalid.
			for _, span := range [][2]uint64{{0, blocks + 1}, {5, 4}, {blocks + 1, 0}} {
				_, _, err := m.svc.Hashes(t.Context(), "t", "s", span[0], span[1])
				if !errors.Is(err, paging.ErrInvalid) {
					t.Errorf("node %d, blocks %d to %d: got %v, want ErrInvalid", m.Index, span[0], span[1], err)
				}
			}
		}

		// Reading 10 hashes must allocate less than a tenth of the chain, at 32 bytes per hash.
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		const calls = 50
		for range calls {
			if _, _, err := nodeA.svc.Hashes(t.Context(), "t", "s", 100, 110); err != nil {
				t.Fatal(err)
			}
		}

		runtime.ReadMemStats(&after)
		if perCall := (after.TotalAlloc - before.TotalAlloc) / calls; perCall > 32*blocks/10 {
			t.Errorf("reading 10 of %d hashes allocates %d bytes", blocks, perCall)
		}
	})
}

// Committed hashes can be read while an append waits for a quorum.
func TestHashesDuringAnAppend(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 50)
		tc.Net.Isolate(1, 3, true)
		appended := make(chan error, 1)
		go func() {
			_, err := owner.append("s", 50, chain(chainA, 50, 2))
			appended <- err
		}()

		time.Sleep(100 * time.Millisecond)
		hashes := func(from, to uint64) ([]paging.BlockHash, error) {
			ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
			defer cancel()
			_, hashes, err := owner.svc.Hashes(ctx, "t", "s", from, to)
			return hashes, err
		}

		for _, to := range []uint64{0, 50} {
			if got, err := hashes(10, to); err != nil || !slices.Equal(got, chain(chainA, 10, 40)) {
				t.Errorf("blocks 10 to %d: %d hashes, %v", to, len(got), err)
			}
		}

		if _, err := hashes(10, 52); !errors.Is(err, paging.ErrExpired) {
			t.Errorf("reading blocks that are being appended: got %v, want ErrExpired", err)
		}
		if err := <-appended; !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("append without a quorum: got %v, want ErrUnavailable", err)
		}

		tc.Net.Heal()
		tc.Eventually(30*time.Second, "the repeated append to succeed",
			func() bool { _, err := owner.append("s", 50, chain(chainA, 50, 2)); return err == nil })
		if got, err := hashes(0, 0); err != nil || !slices.Equal(got, chain(chainA, 0, 52)) {
			t.Errorf("got %d hashes, %v; want all 52", len(got), err)
		}
	})
}

// If an append stays pending for minutes, the backup deletes its hashes as unused. They must be
// sent again before the append commits.
func TestBackupAfterLongPartition(t *testing.T) {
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
