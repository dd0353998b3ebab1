package sessions

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

const followedBlocks = 40

func followingRequest(r *kvtierv1.OpenSessionRequest) {
	r.Elsewhere = kvtierv1.Elsewhere_ELSEWHERE_MIGRATE
}

func withPriority(priority uint32) func(*kvtierv1.OpenSessionRequest) {
	return func(r *kvtierv1.OpenSessionRequest) { r.Retention = &kvtierv1.Retention{Priority: priority} }
}

func (m *testNode) mustRetain(session string, priority uint32) {
	m.tc.T.Helper()
	req := &kvtierv1.RetainSessionRequest{Session: session, Tenant: "t"}
	req.Retention = &kvtierv1.Retention{Priority: priority}
	if _, err := m.svc.Retain(m.tc.T.Context(), req); err != nil {
		m.tc.T.Fatal(err)
	}
}

// countWithPriority returns how many of the node's blocks have exactly a priority.
func (m *testNode) countWithPriority(priority int) (count int) {
	blocks, err := m.Tiers.Blocks(tier.BlockQuery{Limit: 1000})
	if err != nil {
		m.tc.T.Fatal(err)
	}
	for _, block := range blocks {
		if block.Priority == priority {
			count++
		}
	}
	return count
}

// withFollowedSession runs a test once the plain session "s" has followed a request to owner, which has read none of
// its pages. The directory does not even list them yet.
func withFollowedSession(t *testing.T, test func(t *testing.T, holder, owner *testNode)) {
	t.Helper()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		holder, owner := tc.Nodes[0], tc.Nodes[1]
		holder.mustOpen("s", nil)
		holder.writeAndAppend("s", chainA, 0, followedBlocks)
		owner.mustOpen("s", followingRequest)
		if copied := owner.Tiers.Metrics().RemotePages; copied > 0 {
			t.Fatalf("%d pages have followed the request", copied)
		}
		test(t, holder, owner)
	})
}

func TestLatePriorityGathersTheChain(t *testing.T) {
	t.Parallel()
	for name, gain := range map[string]func(holder, owner *testNode){
		"retain": func(holder, _ *testNode) { holder.mustRetain("s", 90) },
		"open":   func(_, owner *testNode) { owner.mustOpen("s", withPriority(90)) },
		"raised": func(_, owner *testNode) {
			owner.mustOpen("s", withPriority(10))
			time.Sleep(10 * time.Second)
			owner.mustOpen("s", withPriority(90))
		},
		"with the next move": func(holder, owner *testNode) {
			holder.mustOpen("s", followingRequest)
			owner.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) { followingRequest(r); withPriority(90)(r) })
		},
		"next open after an outage": func(holder, owner *testNode) {
			holder.Tiers.Drop(holder.tc.NamespaceID, chain(chainA, 10, 1))
			owner.mustRetain("s", 90)
			time.Sleep(2 * time.Minute)
			holder.writePages(chain(chainA, 10, 1), 10)
			owner.mustOpen("s", nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFollowedSession(t, func(t *testing.T, holder, owner *testNode) {
				gain(holder, owner)
				time.Sleep(10 * time.Second)
				if got := owner.countWithPriority(90); got != followedBlocks {
					t.Errorf("%d of %d blocks have the priority on the owner", got, followedBlocks)
				}
			})
		})
	}
}

func TestLateMirrorHasTwoCopies(t *testing.T) {
	t.Parallel()
	withFollowedSession(t, func(t *testing.T, _, owner *testNode) {
		owner.mustOpen("s", withMirror)
		backup := owner.awaitMirror(followedBlocks)
		if owner.countOwned() != followedBlocks || backup.countOwned() != followedBlocks {
			t.Errorf("the owner has %d blocks and the backup %d", owner.countOwned(), backup.countOwned())
		}

		// The owner's copy counts as much as the backup's.
		owner.Tiers.Drop(owner.tc.NamespaceID, chain(chainA, 30, 1))
		time.Sleep(2 * mirrorProbeInterval)
		if lag := owner.getSession("s").GetMirrorLagBlocks(); lag != 10 {
			t.Errorf("the lag is %d after the owner has lost the tenth block from the end", lag)
		}
	})
}

