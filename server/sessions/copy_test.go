package sessions

import (
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

// Batch sizes adapt within their limits, and the batches cover each missing block once, in order.
func TestCopyBatches(t *testing.T) {
	bytes := int64(initialBatchBytes)
	for range 10 {
		bytes = nextBatchBytes(bytes, time.Millisecond)
	}

	if bytes != maxBatchBytes {
		t.Errorf("batch size after ten fast calls: got %d, want the maximum", bytes)
	}
	if same := nextBatchBytes(bytes, time.Second); same != bytes {
		t.Errorf("batch size after a one-second call: got %d, want it unchanged", same)
	}

	for range 100 {
		bytes = nextBatchBytes(bytes, time.Minute)
	}

	if bytes != 1 {
		t.Errorf("batch size after a hundred slow calls: got %d, want 1", bytes)
	}

	// Part 0 has 100 bytes and part 1 has 10. The target has block 3, lacks both parts of blocks 4
	// and 5, and lacks part 0 of the others. A batch ends at 220 bytes or where the parts change.
	ns := &paging.Namespace{Layout: paging.Layout{Parts: []paging.Part{{PageBytes: 100}, {PageBytes: 10}}}}
	missing := &missingBlocks{
		blocks: make([]cluster.Block, 9),
		parts: []paging.PartSet{
			paging.PartsOf(0),
			paging.PartsOf(0),
			paging.PartsOf(0),
			{},
			paging.PartsOf(0, 1),
			paging.PartsOf(0, 1),
			paging.PartsOf(0),
			paging.PartsOf(0),
			paging.PartsOf(0),
		},
		sources: slices.Repeat([]*paging.Namespace{ns}, 9),
		rows:    []int{0, 1, 2, 4, 5, 6, 7, 8},
	}

	for i := range missing.blocks {
		missing.blocks[i].Position = uint32(i)
	}

	var next int
	var sizes []int64
	for rows := missing.rows; len(rows) > 0; {
		var b batch
		b, rows = missing.nextBatch(rows, 220)
		for _, block := range b.blocks {
			if int(block.Position) != missing.rows[next] || missing.parts[block.Position] != b.parts {
				t.Errorf("block %d with parts %x, want block %d", block.Position, b.parts, missing.rows[next])
			}
			next++
		}
		sizes = append(sizes, b.bytes)
	}

	if next != len(missing.rows) || len(sizes) != 5 || sizes[0] != 200 || sizes[1] != 100 || sizes[2] != 220 {
		t.Errorf("got %d blocks in batches of %v bytes, want 8 in 5 batches, starting with 200, 100 and 220", next,
			sizes)
	}
	if b, rest := missing.nextBatch(missing.rows, 1); len(b.blocks) != 1 || len(rest) != len(missing.rows)-1 {
		t.Errorf("a batch with a tiny limit has %d blocks, want 1", len(b.blocks))
	}
}

// Forks that migrate concurrently transfer and count their shared blocks once.
func TestForksMigrateTogether(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		tc.Net.SetDelay(source.Index, target.Index, 5*time.Millisecond)
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 300)
		all := []string{"s", "f1", "f2", "f3"}
		for i, fork := range all[1:] {
			source.mustOpen(fork, nil)
			source.writeAndAppend(fork, chainA, 0, 300)
			source.writeAndAppend(fork, 2+i, 300, 10)
		}

		for _, s := range all {
			source.startMigration(s, target, &kvtierv1.MigrateSessionRequest{})
		}

		var sent uint64
		for _, s := range all {
			p := source.waitForMigration(s)
			sent += p.GetSentBytes()
			if p.GetState() != migrate.Done.String() {
				t.Errorf("migration of %s: got %v, want state done", s, p)
			}
		}

		if sent != 330*pageBytes {
			t.Errorf("reported %d pages sent, want 330", sent/pageBytes)
		}
	})
}
