package server_test

import (
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/config"
)

// The prompts need twice the node's space, and are written before any poll interval ends.
func testStoreExtendsTheCapacity(t *testing.T, s *testStore) {
	n := s.start(t, func(cfg *config.Config) {
		cfg.RAMBytes, cfg.Dir, cfg.NVMeBytes = 8<<20, "", 0
		cfg.ObjectStoreUpload, cfg.ObjectStorePoll = "written", time.Hour
	})
	ns := n.register(t, "m", 64<<10)
	chains := slices.Collect(slices.Chunk(blockHashes(0, 128), 8))
	for _, chain := range chains {
		write(t, n.c, ns, chain)
		n.awaitStored(t, ns, chain)
	}
	for _, chain := range chains {
		n.expectHits(t, ns, chain, len(chain))
	}
	if got := n.Metrics().Traffic[0]; got.StoreHitTokens < got.Hits()/2 || got.PeerHits() != 0 {
		t.Errorf("of %d hits, %d came from the store and %d from peers", got.Hits(), got.StoreHitTokens, got.PeerHits())
	}

	// Writes go on while the store takes nothing.
	s.writesHang.Store(true)
	for chain := range slices.Chunk(blockHashes(1000, 256), 8) {
		write(t, n.c, ns, chain)
	}
	if n.status().SkippedBlocks == 0 {
		t.Errorf("no block counts as skipped: %v", n.status())
	}
}

func testStoreCountsItsHitsApart(t *testing.T, s *testStore) {
	first, second := s.startCluster(t, 1)
	ns, onPeer, inStore := second.register(t, "m", 4096), blockHashes(0, 1), blockHashes(10, 3)
	first.register(t, "m", 4096)
	second.store(t, ns, inStore)
	write(t, second.c, ns, onPeer)
	testutil.Eventually(t, "a hit on the peer", func() bool {
		return fetchPrefix(t, first.c, ns, onPeer, twoParts) == 1
	})

	// The peer still claims these blocks, but the store delivers them.
	first.awaitStored(t, ns, inStore)
	second.stop(t)
	first.expectHits(t, ns, inStore, len(inStore))
	if got := first.Metrics().Traffic[0]; got.PeerHits() == 0 || got.StoreHitTokens != 3*got.PeerHits() {
		t.Errorf("%d tokens came from the store and %d from the peer, want 3 to 1", got.StoreHitTokens, got.PeerHits())
	}
}

func testStoreCatchesUpAfterARestart(t *testing.T, s *testStore) {
	s.writesHang.Store(true)
	n, hashes := s.start(t, nil), blockHashes(0, 64)
	n.reuse(t, n.register(t, "m", 4096), hashes)

	n = s.restart(t, n, 1)
	s.writesHang.Store(false)
	n.awaitStored(t, n.register(t, "m", 4096), hashes)
	if got := len(s.packs(t)); got != 2 {
		t.Errorf("%d packs for 2 runs", got)
	}
}

func testStoreTakesTheQueueAtAStop(t *testing.T, s *testStore) {
	n := s.start(t, func(cfg *config.Config) {
		cfg.Dir, cfg.NVMeBytes = "", 0
		cfg.ObjectStoreUpload, cfg.ObjectStorePoll = "written", time.Hour
	})
	write(t, n.c, n.register(t, "m", 4096), blockHashes(0, 64))
	n.stop(t)
	if got := len(s.packs(t)); got != 2 {
		t.Errorf("%d packs for 2 runs", got)
	}
}
