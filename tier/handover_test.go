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
		"other policy":       {fill: fillWithPriority, blocks: 64, policy: "lru_rev"},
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

// A handover also protects the blocks that are stored already, until they expire or give way to
// later handovers.
func TestHandoverProtectionEnds(t *testing.T) {
	prompt := promptHashes(0, 16)
	for name, c := range map[string]struct {
		event func(*testCache)
		want  int
	}{
		"waiting": {want: len(prompt), event: func(cache *testCache) {
			time.Sleep(50 * time.Second)
			cache.Tick()
		}},
		"read": {want: len(prompt), event: func(cache *testCache) { cache.fetchPrefixLen(prompt) }},
		"expired": {event: func(cache *testCache) {
			time.Sleep(time.Minute)
			cache.Tick()
		}},
		"displaced": {event: func(cache *testCache) { cache.saveInSteps(promptHashes(1, 300), 0, 8) }},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cache := openCache(t, singlePartNamespace(4*kib), 2*mib, tier.Config{})
				fillWithPriority(cache)
				cache.putPrefix(prompt)
				cache.write.Handover = true
				cache.putPrefix(prompt)
				c.event(cache)

				cache.write.Handover = false
				cache.putPrefix(promptHashes(2, 64))
				if got := cache.lookupPrefixLen(prompt); got != c.want {
					t.Errorf("%d blocks are left, want %d", got, c.want)
				}
			})
		})
	}
}

// A decode engine computes the last token itself, so it may load one block less than was written. That takes
// a window page that would otherwise be spare.
func TestHandoverKeepsSpareWindowPages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, slidingWindowNamespace(), 8*mib, tier.Config{})
		prompt := promptHashes(0, 40)
		cache.write.Handover = true
		cache.putPrefix(prompt)

		cache.write.Handover = false
		for i := range 10 {
			cache.putPrefix(promptHashes(1+i, 100))
		}
		if got := cache.lookupPrefixLen(prompt[:39]); got != 39 {
			t.Errorf("got %d blocks, want 39", got)
		}
	})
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

// One TP rank's write does not evict what another has just written for the same blocks. Parts that stay alone
// are not protected for long.
func TestTPRanksDoNotEvictEachOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ns := singlePartNamespace(4 * kib)
		ns.Layout.Parts = append(ns.Layout.Parts, paging.Part{Name: "rank1", PageBytes: 4 * kib, BlocksPerPage: 1})
		cache := openCache(t, ns, 2*mib, tier.Config{})
		fillWithPriority(cache)
		putPart := func(hashes []paging.BlockHash, part int) {
			cache.put(hashes, 0, paging.PartsOf(part), tier.CommitOptions{})
		}

		for i, c := range []struct {
			lag  time.Duration
			want int
		}{{time.Second, 16}, {3 * time.Second, 0}} {
			prompt := promptHashes(i, 16)
			putPart(prompt, 0)
			time.Sleep(c.lag)
			putPart(promptHashes(10+i, 64), 0)
			putPart(prompt, 1)
			if got := cache.lookupPrefixLen(prompt); got != c.want {
				t.Errorf("with a lag of %v, %d blocks are complete, want %d", c.lag, got, c.want)
			}
		}
	})
}
