package server_test

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/formation"
	"github.com/kvtier/kvtier/server/servertest"
)

const purgedPageBytes = 10000

// twoModelEngine is a client with two namespaces, of the models "purged" and "kept". The tests
// purge only the first.
type twoModelEngine struct {
	*client.Client
	purged, kept paging.NamespaceID
}

// connectTwoModelEngine connects a client and registers both of its namespaces.
func (n testNode) connectTwoModelEngine(t *testing.T) twoModelEngine {
	t.Helper()
	e := twoModelEngine{Client: n.client(t, client.Config{Engine: "test"})}
	for model, id := range map[string]*paging.NamespaceID{"purged": &e.purged, "kept": &e.kept} {
		ns := testNamespace(purgedPageBytes, onePart)
		ns.Layout.Model = model

		var err error
		if *id, err = e.RegisterNamespace(t.Context(), ns); err != nil {
			t.Fatal(err)
		}
	}
	return e
}

// writeDurably stores new blocks and waits until they are on disk.
func writeDurably(t *testing.T, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	fill := func(row, part int, dst []byte) error { fillPage(dst, hashes[row], part); return nil }
	req := client.ReserveRequest{Namespace: ns, Hashes: hashes, Timeout: writebackTimeout}
	out, err := c.WriteBlocks(t.Context(), req, client.CommitOptions{Durable: true}, fill)
	if err != nil || slices.ContainsFunc(out, func(o client.Outcome) bool { return o != client.OutcomeCommitted }) {
		t.Fatalf("write: %v, %v", out, err)
	}
}

// segmentsContain reports whether the segments (the data files of the node's disk tier) contain the
// page of any of the blocks.
func (n testNode) segmentsContain(t *testing.T, hashes []paging.BlockHash) (found bool) {
	t.Helper()
	segments, _ := filepath.Glob(filepath.Join(n.Config.Dir, datadir.NVMeDir, "segments", "*.seg"))
	for _, path := range segments {
		data, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			t.Fatal(err)
		}
		for _, hash := range hashes {
			found = found || bytes.Contains(data, expectedPage(64, hash, 0))
		}
	}
	return found
}

// awaitPurge waits until the nodes, in order of name, are in the given states.
func awaitPurge(t *testing.T, adminClient *admin.Client, states ...string) {
	t.Helper()
	testutil.Eventually(t, "the nodes reach the expected purge states", func() bool {
		status, err := adminClient.PurgeStatus(t.Context(), 0)
		return err == nil && slices.EqualFunc(status.Nodes, states,
			func(n *kvtierv1.NodePurgeStatus, state string) bool { return n.State == state })
	})
}

// A purge erases a model's bytes from disk. Other models and later writes survive a restart.
func TestPurgeOnAStandaloneNode(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.Bootstrap = false
	node := startNode(t, cfg)
	engine, adminClient := node.connectTwoModelEngine(t), node.adminClient(t)

	// A dropped block is in no index, but its bytes are still on the disk.
	stored, dropped, kept, later := blockHashes(0, 4), blockHashes(10, 1), blockHashes(20, 4), blockHashes(30, 4)
	writeDurably(t, engine.Client, engine.purged, slices.Concat(stored, dropped))
	writeDurably(t, engine.Client, engine.kept, kept)
	if _, err := engine.Drop(t.Context(), engine.purged, dropped); err != nil || !node.segmentsContain(t, dropped) {
		t.Fatalf("Drop = %v; want success, with the bytes still on disk", err)
	}

	_, err := adminClient.Purge(t.Context(), paging.Selector{Model: "unknown"})
	if !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("purge of an unknown model: got %v, want ErrNotFound", err)
	}
	if _, err := adminClient.Purge(t.Context(), paging.Selector{Model: "purged"}); err != nil {
		t.Fatal(err)
	}
	awaitPurge(t, adminClient, admin.PurgeDone)
	if node.segmentsContain(t, slices.Concat(stored, dropped)) {
		t.Error("purged bytes remain in the segments")
	}

	// Blocks that are written after the purge are valid, even in the purged namespace.
	writeDurably(t, engine.Client, engine.purged, later)
	if err := errors.Join(engine.Close(), node.Stop()); err != nil {
		t.Fatal(err)
	}

	engine = startNode(t, cfg).connectTwoModelEngine(t)
	hits := []int{
		fetchPrefix(t, engine.Client, engine.purged, stored, onePart),
		fetchPrefix(t, engine.Client, engine.purged, later, onePart),
		fetchPrefix(t, engine.Client, engine.kept, kept, onePart),
	}
	if !slices.Equal(hits, []int{0, 4, 4}) {
		t.Errorf("purged, later and unrelated blocks have %v hits after a restart, want [0 4 4]", hits)
	}
}

