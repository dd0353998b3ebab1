package tier_test

import (
	"bytes"
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func (cache *testCache) setLimits(q tier.Quota) {
	cache.t.Helper()
	if err := cache.SetQuotas(map[string]tier.Quota{cache.ns.Tenant: q}); err != nil {
		cache.t.Fatal(err)
	}
}

// tickEverySecond lets time pass.
func (cache *testCache) tickEverySecond(d time.Duration) {
	for range d / time.Second {
		time.Sleep(time.Second)
		cache.Tick()
		synctest.Wait()
	}
}

// Each way to reach a block is tried without a Tick: just before its expiry, and on another block at its expiry.
func TestExpiredBlocksAreNeverServed(t *testing.T) {
	type hashes = []paging.BlockHash
	for name, tc := range map[string]struct {
		isUse bool
		finds func(*testCache, hashes) bool
	}{
		"fetch":  {true, func(c *testCache, h hashes) bool { return c.fetchPrefixLen(h) > 0 }},
		"write":  {true, func(c *testCache, h hashes) bool { return c.putPrefix(h)[0] == paging.OutcomeExists }},
		"lookup": {false, func(c *testCache, h hashes) bool { return c.lookupPrefixLen(h) > 0 }},
		"retain": {false, func(c *testCache, h hashes) bool {
			out, _ := c.Retain(c.nsID, h, paging.Retention{Priority: 100}, tier.RetainReplace)
			return out[0] == paging.ItemAccepted
		}},
		"prefetch": {false, func(c *testCache, h hashes) bool {
			p, _ := c.Prefetch(tier.PrefetchRequest{Namespace: c.nsID, Hashes: h, Deadline: time.Now().Add(time.Hour)})
			return p.AdmittedBlocks > 0
		}},
		"copy": {false, func(c *testCache, h hashes) bool {
			r, _ := c.OpenBackupReader(c.nsID, []paging.BlockParts{{Hash: h[0], Parts: paging.PartsOf(0)}})
			defer r.Close()
			_, _, needsLoad, _ := r.Page(0, 0)
			return needsLoad
		}},
	} {
		t.Run(name, func(t *testing.T) {
			runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
				cache.setLimits(tier.Quota{MaxAge: time.Minute})
				early, late, expiry := promptHashes(1, 2), promptHashes(2, 2), time.Now().Add(time.Minute)
				cache.putOnDiskOnly(early)
				cache.putOnDiskOnly(late)

				time.Sleep(time.Until(expiry) - time.Millisecond)
				if !tc.finds(cache, early) {
					t.Error("a block has expired early")
				}
				time.Sleep(time.Millisecond)
				if tc.finds(cache, late) {
					t.Error("an expired block was found")
				}
				if isRenewed := cache.fetchPrefixLen(early) > 0; isRenewed != tc.isUse {
					t.Errorf("the age was renewed: %v", isRenewed)
				}
			})
		})
	}
}

// presentBlocks is a tier.PresenceWatcher.
type presentBlocks map[paging.BlockHash]bool

func (p presentBlocks) SetBlock(b tier.Presence) { p[b.ID.Hash] = !b.Stored.IsEmpty() }
func (p presentBlocks) Invalidate()              { clear(p) }

