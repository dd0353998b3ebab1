package server_test

import (
	"errors"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// ramAndDiskConfig returns a configuration with much less RAM than disk.
func ramAndDiskConfig(t testing.TB) config.Config {
	t.Helper()
	cfg := servertest.Config(t)
	cfg.Dir = filepath.Join(filepath.Dir(cfg.Socket), "data")
	cfg.RAMBytes = 16 << 20
	cfg.NVMeBytes = 128 << 20
	cfg.FlushAfter = 10 * time.Millisecond
	return cfg
}

// diskPageBytes is the page size in the disk tests.
const diskPageBytes = 64 << 10

// writeAndFlush writes the given number of blocks and waits until they are on disk. With
// ramAndDiskConfig, RAM holds at most 256 of them, and the earlier ones are evicted.
func writeAndFlush(t testing.TB, n testNode, c *client.Client, blocks int) (paging.NamespaceID, []paging.BlockHash) {
	t.Helper()
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(diskPageBytes, onePart))
	if err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, blocks)

	// Each batch fits in RAM, so that the node has clean blocks to evict.
	req := client.ReserveRequest{Namespace: ns}
	for req.Hashes = range slices.Chunk(hashes, 100) {
		for i, o := range writeRequest(t, c, req) {
			if o != client.OutcomeCommitted {
				t.Fatalf("block %d: got %v, want committed", req.FirstBlock+i, o)
			}
		}
		awaitOnDisk(t, n)
		req.FirstBlock += len(req.Hashes)
		req.Parent = hashes[req.FirstBlock-1]
	}
	return ns, hashes
}

// awaitOnDisk waits for write-back to finish. Pages being flushed count as leased.
func awaitOnDisk(t testing.TB, n testNode) {
	t.Helper()
	testutil.Eventually(t, "write-back finishes", func() bool {
		m := n.Metrics().Hierarchy
		return m.DirtyBytes+m.LeasedBytes == 0
	})
}

func TestDiskPagesAreReadableAndSurviveRestart(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	node := startNode(t, cfg)
	engine := node.client(t, client.Config{})
	ns, hashes := writeAndFlush(t, node, engine, 400) // 25 MiB
	readAll := func(current testNode) {
		t.Helper()
		diskHitsBefore := current.Metrics().Hierarchy.DiskHitBlocks
		for offset := 0; offset < len(hashes); offset += 50 {
			lease, err := engine.Fetch(
				t.Context(),
				client.FetchRequest{
					Namespace: ns,
					Hashes:    hashes[offset : offset+50],
					Mode:      client.ModeSet,
					Timeout:   10 * time.Second,
				},
			)
			if err != nil || lease.UsableBlocks != 50 {
				t.Fatalf("fetch from block %d: %+v, %v", offset, lease, err)
			}
			checkLease(t, lease, hashes[offset:offset+50], onePart)
		}

		if current.Metrics().Hierarchy.DiskHitBlocks == diskHitsBefore {
			t.Error("nothing came from disk")
		}
	}

	readAll(node)
	beforeRestart := node.Metrics()
	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}

	restarted := startNode(t, cfg)
	if err := engine.Ready(t.Context()); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the client reattaches", func() bool { return restarted.Metrics().Attachments == 1 })
	readAll(restarted)
	stats := restarted.Metrics()
	if stats.Hierarchy.Blocks != beforeRestart.Hierarchy.Blocks || stats.Hierarchy.CorruptPages != 0 {
		t.Errorf("%d blocks and %d corrupt pages after the restart, want %d and 0",
			stats.Hierarchy.Blocks, stats.Hierarchy.CorruptPages, beforeRestart.Hierarchy.Blocks)
	}
}

