package cluster_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/tier"
)

// Repeated requests for a claimed but absent block make the holder withdraw the claim.
func TestStaleClaimIsWithdrawn(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		me, owner := w.Nodes[0], w.Nodes[1]
		name := chain(1, 0, 1)
		owner.put(w.NamespaceID, chain(2, 0, 10), 0, onePart)
		w.waitForClaims()
		time.Sleep(10 * time.Second) // let the last reconciliation finish
		owner.Cluster.Claimer().Set(cluster.ClaimKey(w.NamespaceID, name[0]), onePart)
		w.Eventually(time.Second, "the claim is seen", func() bool { return me.claimDiff(owner) != "" })
		for start := time.Now(); me.claimDiff(owner) != ""; time.Sleep(100 * time.Millisecond) {
			if time.Since(start) > 20*time.Second {
				t.Fatal("the wrong claim is still there")
			}
			if got := me.usable(w.NamespaceID, name); got != 0 {
				t.Fatalf("fetched %d nonexistent blocks", got)
			}
		}

		if n := owner.Tiers.Metrics().ServedAbsentPages; n == 0 || n > 10 {
			t.Errorf("the owner was asked %d times", n)
		}
	})
}

// A page corrupted at its source is never delivered, and the source drops it.
func TestCorruptSourcePage(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		me, owner := w.Nodes[0], w.Nodes[1]
		inRAM := chain(1, 0, 3)
		onDisk := chain(2, 0, 3)
		owner.put(w.NamespaceID, inRAM, 0, onePart)
		owner.put(w.NamespaceID, onDisk, 0, onePart)
		owner.change(
			func(h *tier.Hierarchy) error { _, err := h.Demote(w.NamespaceID, onDisk, paging.TierRAM); return err },
		)
		w.waitForClaims()
		hold, err := owner.Tiers.Fetch(context.Background(), tier.FetchRequest{Namespace: w.NamespaceID, Hashes: inRAM})
		if err != nil {
			t.Fatal(err)
		}

		hold.Page(1, 0)[100] ^= 1
		hold.Release()
		owner.FaultyDisk.SetLoad(func(_ context.Context, p tier.Page) error {
			if p.ID.Hash == onDisk[1] {
				return paging.ErrCorrupt
			}
			return nil
		})

		for _, names := range [][]paging.BlockHash{inRAM, onDisk} {
			got, _ := me.fetch(tier.FetchRequest{Namespace: w.NamespaceID, Hashes: names}, time.Second)
			if got.usable != 1 || len(got.misses) == 0 || got.misses[0].Reason != paging.ReasonCorrupt {
				t.Errorf("%d blocks before a damaged one, %v", got.usable, got.misses)
			}
			w.Eventually(2*time.Second, "the damaged copy is dropped, and no other", func() bool {
				me.usable(w.NamespaceID, names) // the first report may find no control connection
				held, _, err := owner.Tiers.Held(w.NamespaceID, names, 0)
				return err == nil && held[0] == onePart && held[1] == 0 && held[2] == onePart
			})
		}
		w.waitForClaims()
	})
}

// If only the RAM copy is corrupt, the source falls back to its disk copy.
func TestCorruptRAMCopyFallsBackToDisk(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		me, owner := w.Nodes[0], w.Nodes[1]
		names := chain(1, 0, 3)
		owner.put(w.NamespaceID, names, 0, onePart)
		owner.change(
			func(h *tier.Hierarchy) error { _, err := h.Demote(w.NamespaceID, names, paging.TierRAM); return err },
		)
		w.waitForClaims()
		hold, err := owner.Tiers.Fetch(context.Background(), tier.FetchRequest{Namespace: w.NamespaceID, Hashes: names})
		if err != nil || hold.Usable != 3 {
			t.Fatal(hold.Usable, err)
		}

		hold.Page(1, 0)[100] ^= 1
		hold.Release()
		me.fetch(tier.FetchRequest{Namespace: w.NamespaceID, Hashes: names}, time.Second)
		w.Eventually(2*time.Second, "the page comes from the disk", func() bool {
			got, _ := me.fetch(tier.FetchRequest{Namespace: w.NamespaceID, Hashes: names}, time.Second)
			return got.usable == 3
		})
	})
}