func TestMirrorLagsUntilALostBlockIsSavedAgain(t *testing.T) {
	t.Parallel()
	withFollowedSession(t, func(t *testing.T, holder, owner *testNode) {
		holder.Tiers.Drop(holder.tc.NamespaceID, chain(chainA, 30, 1))
		owner.mustOpen("s", withMirror)
		time.Sleep(90 * time.Second)
		if lag := owner.getSession("s").GetMirrorLagBlocks(); lag != 10 {
			t.Errorf("the lag is %d, although no node has the tenth block from the end", lag)
		}

		owner.writeAndAppend("s", chainA, 30, 11)
		if got := owner.awaitMirror(followedBlocks + 1).countOwned(); got != followedBlocks+1 {
			t.Errorf("the backup has %d blocks", got)
		}
	})
}

// A disk counts as unreadable until a read succeeds. On a quiet node, only the mirror would try one.
func TestMirrorResumesAfterADiskRecovers(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		owner, hashes := tc.Nodes[0], chain(chainA, 0, 10)
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, len(hashes))
		if _, err := owner.Tiers.Demote(tc.NamespaceID, hashes, paging.TierRAM); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second) // for the write-back

		owner.FaultyDisk.SetLoad(func(context.Context, storage.Page) error { return paging.ErrUnavailable })
		pinned, err := owner.Tiers.Fetch(t.Context(), tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes})
		if err != nil {
			t.Fatal(err)
		}
		pinned.Release()
		if pinned.UsableBlocks > 0 {
			t.Fatalf("test setup: %d blocks are still in RAM", pinned.UsableBlocks)
		}
		owner.FaultyDisk.SetLoad(nil)

		owner.mustOpen("s", withMirror)
		if backup := owner.awaitMirror(10); backup.countOwned() != len(hashes) {
			t.Errorf("the backup has %d blocks", backup.countOwned())
		}
	})
}

func TestGatherContinuesAfterALostBlock(t *testing.T) {
	t.Parallel()
	withFollowedSession(t, func(t *testing.T, holder, owner *testNode) {
		holder.Tiers.Drop(holder.tc.NamespaceID, chain(chainA, 5, 1))
		time.Sleep(2 * time.Second) // for the claims
		for range 20 {
			owner.mustRetain("s", 90)
		}
		time.Sleep(2 * time.Minute)
		got, failures := owner.countWithPriority(90), owner.Tiers.Metrics().AbandonedRefetches
		if got != followedBlocks-1 || failures != 1 {
			t.Errorf("%d blocks have the priority, after %d failed reads", got, failures)
		}
	})
}

// Engines of two tensor-parallel sizes have taken turns, and the new owner knows only one of them.
func TestGatherCoversSiblingNamespaces(t *testing.T) {
	t.Parallel()
	withSiblings := func(tc *testCluster) {
		tc.Namespace.Layout.ReshardFormat, tc.Namespace.Layout.TP = "heads", 1
		tc.NamespaceID = tc.Namespace.ID()
	}
	withCluster(t, 2, withSiblings, func(t *testing.T, tc *testCluster) {
		holder, owner, sibling := tc.Nodes[0], tc.Nodes[1], *tc.Namespace
		sibling.Layout.TP = 2
		_, err := holder.Tiers.RegisterNamespace(&sibling)
		if err := errors.Join(err, holder.svc.announce(t.Context(), &sibling)); err != nil {
			t.Fatal(err)
		}

		holder.mustOpen("s", nil)
		for turn, ns := range []paging.NamespaceID{tc.NamespaceID, sibling.ID(), tc.NamespaceID} {
			tc.NamespaceID = ns
			holder.writeAndAppend("s", chainA, 10*turn, 10)
		}
		time.Sleep(3 * time.Second) // for the claims
		owner.mustOpen("s", followingRequest)
		owner.mustOpen("s", withPriority(90))
		time.Sleep(5 * time.Second)
		if got := owner.countWithPriority(90); got != 30 {
			t.Errorf("%d of 30 blocks have the priority on the owner", got)
		}
	})
}