// A node that is down during a purge carries it out when it returns.
func TestPurgeReachesANodeThatReturns(t *testing.T) {
	t.Parallel()
	var nodes []testNode
	join := ""
	for _, name := range []string{"a", "b", "c"} {
		cfg := clusterConfig(t, join)
		cfg.Name = name
		nodes = append(nodes, startNode(t, cfg))
		join = nodes[0].PeerAddr()
	}
	adminClient := nodes[0].adminClient(t)
	first := nodes[0].connectTwoModelEngine(t)
	second := nodes[1].connectTwoModelEngine(t)
	third := nodes[2].connectTwoModelEngine(t)

	// Nodes b and c hold blocks of the purged model, and each model has one session.
	hashes := blockHashes(0, 4)
	writeDurably(t, third.Client, third.purged, hashes)
	testutil.Eventually(t, "a peer has copied the blocks",
		func() bool { return fetchPrefix(t, second.Client, second.purged, hashes, onePart) == 4 })
	for name, ns := range map[string]paging.NamespaceID{"purged": first.purged, "kept": first.kept} {
		s, err := first.OpenSession(t.Context(), client.SessionOptions{Name: name, Namespace: ns})
		if err != nil {
			t.Fatal(err)
		}
		s.Close()
	}

	// Purge while node c is stopped.
	testutil.Eventually(t, "the cluster tolerates a failure", func() bool {
		status, err := adminClient.Status(t.Context())
		return err == nil && status.Cluster != nil && status.Cluster.Voters == 3
	})
	if err := errors.Join(third.Close(), nodes[2].Stop()); err != nil {
		t.Fatal(err)
	}
	if _, err := adminClient.Purge(t.Context(), paging.Selector{Model: "purged"}); err != nil {
		t.Fatal(err)
	}
	awaitPurge(t, adminClient, admin.PurgeDone, admin.PurgeDone, admin.PurgePending)

	// Only the kept model still has usage and a session, and the purge is audited.
	list, err := adminClient.Namespaces(t.Context(), paging.Selector{})
	if err != nil || len(list.Namespaces) != 2 || list.Namespaces[0].Usage.Sessions != 1 ||
		proto.Size(list.Namespaces[1].Usage) != 0 ||
		!slices.Equal(list.UnreachableNodes, []string{"c"}) {
		t.Errorf("namespaces after the purge: got %+v, %v; want usage only for the kept model, and c unreachable",
			list, err)
	}
	records, err := adminClient.Audit(t.Context(), time.Time{}, 100)
	if err != nil || !slices.ContainsFunc(records, func(r *kvtierv1.AuditRecord) bool { return r.Action == "purge" }) {
		t.Errorf("got audit log %+v, %v; want a purge record", records, err)
	}

	// Node c carries out the purge when it restarts. The same blocks can then be cached again.
	nodes[2] = startNode(t, nodes[2].Config)
	third = nodes[2].connectTwoModelEngine(t)
	awaitPurge(t, adminClient, admin.PurgeDone, admin.PurgeDone, admin.PurgeDone)
	for i, e := range []twoModelEngine{first, second, third} {
		if got := fetchPrefix(t, e.Client, e.purged, hashes, onePart); got != 0 || nodes[i].segmentsContain(t, hashes) {
			t.Errorf("node %d has %d purged blocks, or their bytes", i, got)
		}
	}

	writeDurably(t, third.Client, third.purged, hashes)
	testutil.Eventually(t, "a peer finds the blocks that were written after the purge",
		func() bool { return fetchPrefix(t, first.Client, first.purged, hashes, onePart) == 4 })

	// A node that restarts without a quorum cannot know which nodes exist, so cluster-wide queries
	// must fail instead of returning partial results.
	for _, n := range nodes {
		if err := n.Stop(); err != nil {
			t.Fatal(err)
		}
	}
	loneNodeAdmin := startNode(t, nodes[0].Config).adminClient(t)
	queries := map[string]func(context.Context) (any, error){
		"purge status": func(ctx context.Context) (any, error) { return loneNodeAdmin.PurgeStatus(ctx, 0) },
		"namespaces": func(ctx context.Context) (any, error) {
			return loneNodeAdmin.Namespaces(ctx, paging.Selector{})
		},
		"tenants": func(ctx context.Context) (any, error) { return loneNodeAdmin.Tenants(ctx) },
		"audit":   func(ctx context.Context) (any, error) { return loneNodeAdmin.Audit(ctx, time.Time{}, 100) },
	}
	var calls sync.WaitGroup
	for name, query := range queries {
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if got, err := query(ctx); err == nil {
				t.Errorf("%s without a directory: got %+v, want an error", name, got)
			}
		})
	}
	calls.Wait()
}

