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

func (l *countingInventory) ForEachStored(buckets *dirstate.Buckets, f func(placement.BlockKey, paging.PartSet)) {
	l.scans.Add(1)
	l.fakeInventory.ForEachStored(buckets, f)
}

// A full repair scans the inventory once for the digests and once per 64 buckets.
func TestRepairLimitsInventoryScans(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		id := statetest.NodeID(1)
		inventory := &countingInventory{fakeInventory: newFakeInventory()}
		for i := range 400_000 {
			inventory.set(statetest.SpreadKey(i), paging.PartsOf(0))
		}

		claimer, err := NewClaimer(
			ClaimerConfig{Directory: tc.node(id), Inventory: inventory, Self: statetest.Join(id, 1, "n").GetJoinNode()},
		)
		if err != nil {
			t.Fatal(err)
		}
		defer claimer.Close()

		tc.waitForClaims(t, id, inventory.fakeInventory, time.Minute)
		if m, scans := claimer.Metrics(), inventory.scans.Load(); m.Batches < 30 ||
			scans > 1+dirstate.BucketCount/bucketsPerScan {
			t.Errorf("got %d batches and %d inventory scans, want at least 30 and at most 17", m.Batches, scans)
		}
	})
}
