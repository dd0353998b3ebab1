package tier_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests cover the HBM tier, on a device that is emulated in host memory. Promoting copies a
// page from RAM to HBM, and offloading copies it back. Staging is device memory in which an engine
// prepares pages for a commit, and a row is one block of a request. A lease is a fetch result that
// has not been released.

// openDevice opens an HBM arena on an emulated device. It has a single extent of just over half of
// budget, which allows pools below the tier's minimum budget.
func openDevice(t testing.TB, budget int64) *hbm.Arena {
	t.Helper()
	device, err := host.Open(host.Config{MemoryBytes: budget + mib, Strict: true})
	if err != nil {
		t.Fatal(err)
	}

	budget = max(budget, mib)
	arena, err := hbm.Open(t.Context(), hbm.Config{
		Device:       device,
		BudgetBytes:  budget,
		MaxPageBytes: 4096,
		ExtentBytes:  budget/2 + 4096,
	})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := arena.Close(); err != nil {
			t.Error(err)
		}
		if err := device.Close(); err != nil {
			t.Error(err)
		}
	})
	return arena
}

// devicePageBytes is the page size in the HBM tests.
const devicePageBytes = 16384

// The tiers of most HBM tests hold 32 pages in HBM and 64 in RAM.
const (
	deviceBudget       = 2 * 32 * devicePageBytes // half of it holds pages
	deviceTestRAMBytes = mib + devicePageBytes
)

// runWithDevice runs f in fake time with 32 pages of HBM and 64 of RAM.
func runWithDevice(
	t *testing.T,
	cfg tier.Config,
	f func(t *testing.T, cache *testCache, device *hbm.Arena),
	disks ...storage.Durable,
) {
	synctest.Test(t, func(t *testing.T) {
		device := openDevice(t, deviceBudget)
		cfg.Devices = []storage.Device{device}
		cache := openCache(t, singlePartNamespace(devicePageBytes), deviceTestRAMBytes, cfg, disks...)
		f(t, cache, device)
		synctest.Wait()
	})
}

// fetchToHBM pins blocks in HBM, promoting them if necessary, and verifies their bytes.
func (cache *testCache) fetchToHBM(hashes []paging.BlockHash) *tier.PinnedPages {
	cache.t.Helper()
	ctx, cancel := context.WithTimeout(cache.t.Context(), time.Minute)
	defer cancel()
	return cache.fetch(ctx, tier.FetchRequest{Hashes: hashes, Target: paging.TierHBM})
}

// checkServedFrom fails the test unless every row was found in the tier want.
func (cache *testCache) checkServedFrom(pinned *tier.PinnedPages, want paging.Tier) {
	cache.t.Helper()
	for i, got := range pinned.Tiers {
		if got != want {
			cache.t.Fatalf("row %d was served from %v, want %v", i, got, want)
		}
	}
}

// The first fetch promotes and keeps the RAM copy; the second hits HBM. RAM and HBM pins are
// independent.
func TestDevicePromotes(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, device *hbm.Arena) {
		hashes := promptHashes(1, 8)
		cache.putPrefix(hashes)
		noWaitRequest := tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes, Target: paging.TierHBM, NoWait: true}

		// A NoWait fetch returns nothing while the pages still need promotion.
		if noWait, err := cache.Fetch(cache.t.Context(), noWaitRequest); noWait != nil || err != nil {
			t.Fatalf("NoWait returned pages that still need promotion: %v", err)
		}

		// The first fetch copies the pages from RAM, and pins only their HBM copies.
		first := cache.fetchToHBM(hashes)
		cache.checkServedFrom(first, paging.TierRAM)
		extents, _ := device.NewMapper(cache.ns.Tenant).Update()
		if first.UsableBlocks != 8 || first.Slots[0].Extent != extents[0].ID {
			t.Fatalf("got %d usable blocks and slot %+v, want 8 in the device's extent",
				first.UsableBlocks, first.Slots[0])
		}
		m := cache.Metrics()
		allPromoted := m.PromotedPages == 8 && m.DeviceBlocks == 8 && m.DeviceBytes == 8*devicePageBytes
		if !allPromoted || m.LeasedBytes != 0 {
			t.Errorf("after the first fetch: got %+v, want 8 pages promoted and no RAM pinned", m)
		}

		// Now the NoWait fetch hits in HBM.
		noWait, err := cache.Fetch(cache.t.Context(), noWaitRequest)
		if err != nil || noWait == nil {
			t.Fatalf("NoWait fetch of pages in HBM returned nothing; error: %v", err)
		}

		cache.checkServedFrom(noWait, paging.TierHBM)
		if ram, _ := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hashes[0]}); ram.IsEmpty() {
			t.Error("promotion removed the RAM copy")
		}
		if !first.Release() || !noWait.Release() {
			t.Error("a slot was reused under its lease")
		}
		if m := cache.Metrics(); m.DeviceHitBlocks != 8 || m.RAMHitBlocks != 8 || m.PromotedPages != 8 {
			t.Errorf("after the second fetch: got %+v, want 8 HBM hits, 8 RAM hits and 8 promotions", m)
		}
	})
}

