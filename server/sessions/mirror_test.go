package sessions

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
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

// protectedBlocks returns how many of the node's blocks outrank ordinary ones.
func (m *testNode) protectedBlocks() (count int) {
	m.Tiers.ScanBlocks(func(b tier.BlockState) {
		if b.Rank > 0 {
			count++
		}
	})
	return count
}

// serve reads a prompt and writes what it misses. It returns the number of hits.
func (m *testNode) serve(chainID, blocks int) (hits int) {
	hashes := chain(chainID, 0, blocks)
	hits = m.Read(hashes)
	m.writePages(hashes[hits:], hits)
	return hits
}

// lastTierBlocks is the size of each node's last tier in withEachLastTier.
const lastTierBlocks = 1024

// withEachLastTier runs a test on three small nodes with disks, and on three without.
func withEachLastTier(t *testing.T, test func(t *testing.T, tc *testCluster)) {
	t.Helper()
	for name, mib := range map[string]struct{ ram, disk int64 }{"disk": {2, 4}, "ram": {4, 0}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withCluster(t, 3, func(tc *testCluster) {
				tc.RAMMiB, tc.DiskMiB, tc.SpillBandwidth, tc.TickTiers = mib.ram, mib.disk, 1<<30, true
			}, test)
		})
	}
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

// Mirrored conversations of almost three times the cluster's space pass by, while a few prompts are in constant use.
func TestMirrorsDoNotPushOutPopularPrompts(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	const prompts, promptBlocks, conversations, conversationBlocks = 12, 32, 90, 48
	for name, closes := range map[string]bool{"closed": true, "left open": false} {
		t.Run(name, func(t *testing.T) {
			withEachLastTier(t, func(t *testing.T, tc *testCluster) {
				servePopular := func() (hits int) {
					for i := range prompts {
						hits += tc.Nodes[i%3].serve(100+i, promptBlocks)
					}
					return hits
				}
				servePopular()
				servePopular()

				hits, requested := 0, 0
				for i := range conversations {
					owner, session := tc.Nodes[i%3], fmt.Sprint("chat", i)
					owner.mustOpen(session, withMirror)
					owner.writeAndAppend(session, 1000+i, 0, conversationBlocks)
					time.Sleep(time.Second)
					if closes {
						owner.closeSession(session)
					}
					if i%9 == 8 {
						hits, requested = hits+servePopular(), requested+prompts*promptBlocks
					}
				}
				t.Logf("%d of %d blocks hit", hits, requested)
				if hits < requested*95/100 {
					t.Error("want at least 95%")
				}

				time.Sleep(time.Second)
				for _, node := range tc.Nodes {
					if got := node.protectedBlocks(); got > lastTierBlocks/2 || (got == 0) != closes {
						t.Errorf("node %d protects %d of %d blocks", node.Index, got, lastTierBlocks)
					}
				}
			})
		})
	}
}

// Between the turns of a session, every node's cache turns over with prompts that are reused. Nobody reads the backup.
func TestMirrorOfALiveSessionSurvivesAFullCache(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withEachLastTier(t, func(t *testing.T, tc *testCluster) {
		const turns, turnBlocks, promptBlocks = 8, 16, 32
		owner, nextPrompt := tc.Nodes[0], 1000
		owner.mustOpen("s", withMirror)

		survived, mirrored := 0, 0
		for turn := range turns {
			length := (turn + 1) * turnBlocks
			owner.serve(chainA, length-turnBlocks)
			owner.writeAndAppend("s", chainA, length-turnBlocks, turnBlocks)

			for range lastTierBlocks / promptBlocks / 2 {
				for _, node := range tc.Nodes {
					node.serve(nextPrompt, promptBlocks)
					node.serve(nextPrompt-3*4, promptBlocks)
					nextPrompt++
				}
				time.Sleep(2 * time.Second)
			}

			// A failover could use only the blocks before the first gap.
			parts, _, err := tc.Nodes[backupOf(owner.svc.records.get("t/s"))[0]-1].Tiers.
				StoredParts(tc.NamespaceID, chain(chainA, 0, length), paging.PartSet{})
			if err != nil {
				t.Fatal(err)
			}
			survived += slices.IndexFunc(append(parts, paging.PartSet{}), paging.PartSet.IsEmpty)
			mirrored += length
		}
		if survived < mirrored {
			t.Errorf("the backup kept %d of %d blocks", survived, mirrored)
		}
	})
}

func TestMirrorIsProtectedOnlyWhileInUse(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withCluster(t, 3, func(tc *testCluster) { tc.TickTiers = true }, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		expectProtected := func(when string, want int) {
			t.Helper()
			got := 0
			for _, node := range tc.Nodes {
				got += node.protectedBlocks()
			}
			if got != want {
				t.Errorf("%s: %d copies are protected, want %d", when, got, want)
			}
		}

		owner.mustOpen("s", withMirror)
		owner.writeAndAppend("s", chainA, 0, 10)
		backup := owner.awaitMirror(10)
		for _, node := range []*testNode{owner, backup} {
			blocks, err := node.Tiers.Blocks(tier.BlockQuery{Limit: 10})
			if err != nil || len(blocks) != 10 || blocks[0].Hits > 0 || blocks[0].Priority > 0 {
				t.Errorf("node %d has %+v, %v; want no hits and no priority", node.Index, blocks, err)
			}
		}

		// Closing a session does not expose the blocks that it shares with another for long.
		owner.mustOpen("fork", withMirror)
		owner.writeAndAppend("fork", chainA, 0, 14)
		time.Sleep(time.Second)
		owner.closeSession("fork")
		time.Sleep((roundsPerQuietRenewal + 1) * holdRenewalInterval)
		expectProtected("after the fork", 20)

		// The backup does not depend on the owner.
		owner.Crash()
		time.Sleep(2 * tier.MirrorHoldTimeout)
		if got := backup.protectedBlocks(); got != 10 {
			t.Errorf("without the owner, the backup protects %d blocks", got)
		}
		owner.Start()
		time.Sleep(tier.MirrorLifetime)
		expectProtected("when idle", 0)
	})
}
