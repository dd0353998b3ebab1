package sessions

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/migrate"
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

	ns := &paging.Namespace{Layout: paging.Layout{Parts: []paging.Part{{PageBytes: 100}, {PageBytes: 10}}}}
	state := &missingBlocks{
		blocks: make([]cluster.Block, 9),
		parts: []paging.PartSet{
			paging.PartsOf(0),
			paging.PartsOf(0),
			paging.PartsOf(0),
			{},
			paging.PartMask(3),
			paging.PartMask(3),
			paging.PartsOf(0),
			paging.PartsOf(0),
			paging.PartsOf(0),
		},
		rows: []int{0, 1, 2, 4, 5, 6, 7, 8},
	}

	for i := range state.blocks {
		state.blocks[i].Position = uint32(i)
	}

	var next int
	var sizes []int64
	for rows := state.rows; len(rows) > 0; {
		var b batch
		b, rows = state.nextBatch(ns, rows, 220)
		for _, x := range b.blocks {
			if int(x.Position) != state.rows[next] || state.parts[x.Position] != b.parts {
				t.Errorf("block %d with parts %x, want block %d", x.Position, b.parts, state.rows[next])
			}
			next++
		}
		sizes = append(sizes, b.bytes)
	}

	if next != len(state.rows) || len(sizes) != 5 || sizes[0] != 200 || sizes[1] != 100 || sizes[2] != 220 {
		t.Errorf("%d blocks in calls of %v bytes", next, sizes)
	}
	if b, rest := state.nextBatch(ns, state.rows, 1); len(b.blocks) != 1 || len(rest) != len(state.rows)-1 {
		t.Errorf("a batch with a tiny limit has %d blocks, want 1", len(b.blocks))
	}
}

// Forks that migrate concurrently transfer and count their shared blocks once.
func TestForksMigrateTogether(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		a, b := tc.Nodes[0], tc.Nodes[1]
		tc.Net.SetDelay(a.Index, b.Index, 5*time.Millisecond)
		a.mustOpen("s", nil)
		a.writeAndAppend("s", chainA, 0, 300)
		all := []string{"s", "f1", "f2", "f3"}
		for i, fork := range all[1:] {
			_, err := a.svc.Share(t.Context(), &kvtierv1.ShareSessionRequest{Tenant: "t", Session: "s", Fork: fork})
			if err != nil {
				t.Fatal(err)
			}
			a.writeAndAppend(fork, 2+i, 300, 10)
		}

		for _, s := range all {
			a.startMigration(s, b, &kvtierv1.MigrateSessionRequest{})
		}

		var sent uint64
		for _, s := range all {
			p := a.waitForMigration(s)
			sent += p.GetSentBytes()
			if p.GetState() != migrate.Done.String() {
				t.Errorf("%s: %v", s, p)
			}
		}

		if sent != 330*pageBytes {
			t.Errorf("reported %d pages sent, want 330", sent/pageBytes)
		}
	})
}
