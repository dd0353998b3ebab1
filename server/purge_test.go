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
	"github.com/kvtier/kvtier/server/node/datadir"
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
	out, err := c.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes},
		client.CommitOptions{Durable: true}, fill)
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
