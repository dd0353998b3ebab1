package tier_test

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// fillWithPriority fills 2 MiB of RAM, and disks of up to 8 MiB, with blocks that outrank any new prompt.
func fillWithPriority(cache *testCache) {
	important := tier.CommitOptions{Retention: &paging.Retention{Priority: tier.MaxPriority}}
	for i := range 80 {
		cache.put(promptHashes(1000+i, 32), 0, allParts, important)
		time.Sleep(time.Second)
	}
}

// fillWithReuse teaches the default policy that new prompts never return, while more old ones do than fit.
func fillWithReuse(prompts int) func(*testCache) {
	return func(cache *testCache) {
		rng := rand.New(rand.NewPCG(1, 2))
		for round := range 400 {
			cache.servePrompt(promptHashes(1000+rng.IntN(prompts), 32), 8)
			cache.servePrompt(promptHashes(2000+round, 32), 8)
		}
	}
}

// A prompt that ranks last is complete after its last step if it is handed over, and otherwise evicts itself.
func TestHandoverOutlivesItsWrite(t *testing.T) {
	for name, c := range map[string]struct {
		policy    string
		diskBytes int64
		fill      func(*testCache)
		blocks    int
		retention *paging.Retention
	}{
		"no reuse":           {fill: fillWithReuse(18), blocks: 64},
		"no reuse, disk":     {fill: fillWithReuse(70), blocks: 64, diskBytes: 8 * mib},
		"most of RAM":        {fill: fillWithReuse(18), blocks: 400},
		"low priority":       {fill: fillWithPriority, blocks: 64},
		"low priority, disk": {fill: fillWithPriority, blocks: 64, diskBytes: 8 * mib},
		"low value":          {fill: fillWithPriority, blocks: 64, retention: &lowValue},
		"other policy":       {fill: fillWithPriority, blocks: 64, policy: "lru"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var disks []storage.Durable
				if c.diskBytes > 0 {
					disks = append(disks, newFakeDisk(c.diskBytes))
				}
				cache := openCache(t, singlePartNamespace(4*kib), 2*mib, tier.Config{RAMPolicy: c.policy}, disks...)
				c.fill(cache)

				for i, handsOver := range []bool{false, true} {
					cache.write.Handover = handsOver
					prompt := promptHashes(i, c.blocks)
					cache.lookupPrefixLen(prompt)
					for first := 0; first < len(prompt); first += 8 {
						cache.put(prompt[first:first+8], first, allParts, tier.CommitOptions{Retention: c.retention})
						time.Sleep(100 * time.Millisecond)
					}
					if got := cache.fetchPrefixLen(prompt); (got == len(prompt)) != handsOver {
						t.Errorf("handover=%t: got %d of %d blocks", handsOver, got, len(prompt))
					}
				}
			})
		})
	}
}

// A write takes the space of protected blocks if all others are in use.
func TestHandoverNeverBlocksAWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4*kib), 2*mib, tier.Config{})
		cache.write.Handover = true
		cache.putPrefix(promptHashes(0, 200))

		cache.write.Handover = false
		large := promptHashes(1, 500)
		cache.putPrefix(large)
		if got := cache.lookupPrefixLen(large); got != len(large) {
			t.Errorf("stored %d blocks, want %d", got, len(large))
		}
	})
}
