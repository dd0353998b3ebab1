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

// serve reads blocks as another node does, compares every byte, and returns how many
// pages there were.
func (k *kit) serve(names []paging.BlockHash) (pages int) {
	k.t.Helper()
	blocks := make([]paging.BlockParts, len(names))
	for i := range names {
		blocks[i] = paging.BlockParts{Hash: names[i], Parts: k.ns.Layout.AllParts()}
	}
	s, err := k.OpenPeerReader(k.id, blocks)
	if err != nil {
		k.t.Fatal(err)
	}
	defer s.Close()
	for i, name := range names {
		for part, p := range k.ns.Layout.Parts {
			b, _, load, why := s.Page(i, part)
			if load {
				b = make([]byte, p.PageBytes)
				if _, err := s.Load(k.t.Context(), i, part, b); err != nil {
					continue // its tier fails
				}
			} else if why != paging.ReasonNone {
				continue
			}
			if pages++; string(b) != string(k.content(name, part)) {
				k.t.Fatalf("block %x part %d: other bytes", number(name), part)
			}
		}
	}
	return pages
}

// Blocks that the device serves again and again keep their copy below, in RAM and on
// disk, while that is full of others which were used once.
func TestHitsOnTheDeviceCountBelow(t *testing.T) {
	for _, below := range []paging.Tier{paging.TierRAM, paging.TierNVMe} {
		t.Run(below.String(), func(t *testing.T) {
			cfg := tier.Config{}
			if below == paging.TierNVMe {
				cfg.Durable = tiertest.NewMap(paging.TierNVMe, 100*devicePage)
			}
			withDevice(t, cfg, func(t *testing.T, k *kit, _ *hbm.Arena) { hitsCountBelow(t, k, below) })
		})
	}
}

func hitsCountBelow(t *testing.T, k *kit, below paging.Tier) {
	durable := tier.CommitOptions{Durable: below == paging.TierNVMe}
	hot := chain(1, 0, 8)
	k.put(hot, 0, 0, durable)
	k.up(hot).Release()
	if durable.Durable {
		if _, err := k.Demote(k.id, hot, paging.TierRAM); err != nil {
			t.Fatal(err)
		}
	}
	for i := range 30 {
		time.Sleep(time.Second)
		hold := k.up(hot)
		k.served(hold, paging.TierHBM)
		hold.Release()
		k.put(chain(2, 10*i, 10), 10*i, 0, durable)
	}
	for i, name := range hot {
		if ram, disk := k.where(name); ram != (below == paging.TierRAM) || disk != (below == paging.TierNVMe) {
			t.Errorf("block %d: in RAM %v, on disk %v, want it in %v", i, ram, disk, below)
		}
	}
}

// What is on the device only is held: it is told to the directory, found, and read by
// other nodes without displacing anything.
func TestOnlyOnTheDeviceIsHeld(t *testing.T) {
	withDevice(t, tier.Config{TrackChanges: true}, func(t *testing.T, k *kit, _ *hbm.Arena) {
		names := chain(1, 0, 8)
		k.put(names, 0, 0, tier.CommitOptions{})
		hold := k.up(names)
		last := []paging.BlockHash{k.onlyOnDevice(names)}
		id := paging.BlockID{Namespace: k.id, Hash: last[0]}
		told := func() (parts paging.PartSet) {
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
			t.Fatal("nothing is told of the block")
			return 0
		}
		if parts := told(); parts != 1 {
			t.Errorf("parts %b are told", parts)
		}
		listed := false
		k.HeldBlocks(func(b tier.HeldBlock) { listed = listed || b.ID == id && b.Parts == 1 && b.Disk == 0 })
		held, tiers, err := k.Held(k.id, last, 0)
		if err != nil || !listed || held[0] != 1 || tiers[0] != paging.TierHBM {
			t.Errorf("listed %v, parts %b in %v, %v", listed, held[0], tiers[0], err)
		}
		gone, _, err := k.History(k.id, last)
		if err != nil || gone[0].Held.Parts != 1 {
			t.Errorf("history: %+v, %v", gone, err)
		}
		before := k.Metrics()
		if k.serve(last) != 1 {
			t.Error("other nodes do not get it")
		}
		if m := k.Metrics(); m.OffloadedPages != before.OffloadedPages+1 || m.EvictedBlocks != before.EvictedBlocks {
			t.Errorf("%d pages came down, %d blocks left RAM for them", m.OffloadedPages-before.OffloadedPages, m.EvictedBlocks-before.EvictedBlocks)
		}
		hold.Damaged(int(number(last[0])&0xff), 0)
		if parts := told(); parts != 0 || k.serve(last) != 0 {
			t.Errorf("parts %b are told of a damaged copy", parts)
		}
		hold.Release()
	})
}

