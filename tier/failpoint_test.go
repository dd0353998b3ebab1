//go:build failpoint

package tier_test

import (
	"bytes"
	"testing"

	"github.com/kvtier/kvtier/internal/check/failpoint"
	"github.com/kvtier/kvtier/tier"
)

// This is a negative control: it injects a bug to show that the other tests would catch it. The
// failpoint makes Fetch release its pins early, so later writes reuse the slots. Comparing the
// fetched bytes must reveal that.
func TestFailpointReuseLeasedSlot(t *testing.T) {
	failpoint.Set("reuse-leased-slot")
	defer failpoint.Set()

	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		hashes := promptHashes(1, 20)
		cache.putPrefix(hashes)
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes})

		// Write more than RAM holds, and reuse it so that it displaces a block that had a hit.
		for prompt := 2; prompt < 20; prompt++ {
			cache.putPrefix(promptHashes(prompt, 40))
			cache.putPrefix(promptHashes(prompt, 40))
		}

		changedPages := 0
		for i, hash := range hashes {
			if !bytes.Equal(pinned.Page(i, 0), cache.expectedPage(hash, 0)) {
				changedPages++
			}
		}

		if changedPages == 0 {
			t.Error("leased slots were reused, but no page changed")
		}
		pinned.Release()
	})
}
