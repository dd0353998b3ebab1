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

// countingInventory is an inventory (the blocks that a node holds) that counts the runs that it lists.
type countingInventory struct {
	*fakeInventory
	listed atomic.Int64
}

func (c *countingInventory) ForEachStored(buckets *dirstate.Buckets, f func(ids.BlockKey, runs.Claim)) {
	c.fakeInventory.ForEachStored(buckets, func(k ids.BlockKey, claim runs.Claim) {
		c.listed.Add(1)
		f(k, claim)
	})
}

// When a Claimer must send all its claims, it reads each only a few times, and a new claim waits for at
// most one entry of the repair.
func TestRepairIsLinearAndLetsNewClaimsPass(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		id := statetest.NodeID(1)
		inventory := &countingInventory{fakeInventory: newFakeInventory()}
		const claims = 40_000
		for i := range claims {
			inventory.set(statetest.SpreadKey(i), paging.PartsOf(0))
		}

		self := statetest.Join(id, 1, "n").GetJoinNode()
		claimer, err := NewClaimer(ClaimerConfig{Directory: tc.node(id), Inventory: inventory, Self: self})
		if err != nil {
			t.Fatal(err)
		}
		defer claimer.Close()

		time.Sleep(3*repairDelay + repairDelay/2)
		claimer.Set(statetest.SpreadKey(claims), runs.Claim{Parts: paging.PartsOf(0)})
		inventory.set(statetest.SpreadKey(claims), paging.PartsOf(0))
		time.Sleep(repairDelay)
		m := claimer.Metrics()
		if m.Pending > 0 || m.RepairedBuckets == 0 || m.RepairedBuckets == dirstate.BucketCount {
			t.Errorf("got %+v, want a running repair and nothing pending", m)
		}

		tc.waitForClaims(t, id, inventory.fakeInventory, time.Minute)
		m, listed := claimer.Metrics(), inventory.listed.Load()
		if m.Batches < 30 || listed > 3*claims {
			t.Errorf("got %d batches and %d listed runs, want at least 30 and at most %d", m.Batches, listed, 3*claims)
		}
	})
}