// A part that is on the device only completes a block, and does not have it dropped.
func TestBlockIsCompletedBesideTheDevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := open(t, layouts()["ranks"], 1<<20, tier.Config{Device: openDevice(t, 2*32*devicePage)})
		names := chain(1, 0, 8)
		k.put(names, 0, 1, tier.CommitOptions{})
		hold := k.fetch(t.Context(), tier.FetchRequest{Hashes: names, Parts: 1, Target: paging.TierHBM})
		k.put(chain(99, 0, 70), 0, 0, tier.CommitOptions{}) // RAM is full of others
		if ram, _ := k.Resident(paging.BlockID{Namespace: k.id, Hash: names[7]}); ram != 0 {
			t.Fatal("RAM is full and every copy is there")
		}
		hold.Release()
		k.put(names, 0, 0, tier.CommitOptions{})
		time.Sleep(2 * time.Minute)
		k.Tick()
		if got := k.usable(names); got != 8 {
			t.Errorf("%d of 8 blocks are left", got)
		}
	})
}

// bypassed opens a Hierarchy that has some blocks on the device only, as its disk took
// nothing for a while.
func bypassed(t *testing.T, names []paging.BlockHash) (*kit, *tiertest.Map) {
	t.Helper()
	disk := tiertest.NewMap(paging.TierNVMe, 16<<20)
	faulty := &tiertest.Faulty{Durable: disk}
	faulty.SetStore(func(context.Context, []tier.Page) error { return paging.ErrUnavailable })
	faulty.SetUsage(func(u tier.Usage) tier.Usage { u.State = tier.Bypass; return u })
	k := open(t, plain(devicePage), 1<<20+4096*4, tier.Config{Durable: faulty, Device: openDevice(t, 2*32*devicePage)})
	k.put(names, 0, 0, tier.CommitOptions{})
	k.up(names).Release()
	inRAM := func(name paging.BlockHash) bool { ram, _ := k.where(name); return ram }
	for c := 100; slices.ContainsFunc(names, inRAM); c++ {
		k.put(chain(c, 0, 70), 0, 0, tier.CommitOptions{Durable: true}) // others, until RAM is full of them
	}
	for _, name := range names {
		if _, onDisk := k.where(name); onDisk || k.OnDevice(paging.BlockID{Namespace: k.id, Hash: name}) == 0 {
			t.Fatalf("block %x is not on the device only", number(name))
		}
	}
	faulty.SetStore(nil)
	faulty.SetUsage(nil)
	time.Sleep(time.Second)
	return k, disk
}

// Close writes to disk what is on the device only, though RAM is full of pages that have
// to be written first.
func TestCloseSavesWhatIsOnTheDevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		names := chain(1, 0, 20)
		k, disk := bypassed(t, names)
		if err := k.Close(within(t, time.Minute)); err != nil {
			t.Fatal(err)
		}
		again := open(t, plain(devicePage), 1<<20, tier.Config{Durable: disk.Reopen()})
		if got := again.usable(names); got != len(names) {
			t.Errorf("%d of %d blocks are left", got, len(names))
		}
	})
}

// A node that is asked to keep blocks has them on disk soon, also those that are on the
// device only.
func TestSaveWhatIsOnTheDevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		names := chain(1, 0, 20)
		k, _ := bypassed(t, names)
		saved := 0
		for range 10 {
			parts, err := k.RequestFlush(k.id, names)
			if err != nil {
				t.Fatal(err)
			}
			saved = 0
			for _, p := range parts {
				saved += p.Len()
			}
			synctest.Wait()
		}
		if saved != len(names) {
			t.Errorf("%d of %d blocks are on disk", saved, len(names))
		}
	})
}