// mustPurge purges the model "purged".
func mustPurge(t *testing.T, adminClient *admin.Client) {
	t.Helper()
	if _, err := adminClient.Purge(t.Context(), paging.Selector{Model: "purged"}); err != nil {
		t.Fatal(err)
	}
}

// A write that takes several batches stores nothing once a purge has overtaken it.
func TestPurgeFencesAWholeWrite(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.Listen, cfg.RAMBytes = anyPort, 128<<20
	node := startNode(t, cfg)
	adminClient := node.adminClient(t)
	local := node.connectTwoModelEngine(t)

	remote := must(client.Open(t.Context(),
		withLongTimeouts(client.Config{Address: node.Addr().String(), StagingBytes: 1 << 20})))
	defer remote.Close()
	ns := testNamespace(purgedPageBytes, onePart)
	ns.Layout.Model = "purged"
	must(remote.RegisterNamespace(t.Context(), ns))

	hashes := blockHashes(0, 4000)
	expectNothingStored := func(writer string, last client.Outcome) {
		t.Helper()
		tiers := must(local.Lookup(t.Context(), local.purged, hashes, paging.PartSet{})).Tiers
		if stored := slices.ContainsFunc(
			tiers,
			func(tier paging.Tier) bool { return tier != paging.TierNone },
		); stored ||
			last != client.OutcomePurged {
			t.Errorf("%s: blocks are stored: %v, the last outcome is %v; want none and purged", writer, stored, last)
		}
	}

	for name, c := range map[string]*client.Client{"local client": local.Client, "remote client": remote} {
		out := must(c.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: local.purged, Hashes: hashes},
			client.CommitOptions{}, func(row, _ int, _ []byte) error {
				if row == 1 {
					mustPurge(t, adminClient)
				}
				return nil
			}))
		expectNothingStored(name, out[len(out)-1])
	}

	// The node stores one WritePages call in several batches, too.
	stream := must(kvtierv1.NewPagesServiceClient(dialRaw(t, cfg.Socket, noToken)).WritePages(testContext(t)))
	header := &kvtierv1.WritePagesHeader{NamespaceId: local.purged[:], BlockHashes: paging.PackHashes(hashes)}
	err := stream.Send(&kvtierv1.WritePagesRequest{Message: &kvtierv1.WritePagesRequest_Header{Header: header}})
	page := make([]byte, purgedPageBytes)
	for block := 0; block < len(hashes) && err == nil; block++ {
		if block == len(hashes)/2 {
			testutil.Eventually(t, "the first batch is stored", func() bool {
				return must(local.Lookup(t.Context(), local.purged, hashes[:1], paging.PartSet{})).UsableBlocks == 1
			})
			mustPurge(t, adminClient)
		}
		chunk := &kvtierv1.PageChunk{
			Block: uint32(block), PageBytes: purgedPageBytes, Checksum: paging.Checksum(page), Data: page,
		}
		err = stream.Send(&kvtierv1.WritePagesRequest{Message: &kvtierv1.WritePagesRequest_Chunk{Chunk: chunk}})
	}
	expectNothingStored("WritePages", client.Outcome(must(stream.CloseAndRecv()).GetOutcomes()[len(hashes)-1]))

	if out := write(t, local.Client, local.purged, hashes[:1]); out[0] != client.OutcomeCommitted {
		t.Errorf("a write that begins after the purge: got %v, want committed", out)
	}
}

// testContext returns a context with a deadline that no test reaches.
func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), longTimeout/2)
	t.Cleanup(cancel)
	return ctx
}