// With a zero timeout, a fetch returns only the pages that are in RAM. With a longer one, it waits
// for the disk. Either way it is counted once.
func TestFetchFromDiskHonorsTimeout(t *testing.T) {
	t.Parallel()
	node := startNode(t, ramAndDiskConfig(t))
	engine := node.client(t, client.Config{})
	ns, hashes := writeAndFlush(t, node, engine, 300 /* blocks */)
	lease, err := engine.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes, Mode: client.ModeSet})
	if err != nil {
		t.Fatal(err)
	}

	if lease.UsableBlocks == 0 || lease.UsableBlocks == len(hashes) || lease.Misses[0].Reason != client.ReasonTimeout {
		t.Errorf("fetch with zero timeout: %d usable, misses %v; want some hits and timeout misses",
			lease.UsableBlocks, lease.Misses)
	}

	for _, tier := range lease.Tiers {
		if tier == client.TierNVMe {
			t.Error("a fetch with zero timeout read from disk")
		}
	}

	if err := lease.Release(t.Context()); err != nil {
		t.Fatal(err)
	}
	stats := node.Metrics().Hierarchy
	if stats.RequestedBlocks != stats.RAMHitBlocks+stats.DiskHitBlocks+stats.MissedBlocks || stats.Fetches != 1 {
		t.Errorf("got %d fetches, want 1; requested %d blocks, want RAM hits %d + disk hits %d + misses %d",
			stats.Fetches, stats.RequestedBlocks, stats.RAMHitBlocks, stats.DiskHitBlocks, stats.MissedBlocks)
	}

	// With a timeout, the fetch waits for the disk and is still counted once.
	req := client.FetchRequest{Namespace: ns, Hashes: hashes[:100], Timeout: 10 * time.Second}
	lease, err = engine.Fetch(t.Context(), req)
	if err != nil || lease.UsableBlocks != 100 {
		t.Fatalf("with a timeout: %+v, %v", lease, err)
	}

	checkLease(t, lease, hashes[:100], onePart)
	if stats = node.Metrics().Hierarchy; stats.Fetches != 2 {
		t.Errorf("a fetch from disk was counted %d times, want 1", stats.Fetches-1)
	}
}

// A durable commit returns only after its blocks are on disk.
func TestDurableCommit(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	cfg.FlushAfter = time.Hour
	n := startNode(t, cfg)
	c := n.client(t, client.Config{})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(diskPageBytes, onePart))
	if err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 5)
	outcomes, err := c.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes},
		client.CommitOptions{Durable: true},
		func(row, part int, dst []byte) error { fillPage(dst, hashes[row], part); return nil })
	if err != nil {
		t.Fatal(err)
	}

	for i, o := range outcomes {
		if o != client.OutcomeCommitted {
			t.Errorf("block %d: got %v, want committed", i, o)
		}
	}

	if m := n.Metrics(); m.Hierarchy.FlushedBlocks != 5 {
		t.Errorf("%d blocks on disk after a durable commit, want 5", m.Hierarchy.FlushedBlocks)
	}
}

// A durable write of a block that is already in RAM flushes it before returning.
func TestDurableWriteFlushesExistingBlock(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	cfg.FlushAfter = time.Hour
	cfg.Listen = "127.0.0.1:0"
	n := startNode(t, cfg)
	remote, err := client.Open(t.Context(), withLongTimeouts(client.Config{Address: n.Addr().String()}))
	if err != nil {
		t.Fatal(err)
	}
	defer remote.Close()

	for i, c := range []*client.Client{n.client(t, client.Config{}), remote} {
		ns, err := c.RegisterNamespace(t.Context(), testNamespace(diskPageBytes, onePart))
		if err != nil {
			t.Fatal(err)
		}

		hashes := blockHashes(100*i, 5)
		const durable, buffered = true, false
		checkWrite := func(durable bool, want client.Outcome) {
			t.Helper()
			out, err := c.WriteBlocks(t.Context(),
				client.ReserveRequest{Namespace: ns, Hashes: hashes, Timeout: 10 * time.Second},
				client.CommitOptions{Durable: durable},
				func(row, part int, dst []byte) error { fillPage(dst, hashes[row], part); return nil })
			if err != nil || slices.ContainsFunc(out, func(o client.Outcome) bool { return o != want }) {
				t.Errorf("client %d, durable %v: got %v, %v; want all %v", i, durable, out, err, want)
			}
		}

		checkWrite(buffered, client.OutcomeCommitted)
		before := n.Metrics().Hierarchy.FlushedBlocks
		checkWrite(durable, client.OutcomeExists)
		if got := n.Metrics().Hierarchy.FlushedBlocks - before; got != 5 {
			t.Errorf("client %d: %d of 5 blocks were flushed before the response", i, got)
		}
	}
}

