package sessions

import (
	"context"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// engineReporter tells peers whether a test node has an engine.
type engineReporter struct {
	kvtierv1.PeerServiceServer
	node *testNode
}

func (r engineReporter) ListInstances(
	context.Context,
	*kvtierv1.ListInstancesRequest,
) (*kvtierv1.ListInstancesResponse, error) {
	if !r.node.hasEngine.Load() {
		return &kvtierv1.ListInstancesResponse{}, nil
	}
	return &kvtierv1.ListInstancesResponse{NamespaceIds: [][]byte{r.node.tc.NamespaceID[:]}}, nil
}

func withMirror(r *kvtierv1.OpenSessionRequest) { r.Mirror = true }

// awaitMirror waits until the owner reports that another node has all of session "s", and returns that node.
func (m *testNode) awaitMirror(blocks uint64) (backup *testNode) {
	m.tc.T.Helper()
	m.tc.Eventually(time.Minute, "the mirror to catch up", func() bool {
		info := m.getSession("s")
		rec := m.svc.records.get("t/s")
		for _, node := range m.tc.Nodes {
			if node.ID == backupOf(rec) {
				backup = node
			}
		}
		return info.GetBlocks() == blocks && info.MirrorLagBlocks != nil && info.GetMirrorLagBlocks() == 0
	})
	return backup
}

// protectedBlocks returns how many of the node's blocks cannot be evicted as duplicates.
func (m *testNode) protectedBlocks() (count int) {
	blocks, err := m.Tiers.Blocks(tier.BlockQuery{Limit: 1000})
	if err != nil {
		m.tc.T.Fatal(err)
	}
	for _, b := range blocks {
		if b.Priority > 0 {
			count++
		}
	}
	return count
}

func TestMirroredSessionSurvivesItsOwner(t *testing.T) {
	t.Parallel()
	const blocks = mirrorStepBlocks + 40
	for _, mirrored := range []bool{true, false} {
		withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
			owner, spare := tc.Nodes[0], tc.Nodes[2]
			spare.hasEngine.Store(true)
			owner.mustOpen("s", nil)
			owner.writeAndAppend("s", chainA, 0, blocks-8)
			owner.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) { r.Mirror = mirrored })
			owner.writeAndAppend("s", chainA, blocks-8, 8)

			want := 0
			if time.Sleep(time.Minute); mirrored {
				want = blocks
				if backup := owner.awaitMirror(blocks); backup != spare {
					t.Errorf("the backup is node %d, which has no engine", backup.Index)
				}
			}
			if owner.protectedBlocks() != want || spare.protectedBlocks() != want {
				t.Errorf("the copies have %d and %d protected blocks, want %d",
					owner.protectedBlocks(), spare.protectedBlocks(), want)
			}

			owner.Crash()
			if got := spare.ReadLocal(chain(chainA, 0, blocks)); got != want {
				t.Errorf("mirrored %t: the other node has %d blocks, want %d", mirrored, got, want)
			}
		})
	}
}

func TestMirrorFollowsEnginesAndFailures(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		length := 0
		appendAndExpect := func(want *testNode) {
			t.Helper()
			time.Sleep(2 * engineListLifetime)
			owner.writeAndAppend("s", chainA, length, 10)
			length += 10
			tc.Eventually(time.Minute, "the copy", func() bool { return owner.awaitMirror(uint64(length)) == want })
			if got := want.ReadLocal(chain(chainA, 0, length)); got != length {
				t.Fatalf("node %d has %d of %d blocks", want.Index, got, length)
			}
		}

		owner.mustOpen("s", withMirror)
		for _, node := range tc.Nodes[1:] {
			node.hasEngine.Store(true)
			appendAndExpect(node)
			node.hasEngine.Store(false)
		}

		// Pages that the backup has lost return with the next full comparison.
		backup := tc.Nodes[3]
		backup.hasEngine.Store(true)
		if _, err := backup.Tiers.Drop(tc.NamespaceID, chain(chainA, 0, 5)); err != nil {
			t.Fatal(err)
		}
		shown, err := owner.svc.Get(
			t.Context(),
			&kvtierv1.GetSessionRequest{Session: "s", Tenant: "t", Placement: true},
		)
		if lag := shown.GetSession().GetMirrorLagBlocks(); err != nil || lag != uint64(length) {
			t.Errorf("without its first blocks, the copy lags by %d, want %d: %v", lag, length, err)
		}
		time.Sleep(mirrorRecheckInterval)
		appendAndExpect(backup)

		// The new owner after a migration keeps a mirror too, and replaces one that fails.
		owner.mustMigrate("s", tc.Nodes[1])
		owner = tc.Nodes[1]
		appendAndExpect(backup)
		backup.Crash()
		tc.Nodes[2].hasEngine.Store(true)
		appendAndExpect(tc.Nodes[2])
	})
}

func TestMirrorLagCountsEvictedBlocks(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		owner.mustOpen("s", withMirror)
		owner.writeAndAppend("s", chainA, 0, 10)
		if _, err := owner.awaitMirror(10).Tiers.Drop(tc.NamespaceID, chain(chainA, 4, 1)); err != nil {
			t.Fatal(err)
		}

		time.Sleep(2 * mirrorProbeInterval)
		if lag := owner.svc.Metrics().MirrorLagBlocks; lag != 6 {
			t.Errorf("the node lags by %d blocks, want the 6 from the evicted one on", lag)
		}
	})
}

// A backup that cannot take the pages delays no append, and the lag shows it.
func TestMirrorReportsItsLag(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(tc *testCluster) { tc.RAMMiB = 1 }, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		owner.mustOpen("s", withMirror)
		owner.writeAndAppend("s", chainA, 0, 10)
		backup := owner.awaitMirror(10)

		// Leave the backup no room for the tenant.
		others := chain(chainB, 0, int(backup.Tiers.RAMBytes()/pageBytes))
		backup.writePages(others[:len(others)-10], 0)
		defer backup.Pin(others[:len(others)-10]).Release()
		defer backup.Pin(chain(chainA, 0, 10)).Release()
		owner.writeAndAppend("s", chainA, 10, 7)
		time.Sleep(time.Minute)
		if lag, total := owner.getSession(
			"s",
		).GetMirrorLagBlocks(), owner.svc.Metrics().MirrorLagBlocks; lag != 7 ||
			total != 7 {
			t.Errorf("the session lags by %d blocks and the node by %d, want 7", lag, total)
		}
	})
}