// Prompts pass through HBM, however recently the earlier ones were loaded. They displace neither a prompt that
// was read in place, nor one that has not been loaded yet.
func TestHBMTurnsOver(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, _ *hbm.Arena) {
		const blocks = 6
		prefetch := func(prompt int) []paging.BlockHash {
			hashes := promptHashes(prompt, blocks)
			cache.putPrefix(hashes)
			request := tier.PrefetchRequest{Namespace: cache.nsID, Hashes: hashes, Target: paging.TierHBM}
			request.Deadline = time.Now().Add(time.Minute)
			if _, err := cache.Prefetch(request); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			return hashes
		}
		load := func(hashes []paging.BlockHash, from paging.Tier) {
			t.Helper()
			pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, Target: from, ResidentOnly: true})
			if pinned.UsableBlocks != blocks {
				t.Errorf("got %d of %d blocks from %v", pinned.UsableBlocks, blocks, from)
			}
			pinned.Release()
		}

		inPlace := prefetch(1)
		cache.fetchToHBM(inPlace).Release()
		queued := prefetch(2)
		for prompt := 3; prompt < 30; prompt++ {
			// Some loads come too early for their prefetch, and take the pages from RAM.
			from := paging.TierHBM
			if prompt%4 == 0 {
				from = paging.TierRAM
			}
			load(prefetch(prompt), from)
		}

		load(inPlace, paging.TierHBM)
		load(queued, paging.TierHBM)
	})
}

// A caller resumes at the first refused block, so resident blocks behind that one must count as refused.
func TestHBMPrefetchRefusesASuffix(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, _ *hbm.Arena) {
		hashes := promptHashes(1, 44)
		cache.putPrefix(hashes)
		prefetch := func(first int) *tier.PrefetchHandle {
			p, err := cache.Prefetch(tier.PrefetchRequest{
				Namespace: cache.nsID, Hashes: hashes[first:], FirstBlock: first,
				Target: paging.TierHBM, Deadline: time.Now().Add(time.Minute),
			})
			if err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			return p
		}

		prefetch(40).Cancel()
		if p := prefetch(0); p.RefusedBlocks == 0 || p.AdmittedBlocks+p.RefusedBlocks != len(hashes) {
			t.Errorf("%d blocks admitted and %d refused, of %d", p.AdmittedBlocks, p.RefusedBlocks, len(hashes))
		}
	})
}

// A prefix larger than HBM is served from its head, even if its tail is resident.
func TestPrefixLargerThanHBM(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, _ *hbm.Arena) {
		hashes := promptHashes(1, 50)
		cache.putPrefix(hashes)
		cache.fetchToHBM(hashes[30:]).Release() // make the tail resident
		pinned := cache.fetchToHBM(hashes)
		if pinned.UsableBlocks < 20 || pinned.UsableBlocks > 32 {
			t.Errorf("got %d of 50 blocks with space for 32, want 20 to 32", pinned.UsableBlocks)
		}
		if last := pinned.Misses[len(pinned.Misses)-1]; last.Reason != paging.ReasonNoSpace {
			t.Errorf("last miss range = %+v, want ReasonNoSpace", last)
		}
		pinned.Release()
	})
}

