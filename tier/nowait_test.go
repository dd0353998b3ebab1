package tier_test

import (
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// With NoWait, a fetch that needs loading returns nil without side effects.
func TestFetchNoWait(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		onDisk := promptHashes(1, 4)
		inRAM := promptHashes(2, 4)
		cache.putOnDiskOnly(onDisk)
		if out := cache.putPrefix(inRAM); !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Fatalf("put = %v, want all committed", out)
		}

		// Blocks that are only on disk need loading.
		before := cache.Metrics()
		pinned, err := cache.Fetch(t.Context(), tier.FetchRequest{Namespace: cache.nsID, Hashes: onDisk, NoWait: true})
		if pinned != nil || err != nil {
			t.Errorf("NoWait fetch from disk = %+v, %v; want nil, nil", pinned, err)
		}
		if m := cache.Metrics(); m.Fetches != before.Fetches || m.PinnedSets != 0 || m.LeasedBytes != 0 ||
			m.LoadedPages != before.LoadedPages {
			t.Errorf("NoWait fetch left %d fetches, %d pinned sets and %d leased bytes, want none",
				m.Fetches-before.Fetches, m.PinnedSets, m.LeasedBytes)
		}

		// Blocks in RAM are returned as usual.
		pinned, err = cache.Fetch(t.Context(), tier.FetchRequest{Namespace: cache.nsID, Hashes: inRAM, NoWait: true})
		if err != nil || pinned.UsableBlocks != 4 {
			t.Fatalf("NoWait fetch from RAM = %+v, %v; want 4 usable blocks", pinned, err)
		}
		pinned.Release()
	})
}
