package server_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier"
)

// placesWith scans the bucket and all files of the nodes, and names those that have a page of any of the blocks.
func (s *testStore) placesWith(t *testing.T, hashes []paging.BlockHash, nodes ...storeNode) string {
	var places []string
	scan := func(place string, data []byte) {
		for _, hash := range hashes {
			if bytes.Contains(data, expectedPage(32, hash, 0)) || bytes.Contains(data, expectedPage(32, hash, 1)) {
				places = append(places, place)
			}
		}
	}

	// Objects and files may be deleted during the scan.
	for _, name := range s.packs(t) {
		if r, err := s.raw.Get(t.Context(), name, 0, 0); err == nil {
			data, _ := io.ReadAll(r)
			r.Close()
			scan("bucket", data)
		}
	}
	for _, n := range nodes {
		_ = filepath.WalkDir(n.Config.Dir, func(path string, _ fs.DirEntry, _ error) error {
			data, _ := os.ReadFile(path)
			scan(n.Config.Name, data)
			return nil
		})
	}
	return strings.Join(slices.Compact(places), " ")
}

func (s *testStore) awaitPlaces(t *testing.T, want string, hashes []paging.BlockHash, nodes ...storeNode) {
	t.Helper()
	testutil.Eventually(t, fmt.Sprintf("the bytes are in %q", want), func() bool {
		time.Sleep(300 * time.Millisecond) // a scan is expensive
		return s.placesWith(t, hashes, nodes...) == want
	})
}

// startWithTenants starts a member with tenants a and b, and a client of a.
func (s *testStore) startWithTenants(t *testing.T, name, join string, limit func(*config.Config)) storeNode {
	n := s.start(t, func(cfg *config.Config) {
		cfg.Name, cfg.Join, cfg.Bootstrap, cfg.Tenants = name, join, join == "", twoTenantsConfig(t).Tenants
		cfg.NVMeBytes, cfg.InsecureListeners = 16<<20, []string{"peer", "gossip"}
		limit(cfg)
	})

	// A new member refuses new limits until it knows the cluster version.
	testutil.Eventually(t, "the node is ready", func() bool { return n.Monitor().NotReady() == "" })
	n.c, n.a = n.client(t, client.Config{Engine: "test", Token: tokenA}), n.adminClient(t)
	return n
}

func (n storeNode) drainToPeers(t *testing.T) {
	t.Helper()
	awaitHealthy(t, n.a, 2)
	last, err := n.a.Drain(t.Context(), n.Config.Name, admin.PlanOptions{}, false, /* dryRun */
		func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {})
	if err != nil || last.Record.State != kvtierv1.PlanState_PLAN_STATE_DONE {
		t.Fatalf("Drain = %v, %v", last, err)
	}
}

func maxAgeOfA(age time.Duration) func(*config.Config) {
	return func(cfg *config.Config) { cfg.Tenants[0].MaxAge = age }
}

// Uploaded, drained and dropped blocks leave a running node, a restarted one and the bucket.
func testStoreErasesExpiredPages(t *testing.T, s *testStore) {
	testutil.SkipIfShort(t)
	x := s.startWithTenants(t, "x", "", maxAgeOfA(time.Hour))
	y := s.startWithTenants(t, "y", x.PeerAddr(), maxAgeOfA(time.Hour))
	ns, stored, dropped, kept := y.register(t, "m", 10000), blockHashes(0, 3), blockHashes(10, 1), blockHashes(20, 2)
	other := storeNode{testNode: x.testNode, c: x.client(t, client.Config{Engine: "test", Token: tokenB})}
	otherNS := other.register(t, "m", 10000)
	other.store(t, otherNS, kept)

	y.store(t, ns, stored)
	y.drainToPeers(t)
	s.awaitPlaces(t, "bucket x y", stored, x, y)
	writeDurably(t, y.c, ns, dropped)
	must(y.c.Drop(t.Context(), ns, dropped))
	s.awaitPlaces(t, "y", dropped, x, y)

	const age = 3 * time.Second
	y.stop(t)
	if err := x.reload(maxAgeOfA(age)); err != nil {
		t.Fatal(err)
	}
	time.Sleep(age + time.Second)
	y = s.startWithTenants(t, "y", "", func(cfg *config.Config) {
		*cfg = y.Config
		maxAgeOfA(age)(cfg)
	})
	y.expectHits(t, y.register(t, "m", 10000), stored, 0)
	s.awaitPlaces(t, "", slices.Concat(stored, dropped), x, y)
	s.awaitPlaces(t, "bucket x", kept, x, y)
	other.expectHits(t, otherNS, kept, len(kept))
}