// HBM-only pages are offloaded before eviction, and can serve a fetch to RAM.
func TestHBMOnlyPagesAreOffloaded(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, _ *hbm.Arena) {
		hashes := promptHashes(1, 8)
		cache.putPrefix(hashes)
		cache.fetchToHBM(hashes).Release()
		cache.putPrefix(promptHashes(2, 60)) // fill RAM with other blocks
		hbmOnly := slices.IndexFunc(hashes, func(hash paging.BlockHash) bool {
			ram, disk := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hash})
			return ram.Union(disk).IsEmpty()
		})

		if hbmOnly < 0 || cache.OnDevice(0, paging.BlockID{Namespace: cache.nsID, Hash: hashes[hbmOnly]}).IsEmpty() {
			t.Fatalf("block %d should be in HBM only", hbmOnly)
		}

		// A fetch to RAM reads the block from HBM.
		pinned := cache.fetch(
			cache.t.Context(),
			tier.FetchRequest{Hashes: hashes[hbmOnly : hbmOnly+1], FirstBlock: hbmOnly},
		)
		cache.checkServedFrom(pinned, paging.TierHBM)
		if m := cache.Metrics(); m.OffloadedPages != 1 {
			t.Errorf("%d pages offloaded, want 1", m.OffloadedPages)
		}

		pinned.Release()

		// Evicting the other HBM-only blocks moves them to RAM instead of losing them.
		offloaded := cache.Metrics().OffloadedPages
		cache.fetchToHBM(promptHashes(2, 32)).Release() // fill HBM with other blocks
		if m := cache.Metrics(); m.OffloadedPages == offloaded {
			t.Error("nothing was offloaded before eviction")
		}
		if got := cache.fetchPrefixLen(hashes); got != 8 {
			t.Errorf("got %d usable blocks after the eviction from HBM, want 8", got)
		}
	})
}

// Corruption in HBM is detected on offload, and another copy is used.
func TestCorruptHBMCopyIsReplaced(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, device *hbm.Arena) {
		// Leave the blocks in HBM and on disk only, and corrupt block 2 in HBM.
		hashes := promptHashes(1, 4)
		cache.putDurable(hashes)
		pinned := cache.fetchToHBM(hashes)
		pinned.Page(2, 0)[100] ^= 1
		pinned.Release()
		if _, err := cache.Demote(cache.nsID, hashes, paging.TierRAM); err != nil {
			t.Fatal(err)
		}

		inRAM := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes}) // compares every byte
		if inRAM.UsableBlocks != 4 {
			t.Errorf("got %d usable blocks, want 4", inRAM.UsableBlocks)
		}

		inRAM.Release()
		if m := cache.Metrics(); m.CorruptPages != 1 || m.OffloadedPages != 3 || m.LoadedPages != 1 ||
			m.DroppedCopies != 1 {
			t.Errorf("got %d corrupt, %d offloaded, %d loaded and %d dropped pages, want 1, 3, 1 and 1",
				m.CorruptPages, m.OffloadedPages, m.LoadedPages, m.DroppedCopies)
		}

		if !cache.OnDevice(0, paging.BlockID{Namespace: cache.nsID, Hash: hashes[2]}).IsEmpty() {
			t.Error("the corrupt HBM copy was not dropped")
		}
	}, tiertest.NewMap(16*mib))
}

