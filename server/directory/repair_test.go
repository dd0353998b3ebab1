package directory

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/directory/state"
	"github.com/kvtier/kvtier/server/directory/statetest"
	"github.com/kvtier/kvtier/server/placement"
)

// countingInventory counts scans.
type countingInventory struct {
	*fakeInventory
	scans atomic.Int64
}

func (l *countingInventory) Held(buckets *dirstate.Buckets, f func(placement.BlockKey, paging.PartSet)) {
	l.scans.Add(1)
	l.fakeInventory.Held(buckets, f)
}

// A full repair scans the inventory once for the digests and once per 64 buckets.
func TestRepairLimitsInventoryScans(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 1)
		id := statetest.NodeID(1)
		s := &countingInventory{fakeInventory: newFakeInventory()}
		for i := range 400_000 {
			s.set(statetest.SpreadKey(i), paging.PartsOf(0))
		}

		c, err := NewClaimer(
			ClaimerConfig{Directory: w.node(id), Inventory: s, Self: statetest.Join(id, 1, "n").GetJoinNode()},
		)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()

		w.waitForClaims(t, id, s.fakeInventory, time.Minute)
		if m, scans := c.Metrics(), s.scans.Load(); m.Batches < 30 || scans > 1+dirstate.BucketCount/bucketsPerScan {
			t.Errorf("%d entries, the inventory was read %d times", m.Batches, scans)
		}
	})
}