// One part of a block is corrupt on the local disk and the other is absent. Both are fetched from
// peers.
func TestCorruptLocalPartIsFetchedRemotely(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		me := w.Nodes[0]
		names := chain(1, 0, 4)
		me.put(w.tpID, names, 0, rank0)
		me.change(func(h *tier.Hierarchy) error { _, err := h.Demote(w.tpID, names, paging.TierRAM); return err })
		w.Nodes[1].put(w.tpID, names, 0, rank0)
		w.Nodes[2].put(w.tpID, names, 0, rank1)
		w.waitForClaims()
		me.FaultyDisk.SetLoad(func(context.Context, tier.Page) error { return paging.ErrCorrupt })
		got, _ := me.fetch(tier.FetchRequest{Namespace: w.tpID, Hashes: names}, time.Second)
		if got.usable != 4 || got.tiers[0] != paging.TierRemote {
			t.Errorf("%d blocks from %v: %v", got.usable, got.tiers, got.misses)
		}
		w.waitForClaims()
	})
}

// Tier calls may race with Close.
func TestCallsWhileClosing(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		me := w.Nodes[0]
		names := chain(1, 0, 64)
		w.Nodes[1].put(w.NamespaceID, names, 0, onePart)
		w.waitForClaims()
		var calls sync.WaitGroup
		for range 4 {
			calls.Go(func() {
				for range 300 {
					me.Cluster.Locate(w.NamespaceID, names, make([]paging.PartSet, len(names)))
				}
			})

			calls.Go(func() {
				done := 0
				dst := make([]byte, pageBytes)
				for i := range 50 {
					me.Cluster.FetchRemote(
						context.Background(),
						w.NamespaceID,
						[]tier.RemotePage{{Hash: names[i], Dst: dst}},
						func(int, uint64, error) { done++ },
					)
				}

				if done != 50 {
					t.Errorf("%d of 50 pages have an outcome", done)
				}
			})
		}

		if err := me.Cluster.Close(); err != nil {
			t.Error(err)
		}
		if err := me.Cluster.Close(); err != nil {
			t.Errorf("second Close: %v", err)
		}
		calls.Wait()
	})
}

// When the source's disk hangs, the reader gets a timely miss, other pages are still served, and
// the source can shut down.
func TestDiskHangsUnderARemoteRead(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		me, owner := w.Nodes[0], w.Nodes[1]
		hung := chain(1, 0, 6)
		fine := chain(2, 0, 6)
		for _, names := range [][]paging.BlockHash{hung, fine} {
			owner.put(w.NamespaceID, names, 0, onePart)
			owner.change(
				func(h *tier.Hierarchy) error { _, err := h.Demote(w.NamespaceID, names, paging.TierRAM); return err },
			)
		}

		w.waitForClaims()
		letGo := make(chan struct{})
		defer close(letGo)

		owner.FaultyDisk.SetLoad(func(ctx context.Context, p tier.Page) error {
			if p.ID.Hash[4] != 1 {
				return nil
			}
			<-ctx.Done()
			return paging.WithPendingIO(paging.ErrExpired, letGo)
		})

		for range 3 {
			if got, _ := me.fetch(
				tier.FetchRequest{Namespace: w.NamespaceID, Hashes: hung},
				500*time.Millisecond,
			); got.usable != 0 ||
				got.took > 600*time.Millisecond {
				t.Errorf("%d blocks from a disk that hangs, in %v", got.usable, got.took)
			}
		}

		w.Eventually(10*time.Second, "other pages are read", func() bool { return me.usable(w.NamespaceID, fine) == 6 })
		start := time.Now()
		if err := owner.Cluster.Close(); err != nil {
			t.Error(err)
		}
		if took := time.Since(start); took > 3*time.Second {
			t.Errorf("Close took %v", took)
		}
	})
}
