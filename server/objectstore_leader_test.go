package server_test

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
)

// The leader has never reached the store. It keeps leading while it is the only voter.
func TestLeaderThatCannotUseTheStore(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	broken, store := newDirectoryStore(t), newDirectoryStore(t)
	broken.isDown.Store(true)
	leader := broken.open(t, func(cfg *config.Config) { cfg.Name, cfg.Bootstrap = "a", true })
	join := func(cfg *config.Config) { cfg.Join = leader.PeerAddr() }
	health := func() *kvtierv1.GetHealthResponse { return must(leader.a.Health(t.Context())) }

	testutil.EventuallyWithin(t, time.Minute, "the fault counts", func() bool {
		return leader.status().GetAccess() == kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_FAILING
	})
	if h := health(); !h.GetHealthy() {
		t.Errorf("no node can use the store, but health reports %q", h.GetProblems())
	}

	second := store.open(t, join)
	testutil.EventuallyWithin(t, time.Minute, "health and the other node name the leader", func() bool {
		return hasLine(health().GetProblems(), "the leader, a, cannot use the object store", "injected outage") &&
			hasLine([]string{second.status().GetProblem()}, "the leader, a,")
	})

	store.open(t, join)
	testutil.EventuallyWithin(t, time.Minute, "another leader has started the store", func() bool {
		return second.status().GetEpoch() != 0 && health().GetHealthy()
	})
	ns := second.register(t, "model", 10000)
	second.store(t, ns, blockHashes(0, 32))
}
