package cluster_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// These tests cover loads from a peer whose disk is busy. The disk needs hitTime for each hit.
const (
	hitBlocks = 1024
	hitTime   = time.Second
)

// storeHitsOnSlowDisk leaves the chains 1 to hits only on the node's disk.
func (node *testNode) storeHitsOnSlowDisk(hits int) {
	tc := node.tc
	for id := 1; id <= hits; id++ {
		node.put(tc.NamespaceID, chain(id, 0, hitBlocks), 0, paging.PartsOf(0))
		if _, err := node.Tiers.Demote(tc.NamespaceID, chain(id, 0, hitBlocks), paging.TierRAM); err != nil {
			tc.T.Fatal(err)
		}
		time.Sleep(time.Second)
	}
	tc.waitForClaims()

	device := make(chan struct{}, 1)
	node.FaultyDisk.SetLoad(func(context.Context, storage.Page) error {
		device <- struct{}{}
		time.Sleep(hitTime / hitBlocks)
		<-device
		return nil
	})
}

func (node *testNode) hit(id int, dueIn time.Duration) tier.FetchRequest {
	load := tier.Load{ID: uint64(id), Due: time.Now().Add(dueIn)}
	return tier.FetchRequest{Namespace: node.tc.NamespaceID, Hashes: chain(id, 0, hitBlocks), Load: load}
}

func (node *testNode) mustLoad(req tier.FetchRequest) {
	if got, _ := node.fetch(req, 5*time.Minute); got.usable != len(req.Hashes) {
		node.tc.T.Errorf("load %d got %d blocks: %v", req.Load.ID, got.usable, got.misses)
	}
}

func (node *testNode) admit(req tier.FetchRequest, maxWait time.Duration) tier.LoadDecision {
	req.Engine = node.Tiers.AddEngine()
	decision, err := node.Tiers.AdmitLoad(node.tc.T.Context(), req, maxWait)
	if err != nil {
		node.tc.T.Fatal(err)
	}
	return decision
}

func withRoomForHits(tc *testCluster) { tc.RAMMiB, tc.DiskMiB = 256, 256 }

func TestLoadFromABusyPeer(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, withRoomForHits, func(t *testing.T, tc *testCluster) {
		const ownLoads = 16 // enough to fill the disk's queue
		reader, holder, idle := tc.Nodes[0], tc.Nodes[1], tc.Nodes[2]
		idle.put(tc.NamespaceID, chain(100, 0, 64), 0, paging.PartsOf(0))
		holder.storeHitsOnSlowDisk(ownLoads + 2)

		var loads sync.WaitGroup
		defer loads.Wait()
		for id := 1; id <= ownLoads; id++ {
			req := holder.hit(id, time.Duration(id)*time.Second)
			holder.admit(req, 0)
			loads.Go(func() { holder.mustLoad(req) })
		}

		// A forecast needs several complete batches. They share the disk, so the scheduler decides when they end.
		tc.Eventually(2*hitTime, "the holder to measure its disk", func() bool {
			return holder.Tiers.Metrics().LoadedPages >= hitBlocks/2
		})

		// The reader has never read from the holder, but knows its queue.
		early, late := reader.hit(ownLoads+1, -time.Second), reader.hit(ownLoads+2, time.Minute)
		if got := reader.admit(late, 5*hitTime); !got.Declined {
			t.Errorf("behind the holder's own loads: got %+v", got)
		}
		if got := reader.admit(early, 5*hitTime); got.Declined {
			t.Errorf("before the holder's own loads: got %+v", got)
		}

		// The early load waits only for the two hits that fit into the driver's queue.
		reader.mustLoad(early)
		if hits := holder.Tiers.Metrics().LoadedPages / hitBlocks; hits > 4 {
			t.Errorf("the disk had read %d hits when the earliest load ended", hits)
		}

		// The late load waits for its turn, which must not make the holder look slow beside the idle peer.
		for first := 0; first < hitBlocks; first += 64 {
			late.Hashes, late.FirstBlock = chain(ownLoads+2, first, 64), first
			reader.fetchFromPeers(chain(100, 0, 64))
			reader.mustLoad(late)
			if holder.Tiers.Metrics().InFlightBytes < 4*hitBlocks*pageBytes {
				break
			}
		}
	})
}

// A peer's busy disks are far slower than another peer's RAM, even if only one node reads from them.
func TestOneReadersQueueDoesNotDegradeAPeer(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, withRoomForHits, func(t *testing.T, tc *testCluster) {
		const hits, chunk = 8, 256
		reader, holder, idle := tc.Nodes[0], tc.Nodes[1], tc.Nodes[2]
		idle.put(tc.NamespaceID, chain(100, 0, chunk), 0, paging.PartsOf(0))
		holder.storeHitsOnSlowDisk(hits)

		var loads sync.WaitGroup
		defer loads.Wait()
		for id := 1; id <= hits; id++ {
			req := reader.hit(id, time.Duration(id)*time.Second)
			loads.Go(func() {
				for first := 0; first < hitBlocks; first += chunk {
					req.Hashes, req.FirstBlock = chain(id, first, chunk), first
					reader.mustLoad(req)
				}
			})
		}
		for range hits {
			reader.fetchFromPeers(chain(100, 0, chunk))
			time.Sleep(hitTime)
		}
	})
}

func TestSlowLinkDeclinesLoadsUntilItRecovers(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, withRoomForHits, func(t *testing.T, tc *testCluster) {
		reader, holder := tc.Nodes[0], tc.Nodes[1]
		holder.put(tc.NamespaceID, chain(1, 0, hitBlocks), 0, paging.PartsOf(0))
		holder.put(tc.NamespaceID, chain(2, 0, hitBlocks), 0, paging.PartsOf(0))
		tc.waitForClaims()

		tc.Net.LimitRate(holder.Index, hitBlocks*pageBytes/4)
		reader.mustLoad(reader.hit(1, 0))
		if got := reader.admit(reader.hit(2, 0), 2*time.Second); !got.Declined {
			t.Errorf("over the slow link: got %+v", got)
		}

		tc.Net.Heal()
		tc.Eventually(10*time.Second, "a load to be admitted", func() bool {
			return !reader.admit(reader.hit(2, 0), 2*time.Second).Declined
		})
	})
}
