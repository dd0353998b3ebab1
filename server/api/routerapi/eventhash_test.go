package routerapi

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/changefeed"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// TestEventHashIndexFollowsChanges checks that a block is in the index after it is stored, and gone
// after it is dropped.
func TestEventHashIndexFollowsChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		must := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}

		ns := tiertest.Namespace(1)
		ns.Layout.HashAlgorithm = paging.HashVLLMSHA256
		arena, err := ram.Open(t.Context(), ram.Config{BudgetBytes: 4 << 20})
		must(err)
		defer arena.Close()
		hier, err := tier.Open(t.Context(), tier.Config{Arena: arena, TrackChanges: true})
		must(err)
		defer hier.Close(t.Context())
		id, err := hier.RegisterNamespace(ns)
		must(err)

		index := newEventHashIndex(hier, changefeed.New(hier))
		defer index.close()
		isIndexed := func(hash paging.BlockHash) bool {
			time.Sleep(50 * time.Millisecond) // let the change feed deliver
			return index.lookup(id, []uint64{paging.VLLMEventHash(hash[:])})[0] == hash
		}

		// The first block is found by a scan, the second by the feed, the third after an idle
		// period.
		for i, pause := range []time.Duration{0, 0, 3 * indexIdleTimeout} {
			time.Sleep(pause)
			hashes := []paging.BlockHash{{31: byte(i + 1)}}
			reservation, _, _, err := hier.Reserve(t.Context(),
				tier.ReserveRequest{Namespace: id, Hashes: hashes, Deadline: time.Now().Add(time.Minute)})
			must(err)
			page := make([]byte, ns.Layout.Parts[0].PageBytes)
			_, err = reservation.Commit(t.Context(), []tier.CommitRow{{Src: [][]byte{page}}}, tier.CommitOptions{})
			must(err)
			if !isIndexed(hashes[0]) {
				t.Errorf("block %d is not indexed after its commit", i)
			}

			_, err = hier.Drop(id, hashes)
			must(err)
			if isIndexed(hashes[0]) {
				t.Errorf("block %d is still indexed after a drop", i)
			}
		}
	})
}
