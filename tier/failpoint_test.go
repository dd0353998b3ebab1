//go:build failpoint

package tier_test

import (
	"bytes"
	"testing"

	"github.com/kvtier/kvtier/paging/check/failpoint"
	"github.com/kvtier/kvtier/tier"
)

// Negative control: if leased slots are reused, the readers' byte comparison must notice.
func TestFailpointReusedSlots(t *testing.T) {
	failpoint.Set("reuse-leased-slot")
	defer failpoint.Set()

	runWithoutDisk(t, func(t *testing.T, k *kit) {
		hashes := chain(1, 0, 20)
		k.putPrefix(hashes)
		pinned := k.fetch(t.Context(), tier.FetchRequest{Hashes: hashes})
		for c := 2; c < 6; c++ {
			k.putPrefix(chain(c, 0, 40))
		}

		wrong := 0
		for i, hash := range hashes {
			if !bytes.Equal(pinned.Page(i, 0), k.expectedPage(hash, 0)) {
				wrong++
			}
		}

		if wrong == 0 {
			t.Error("leased slots were reused, but no page changed")
		}
		pinned.Release()
	})
}
