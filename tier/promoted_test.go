package tier_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/tier"
)

// Under memory pressure, and with prefetches, at least 90% of the pages loaded from disk
// are used before they are evicted.
func TestLoadedPagesAreUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const prompts, blocks, pageBytes = 50, 60, 4096
		disk := newFakeDisk(64 * mib)
		t.Cleanup(func() { disk.Close() })
		cache := openCache(t, singlePartNamespace(pageBytes), 256*pageBytes, tier.Config{}, disk)
		for prompt := range prompts {
			cache.putOnDiskOnly(promptHashes(prompt, blocks))
		}

		// Fetch each prompt three times, in a scattered order. RAM holds only about four of them.
		// Every fifth fetch reads half a prompt, and every second one is preceded by a prefetch.
		before := cache.Metrics()
		for step := range 3 * prompts {
			prompt := step * 17 % prompts
			hashes := promptHashes(prompt, blocks)
			if step%5 == 4 {
				hashes = hashes[:blocks/2]
			}
			if step%2 == 0 {
				p, err := cache.Prefetch(
					tier.PrefetchRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(time.Minute)},
				)
				if err != nil {
					t.Fatal(err)
				}
				synctest.Wait()
				defer p.Cancel()
			}

			pinned := cache.fetch(timeoutContext(t, 10*time.Second), tier.FetchRequest{Hashes: hashes})
			if pinned.UsableBlocks != len(hashes) {
				t.Fatalf("request %d: got %d usable blocks, want %d; misses %v",
					step, pinned.UsableBlocks, len(hashes), pinned.Misses)
			}
			pinned.Release()
		}

		m := cache.Metrics()
		loaded := m.LoadedPages - before.LoadedPages
		used := m.DiskHitBlocks - before.DiskHitBlocks + m.PrefetchUseful
		t.Logf("%d pages loaded, %d of them used", loaded, used)
		if loaded < prompts*blocks || float64(used) < 0.9*float64(loaded) {
			t.Errorf("%d of %d loaded pages were used, want at least 90%%", used, loaded)
		}
	})
}
