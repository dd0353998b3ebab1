package server_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/servertest"
)

// withoutDisks sets nvme to 0, as the flag does.
func withoutDisks(cfg *config.Config) {
	cfg.NVMeBytes, cfg.Origins = 0, map[string]string{"nvme": "flag"}
}

// startMember starts a cluster member without an object store. Each of configure may be nil.
func startMember(t *testing.T, name, join string, configure ...func(*config.Config)) storeNode {
	t.Helper()
	cfg := clusterConfig(t, join)
	cfg.Name = name
	for _, f := range configure {
		if f != nil {
			f(&cfg)
		}
	}
	return openMember(t, cfg)
}

func openMember(t *testing.T, cfg config.Config) storeNode {
	t.Helper()
	n := startNode(t, cfg)
	return storeNode{n, n.client(t, client.Config{Engine: "test"}), n.adminClient(t)}
}

// withEachPeer runs a test for a peer with disks and for one without. configurePeer may be nil.
func withEachPeer(t *testing.T, test func(t *testing.T, configurePeer func(*config.Config))) {
	t.Helper()
	for name, configure := range map[string]func(*config.Config){"peer with disks": nil, "peer without": withoutDisks} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, configure)
		})
	}
}

func TestMemberGivesUpItsDisk(t *testing.T) {
	t.Parallel()
	n := startMember(t, "a", "")
	ns, prompt := n.register(t, "m", 4096), blockHashes(0, 10)
	write(t, n.c, ns, prompt)
	before, withDisk := must(n.a.Nodes(t.Context()))[0], n.Config
	n.stop(t)

	cfg := withDisk
	withoutDisks(&cfg)
	n = openMember(t, cfg)
	awaitHealthy(t, n.a, 1)
	if _, err := os.Stat(filepath.Join(cfg.Dir, datadir.NVMeDir)); !os.IsNotExist(err) {
		t.Errorf("the old disk remains: %v", err)
	}
	if after := must(n.a.Nodes(t.Context())); len(after) != 1 || !slices.Equal(after[0].Node, before.Node) {
		t.Errorf("the node was %v, and the cluster now has %v", before, after)
	}
	n.stop(t)

	// The way back starts with an empty disk.
	n = openMember(t, withDisk)
	n.expectHits(t, n.register(t, "m", 4096), prompt, 0)
	n.stop(t)

	// A directory with foreign files is left alone, but not silently.
	foreign := filepath.Join(cfg.Dir, datadir.NVMeDir, "notes.txt")
	if err := os.WriteFile(foreign, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	warnings := must(openMember(t, cfg).a.Status(t.Context())).Warnings
	if _, err := os.Stat(foreign); err != nil || !strings.Contains(strings.Join(warnings, " "), "old pages") {
		t.Errorf("got warnings %q, and for the foreign file %v", warnings, err)
	}
}

// startRAMOnly starts a standalone node as "serve --nvme 0 --dir DIR" does.
func startRAMOnly(t *testing.T, dir string) storeNode {
	t.Helper()
	loaded := must(config.Loader{Env: []string{"KVTIER_NVME=0", "KVTIER_DIR=" + dir}}.Load())
	cfg := servertest.Config(t)
	cfg.Dir, cfg.IdleDir = loaded.Dir, loaded.IdleDir
	withoutDisks(&cfg)
	return openMember(t, cfg)
}

func TestPurgeWithoutDisksAppliesWhenTheyReturn(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		hasNVMeDir bool
		purges     []paging.Selector // each on its own node
		wantHits   map[string]int
	}{
		"no purge":     {false, nil, map[string]int{"a": 10}},
		"default disk": {false, []paging.Selector{{}}, map[string]int{"a": 0}},
		"nvme-dir":     {true, []paging.Selector{{Model: "a"}, {Model: "b"}}, map[string]int{"a": 0, "b": 0, "c": 10}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cfg, prompt := ramAndDiskConfig(t), blockHashes(0, 10)
			if tc.hasNVMeDir {
				cfg.NVMeDirs = []string{t.TempDir()}
			}
			n := openMember(t, cfg)
			for model := range tc.wantHits {
				write(t, n.c, n.register(t, model, 4096), prompt)
			}
			n.stop(t)

			// These nodes keep running, also while the disk returns.
			startRAMOnly(t, cfg.Dir)
			for _, selector := range tc.purges {
				startRAMOnly(t, cfg.Dir).purge(t, selector, admin.PurgeDone)
				if _, err := os.Stat(filepath.Join(cfg.Dir, datadir.NVMeDir)); !os.IsNotExist(err) {
					t.Errorf("the purged bytes remain: %v", err)
				}
			}

			n = openMember(t, cfg)
			for model, want := range tc.wantHits {
				n.expectHits(t, n.register(t, model, 4096), prompt, want)
			}
		})
	}
}

