package sessions

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

const (
	followedBlocks = 40
	priorityTTL    = 2 * time.Minute
)

func followingRequest(r *kvtierv1.OpenSessionRequest) {
	r.Elsewhere = kvtierv1.Elsewhere_ELSEWHERE_MIGRATE
}

// mustRetain gives blocks a priority for priorityTTL, as an engine does at the end of a request.
func (m *testNode) mustRetain(hashes []paging.BlockHash, priority uint8) {
	m.tc.T.Helper()
	retention := paging.Retention{Priority: priority, TTL: priorityTTL}
	if _, err := m.Tiers.Retain(m.tc.NamespaceID, hashes, retention, tier.RetainRaise); err != nil {
		m.tc.T.Fatal(err)
	}
}

// borrowAndEvict reads a chain from the peers, and then evicts the borrowed copies.
func (m *testNode) borrowAndEvict(hashes []paging.BlockHash) {
	m.tc.Eventually(time.Minute, "the claims", func() bool { return m.Read(hashes) == len(hashes) })
	_, _ = m.Tiers.Drop(m.tc.NamespaceID, hashes)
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

// withFollowedSession runs a test once the session "s" has followed a request to owner, which has read none of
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
func TestRefetchFallsBackToAUsableWindow(t *testing.T) {
	t.Parallel()
	withWindowModel(t, tiertest.WindowModels[2].Namespace(), func(t *testing.T, tc *testCluster) {
		holder, owner, hashes := tc.Nodes[0], tc.Nodes[1], chain(chainA, 0, 16)
		holder.savePart(1, 0, 16)
		holder.savePart(0, 0, 16)
		time.Sleep(3 * time.Second) // for the claims
		owner.borrowAndEvict(hashes)

		holder.Tiers.Drop(tc.NamespaceID, hashes)
		holder.savePart(1, 0, 16)
		holder.savePart(0, 0, 9)
		time.Sleep(3 * time.Second) // for the claims
		owner.mustRetain(hashes, 90)
		time.Sleep(5 * time.Second)
		owner.expectUsable(hashes, 8)
	})
}

// The directory still lists a block that is lost, so the read finds the gap only when it gets there.
func TestRefetchTakesTheWindowBeforeAGap(t *testing.T) {
	t.Parallel()
	withWindowModel(t, tiertest.WindowModels[0].Namespace(), func(t *testing.T, tc *testCluster) {
		holder, lost, owner, hashes := tc.Nodes[0], tc.Nodes[2], tc.Nodes[1], chain(chainA, 0, 12)
		holder.savePart(1, 0, 6)
		lost.savePart(1, 6, 7)
		holder.savePart(1, 7, 12)
		holder.savePart(0, 0, 4)
		holder.savePart(0, 8, 12)
		time.Sleep(3 * time.Second) // for the claims
		owner.borrowAndEvict(hashes)

		lost.Crash()
		owner.mustRetain(hashes, 90)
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

// A migration that copies pages copies their priorities too. Nothing else that a session does changes a priority.
func TestBlocksKeepTheirPriorities(t *testing.T) {
	t.Parallel()
	const promptBlocks, blocks = 8, 12
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, visited, target := tc.Nodes[0], tc.Nodes[1], tc.Nodes[2]
		expect := func(step string, m *testNode) {
			t.Helper()
			time.Sleep(2 * time.Second)
			prompt, own := m.countWithPriority(100), m.countWithPriority(20)
			if prompt != promptBlocks || own != blocks-promptBlocks {
				t.Errorf("after %s, %d blocks have priority 100 and %d have 20", step, prompt, own)
			}
		}

		source.mustOpen("s", withDayTTL)
		source.writeAndAppend("s", chainA, 0, blocks)
		source.mustRetain(chain(chainA, 0, promptBlocks), 100)
		source.mustRetain(chain(chainA, 0, blocks), 20)

		// Only the ownership follows a request, so no priority is passed on, and none is reported as lost.
		visited.mustOpen("s", followingRequest)
		expect("a request on another node", source)
		source.svc.directory().Read(func(dir *dirstate.State) {
			dir.Audit(func(record *dirstate.AuditRecord) {
				if record.GetAction() == "block settings lost" {
					t.Errorf("the audit log has %v", record)
				}
			})
		})

		source.mustOpen("s", followingRequest)
		source.mustMigrate("s", target)
		expect("a departure", source)
		expect("an arrival", target)
		source.closeSession("s")
		expect("a close", target)

		time.Sleep(priorityTTL)
		if left := target.countWithPriority(0); left != blocks {
			t.Errorf("the priority of only %d of %d blocks has expired on the target", left, blocks)
		}
	})
}

// An earlier turn may have set a priority on another node than the session's owner.
func TestMigrationCollectsPrioritiesFromAllHolders(t *testing.T) {
	t.Parallel()
	const promptBlocks = 2
	for name, ownerHasCopies := range map[string]bool{"only on the holder": false, "also on the owner": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withFollowedSession(t, func(t *testing.T, holder, owner *testNode) {
				hashes := chain(chainA, 0, followedBlocks)
				holder.mustRetain(hashes, 20)
				holder.mustRetain(hashes[:promptBlocks], 100)
				time.Sleep(2 * time.Second) // for the claims
				if ownerHasCopies {
					owner.Read(hashes)
					owner.mustRetain(hashes, 50)
				}

				target := owner.tc.Nodes[2]
				owner.mustMigrate("s", target)
				time.Sleep(2 * time.Second)

				replyPriority := 20
				if ownerHasCopies {
					replyPriority = 50
				}
				prompt, reply := target.countWithPriority(100), target.countWithPriority(replyPriority)
				if prompt != promptBlocks || reply != followedBlocks-promptBlocks {
					t.Errorf("on the target, %d blocks have priority 100 and %d have %d", prompt, reply, replyPriority)
				}
			})
		})
	}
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