// filesContaining returns the files under the node's disk tier and session store that contain any
// of the needles.
func (n testNode) filesContaining(t *testing.T, needles [][]byte) (paths []string) {
	t.Helper()
	for _, dir := range []string{datadir.NVMeDir, datadir.SessionsDir} {
		err := filepath.WalkDir(filepath.Join(n.Config.Dir, dir), func(path string, _ fs.DirEntry, _ error) error {
			data, _ := os.ReadFile(path) // a directory, or a file that was just deleted
			if slices.ContainsFunc(needles, func(needle []byte) bool { return bytes.Contains(data, needle) }) {
				paths = append(paths, path)
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	return paths
}

// Once a purge is done, no file of the Pebble stores has its block hashes or session names.
func TestPurgeErasesHashesAndSessionNames(t *testing.T) {
	t.Parallel()
	node := startNode(t, clusterConfig(t, ""))
	engine, adminClient := node.connectTwoModelEngine(t), node.adminClient(t)
	store := func(ns paging.NamespaceID, name string, hashes []paging.BlockHash) {
		writeDurably(t, engine.Client, ns, hashes)
		s := must(engine.OpenSession(t.Context(), client.SessionOptions{Name: name, Namespace: ns}))
		defer s.Close()
		if err := errors.Join(s.Append(0, hashes), s.Wait(t.Context())); err != nil {
			t.Fatal(err)
		}
	}

	// In the second round, the entries are in tables and the manifest too, because of a restart.
	kept := blockHashes(1000, 8)
	store(engine.kept, "kept", kept)
	for round, name := range []string{"private-chat", "a-secret-name"} {
		hashes := blockHashes(100*(round+1), 32)
		store(engine.purged, name, hashes)
		if round == 1 {
			if err := errors.Join(engine.Close(), node.Stop()); err != nil {
				t.Fatal(err)
			}
			node = startNode(t, node.Config)
			engine, adminClient = node.connectTwoModelEngine(t), node.adminClient(t)
		}

		needles := [][]byte{[]byte(name)}
		for _, hash := range hashes {
			needles = append(needles, hash[:])
		}
		if len(node.filesContaining(t, needles)) < 2 {
			t.Fatal("test setup: the hashes are not in both stores")
		}
		mustPurge(t, adminClient)
		awaitPurge(t, adminClient, admin.PurgeDone)
		if paths := node.filesContaining(t, needles); len(paths) > 0 {
			t.Errorf("round %d: hashes or the session's name remain in %v", round, paths)
		}
	}

	s := must(engine.OpenSession(t.Context(), client.SessionOptions{Name: "kept", Namespace: engine.kept}))
	defer s.Close()
	if blocks := s.Info().Blocks; blocks != 8 || fetchPrefix(t, engine.Client, engine.kept, kept, onePart) != 8 {
		t.Errorf("the other model lost blocks; its session has %d of 8", blocks)
	}
}

// A purge is not done while a disk that may hold its bytes is missing, also after a restart.
func TestPurgeIsIncompleteWithoutADisk(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	disk := filepath.Join(t.TempDir(), "disk")
	cfg.Bootstrap, cfg.NVMeDirs = false, []string{disk}
	if err := os.Mkdir(disk, 0o700); err != nil {
		t.Fatal(err)
	}
	node := startNode(t, cfg)
	engine := node.connectTwoModelEngine(t)
	writeDurably(t, engine.Client, engine.purged, blockHashes(0, 4))
	if err := errors.Join(engine.Close(), node.Stop(), os.Rename(disk, disk+".away")); err != nil {
		t.Fatal(err)
	}

	node = startNode(t, cfg)
	if _, err := node.adminClient(t).Purge(t.Context(), paging.Selector{}); err != nil {
		t.Fatal(err)
	}
	awaitPurge(t, node.adminClient(t), admin.PurgeIncomplete)
	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}

	node = startNode(t, cfg)
	awaitPurge(t, node.adminClient(t), admin.PurgeIncomplete)
	if err := os.Rename(disk+".away", disk); err != nil {
		t.Fatal(err)
	}
	awaitPurge(t, node.adminClient(t), admin.PurgeDone)
}

// A purge outlives the directory that recorded it, as long as one node knows of it.
func TestPurgeSurvivesARestoreOrRecovery(t *testing.T) {
	t.Parallel()
	for _, how := range []string{"restore", "recovery"} {
		t.Run(how, func(t *testing.T) {
			t.Parallel()
			founder := startNode(t, clusterConfig(t, ""))
			absent := startNode(t, clusterConfig(t, founder.PeerAddr()))
			engine := absent.connectTwoModelEngine(t)
			hashes, later := blockHashes(0, 4), blockHashes(10, 4)
			writeDurably(t, engine.Client, engine.purged, hashes)
			must(engine.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: engine.purged})).Close()

			// One node misses the purge, and so does the snapshot.
			var saved bytes.Buffer
			must(founder.adminClient(t).SaveSnapshot(t.Context(), &saved))
			if err := errors.Join(engine.Close(), absent.Stop()); err != nil {
				t.Fatal(err)
			}
			mustPurge(t, founder.adminClient(t))
			engine = founder.connectTwoModelEngine(t)
			writeDurably(t, engine.Client, engine.purged, later)
			if err := errors.Join(engine.Close(), founder.Stop()); err != nil {
				t.Fatal(err)
			}

			// The node that has missed the purge starts the new cluster.
			if how == "restore" {
				absent = startNode(t, newClusterConfig(t, absent.Config))
				must(absent.adminClient(t).RestoreSnapshot(t.Context(), &saved))
			} else {
				must(formation.RecoverCluster(formation.RecoverOptions{Dir: absent.Config.Dir, Requester: "test"}))
				absent = startNode(t, absent.Config)
			}
			founder = startNode(t, rejoinConfig(t, founder.Config, absent.PeerAddr()))

			adminClient := absent.adminClient(t)
			testutil.Eventually(t, "the directory has the purge", func() bool {
				records, _ := adminClient.Audit(t.Context(), time.Time{}, 100)
				return slices.ContainsFunc(records,
					func(r *kvtierv1.AuditRecord) bool { return r.Action == "purge reinstated" })
			})
			awaitPurge(t, adminClient, admin.PurgeDone, admin.PurgeDone)

			onAbsent, onFounder := absent.connectTwoModelEngine(t), founder.connectTwoModelEngine(t)
			purgedHits := fetchPrefix(t, onAbsent.Client, onAbsent.purged, hashes, onePart)
			laterHits := fetchPrefix(t, onFounder.Client, onFounder.purged, later, onePart)
			sessions := must(adminClient.Tenants(t.Context())).Tenants[0].Usage.Sessions
			if purgedHits != 0 || laterHits != 4 || sessions != 0 {
				t.Errorf("got %d purged blocks, %d later blocks and %d sessions; want 0, 4 and 0",
					purgedHits, laterHits, sessions)
			}
		})
	}
}

// rejoinConfig discards a stopped node's cluster state, and returns a configuration that joins peer.
func rejoinConfig(t *testing.T, cfg config.Config, peer string) config.Config {
	t.Helper()
	for _, name := range []string{datadir.ClusterFile, datadir.RaftDir} {
		if err := os.RemoveAll(filepath.Join(cfg.Dir, name)); err != nil {
			t.Fatal(err)
		}
	}
	cfg.Bootstrap, cfg.Join = false, peer
	return cfg
}

// newClusterConfig removes a stopped node's cluster state, and returns the configuration with which it creates a new
// cluster.
func newClusterConfig(t *testing.T, cfg config.Config) config.Config {
	t.Helper()
	cfg = rejoinConfig(t, cfg, "")
	cfg.Bootstrap = true
	return cfg
}

// A purge that a node made on its own does not spread to the cluster that it joins.
func TestStandalonePurgeStaysLocal(t *testing.T) {
	t.Parallel()
	founder := startNode(t, clusterConfig(t, ""))
	engine, hashes := founder.connectTwoModelEngine(t), blockHashes(0, 4)
	writeDurably(t, engine.Client, engine.kept, hashes)

	cfg := clusterConfig(t, "")
	cfg.Bootstrap = false
	joiner := startNode(t, cfg)
	must(joiner.adminClient(t).Purge(t.Context(), paging.Selector{}))
	if err := joiner.Stop(); err != nil {
		t.Fatal(err)
	}

	cfg.Join = founder.PeerAddr()
	engine = startNode(t, cfg).connectTwoModelEngine(t)
	testutil.Eventually(t, "the new node finds the cluster's blocks",
		func() bool { return fetchPrefix(t, engine.Client, engine.kept, hashes, onePart) == 4 })
}
