package tier_test

import (
	"slices"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// heldPrefix returns how many leading blocks of a prompt outrank ordinary ones.
func (cache *testCache) heldPrefix(hashes []paging.BlockHash) int {
	isHeld := map[paging.BlockHash]bool{}
	cache.ScanBlocks(func(b tier.BlockState) { isHeld[b.ID.Hash] = b.Rank > 0 })
	if first := slices.IndexFunc(hashes, func(hash paging.BlockHash) bool { return !isHeld[hash] }); first >= 0 {
		return first
	}
	return len(hashes)
}

func (cache *testCache) holdMirrored(hashes []paging.BlockHash, displace bool) {
	cache.t.Helper()
	if err := cache.HoldMirrored(cache.nsID, hashes, displace); err != nil {
		cache.t.Fatal(err)
	}
}

func TestMirrorHoldsTakeHalfOfTheSpace(t *testing.T) {
	const blocks = 100 // of about 256
	cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{})
	first, second := promptHashes(1, blocks), promptHashes(2, blocks)
	cache.putPrefix(first)
	cache.putPrefix(second)
	expectHeld := func(whole, partial []paging.BlockHash) {
		t.Helper()
		if all, some := cache.heldPrefix(whole), cache.heldPrefix(partial); all != blocks || some == 0 || some > 28 {
			t.Errorf("%d and %d blocks are held, want %d and the rest of 128", all, some, blocks)
		}
	}

	cache.holdMirrored(first, false /* displace */)
	cache.holdMirrored(second, false /* displace */)
	expectHeld(first, second)
	cache.holdMirrored(second, true /* displace */)
	expectHeld(second, first)
}

// On a node with disks, a mirror is protected there, and takes no RAM from blocks that are read.
func TestMirrorHoldsLeaveRAMToOtherBlocks(t *testing.T) {
	cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{}, tiertest.NewMap(8*mib))
	const sessions, blocks = 16, 32
	for id := range sessions {
		cache.putDurable(promptHashes(2+id, blocks))
		cache.holdMirrored(promptHashes(2+id, blocks), true /* displace */)
	}

	// The sessions return one by one, which fills RAM twice over.
	popular := promptHashes(1, blocks)
	cache.putDurable(popular)
	for id := range sessions {
		cache.fetchPrefixLen(promptHashes(2+id, blocks))
		before := cache.Metrics().DiskHitBlocks
		cache.fetchPrefixLen(popular)
		cache.fetchPrefixLen(popular)
		if got := cache.Metrics().DiskHitBlocks - before; got > 0 && id >= sessions/2 {
			t.Fatalf("after %d sessions, %d popular blocks were read from the disk", id+1, got)
		}
	}
}