// The chain ends within a page, and its last state is on a node that is cut off.
func TestMirrorLagsUntilTheLastStateArrives(t *testing.T) {
	t.Parallel()
	recurrent := func(tc *testCluster) {
		tc.Namespace = tiertest.WindowModels[1].Namespace()
		tc.NamespaceID = tc.Namespace.ID()
	}
	withCluster(t, 4, recurrent, func(t *testing.T, tc *testCluster) {
		owner, holder, hashes := tc.Nodes[1], tc.Nodes[3], chain(chainA, 0, 37)
		tc.Nodes[2].hasEngine.Store(true)
		state := tier.ReserveRequest{Hashes: hashes[34:36], FirstBlock: 34, Parts: paging.PartsOf(0), Local: true}
		holder.Save(state, clustertest.Page)
		owner.Save(tier.ReserveRequest{Hashes: hashes, Parts: paging.PartsOf(1), Local: true}, clustertest.Page)
		owner.mustOpen("s", nil)
		if _, err := owner.append("s", 0, hashes); err != nil {
			t.Fatal(err)
		}
		time.Sleep(3 * time.Second) // for the claims

		tc.Net.Isolate(holder.Index, len(tc.Nodes), true)
		owner.mustOpen("s", withMirror)
		time.Sleep(100 * time.Second)
		if owner.getSession("s").GetMirrorLagBlocks() == 0 {
			t.Error("no lag, although neither copy has a state")
		}

		tc.Net.Heal()
		backup := owner.awaitMirror(37)
		held, _, err := backup.Tiers.StoredParts(tc.NamespaceID, hashes[35:36], paging.PartSet{})
		if err != nil || !held[0].Has(0) {
			t.Errorf("the backup has the parts %v of the last page: %v", held, err)
		}
	})
}

// withWindowModel runs a test on three nodes. Part 0 of the model is its window or state, and part 1 full attention.
func withWindowModel(t *testing.T, ns *paging.Namespace, test func(t *testing.T, tc *testCluster)) {
	t.Helper()
	withCluster(t, 3, func(tc *testCluster) { tc.Namespace, tc.NamespaceID = ns, ns.ID() }, test)
}

// savePart stores one part of the blocks [first, end) of chainA.
func (m *testNode) savePart(part, first, end int) {
	req := tier.ReserveRequest{Hashes: chain(chainA, first, end-first), FirstBlock: first, Local: true}
	req.Parts = paging.PartsOf(part)
	m.Save(req, clustertest.Page)
}

// openWithChain opens the session "s" with the given blocks, and waits until the directory lists all stored pages.
func (m *testNode) openWithChain(hashes []paging.BlockHash) {
	m.mustOpen("s", nil)
	if _, err := m.append("s", 0, hashes); err != nil {
		m.tc.T.Fatal(err)
	}
	time.Sleep(3 * time.Second)
}

// expectUsable checks the length of the hit that the node's own pages allow.
func (m *testNode) expectUsable(hashes []paging.BlockHash, want int) {
	m.tc.T.Helper()
	held, _, err := m.Tiers.StoredParts(m.tc.NamespaceID, hashes, paging.PartSet{})
	if err != nil {
		m.tc.T.Fatal(err)
	}
	layout := &m.tc.Namespace.Layout
	usable := layout.UsablePrefix(0, len(held), layout.AllParts(), func(i int) paging.PartSet { return held[i] })
	if usable != want {
		m.tc.T.Errorf("the node has %d usable blocks, want %d; its parts are %v", usable, want, held)
	}
}

// The last window has lost a page. The latest whole one ends within a page of full attention, where no hit can end.
func TestGatherFallsBackToAUsableWindow(t *testing.T) {
	t.Parallel()
	withWindowModel(t, tiertest.WindowModels[2].Namespace(), func(t *testing.T, tc *testCluster) {
		holder, owner, hashes := tc.Nodes[0], tc.Nodes[1], chain(chainA, 0, 8)
		holder.savePart(1, 0, 8)
		holder.savePart(0, 0, 5)
		owner.openWithChain(hashes)

		owner.mustRetain("s", 90)
		time.Sleep(5 * time.Second)
		owner.expectUsable(hashes, 4)
	})
}

// The directory still lists a block that is lost, so the read finds the gap only when it gets there.
func TestGatherTakesTheWindowBeforeAGap(t *testing.T) {
	t.Parallel()
	withWindowModel(t, tiertest.WindowModels[0].Namespace(), func(t *testing.T, tc *testCluster) {
		holder, lost, owner, hashes := tc.Nodes[0], tc.Nodes[2], tc.Nodes[1], chain(chainA, 0, 12)
		holder.savePart(1, 0, 6)
		lost.savePart(1, 6, 7)
		holder.savePart(1, 7, 12)
		holder.savePart(0, 0, 4)
		holder.savePart(0, 8, 12)
		owner.openWithChain(hashes)

		lost.Crash()
		owner.mustRetain("s", 90)
		time.Sleep(2 * time.Minute)
		owner.expectUsable(hashes, 4)
	})
}