// demoteBlocks leaves flushed blocks on disk only. That makes room for a prefetch, which does not evict
// recently used blocks.
func demoteBlocks(t testing.TB, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	if _, err := c.Demote(t.Context(), ns, hashes, client.TierRAM); err != nil {
		t.Fatal(err)
	}
}

// Once a prefetch has completed, its blocks can be fetched without waiting for the disk.
func TestPrefetch(t *testing.T) {
	t.Parallel()
	node := startNode(t, ramAndDiskConfig(t))
	engine := node.client(t, client.Config{})
	ns, hashes := writeAndFlush(t, node, engine, 300 /* blocks */)
	cold := hashes[:20]
	demoteBlocks(t, engine, ns, hashes)
	lookup, err := engine.Lookup(t.Context(), ns, cold, paging.PartSet{})
	if err != nil || lookup.UsableBlocks != 20 || lookup.Tiers[0] != client.TierNVMe {
		t.Fatalf("lookup: %+v, %v", lookup, err)
	}

	ticket, err := engine.Prefetch(t.Context(),
		client.PrefetchRequest{Namespace: ns, Hashes: cold, Timeout: 20 * time.Second})
	if err != nil || ticket.AdmittedBlocks < 10 {
		t.Fatalf("prefetch: %+v, %v", ticket, err)
	}
	if _, err := ticket.Wait(t.Context()); err != nil {
		t.Fatalf("wait: %v", err)
	}

	lease, err := engine.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: cold[:ticket.AdmittedBlocks]})
	if err != nil || lease.UsableBlocks != ticket.AdmittedBlocks {
		t.Fatalf("fetch with zero timeout: %+v, %v", lease, err)
	}

	checkLease(t, lease, cold, onePart)
	stats := node.Metrics().Hierarchy
	if stats.PrefetchUseful != int64(ticket.AdmittedBlocks) || stats.PrefetchWasted != 0 {
		t.Errorf("%d of %d prefetched blocks were used and %d wasted, want all used",
			stats.PrefetchUseful, ticket.AdmittedBlocks, stats.PrefetchWasted)
	}
}

// A prefetch's pins are released when it is cancelled or its engine detaches.
func TestPrefetchEnds(t *testing.T) {
	t.Parallel()
	node := startNode(t, ramAndDiskConfig(t))
	engine := node.client(t, client.Config{})
	ns, hashes := writeAndFlush(t, node, engine, 300 /* blocks */)
	demoteBlocks(t, engine, ns, hashes)
	prefetcher := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	startPrefetch := func() uint64 {
		res, err := prefetcher.pages.Prefetch(prefetcher.ctx, &kvtierv1.PrefetchRequest{
			Attachment: prefetcher.id, NamespaceId: ns[:], BlockHashes: packHashes(hashes[:10]),
		})
		if err != nil || res.GetTicket() == 0 {
			t.Fatalf("Prefetch = %v, %v; want a ticket", res, err)
		}
		return res.GetTicket()
	}

	ticket := startPrefetch()
	cancelReq := &kvtierv1.CancelRequest{Attachment: prefetcher.id, Ticket: ticket}
	if _, err := prefetcher.pages.Cancel(prefetcher.ctx, cancelReq); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "nothing is pinned after the cancel",
		func() bool { return node.Metrics().Hierarchy.PrefetchPinnedBytes == 0 })
	testutil.Eventually(t, "the blocks leave RAM again", func() bool {
		// A load in flight may finish after the first Demote.
		if _, err := engine.Demote(t.Context(), ns, hashes[:10], client.TierNone); err != nil {
			t.Fatal(err)
		}
		lookup, err := engine.Lookup(t.Context(), ns, hashes[:10], paging.PartSet{})
		return err == nil && lookup.Tiers[0] == client.TierNVMe && lookup.Tiers[9] == client.TierNVMe
	})

	// A second prefetch ends when the engine disconnects.
	startPrefetch()
	prefetcher.conn.Close()
	prefetcher.fdConn.Close()
	testutil.Eventually(t, "nothing is pinned after detaching", func() bool {
		stats := node.Metrics()
		return stats.Hierarchy.PrefetchPinnedBytes == 0 && stats.Prefetches == 0
	})
}

