package tier_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// serve reads and verifies blocks as a peer would, and returns the number of pages.
func (k *kit) serve(hashes []paging.BlockHash) (pages int) {
	k.t.Helper()
	blocks := make([]paging.BlockParts, len(hashes))
	for i := range hashes {
		blocks[i] = paging.BlockParts{Hash: hashes[i], Parts: k.ns.Layout.AllParts()}
	}

	s, err := k.OpenPeerReader(k.id, blocks)
	if err != nil {
		k.t.Fatal(err)
	}
	defer s.Close()

	for i, hash := range hashes {
		for part, p := range k.ns.Layout.Parts {
			b, _, load, reason := s.Page(i, part)
			if load {
				b = make([]byte, p.PageBytes)
				if _, err := s.Load(k.t.Context(), i, part, b); err != nil {
					continue // its tier fails
				}
			} else if reason != paging.ReasonNone {
				continue
			}

			pages++
			if string(b) != string(k.content(hash, part)) {
				k.t.Fatalf("block %x part %d: wrong bytes", number(hash), part)
			}
		}
	}
	return pages
}

// HBM hits keep a block's RAM and disk copies from being evicted.
func TestHBMHitsRefreshLowerTiers(t *testing.T) {
	for _, lower := range []paging.Tier{paging.TierRAM, paging.TierNVMe} {
		t.Run(lower.String(), func(t *testing.T) {
			var disks []tier.Durable
			if lower == paging.TierNVMe {
				disks = append(disks, tiertest.NewMap(paging.TierNVMe, 100*devicePage))
			}
			withDevice(
				t,
				tier.Config{},
				func(t *testing.T, k *kit, _ *hbm.Arena) { checkHitsRefreshTier(t, k, lower) },
				disks...)
		})
	}
}

func checkHitsRefreshTier(t *testing.T, k *kit, lower paging.Tier) {
	durable := tier.CommitOptions{Durable: lower == paging.TierNVMe}
	hot := chain(1, 0, 8)
	k.put(hot, 0, paging.PartSet{}, durable)
	k.fetchToHBM(hot).Release()
	if durable.Durable {
		if _, err := k.Demote(k.id, hot, paging.TierRAM); err != nil {
			t.Fatal(err)
		}
	}

	for i := range 30 {
		time.Sleep(time.Second)
		pinned := k.fetchToHBM(hot)
		k.checkServedFrom(pinned, paging.TierHBM)
		pinned.Release()
		k.put(chain(2, 10*i, 10), 10*i, paging.PartSet{}, durable)
	}

	for i, name := range hot {
		if ram, disk := k.residency(name); ram != (lower == paging.TierRAM) || disk != (lower == paging.TierNVMe) {
			t.Errorf("block %d: in RAM %v, on disk %v, want it in %v", i, ram, disk, lower)
		}
	}
}

// HBM-only blocks appear in the change feed, and peers can read them without causing evictions.
func TestHBMOnlyBlocksAreServedToPeers(t *testing.T) {
	withDevice(t, tier.Config{TrackChanges: true}, func(t *testing.T, k *kit, _ *hbm.Arena) {
		hashes := chain(1, 0, 8)
		k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
		pinned := k.fetchToHBM(hashes)
		last := []paging.BlockHash{k.onlyOnDevice(hashes)}
		id := paging.BlockID{Namespace: k.id, Hash: last[0]}
		reportedParts := func() (parts paging.PartSet) {
			t.Helper()
			changed, _, err := k.Changes(t.Context(), nil)
			if err != nil {
				t.Fatal(err)
			}

			for _, b := range changed {
				if b.ID == id {
					return b.Parts
				}
			}
			t.Fatal("the block is missing from the change feed")
			return paging.PartSet{}
		}

		if parts := reportedParts(); parts != paging.PartsOf(0) {
			t.Errorf("the change feed reports parts %v", parts)
		}

		listed := false
		k.HeldBlocks(func(b tier.HeldBlock) {
			listed = listed || (b.ID == id && b.Parts == paging.PartsOf(0) && b.Disk.IsEmpty())
		})
		held, tiers, err := k.Held(k.id, last, paging.PartSet{})
		if err != nil || !listed || held[0] != paging.PartsOf(0) || tiers[0] != paging.TierHBM {
			t.Errorf("listed %v, parts %v in %v, %v", listed, held[0], tiers[0], err)
		}

		history, _, err := k.History(k.id, last)
		if err != nil || history[0].Held.Parts != paging.PartsOf(0) {
			t.Errorf("history: %+v, %v", history, err)
		}

		before := k.Metrics()
		if k.serve(last) != 1 {
			t.Error("the block was not served to a peer")
		}
		if m := k.Metrics(); m.OffloadedPages != before.OffloadedPages+1 || m.EvictedBlocks != before.EvictedBlocks {
			t.Errorf("offloaded %d pages and evicted %d blocks",
				m.OffloadedPages-before.OffloadedPages, m.EvictedBlocks-before.EvictedBlocks)
		}

		pinned.Damaged(int(number(last[0])&0xff), 0)
		if parts := reportedParts(); !parts.IsEmpty() || k.serve(last) != 0 {
			t.Errorf("the change feed reports parts %v of a corrupt copy", parts)
		}
		pinned.Release()
	})
}