func TestPurgeWithoutDisksReportsWhatItCannotReach(t *testing.T) {
	t.Parallel()
	cfg, prompt := ramAndDiskConfig(t), blockHashes(0, 10)
	ramOnly := startRAMOnly(t, cfg.Dir)
	first := ramOnly.purge(t, paging.Selector{}, admin.PurgeDone)
	if status := must(ramOnly.a.PurgeStatus(t.Context(), first)).Nodes[0]; !strings.Contains(status.Warning, "mount") {
		t.Errorf("got %v, want a warning that the directory may not be mounted", status)
	}
	if _, err := os.Stat(cfg.Dir); !os.IsNotExist(err) {
		t.Errorf("the purge created a data directory: %v", err)
	}

	// A running node keeps its disk.
	other := openMember(t, cfg)
	write(t, other.c, other.register(t, "m", 4096), prompt)
	generation := ramOnly.purge(t, paging.Selector{}, admin.PurgeDone)
	if status := must(ramOnly.a.PurgeStatus(t.Context(), generation)).Nodes[0]; !strings.Contains(
		status.Warning,
		cfg.Dir,
	) {
		t.Errorf("got %v, want a warning about the other node", status)
	}
	other.stop(t)
	other = openMember(t, cfg)
	other.expectHits(t, other.register(t, "m", 4096), prompt, len(prompt))
	other.stop(t)

	// The list that precedes the confirmation says that a selective purge deletes more.
	unread := must(ramOnly.a.Namespaces(t.Context(), paging.Selector{Model: "typo"})).UnreadDisks
	if len(unread) != 1 || !strings.Contains(unread[0], "deletes all pages") {
		t.Errorf("the unread disks are %q", unread)
	}

	// A foreign file keeps the directory from being opened.
	if err := os.WriteFile(filepath.Join(cfg.Dir, "notes.txt"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	ramOnly.purge(t, paging.Selector{}, admin.PurgePending)
}

// A drain saves everything that the restart of a node without disks would lose.
func TestDisklessMemberIsDrainedAndRestarted(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withEachPeer(t, func(t *testing.T, configurePeer func(*config.Config)) {
		peer := startMember(t, "peer", "", configurePeer)
		n := startMember(t, "diskless", peer.PeerAddr(), withoutDisks)
		ns := n.register(t, "m", 4096)
		peer.register(t, "m", 4096)
		plain, inSession := blockHashes(0, 20), blockHashes(200, 20)
		write(t, n.c, ns, plain)
		write(t, n.c, ns, inSession)
		session := must(n.c.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns}))
		appendAll(t, session, inSession)
		session.Close()

		n.drainToPeers(t)
		n.stop(t)
		n = openMember(t, n.Config)
		n.register(t, "m", 4096)
		all := slices.Concat(plain, inSession)
		testutil.Eventually(t, "all blocks hit",
			func() bool { return fetchPrefix(t, n.c, ns, all, twoParts) == len(all) })
		if info := must(peer.c.Session(t.Context(), "", "s")).GetSession(); info.OwnerName != "peer" {
			t.Errorf("the session is on %s", info.OwnerName)
		}
	})
}

// Without a drain, a session keeps its hashes but not its pages.
func TestDisklessMemberIsRestarted(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withEachPeer(t, func(t *testing.T, configurePeer func(*config.Config)) {
		peer := startMember(t, "peer", "", configurePeer)
		n := startMember(t, "diskless", peer.PeerAddr(), withoutDisks)
		awaitHealthy(t, n.a, 2)
		ns := n.register(t, "m", 4096)
		peer.register(t, "m", 4096)
		plain := blockHashes(100, 20)
		write(t, n.c, ns, plain)

		session := must(n.c.OpenSession(t.Context(), client.SessionOptions{Name: "plain", Namespace: ns}))
		appendAll(t, session, plain)
		session.Close()

		n.stop(t)
		n = openMember(t, n.Config)
		n.register(t, "m", 4096)
		awaitHealthy(t, peer.a, 2)
		n.expectHits(t, ns, plain, 0)
		peer.expectHits(t, ns, plain, 0)
		testutil.Eventually(t, "the session's hashes", func() bool {
			info, err := n.c.Session(t.Context(), "", "plain")
			return err == nil && info.GetSession().GetBlocks() == uint64(len(plain))
		})
	})
}

// Staging takes a quarter of a small node's RAM, which is therefore no room for new blocks.
func TestStagingIsNoRoomForPages(t *testing.T) {
	t.Parallel()
	const ramBytes, pageBytes = 16 << 20, 32 << 10
	small := func(cfg *config.Config) { cfg.RAMBytes, cfg.SpillBandwidth = ramBytes, 1<<30 }
	large := func(cfg *config.Config) { cfg.RAMBytes, cfg.SpillBandwidth = 4*ramBytes, 1<<30 }
	n := startMember(t, "small", "", withoutDisks, small)
	peer := startMember(t, "large", n.PeerAddr(), withoutDisks, large)
	awaitHealthy(t, n.a, 2)
	ns := n.register(t, "m", pageBytes)
	peer.register(t, "m", pageBytes)

	const blocksInRAM = ramBytes / (twoParts * pageBytes)

	// The node starts to spill before it has to evict anything.
	for chain := range slices.Chunk(blockHashes(1000, blocksInRAM*3/4-4), 4) {
		write(t, n.c, ns, chain)
	}
	if m := n.Hierarchy().Metrics(); m.EvictedBlocks > 0 {
		t.Fatalf("%d blocks did not fit", m.EvictedBlocks)
	}
	testutil.Eventually(t, "a spill", func() bool { return n.Metrics().Cluster.Pool.SpilledBytes > 0 })
}

func testStoreServesDisklessMembers(t *testing.T, s *testStore) {
	first := s.start(t, func(cfg *config.Config) {
		cfg.Bootstrap = true
		withoutDisks(cfg)
	})
	second := s.start(t, func(cfg *config.Config) { cfg.Join = first.PeerAddr() })
	ns, reused := first.register(t, "m", 4096), blockHashes(0, 12)
	first.store(t, ns, reused)

	first = s.restart(t, first, 1)
	for _, n := range []storeNode{first, second} {
		n.register(t, "m", 4096)
		testutil.Eventually(t, "hits", func() bool { return fetchPrefix(t, n.c, ns, reused, twoParts) == 12 })
	}
	first.purge(t, paging.Selector{}, admin.PurgeDone)
	if got := s.packs(t); len(got) != 0 {
		t.Errorf("%d packs have survived a purge", len(got))
	}
}