func testStoreLacksRAMOnlyTenants(t *testing.T, s *testStore) {
	testutil.SkipIfShort(t)
	ramOnly := func(cfg *config.Config) { cfg.Tenants[0].RAMOnly = true }
	x := s.startWithTenants(t, "only", "", func(*config.Config) {})
	ns, before, after, loose := x.register(t, "m", 10000), blockHashes(0, 3), blockHashes(10, 3), blockHashes(20, 2)
	x.store(t, ns, before)
	s.awaitPlaces(t, "bucket only", before, x)
	if err := x.reload(ramOnly); err != nil {
		t.Fatal(err)
	}
	s.awaitPlaces(t, "", before, x)

	// A drain moves a session and other blocks to the peer's RAM.
	uploads := s.packWrites.Load()
	y := s.startWithTenants(t, "y", x.PeerAddr(), ramOnly)
	y.reuse(t, y.register(t, "m", 10000), after)
	y.reuse(t, ns, loose)
	session := must(y.c.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns}))
	if err := errors.Join(session.Append(0, after), session.Wait(t.Context())); err != nil {
		t.Fatal(err)
	}
	session.Close()
	y.drainToPeers(t)
	y.stop(t)
	x.expectHits(t, ns, slices.Concat(after, loose), 5)

	x.stop(t)
	if places := s.placesWith(t, slices.Concat(after, loose), x, y); places != "" || s.packWrites.Load() != uploads {
		t.Errorf("the bytes are in %q, after %d uploads", places, s.packWrites.Load()-uploads)
	}
}

func TestDrainKeepsRAMOnlyTenantsOutOfTheStore(t *testing.T) {
	t.Parallel()
	testutil.SkipIfShort(t)
	s := newDirectoryStore(t)
	n := s.startWithTenants(t, "only", "", func(cfg *config.Config) { cfg.Tenants[0].RAMOnly = true })
	awaitHealthy(t, n.a, 1)
	n.reuse(t, n.register(t, "m", 10000), blockHashes(0, 3))
	n.drain(t, kvtierv1.PlanState_PLAN_STATE_FAILED, "the tenant is ram-only")
	if uploads := s.packWrites.Load(); uploads != 0 {
		t.Errorf("%d packs were uploaded", uploads)
	}
}

func testStorePassesOnTheAge(t *testing.T, s *testStore) {
	n := s.start(t, func(cfg *config.Config) { cfg.MaxAge = time.Hour })
	ns, hashes := n.register(t, "m", 4096), blockHashes(0, 3)
	n.store(t, ns, hashes)
	id := paging.BlockID{Namespace: ns, Hash: hashes[0]}
	lastUsed := n.Hierarchy().BlockState(id).LastUsed
	must(n.c.Drop(t.Context(), ns, hashes))

	time.Sleep(time.Second)
	req := tier.PrefetchRequest{Namespace: ns, Hashes: hashes, Deadline: time.Now().Add(time.Hour)}
	defer must(n.Hierarchy().Prefetch(req)).Cancel()
	testutil.Eventually(t, "the block is back", func() bool { return !n.Hierarchy().BlockState(id).Parts.IsEmpty() })
	if got := n.Hierarchy().BlockState(id).LastUsed; got != lastUsed {
		t.Errorf("the last use has moved from %d to %d", lastUsed, got)
	}
}

func TestReloadSetsAndRemovesTheMaximumAge(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	node := startNode(t, cfg)
	withAge := cfg
	withAge.MaxAge = time.Hour
	if err := node.Reload(withAge); err != nil {
		t.Fatal(err)
	}
	if got := must(node.adminClient(t).Tenants(t.Context())).Tenants[0]; got.MaxAgeSeconds != 3600 {
		t.Errorf("the tenant is listed as %v", got)
	}
	if err := node.Reload(cfg); err != nil || len(node.Hierarchy().Limits()) != 0 {
		t.Errorf("got %v, and the limits %v after their removal", err, node.Hierarchy().Limits())
	}
}