// Retention applies to blocks that are already in HBM.
func TestRetentionOnTheDevice(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, _ *hbm.Arena) {
		retained := promptHashes(1, 16)
		unretained := promptHashes(2, 16)
		evicting := promptHashes(3, 8)
		for _, hashes := range [][]paging.BlockHash{retained, unretained, evicting} {
			cache.putPrefix(hashes)
		}

		cache.fetchToHBM(retained).Release()
		cache.fetchToHBM(unretained).Release()
		if _, err := cache.Retain(
			cache.nsID,
			retained,
			paging.Retention{Priority: 90},
			tier.RetainReplace,
		); err != nil {
			t.Fatal(err)
		}

		cache.fetchToHBM(evicting).Release()
		for i, hash := range retained {
			if cache.OnDevice(0, paging.BlockID{Namespace: cache.nsID, Hash: hash}).IsEmpty() {
				t.Errorf("retained block %d was evicted from HBM before unretained ones", i)
			}
		}
	})
}

// Dropped HBM blocks keep their slots until their lease is released.
func TestDeviceDropUnderLease(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, device *hbm.Arena) {
		hashes := promptHashes(1, 4)
		cache.putPrefix(hashes)
		pinned := cache.fetchToHBM(hashes)
		out, err := cache.Drop(cache.nsID, hashes)
		if err != nil || out[0] != paging.ItemDeferred {
			t.Errorf("Drop of a leased block = %v, %v; want ItemDeferred", out, err)
		}
		if cache.fetchPrefixLen(hashes) != 0 {
			t.Error("a fetch returned a dropped block")
		}

		cache.verifyPages(pinned, hashes)
		if !pinned.Release() {
			t.Error("a slot was reused under its lease")
		}
		if u := device.Usage(); u.Pages != 0 {
			t.Errorf("got %d pages in HBM after the release, want 0", u.Pages)
		}
	})
}

// Demoting from HBM keeps the RAM copy, waits for leases, and offloads HBM-only pages.
func TestDemoteFromTheDevice(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, _ *hbm.Arena) {
		hashes := promptHashes(1, 4)
		cache.putDurable(hashes)
		inHBM := func(i int) paging.PartSet {
			return cache.OnDevice(0, paging.BlockID{Namespace: cache.nsID, Hash: hashes[i]})
		}

		// demote demotes every block from the given tier and expects the outcome want for each.
		demote := func(from paging.Tier, want paging.ItemOutcome) {
			t.Helper()
			out, err := cache.Demote(cache.nsID, hashes, from)
			if err != nil || slices.ContainsFunc(out, func(o paging.ItemOutcome) bool { return o != want }) {
				t.Errorf("demote from %v: %v, %v, want %v", from, out, err, want)
			}
		}

		// Demotion of leased blocks is deferred until the lease is released.
		pinned := cache.fetchToHBM(hashes)
		demote(paging.TierHBM, paging.ItemDeferred)
		cache.verifyPages(pinned, hashes)
		if inHBM(0).IsEmpty() {
			t.Error("a leased HBM copy was removed")
		}

		pinned.Release()
		ram, _ := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hashes[0]})
		if !inHBM(0).IsEmpty() || ram.IsEmpty() {
			t.Errorf("after the release: got parts %v in HBM and %v in RAM, want only RAM", inHBM(0), ram)
		}

		// Demotion from RAM leaves the HBM copy in place.
		demote(paging.TierHBM, paging.ItemAccepted)
		cache.fetchToHBM(hashes).Release()
		demote(paging.TierRAM, paging.ItemAccepted)
		ram, _ = cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hashes[0]})
		if inHBM(0).IsEmpty() || !ram.IsEmpty() {
			t.Errorf("after demotion from RAM: got parts %v in HBM and %v in RAM, want only HBM", inHBM(0), ram)
		}

		// The blocks stay readable after they leave HBM as well.
		demote(paging.TierHBM, paging.ItemAccepted)
		if !inHBM(0).IsEmpty() || cache.fetchPrefixLen(hashes) != 4 {
			t.Errorf("got parts %v in HBM and %d usable blocks, want none and 4",
				inHBM(0), cache.fetchPrefixLen(hashes))
		}
		if _, err := cache.Demote(cache.nsID, hashes, paging.TierNVMe); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("Demote from the disk: got %v, want ErrInvalid", err)
		}
	}, tiertest.NewMap(16*mib))
}