// The chain ends within a page of full attention, and a third node has the window that a hit needs.
func TestMigrationCopiesTheLastUsableWindow(t *testing.T) {
	t.Parallel()
	ns := tiertest.WindowModels[2].Namespace()
	ns.Layout.Parts[0].LastBlocks = 3 // so that the window starts with a block of which the owner has a page
	withWindowModel(t, ns, func(t *testing.T, tc *testCluster) {
		holder, owner, target, hashes := tc.Nodes[0], tc.Nodes[1], tc.Nodes[2], chain(chainA, 0, 9)
		owner.savePart(1, 0, 8)
		holder.savePart(0, 4, 8)
		owner.openWithChain(hashes)

		owner.mustMigrate("s", target)
		target.expectUsable(hashes, 8)
	})
}

// The adapters close and reopen a session whose history was edited.
func TestGatherEndsWithItsSession(t *testing.T) {
	t.Parallel()
	withFollowedSession(t, func(t *testing.T, holder, owner *testNode) {
		holder.Tiers.Drop(holder.tc.NamespaceID, chain(chainA, followedBlocks-1, 1))
		owner.mustOpen("s", withPriority(50))
		time.Sleep(10 * time.Second)
		owner.closeSession("s")
		owner.mustOpen("s", withPriority(90))
		time.Sleep(2 * time.Minute)
		if got := owner.countWithPriority(90); got > 0 {
			t.Errorf("%d blocks of the closed session have the new one's priority", got)
		}
	})
}

func TestOperatorsMigrationCopiesScatteredPages(t *testing.T) {
	t.Parallel()
	withFollowedSession(t, func(t *testing.T, _, owner *testNode) {
		time.Sleep(2 * time.Second) // for the claims
		target := owner.tc.Nodes[2]
		if owner.mustMigrate("s", target); target.countOwned() != followedBlocks {
			t.Errorf("the target has %d of %d blocks", target.countOwned(), followedBlocks)
		}
	})
}

// A session shares a system prompt whose priority is higher than its own.
func TestSessionsOnlyRaisePriorities(t *testing.T) {
	t.Parallel()
	const promptBlocks, blocks = 8, 12
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		expect := func(step string, m *testNode, promptPriority, ownPriority int) {
			t.Helper()
			time.Sleep(2 * time.Second)
			prompt, own := m.countWithPriority(promptPriority), m.countWithPriority(ownPriority)
			if prompt != promptBlocks || own != blocks-promptBlocks {
				t.Errorf("after %s, %d blocks have priority %d and %d have %d",
					step, prompt, promptPriority, own, ownPriority)
			}
		}

		prompt := chain(chainA, 0, promptBlocks)
		source.writePages(prompt, 0)
		source.Tiers.Retain(tc.NamespaceID, prompt, paging.Retention{Priority: 100}, tier.RetainReplace)
		source.mustOpen("s", withPriority(20))
		source.writeAndAppend("s", chainA, 0, blocks-1)
		source.mustOpen("s", withPriority(10))
		source.writeAndAppend("s", chainA, blocks-1, 1)
		expect("an open with a lower priority", source, 100, 20)

		source.mustMigrate("s", target)
		expect("a departure", source, 100, 20)
		target.mustOpen("s", nil)
		expect("an arrival", target, 100, 20)
		source.closeSession("s")
		expect("a close", target, 100, 20)

		target.mustOpen("other", nil)
		target.writeAndAppend("other", chainA, 0, promptBlocks)
		target.mustRetain("other", 5)
		expect("RetainSession", target, 5, 20)
	})
}

// On full nodes, the directory often lists a block for a moment after its holder has evicted it.
func TestMigrationSkipsABlockWithAStaleClaim(t *testing.T) {
	t.Parallel()
	withFollowedSession(t, func(t *testing.T, holder, owner *testNode) {
		time.Sleep(2 * time.Second) // for the claims
		holder.Tiers.Drop(holder.tc.NamespaceID, chain(chainA, followedBlocks-1, 1))
		target := owner.tc.Nodes[2]
		lost := owner.mustMigrate("s", target).GetLostBlocks()
		if lost != 1 || target.countOwned() != followedBlocks-1 {
			t.Errorf("the target has %d blocks, and %d are reported as lost", target.countOwned(), lost)
		}
	})
}
