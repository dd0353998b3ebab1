package server_test

import (
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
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
