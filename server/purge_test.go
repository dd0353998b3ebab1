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

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	"github.com/kvtier/kvtier/server/datadir"
)

const purgedPageBytes = 10000

// purgeEngine connects a client and registers both namespaces.
type purgeEngine struct {
	*client.Client
	purged, kept paging.NamespaceID
}

func (n testNode) purgeEngine(t *testing.T) purgeEngine {
	t.Helper()
	e := purgeEngine{Client: n.client(t, client.Config{Engine: "test"})}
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
func (e purgeEngine) writeDurably(t *testing.T, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	fill := func(row, part int, dst []byte) error { fillPage(dst, hashes[row], part); return nil }
	out, err := e.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes},
		client.CommitOptions{Durable: true}, fill)
	if err != nil || slices.ContainsFunc(out, func(o client.Outcome) bool { return o != client.OutcomeCommitted }) {
		t.Fatalf("write: %v, %v", out, err)
	}
}

// segmentsContain reports whether the node's segment files contain the page of any of the blocks.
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
func awaitPurge(t *testing.T, a *admin.Client, states ...string) {
	t.Helper()
	testutil.Eventually(t, "the purge has progressed", func() bool {
		status, err := a.PurgeStatus(t.Context(), 0)
		return err == nil && slices.EqualFunc(status.Nodes, states,
			func(n admin.NodePurgeStatus, state string) bool { return n.State == state })
	})
}

// A purge erases a model's bytes from disk. Other models and later writes survive a restart.
func TestPurgeOnAStandaloneNode(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.Bootstrap = false
	n := startNode(t, cfg)
	e, a := n.purgeEngine(t), n.adminClient(t)

	// A dropped block is in no index, but its bytes are still on the disk.
	stored, dropped, kept, later := blockHashes(0, 4), blockHashes(10, 1), blockHashes(20, 4), blockHashes(30, 4)
	e.writeDurably(t, e.purged, slices.Concat(stored, dropped))
	e.writeDurably(t, e.kept, kept)
	if _, err := e.Drop(t.Context(), e.purged, dropped); err != nil || !n.segmentsContain(t, dropped) {
		t.Fatalf("drop: %v", err)
	}

	if _, err := a.Purge(t.Context(), paging.Selector{Model: "unknown"}); !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("purge of an unknown model: %v", err)
	}
	if _, err := a.Purge(t.Context(), paging.Selector{Model: "purged"}); err != nil {
		t.Fatal(err)
	}
	awaitPurge(t, a, admin.PurgeDone)
	if n.segmentsContain(t, slices.Concat(stored, dropped)) {
		t.Error("purged bytes remain in the segments")
	}

	e.writeDurably(t, e.purged, later)
	if err := errors.Join(e.Close(), n.Stop()); err != nil {
		t.Fatal(err)
	}

	e = startNode(t, cfg).purgeEngine(t)
	hits := []int{
		fetchPrefix(t, e.Client, e.purged, stored, onePart),
		fetchPrefix(t, e.Client, e.purged, later, onePart),
		fetchPrefix(t, e.Client, e.kept, kept, onePart),
	}
	if !slices.Equal(hits, []int{0, 4, 4}) {
		t.Errorf("purged, later and unrelated blocks have %v hits after a restart", hits)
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
	a := nodes[0].adminClient(t)
	first, second, third := nodes[0].purgeEngine(t), nodes[1].purgeEngine(t), nodes[2].purgeEngine(t)

	// Nodes b and c hold blocks of the purged model, and each model has one session.
	hashes := blockHashes(0, 4)
	third.writeDurably(t, third.purged, hashes)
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
		status, err := a.Status(t.Context())
		return err == nil && status.Cluster.Voters == 3
	})
	if err := errors.Join(third.Close(), nodes[2].Stop()); err != nil {
		t.Fatal(err)
	}
	if _, err := a.Purge(t.Context(), paging.Selector{Model: "purged"}); err != nil {
		t.Fatal(err)
	}
	awaitPurge(t, a, admin.PurgeDone, admin.PurgeDone, admin.PurgePending)

	list, err := a.Namespaces(t.Context(), paging.Selector{})
	if err != nil || len(list.Namespaces) != 2 || list.Namespaces[0].Sessions != 1 ||
		list.Namespaces[1].StorageUsage != (admin.StorageUsage{}) || !slices.Equal(
		list.UnreachableNodes, []string{"c"},
	) {
		t.Errorf("namespaces after the purge: %+v, %v", list, err)
	}
	records, err := a.Audit(t.Context(), time.Time{}, 100)
	if err != nil || !slices.ContainsFunc(records, func(r admin.AuditRecord) bool { return r.Action == "purge" }) {
		t.Errorf("audit log: %+v, %v", records, err)
	}

	// Node c purges on its return. The same blocks can then be cached again.
	nodes[2] = startNode(t, nodes[2].Config)
	third = nodes[2].purgeEngine(t)
	awaitPurge(t, a, admin.PurgeDone, admin.PurgeDone, admin.PurgeDone)
	for i, e := range []purgeEngine{first, second, third} {
		if got := fetchPrefix(t, e.Client, e.purged, hashes, onePart); got != 0 || nodes[i].segmentsContain(t, hashes) {
			t.Errorf("node %d has %d purged blocks, or their bytes", i, got)
		}
	}

	third.writeDurably(t, third.purged, hashes)
	testutil.Eventually(t, "the nodes share the new generation",
		func() bool { return fetchPrefix(t, first.Client, first.purged, hashes, onePart) == 4 })

	// A node that restarts without a quorum does not know the other nodes, so it cannot vouch for them.
	for _, n := range nodes {
		if err := n.Stop(); err != nil {
			t.Fatal(err)
		}
	}
	alone := startNode(t, nodes[0].Config).adminClient(t)
	queries := map[string]func(context.Context) (any, error){
		"purge status": func(ctx context.Context) (any, error) { return alone.PurgeStatus(ctx, 0) },
		"namespaces":   func(ctx context.Context) (any, error) { return alone.Namespaces(ctx, paging.Selector{}) },
		"tenants":      func(ctx context.Context) (any, error) { return alone.Tenants(ctx) },
		"audit":        func(ctx context.Context) (any, error) { return alone.Audit(ctx, time.Time{}, 100) },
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
