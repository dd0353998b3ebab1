package cluster

import (
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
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

	// Part 0 has 100 bytes and part 1 has 10. A batch ends at 220 bytes or where the parts change.
	ns := &paging.Namespace{Layout: paging.Layout{
		Parts: []paging.Part{{PageBytes: 100, BlocksPerPage: 1}, {PageBytes: 10, BlocksPerPage: 1}},
	}}
	blocks := slices.Repeat([]Block{{Namespace: ns, Parts: paging.PartsOf(0)}}, 8)
	blocks[3].Parts, blocks[4].Parts = paging.PartsOf(0, 1), paging.PartsOf(0, 1)

	var sizes []int64
	for rest := blocks; len(rest) > 0; {
		batch, bytes := nextBatch(rest, 220)
		sizes, rest = append(sizes, bytes), rest[len(batch):]
	}
	if want := []int64{200, 100, 220, 200, 100}; !slices.Equal(sizes, want) {
		t.Errorf("got batches of %v bytes, want %v", sizes, want)
	}
	if batch, _ := nextBatch(blocks, 1); len(batch) != 1 {
		t.Errorf("a batch with a tiny limit has %d blocks, want 1", len(batch))
	}
}
