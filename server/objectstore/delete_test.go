package objectstore

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/tier"
)

// SeaweedFS keeps listing a deleted object if versioning was turned on after its upload.
func TestDeletesWithoutEffectArePacedAndReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const polls, ignored = 10, 200
		n := startUploadNode(t, Config{BudgetBytes: mib}, nil)
		n.bucket.deletesToIgnore.Store(ignored)
		n.write("a", 0, 232, 4*kib) // one pack more than the store keeps

		time.Sleep(polls * testPoll)
		deletes := ignored - n.bucket.deletesToIgnore.Swap(0)
		if s := n.Status(); s.Problem != errStillListed.Error() || deletes > 2*polls {
			t.Errorf("status after %d deletes: %v", deletes, s)
		}
		n.expectIdle(0)
	})
}

// The read leaves no trace in the tiers, like the start of a prompt that is larger than RAM.
func TestReadKeepsAPackFromEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: mib}, nil)
		hot := n.write("a", 0, 12, 4*kib)
		pages := []tier.RemotePage{{Hash: hot.hashes[0], Dst: make([]byte, 4*kib)}}
		for i := 1; i < 30; i++ {
			time.Sleep(2 * testPoll)
			noError(t, n.Read(t.Context(), hot.ns, pages, func(int) {},
				func(_ int, _ uint64, err error) { noError(t, err) }))
			n.write("a", i, 12, 4*kib)
		}
		if n.Status().DeletedBytes == 0 {
			t.Error("the store has evicted nothing")
		}
	})
}
