package server_test

import (
	"slices"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// These tests count disk I/Os, to check that every way of moving pages works in batches.

const batchedPageBytes = 32 << 10

// A durable write through WritePages needs about as many disk writes as one through shared memory.
func TestStreamedDurableWriteIsBatched(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	cfg.RAMBytes, cfg.NVMeBytes, cfg.StagingBytes, cfg.Listen = 128<<20, 128<<20, 8<<20, anyPort
	node := startNode(t, cfg)

	const blocks = 256
	countDiskWrites := func(c *client.Client, hashes []paging.BlockHash) int64 {
		ns := must(c.RegisterNamespace(t.Context(), testNamespace(batchedPageBytes, onePart)))
		before := node.Metrics().Disks[0].IO.Writes
		writeDurably(t, c, ns, hashes)
		if got := fetchPrefix(t, c, ns, hashes, onePart); got != blocks {
			t.Fatalf("read back %d of %d blocks", got, blocks)
		}
		return node.Metrics().Disks[0].IO.Writes - before
	}

	remote := must(client.Open(t.Context(), withLongTimeouts(client.Config{Address: node.Addr().String()})))
	defer remote.Close()

	local := countDiskWrites(node.client(t, client.Config{}), blockHashes(0, blocks))
	streamed := countDiskWrites(remote, blockHashes(blocks, blocks))
	t.Logf("%d disk writes through shared memory, %d through the stream", local, streamed)
	if streamed == 0 || streamed > 2*local {
		t.Errorf("the stream needed %d disk writes for %d blocks, want about %d", streamed, blocks, local)
	}
}

// Remote hits, migrations and drains need about as many disk reads as a local fetch.
func TestPeerReadsAreBatched(t *testing.T) {
	t.Parallel()
	start := func(name, join string) (testNode, *client.Client) {
		cfg := clusterConfig(t, join)
		cfg.Name, cfg.RAMBytes, cfg.NVMeBytes, cfg.StagingBytes = name, 128<<20, 256<<20, 8<<20
		node := startNode(t, cfg)
		return node, node.client(t, client.Config{Engine: "test"})
	}
	source, onSource := start("source", "")
	target, onTarget := start("target", source.PeerAddr())
	ns := must(onSource.RegisterNamespace(t.Context(), testNamespace(batchedPageBytes, onePart)))
	must(onTarget.RegisterNamespace(t.Context(), testNamespace(batchedPageBytes, onePart)))
	operator := target.adminClient(t)
	awaitHealthy(t, operator, 2)

	// countDiskReads puts new blocks on the source's disk, and counts its reads while move runs.
	const blocks = 512
	next := 0
	countDiskReads := func(move func(hashes []paging.BlockHash)) int64 {
		hashes := blockHashes(next, blocks)
		next += blocks
		writeDurably(t, onSource, ns, hashes)
		must(onSource.Demote(t.Context(), ns, hashes, client.TierRAM))
		testutil.Eventually(t, "the blocks are only on the source's disk, and the target knows them", func() bool {
			return !slices.Contains(
				must(onSource.Lookup(t.Context(), ns, hashes, paging.PartSet{})).Tiers,
				client.TierRAM,
			) &&
				must(onTarget.Lookup(t.Context(), ns, hashes, paging.PartSet{})).UsableBlocks == blocks
		})

		before := source.Metrics().Disks[0].IO.Reads
		move(hashes)
		return source.Metrics().Disks[0].IO.Reads - before
	}
	fetchAll := func(c *client.Client, hashes []paging.BlockHash) {
		if got := fetchPrefix(t, c, ns, hashes, onePart); got != blocks {
			t.Fatalf("fetched %d of %d blocks", got, blocks)
		}
	}

	local := countDiskReads(func(hashes []paging.BlockHash) {
		fetchAll(onSource, hashes)
		must(onSource.Drop(t.Context(), ns, hashes)) // so that the drain does not copy them
	})
	for _, c := range []struct {
		name string
		move func(hashes []paging.BlockHash)
	}{
		{"remote hit", func(hashes []paging.BlockHash) { fetchAll(onTarget, hashes) }},
		{"migration", func(hashes []paging.BlockHash) {
			session := must(onSource.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns}))
			defer session.Close()
			appendAll(t, session, hashes)
			request := client.MigrateRequest{Session: "s", To: "target"}
			must(source.adminClient(t).MigrateSession(t.Context(), request,
				func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {}))
		}},
		{"drain", func([]paging.BlockHash) { mustDrain(t, operator, "source") }},
	} {
		before := target.Metrics().Hierarchy.RemotePages
		reads := countDiskReads(c.move)
		moved := target.Metrics().Hierarchy.RemotePages - before
		t.Logf("%s: %d disk reads; a local fetch needs %d", c.name, reads, local)
		if moved != blocks || reads == 0 || reads > 2*local {
			t.Errorf("%s: %d disk reads for %d pages, want about %d for %d", c.name, reads, moved, local, blocks)
		}
	}
}
