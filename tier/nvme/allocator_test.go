package nvme

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// The test allocates pages of random sizes, and evicts the slots that reclaim selects. A model of
// the used 4 KiB units checks that slots never overlap and that the usage counter is exact.
func TestAllocatorAgainstModel(t *testing.T) {
	t.Parallel()
	const segmentBytes = 40 << 20 // more than one zone
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	a := newAllocator()
	a.addSegment(1, segmentBytes)
	a.addSegment(2, segmentBytes)

	refs := map[uint32]storage.Ref{} // by owner
	usedUnits := map[storage.Ref]bool{}
	free := func(owner uint32) (bytes uint32) {
		r := refs[owner]
		bytes = a.slotAt(r).bytes
		for unit := range unitsOf(bytes) {
			delete(usedUnits, r+unit)
		}
		a.free(r)
		delete(refs, owner)
		return bytes
	}

	const maxPageBytes = 256 << 10
	for owner := range uint32(3000) {
		// Make room for the page. One owner in five may not be evicted.
		bytes := 1 + rng.Uint32N(maxPageBytes)
		evictable := func(other uint32) bool { return other%5 != owner%5 }
		victims, ok := a.reclaim(bytes, evictable)
		var evictedBytes uint32
		for _, victim := range victims {
			ok = ok && evictable(victim)
			evictedBytes += free(victim)
		}

		// The page must now fit, and reclaim must not have evicted much more than necessary.
		r := a.alloc(bytes, owner)
		if !ok || r == 0 || evictedBytes > bytes+maxPageBytes {
			t.Fatalf("reclaim of %d bytes evicted %d and returned %v; then got ref %d", bytes, evictedBytes, ok, r)
		}
		refs[owner] = r
		for unit := range unitsOf(bytes) {
			if usedUnits[r+unit] || locationOf(r+unit).Offset >= segmentBytes || a.allocAt(r+unit, 1, 0) {
				t.Fatalf("the slot at %v overlaps another slot, free space or the end of its segment", locationOf(r))
			}
			usedUnits[r+unit] = true
		}
		if a.usedBytes != int64(len(usedUnits))*paging.UnitBytes {
			t.Fatalf("%d bytes used, want %d units", a.usedBytes, len(usedUnits))
		}
	}

	// Once everything is freed, each segment must have merged into a single hole.
	for _, owner := range slices.Sorted(maps.Keys(refs)) {
		free(owner)
	}
	if a.holesBySize.Len() != 2 || len(a.emptySegments()) != 2 {
		t.Errorf("got %d holes after freeing every slot, want two empty segments with one each", a.holesBySize.Len())
	}
}

// Evicting whole prompts in an order that ignores their location keeps the disk nearly full.
func TestMixedPageSizesNeedNoReclaim(t *testing.T) {
	t.Parallel()
	for _, sizes := range [][2]uint32{{32 << 10, 40 << 10}, {32 << 10, 640 << 10}, {2 << 20, 2560 << 10}} {
		rng := rand.New(rand.NewPCG(1, 1))
		capacity := 2000 * int64(sizes[1])
		a := newAllocator()
		a.addSegment(1, capacity)

		var prompts [][]storage.Ref
		for range 4000 {
			bytes := sizes[rng.IntN(2)]
			var prompt []storage.Ref
			for pages := 1 + rng.IntN(32); len(prompt) < pages; {
				if r := a.alloc(bytes, 0); r != 0 {
					prompt = append(prompt, r)
					continue
				}

				// The disk is full, so evict a random prompt.
				victim := rng.IntN(len(prompts))
				for _, r := range prompts[victim] {
					a.free(r)
				}
				prompts = slices.Delete(prompts, victim, victim+1)
			}
			prompts = append(prompts, prompt)
		}

		used := float64(a.usedBytes) / float64(capacity)
		t.Logf("pages of %v bytes fill %.3f of the disk", sizes, used)
		if used < 0.9 {
			t.Errorf("disk utilization = %.3f, want at least 0.9", used)
		}
	}
}
