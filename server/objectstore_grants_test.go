package server_test

import (
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/node/config"
	"github.com/kvtier/kvtier/tier"
)

func (n storeNode) writeGranted(t *testing.T, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	testutil.Eventually(t, "a grant", func() bool {
		got, _ := n.c.Grant(t.Context(), ns, hashes, time.Hour)
		return got.Lifetime > 0
	})
	write(t, n.c, ns, hashes)
}

func (n storeNode) awaitGrantsKept(t *testing.T) {
	t.Helper()
	testutil.Eventually(t, "the store keeps the grants", func() bool {
		u := n.Hierarchy().Tenants()[0].Grants
		return u.Tokens > 0 && u.TokensByStoreState[tier.StoreKept] == u.Tokens
	})
}

// The only record of the grants is then the one in the bucket.
func testStoreKeepsTheGrantsOfLostNodes(t *testing.T, s *testStore) {
	first, second := s.startCluster(t, 1)
	prompt := blockHashes(0, 12)
	s.isDown.Store(true)
	second.writeGranted(t, second.register(t, "m", 8192), prompt)
	testutil.Eventually(t, "a problem", func() bool { return second.status().GetProblem() != "" })
	s.isDown.Store(false)
	second.awaitGrantsKept(t)

	s.isDown.Store(true) // as in a crash, they save nothing more
	second.stop(t)
	first.stop(t)
	s.isDown.Store(false)

	n := s.start(t, func(cfg *config.Config) { cfg.ObjectStoreEpoch, cfg.ObjectStoreBytes = 2, 1<<20 })
	ns := n.register(t, "m", 8192)
	for chain := range slices.Chunk(blockHashes(100, 192), 3) {
		n.reuse(t, ns, chain)
	}
	testutil.Eventually(t, "the store has turned over", func() bool { return n.status().DeletedBytes > 1<<20 })
	n.expectHits(t, ns, prompt, len(prompt))
	n.purge(t, paging.Selector{}, "done")
	if got := s.packs(t); len(got) != 0 {
		t.Errorf("%d packs have survived a purge", len(got))
	}
}

func testStoreKeepsGrantsFromBreaking(t *testing.T, s *testStore) {
	n, prompt := s.start(t, func(cfg *config.Config) { cfg.NVMeBytes = 0 }), blockHashes(0, 12)
	n.writeGranted(t, n.register(t, "m", 4096), prompt)

	n = s.restart(t, n, 1)
	testutil.Eventually(t, "the losses are counted", func() bool { return len(n.Hierarchy().GrantEnds()) == 0 })
	n.awaitStored(t, n.register(t, "m", 4096), prompt)
	if reportsBrokenGrants(t, n.a) {
		t.Error("grants in the store count as broken")
	}
}

func testStoreTakesTheGrantsOfADrain(t *testing.T, s *testStore) {
	testutil.SkipIfShort(t)
	n := s.startOnly(t, 1<<20)
	ns, prompt := n.register(t, "m", 8192), blockHashes(0, 52)
	n.writeGranted(t, ns, prompt)
	n.drain(t, kvtierv1.PlanState_PLAN_STATE_FAILED, "no other node accepts the grants")

	must(n.Hierarchy().Drop(ns, prompt[12:]))
	n.drain(t, kvtierv1.PlanState_PLAN_STATE_DONE, "12 granted blocks went to the object store")
	if got := len(n.Hierarchy().GrantedBlocks()); got != 0 || n.storedBlocks(ns, prompt[:12]) != 12 {
		t.Errorf("the node still has %d grants, or the store lacks their blocks", got)
	}
}