// Retain, Drop and Demote report one outcome per block.
func TestRetentionCalls(t *testing.T) {
	t.Parallel()
	n := startNode(t, ramAndDiskConfig(t))
	c := n.client(t, client.Config{})
	ns, hashes := writeAndFlush(t, n, c, 20)
	absent := blockHashes(9000, 1)
	checkOutcomes := func(what string, got []client.ItemOutcome, err error, want ...client.ItemOutcome) {
		t.Helper()
		if err != nil || len(got) != len(want) {
			t.Fatalf("%s: %v, %v", what, got, err)
		}
		for i := range want {
			if got[i] != want[i] {
				t.Errorf("%s: block %d: %v, want %v", what, i, got[i], want[i])
			}
		}
	}

	storedAndAbsent := []paging.BlockHash{hashes[0], absent[0]}
	got, err := c.Retain(t.Context(), ns, storedAndAbsent, client.Retention{Priority: 80, TTL: time.Minute})
	checkOutcomes("retain", got, err, client.ItemAccepted, client.ItemMissing)

	// Dropping a leased block is deferred until its lease ends.
	l, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes[1:2], FirstBlock: 1})
	if err != nil || l.UsableBlocks != 1 {
		t.Fatalf("Fetch = %+v, %v; want 1 usable block", l, err)
	}

	got, err = c.Drop(t.Context(), ns, hashes[1:3])
	checkOutcomes("drop", got, err, client.ItemDeferred, client.ItemAccepted)
	checkLease(t, l, hashes[1:2], onePart)
	got, err = c.Drop(t.Context(), ns, hashes[1:3])
	checkOutcomes("drop again", got, err, client.ItemMissing, client.ItemMissing)
	got, err = c.Demote(t.Context(), ns, hashes[5:6], client.TierNone)
	checkOutcomes("demote", got, err, client.ItemAccepted)
}

// A second node cannot open a data directory that is in use.
func TestTwoNodesOnOneDirectory(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	startNode(t, cfg)
	second := servertest.Config(t)
	second.Dir = cfg.Dir
	second.NVMeBytes = cfg.NVMeBytes
	_, err := server.Open(t.Context(), second, server.Options{Drivers: servertest.Drivers()})
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("second node on the directory: %v, want unavailable", err)
	}
}

// Blocks are invisible under another cache salt or a slightly different layout: in RAM, on disk and
// after a restart.
func TestSaltsAndLayoutsAreIsolated(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	node := startNode(t, cfg)
	engine := node.client(t, client.Config{})
	salted := testNamespace(diskPageBytes, onePart)
	salted.Salt = []byte("s1")
	ns, err := engine.RegisterNamespace(t.Context(), salted)
	if err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 40)
	write(t, engine, ns, hashes)
	otherSalt := salted
	otherLayout := salted
	otherSalt.Salt = []byte("s2")
	otherLayout.Layout.KVDType += "_scaled"
	countHits := func(namespace paging.Namespace) int {
		t.Helper()
		id, err := engine.RegisterNamespace(t.Context(), namespace)
		if err != nil {
			t.Fatal(err)
		}
		req := client.FetchRequest{Namespace: id, Hashes: hashes, Timeout: 10 * time.Second}
		lease, err := engine.Fetch(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}
		defer lease.ReleaseAsync()
		return lease.UsableBlocks
	}

	checkIsolated := func(when string) {
		t.Helper()
		own, salt, layout := countHits(salted), countHits(otherSalt), countHits(otherLayout)
		if own != len(hashes) || salt != 0 || layout != 0 {
			t.Errorf("%s: %d of %d blocks under their own salt, %d under another, %d under another layout",
				when, own, len(hashes), salt, layout)
		}
	}

	checkIsolated("in RAM")
	awaitOnDisk(t, node)
	if _, err := engine.Demote(t.Context(), ns, hashes, client.TierRAM); err != nil {
		t.Fatal(err)
	}

	checkIsolated("demoted")
	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}

	restarted := startNode(t, cfg)
	engine = restarted.client(t, client.Config{})
	checkIsolated("after a restart")
}