func TestExpiredBytesLeaveRAM(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		present := presentBlocks{}
		cache.WatchPresence(cache.ns.Tenant, present)
		old, leased := promptHashes(1, 30), promptHashes(2, 2)
		cache.putDurable(slices.Concat(old, leased))

		// Keep a view of the slots. Some are freed before the tenant has a maximum age.
		var slots [][]byte
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: slices.Concat(old, leased)})
		for row := range pinned.Tiers {
			slots = append(slots, pinned.Page(row, 0))
		}
		pinned.Release()
		cache.Demote(cache.nsID, old[20:], paging.TierRAM)
		pinned = cache.fetch(t.Context(), tier.FetchRequest{Hashes: leased})
		cache.Tick()

		cache.setLimits(tier.Quota{MaxAge: time.Minute})
		cache.tickEverySecond(time.Minute)
		if present[old[0]] || present[old[29]] || present[leased[0]] {
			t.Error("an expired block is listed as present")
		}

		cache.tickEverySecond(2 * time.Minute)
		cache.verifyPages(pinned, leased)
		pinned.Release()
		cache.tickEverySecond(2 * time.Minute)
		for i, slot := range slots {
			if len(bytes.Trim(slot, "\x00")) > 0 {
				t.Errorf("slot %d is not erased", i)
			}
		}
		if m := cache.Metrics(); m.Blocks != 0 || m.ExpiredBlocks != 32 || disk.Usage().Pages != 0 {
			t.Errorf("%d blocks and %d pages on disk remain; %d expired", m.Blocks, disk.Usage().Pages, m.ExpiredBlocks)
		}
	})
}

func TestDetachedDiskIsErasedWhenItReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(4 * mib)
		cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{}, disk)
		cache.setLimits(tier.Quota{MaxAge: time.Hour})
		cache.putOnDiskOnly(promptHashes(1, 4))
		cache.tickEverySecond(30 * time.Minute)
		cache.putOnDiskOnly(promptHashes(2, 3))
		cache.DetachDisk(0)
		disk.Close()

		cache.tickEverySecond(40 * time.Minute)
		if lag, where := cache.ErasureLag(); lag <= tier.ErasureDeadline || where != "disk 0" {
			t.Errorf("%s lags by %v, want an overdue disk", where, lag)
		}

		disk = disk.Reopen()
		if err := cache.AttachDisk(t.Context(), 0, disk, nil); err != nil || disk.Usage().Pages != 3 {
			t.Fatalf("got %v and %d pages, want the 3 younger ones", err, disk.Usage().Pages)
		}
		cache.tickEverySecond(20 * time.Minute)
		if lag, _ := cache.ErasureLag(); lag > 10*time.Minute || disk.Usage().Pages != 0 {
			t.Errorf("got a lag of %v and %d pages", lag, disk.Usage().Pages)
		}
	})
}

func TestSettingTheClockBackRenewsNoAge(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		cache.setLimits(tier.Quota{MaxAge: time.Minute})
		cache.putPrefix(promptHashes(1, 2))
		cache.Tick()
		cache.FollowClock(50)
		if cache.tickEverySecond(10 * time.Second); cache.Metrics().Blocks != 0 {
			t.Error("the blocks have outlived their age")
		}
	})
}

func TestRAMOnlyBlocksReachNoDisk(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		before, after := promptHashes(1, 4), promptHashes(2, 4)
		cache.putDurable(before)
		cache.setLimits(tier.Quota{RAMOnly: true})
		disk.SetStore(func(context.Context, []storage.Page) error {
			t.Error("a page was written")
			return nil
		})

		// Removing the tenant does not lift its limits.
		if err := cache.SetQuotas(nil); err != nil {
			t.Fatal(err)
		}
		written := cache.putDurable(after)
		demoted, _ := cache.Demote(cache.nsID, after, paging.TierRAM)
		flushed, _ := cache.Cluster().RequestFlush(cache.nsID, after)
		if written[0] != paging.OutcomeNotDurable || demoted[0] != paging.ItemRejected || flushed[0].IsEmpty() {
			t.Errorf("written: %v, demoted: %v, flushed: %v", written, demoted, flushed)
		}

		if hits := cache.fetchPrefixLen(after); hits != len(after) {
			t.Errorf("%d blocks hit, want %d", hits, len(after))
		}

		for id := range 20 {
			cache.putPrefix(promptHashes(10+id, 16))
			cache.tickEverySecond(time.Second)
		}
		if pages := disk.Usage().Pages; pages != 0 {
			t.Errorf("%d pages are on disk", pages)
		}
	})
}
