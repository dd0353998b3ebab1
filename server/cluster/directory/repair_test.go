package directory

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// countingInventory is an inventory (the blocks that a node holds) that counts its scans.
type countingInventory struct {
	*fakeInventory
	scans atomic.Int64
}

func (c *countingInventory) ForEachStored(buckets *dirstate.Buckets, f func(ids.BlockKey, runs.Claim)) {
	c.scans.Add(1)
	c.fakeInventory.ForEachStored(buckets, f)
}

// When a Claimer must send all its claims, it scans the inventory once to compute its digests, and
// then once for every 64 buckets (ranges of block keys) that it sends.
func TestRepairLimitsInventoryScans(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		id := statetest.NodeID(1)
		inventory := &countingInventory{fakeInventory: newFakeInventory()}
		for i := range 400_000 {
			inventory.set(statetest.SpreadKey(i), paging.PartsOf(0))
		}

		self := statetest.Join(id, 1, "n").GetJoinNode()
		claimer, err := NewClaimer(ClaimerConfig{Directory: tc.node(id), Inventory: inventory, Self: self})
		if err != nil {
			t.Fatal(err)
		}
		defer claimer.Close()

		tc.waitForClaims(t, id, inventory.fakeInventory, time.Minute)
		m, scans := claimer.Metrics(), inventory.scans.Load()
		if m.Batches < 30 || scans > 1+dirstate.BucketCount/bucketsPerScan {
			t.Errorf("got %d batches and %d inventory scans, want at least 30 and at most 17", m.Batches, scans)
		}
	})
}
