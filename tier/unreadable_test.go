package tier_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// A block on an unresponsive disk can be rewritten, with the same or different bytes, and stays
// readable after the disk recovers.
func TestRewriteBlockOnUnresponsiveDisk(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hashes := promptHashes(1, 8)
		cache.putOnDiskOnly(hashes)
		disk.SetLoad(func(context.Context, storage.Page) error { return paging.ErrUnavailable })
		if n := cache.fetchPrefixLen(hashes); n != 0 {
			t.Fatalf("%d blocks usable on an unresponsive disk", n)
		}

		// Rewrite blocks 1 to 7 with the same bytes.
		start := time.Now()
		out := cache.put(hashes[1:], 1, allParts, tier.CommitOptions{Durable: true})
		if !allOutcomesAre(out, paging.OutcomeCommitted) || time.Since(start) > time.Second {
			t.Errorf("rewrite: got %v after %v, want all committed within a second", out, time.Since(start))
		}

		// Rewrite block 0 with different bytes, as a nondeterministic engine might.
		other := cache.expectedPage(hashes[0], 0)
		other[100] ^= 1
		reservation, _, _, err := cache.Reserve(t.Context(),
			tier.ReserveRequest{Namespace: cache.nsID, Hashes: hashes[:1], Deadline: time.Now().Add(time.Minute)})
		if err != nil || reservation == nil {
			t.Fatalf("Reserve = %v, %v; want a reservation", reservation, err)
		}
		defer reservation.Abort()

		rows := []tier.CommitRow{{Src: [][]byte{other}}}
		out, err = reservation.Commit(t.Context(), rows, tier.CommitOptions{Durable: true})
		if err != nil || !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Errorf("rewrite with different bytes: got %v, %v; want committed", out, err)
		}

		if n := cache.fetchPrefixLen(hashes[1:]); n != len(hashes)-1 {
			t.Errorf("got %d usable blocks from RAM, want 7", n)
		}

		// After the disk recovers, it serves the new version of block 0.
		disk.SetLoad(nil)
		if _, err := cache.Demote(cache.nsID, hashes, paging.TierRAM); err != nil {
			t.Fatal(err)
		}

		pinned, err := cache.Fetch(t.Context(), tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes})
		if err != nil || pinned.UsableBlocks != len(hashes) || !slices.Equal(pinned.Page(0, 0), other) {
			t.Fatalf("got %d usable blocks from disk, want 8 with the new block 0; error: %v", pinned.UsableBlocks, err)
		}

		pinned.Release()
		if out := cache.putPrefix(hashes); !allOutcomesAre(out, paging.OutcomeExists) {
			t.Errorf("put after the disk recovered: got %v, want OutcomeExists", out)
		}
	})
}