// An HBM-only part counts towards completing a block.
func TestHBMOnlyPartCompletesBlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := open(t, layouts()["ranks"], 1<<20, tier.Config{Devices: []tier.Device{openDevice(t, 2*32*devicePage)}})
		hashes := chain(1, 0, 8)
		k.put(hashes, 0, paging.PartsOf(0), tier.CommitOptions{})
		pinned := k.fetch(t.Context(),
			tier.FetchRequest{Hashes: hashes, Parts: paging.PartsOf(0), Target: paging.TierHBM})
		k.put(chain(99, 0, 70), 0, paging.PartSet{}, tier.CommitOptions{}) // fill RAM with other blocks
		if ram, _ := k.Resident(paging.BlockID{Namespace: k.id, Hash: hashes[7]}); !ram.IsEmpty() {
			t.Fatal("the part was not evicted from RAM")
		}

		pinned.Release()
		k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
		time.Sleep(2 * time.Minute)
		k.Tick()
		if got := k.usable(hashes); got != 8 {
			t.Errorf("%d of 8 blocks are left", got)
		}
	})
}

// bypassed returns a Hierarchy with HBM-only blocks, created by bypassing the disk for a while.
func bypassed(t *testing.T, hashes []paging.BlockHash) (*kit, *tiertest.Map) {
	t.Helper()
	disk := tiertest.NewMap(paging.TierNVMe, 16<<20)
	faulty := &tiertest.Faulty{Durable: disk}
	faulty.SetStore(func(context.Context, []tier.Page) error { return paging.ErrUnavailable })
	faulty.SetUsage(func(u tier.Usage) tier.Usage { u.State = tier.Bypass; return u })
	k := open(t,
		plain(devicePage), 1<<20+4096*4, tier.Config{Devices: []tier.Device{openDevice(t, 2*32*devicePage)}}, faulty)
	k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
	k.fetchToHBM(hashes).Release()
	inRAM := func(hash paging.BlockHash) bool { ram, _ := k.residency(hash); return ram }
	for c := 100; slices.ContainsFunc(hashes, inRAM); c++ {
		k.put(chain(c, 0, 70), 0, paging.PartSet{}, tier.CommitOptions{Durable: true}) // fill RAM with other blocks
	}

	for _, hash := range hashes {
		_, onDisk := k.residency(hash)
		if onDisk || k.OnDevice(0, paging.BlockID{Namespace: k.id, Hash: hash}).IsEmpty() {
			t.Fatalf("block %x is not on the device only", number(hash))
		}
	}

	faulty.SetStore(nil)
	faulty.SetUsage(nil)
	time.Sleep(time.Second)
	return k, disk
}

// Close flushes HBM-only blocks even when RAM is full of dirty ones.
func TestCloseFlushesHBMOnlyBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hashes := chain(1, 0, 20)
		k, disk := bypassed(t, hashes)
		if err := k.Close(within(t, time.Minute)); err != nil {
			t.Fatal(err)
		}
		again := open(t, plain(devicePage), 1<<20, tier.Config{}, disk.Reopen())
		if got := again.usable(hashes); got != len(hashes) {
			t.Errorf("%d of %d blocks are left", got, len(hashes))
		}
	})
}

// RequestFlush covers HBM-only blocks.
func TestRequestFlushOfHBMOnlyBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hashes := chain(1, 0, 20)
		k, _ := bypassed(t, hashes)
		saved := 0
		for range 10 {
			parts, err := k.RequestFlush(k.id, hashes)
			if err != nil {
				t.Fatal(err)
			}
			saved = 0
			for _, p := range parts {
				saved += p.Len()
			}
			synctest.Wait()
		}

		if saved != len(hashes) {
			t.Errorf("%d of %d blocks are on disk", saved, len(hashes))
		}
	})
}
