package objectstore

import (
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
)

var oneHour = map[string]tier.Limits{"t": {MaxAgeSeconds: 3600}}

// expectPacks checks the readable blocks of a chain, and the packs in the bucket.
func (n uploadNode) expectPacks(c chain, blocks, packs int) {
	n.t.Helper()
	stored, listed := n.stored(c), 0
	noError(n.t, n.bucket.List(n.t.Context(), packsDir, func(bucket.Object) bool {
		listed++
		return true
	}))
	if stored != blocks || listed != packs {
		n.t.Errorf("%d readable blocks and %d packs, want %d and %d", stored, listed, blocks, packs)
	}
}

func TestPacksExpire(t *testing.T) {
	minute := map[string]tier.Limits{"t": {MaxAgeSeconds: 60}}
	for name, tc := range map[string]struct {
		atUpload, later map[string]tier.Limits
		readable        int // after the change
	}{
		"unchanged": {minute, minute, 4},
		"lowered":   {oneHour, minute, 4},
		"raised":    {minute, oneHour, 4},
		"removed":   {minute, nil, 0},
		"added":     {nil, oneHour, 0},
		"RAM only":  {oneHour, map[string]tier.Limits{"t": {RAMOnly: true}}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := startUploadNode(t, Config{BudgetBytes: 64 * mib, Bandwidth: mib}, nil)
				n.SetLimits(tc.atUpload)
				c, other := n.write("t", 1, 4, kib), n.write("other", 1, 4, kib)
				time.Sleep(time.Minute - time.Millisecond)
				n.expectPacks(c, 4, 2)

				n.SetLimits(tc.later)
				n.expectPacks(c, tc.readable, 2)
				time.Sleep(time.Millisecond)
				n.expectPacks(c, 0, 2)
				time.Sleep(testPoll)
				n.expectPacks(other, 4, 1)
			})
		})
	}
}

func TestUndeletedPacksShowAsErasureLag(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: 64 * mib, Bandwidth: mib}, nil)
		n.SetLimits(map[string]tier.Limits{"t": {MaxAgeSeconds: 60}})
		n.bucket.deletesToIgnore.Store(math.MaxInt64)
		n.write("t", 1, 4, kib)
		time.Sleep(5 * time.Minute)
		if lag, _ := n.ErasureLag(); lag < 3*time.Minute || lag > 4*time.Minute {
			t.Errorf("lag = %v, want nearly 4 minutes", lag)
		}

		n.bucket.deletesToIgnore.Store(0)
		time.Sleep(3 * testPoll)
		if lag, _ := n.ErasureLag(); lag != 0 {
			t.Errorf("lag = %v after the pack was deleted", lag)
		}
	})
}
