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
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests cover the HBM tier, on a device that is emulated in host memory. Promoting copies a
// page from RAM to HBM, and offloading copies it back. Staging is device memory in which an engine
// prepares pages for a commit, and a row is one block of a request. A lease is a fetch result that
// has not been released.

// openDevice opens an HBM arena on an emulated device. Half of budget is a single extent for pages,
// and the other half is available for staging.
func openDevice(t testing.TB, budget int64) *hbm.Arena {
	t.Helper()
	device, err := host.Open(host.Config{MemoryBytes: budget + mib, PageSum: paging.Checksum, Strict: true})
	if err != nil {
		t.Fatal(err)
	}

	budget = max(budget, mib)
	arena, err := hbm.Open(t.Context(), hbm.Config{
		Device:       device,
		BudgetBytes:  budget,
		StagingBytes: budget/2 - budget/2%4096,
		MaxPageBytes: 4096,
		ExtentBytes:  budget / 2,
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
	deviceBudget       = 2 * 32 * devicePageBytes // half of it is staging
	deviceTestRAMBytes = mib + devicePageBytes
)

// unmappedAddr is a device address outside every allocation.
const unmappedAddr = 0x1000

// runWithDevice runs f in fake time with 32 pages of HBM and 64 of RAM.
func runWithDevice(
	t *testing.T,
	cfg tier.Config,
	f func(t *testing.T, cache *testCache, device *hbm.Arena),
	disks ...tier.Durable,
) {
	synctest.Test(t, func(t *testing.T) {
		device := openDevice(t, deviceBudget)
		cfg.Devices = []tier.Device{device}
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

// pendingGatherDevice is a device whose Gather reports failure while its I/O is still pending.
type pendingGatherDevice struct {
	*hbm.Arena
	done     chan struct{} // closed by the test to complete the I/O
	gathered []tier.Ref    // slots passed to Gather
	freed    []tier.Ref    // slots passed to Free
}

func (d *pendingGatherDevice) Gather(
	pages []tier.Page,
	from [][]tier.Span,
	refs []tier.Ref,
	host [][]byte,
	errs []error,
) {
	d.gathered = append(d.gathered, refs...)
	for i := range errs {
		errs[i] = paging.WithPendingIO(paging.ErrUnavailable, d.done)
	}
}

func (d *pendingGatherDevice) Free(refs ...tier.Ref) {
	d.freed = append(d.freed, refs...)
	d.Arena.Free(refs...)
}

// A row with pending device I/O is neither reopened nor freed until that I/O ends, even at
// shutdown.
func TestGatherWithPendingIO(t *testing.T) {
	for _, shutdown := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			device := &pendingGatherDevice{Arena: openDevice(t, deviceBudget), done: make(chan struct{})}
			cfg := tier.Config{Devices: []tier.Device{device}}
			cache := openCache(t, singlePartNamespace(devicePageBytes), deviceTestRAMBytes, cfg)
			cache.expectLeakedSlots = shutdown // quarantined slots stay allocated
			before := cache.ram.Usage().UsedBytes
			hashes := promptHashes(1, 2)
			reservation, _, _, err := cache.Reserve(t.Context(), tier.ReserveRequest{
				Namespace: cache.nsID,
				Hashes:    hashes,
				Deadline:  time.Now().Add(time.Minute),
				Target:    paging.TierHBM,
			})
			if err != nil {
				t.Fatal(err)
			}

			// Commit row 1 in the background. The call blocks on the pending I/O.
			rows := []tier.CommitRow{{Row: 1, Device: [][]tier.Span{{{Addr: 4096, Bytes: devicePageBytes}}}}}
			outcome := make(chan paging.Outcome, 1)
			go func() {
				out, err := reservation.Commit(t.Context(), rows, tier.CommitOptions{})
				if err != nil {
					t.Error(err)
				}
				outcome <- out[0]
			}()

			synctest.Wait()
			reservation.Abort() // frees only the other row
			select {
			case o := <-outcome:
				t.Fatalf("Commit returned %v while the device was still writing", o)
			default:
			}

			if len(device.gathered) != 1 || slices.Contains(device.freed, device.gathered[0]) {
				t.Errorf("slots passed to Gather: %v, freed: %v; want one slot that is not freed",
					device.gathered, device.freed)
			}

			// Commit returns on shutdown or when the I/O ends. Only the latter frees the slots.
			if shutdown {
				ctx, cancel := context.WithCancel(t.Context())
				cancel()
				_ = cache.Close(ctx)
			} else {
				close(device.done)
			}

			if o := <-outcome; o != paging.OutcomeNotReached {
				t.Errorf("got outcome %v, want OutcomeNotReached", o)
			}
			if freed := slices.Contains(device.freed, device.gathered[0]); freed == shutdown {
				t.Errorf("shutdown = %v: HBM slot freed = %v, want it freed only without a shutdown", shutdown, freed)
			}
			if used := cache.ram.Usage().UsedBytes - before; (used == devicePageBytes) != shutdown {
				t.Errorf("shutdown = %v: %d bytes of RAM stay in use, want one page only after a shutdown",
					shutdown, used)
			}
		})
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
	}, tiertest.NewMap(paging.TierNVMe, 16*mib))
}

// Corruption in RAM is detected on promotion, and the block is dropped.
func TestCorruptRAMCopyIsDroppedOnPromotion(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, _ *hbm.Arena) {
		hashes := promptHashes(1, 3)
		cache.putPrefix(hashes)
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes})
		pinned.Page(1, 0)[100] ^= 1
		pinned.Release()
		pinned = cache.fetchToHBM(hashes)
		if pinned.UsableBlocks != 1 || pinned.Misses[0].Reason != paging.ReasonCorrupt {
			t.Errorf("got %d usable blocks and misses %+v, want 1 and ReasonCorrupt",
				pinned.UsableBlocks, pinned.Misses)
		}

		pinned.Release()
		if n := cache.fetchPrefixLen(hashes); n != 1 { // compares every byte
			t.Errorf("got %d usable blocks, want 1", n)
		}
	})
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
		if _, err := cache.Retain(cache.nsID, retained, paging.Retention{Priority: 90}); err != nil {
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

// A commit from device memory stores pages in both HBM and RAM. A row with an invalid address fails
// alone.
func TestCommitFromTheDevice(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, device *hbm.Arena) {
		staging, err := device.NewStaging(8 * devicePageBytes)
		if err != nil {
			t.Fatal(err)
		}

		memory := cache.mapStaging(staging)
		hashes := promptHashes(1, 5)
		reservation, _, _, err := cache.Reserve(t.Context(),
			tier.ReserveRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(time.Minute)})
		if err != nil {
			t.Fatal(err)
		}
		defer reservation.Abort()

		var rows []tier.CommitRow
		for i, hash := range hashes {
			// Stage each page as two spans, with its halves swapped in memory.
			page := cache.expectedPage(hash, 0)
			half := len(page) / 2
			offset := i * devicePageBytes
			copy(memory[offset+half:], page[:half])
			copy(memory[offset:], page[half:])
			base := staging.Addr() + uint64(offset)
			spans := []tier.Span{{Addr: base + uint64(half), Bytes: int64(half)}, {Addr: base, Bytes: int64(half)}}
			rows = append(rows, tier.CommitRow{Row: i, Device: [][]tier.Span{spans}})
		}

		// Row 3 has an unmapped address. It fails alone, and succeeds once the address is corrected.
		rows[3].Device[0][0].Addr = unmappedAddr
		out, err := reservation.Commit(t.Context(), rows, tier.CommitOptions{})
		if err != nil || out[0] != paging.OutcomeCommitted || out[3] != paging.OutcomeNotReached ||
			out[4] != paging.OutcomeCommitted {
			t.Fatalf("Commit = %v, %v; want only row 3 to fail", out, err)
		}

		rows[3].Device[0][0].Addr = staging.Addr() + 3*devicePageBytes + devicePageBytes/2
		out, err = reservation.Commit(t.Context(), rows[3:4], tier.CommitOptions{})
		if err != nil || out[0] != paging.OutcomeCommitted {
			t.Fatalf("retried Commit = %v, %v; want OutcomeCommitted", out, err)
		}

		// Both tiers now have their own copies, independent of staging.
		clear(memory)
		if cache.fetchPrefixLen(hashes) != 5 {
			t.Error("not all blocks are in RAM")
		}

		pinned := cache.fetchToHBM(hashes)
		cache.checkServedFrom(pinned, paging.TierHBM)
		pinned.Release()
		if m := cache.Metrics(); m.PromotedPages != 0 || m.DeviceBlocks != 5 {
			t.Errorf("got %d promoted pages and %d blocks in HBM, want 0 and 5", m.PromotedPages, m.DeviceBlocks)
		}
		_, err = reservation.Commit(
			t.Context(),
			[]tier.CommitRow{{Row: 0, Device: [][]tier.Span{{{Addr: staging.Addr(), Bytes: 100}}}}},
			tier.CommitOptions{},
		)
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("commit of a page with the wrong length: got %v, want ErrInvalid", err)
		}

		cache.checkScatter(device, staging, memory)
		if err := staging.Close(); err != nil {
			t.Error(err)
		}
	})
}

// checkScatter copies block 0 of prompt 1 from HBM, and block 1 from RAM, into staging and verifies
// the result. memory is the mapping of staging.
func (cache *testCache) checkScatter(device *hbm.Arena, staging tier.SharedMemory, memory []byte) {
	cache.t.Helper()
	hashes := promptHashes(1, 2)
	inHBM := cache.fetchToHBM(hashes[:1])
	inRAM := cache.fetch(cache.t.Context(), tier.FetchRequest{Hashes: hashes[1:], FirstBlock: 1})
	defer inHBM.Release()
	defer inRAM.Release()

	errs := make([]error, 2)
	to := [][]tier.Span{
		{{Addr: staging.Addr(), Bytes: devicePageBytes}},
		{
			{Addr: staging.Addr() + devicePageBytes, Bytes: 100},
			{Addr: staging.Addr() + 4*devicePageBytes, Bytes: devicePageBytes - 100},
		},
	}

	pages := []tier.Page{
		{Bytes: devicePageBytes, Checksum: inHBM.Slots[0].Checksum},
		{Bytes: devicePageBytes, Checksum: inRAM.Slots[0].Checksum},
	}
	device.Scatter(pages, []tier.Ref{inHBM.Ref(0, 0), 0}, [][]byte{nil, inRAM.Page(0, 0)}, to, errs)
	if errs[0] != nil || errs[1] != nil {
		cache.t.Fatal(errs)
	}

	want := cache.expectedPage(hashes[1], 0)
	fromHBM := memory[:devicePageBytes]
	fromRAM := slices.Concat(memory[devicePageBytes:][:100], memory[4*devicePageBytes:][:devicePageBytes-100])
	if !slices.Equal(fromHBM, cache.expectedPage(hashes[0], 0)) || !slices.Equal(fromRAM, want) {
		cache.t.Error("wrong bytes in the engine's memory")
	}
}

// mapStaging maps device staging as an engine would.
func (cache *testCache) mapStaging(s tier.SharedMemory) []byte {
	cache.t.Helper()
	m, err := shm.MapReadWrite(s.FD(), s.Bytes())
	if err != nil {
		cache.t.Fatal(err)
	}
	cache.t.Cleanup(func() { m.Close() })
	return m.Bytes()
}

// stageRows writes the blocks' pages consecutively to memory, the mapping of staging, and returns
// commit rows for them. The last byte of each page is XORed with flipMask, so a non-zero mask
// produces divergent pages.
func (cache *testCache) stageRows(
	staging tier.SharedMemory,
	memory []byte,
	hashes []paging.BlockHash,
	flipMask byte,
) (rows []tier.CommitRow) {
	for i, hash := range hashes {
		page := cache.expectedPage(hash, 0)
		lastByte := copy(memory[i*devicePageBytes:], page) - 1 + i*devicePageBytes
		memory[lastByte] ^= flipMask
		span := tier.Span{Addr: staging.Addr() + uint64(i*devicePageBytes), Bytes: devicePageBytes}
		rows = append(rows, tier.CommitRow{Row: i, Device: [][]tier.Span{{span}}})
	}
	return rows
}

// reserveOnDevice reserves HBM slots for blocks. The reservation expires after ttl.
func (cache *testCache) reserveOnDevice(
	hashes []paging.BlockHash,
	ttl time.Duration,
) (*tier.Reservation, []paging.Outcome) {
	cache.t.Helper()
	reservation, out, _, err := cache.Reserve(cache.t.Context(),
		tier.ReserveRequest{
			Namespace: cache.nsID,
			Hashes:    hashes,
			Target:    paging.TierHBM,
			Deadline:  time.Now().Add(ttl),
		})
	if err != nil {
		cache.t.Fatal(err)
	}
	return reservation, out
}

// Reserve allocates HBM up front, so Commit cannot run out of space. Uncommitted slots are freed on
// abort or expiry.
func TestReserveOnTheDevice(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, device *hbm.Arena) {
		staging, err := device.NewStaging(8 * devicePageBytes)
		if err != nil {
			t.Fatal(err)
		}
		defer staging.Close()

		memory := cache.mapStaging(staging)
		before := device.Usage().UsedBytes
		hashes := promptHashes(1, 5)
		reservation, out := cache.reserveOnDevice(hashes, time.Minute)
		if out[4] != paging.OutcomeGranted || device.Usage().UsedBytes != before+5*devicePageBytes ||
			cache.Metrics().DeviceInFlight != 5*devicePageBytes {
			t.Fatalf("got outcomes %v and %d HBM bytes reserved, want 5 pages granted",
				out, device.Usage().UsedBytes-before)
		}

		// With the rest of HBM leased, a new reservation fails.
		others := promptHashes(2, 40)
		cache.putPrefix(others)
		filler := cache.fetchToHBM(others) // lease the rest of HBM
		if filler.UsableBlocks != 32-5 {
			t.Errorf("got %d usable blocks, want the 27 that fit in HBM", filler.UsableBlocks)
		}
		refused, out := cache.reserveOnDevice(promptHashes(3, 1), time.Minute)
		if refused != nil || out[0] != paging.OutcomeNoSpace {
			t.Errorf("Reserve on a full device = %v, want OutcomeNoSpace", out)
		}

		// The existing reservation still commits, but only from valid device addresses.
		rows := cache.stageRows(staging, memory, hashes, 0 /* flipMask */)
		hostRows := []tier.CommitRow{{Row: 0, Src: [][]byte{memory[:devicePageBytes]}}}
		_, err = reservation.Commit(t.Context(), hostRows, tier.CommitOptions{})
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("commit of a host page to an HBM reservation: got %v, want ErrInvalid", err)
		}

		validAddr := rows[1].Device[0][0].Addr
		rows[1].Device[0][0].Addr = unmappedAddr
		out, err = reservation.Commit(t.Context(), rows[:3], tier.CommitOptions{})
		if err != nil || out[0] != paging.OutcomeCommitted || out[1] != paging.OutcomeNotReached {
			t.Fatalf("Commit = %v, %v; want row 0 committed and row 1 not reached", out, err)
		}

		rows[1].Device[0][0].Addr = validAddr
		out, err = reservation.Commit(t.Context(), rows[1:2], tier.CommitOptions{})
		if err != nil || out[0] != paging.OutcomeCommitted {
			t.Fatalf("retry of the failed row: got %v, %v; want OutcomeCommitted", out, err)
		}

		// The committed rows are in HBM without a promotion, and Abort frees the other two.
		pinned := cache.fetchToHBM(hashes[:3])
		cache.checkServedFrom(pinned, paging.TierHBM)
		pinned.Release()
		filler.Release()
		reservation.Abort()
		if m := cache.Metrics(); m.DeviceInFlight != 0 || m.PromotedPages != 27 {
			t.Errorf("got %d bytes still reserved and %d pages promoted, want 0 and 27",
				m.DeviceInFlight, m.PromotedPages)
		}

		// An expired reservation frees its slots too.
		expired, _ := cache.reserveOnDevice(promptHashes(4, 2), time.Second)
		time.Sleep(2 * time.Second)
		rows = cache.stageRows(staging, memory, promptHashes(4, 2), 0 /* flipMask */)
		out, err = expired.Commit(t.Context(), rows, tier.CommitOptions{})
		if err != nil || out[0] != paging.OutcomeExpired {
			t.Errorf("Commit after the deadline = %v, %v; want OutcomeExpired", out, err)
		}

		if m := cache.Metrics(); m.DeviceInFlight != 0 {
			t.Errorf("%d bytes still reserved after the deadline", m.DeviceInFlight)
		}
	})
}

// A row on the device that is committed twice is compared with what is stored.
func TestDuplicateFromTheDevice(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, device *hbm.Arena) {
		staging, err := device.NewStaging(8 * devicePageBytes)
		if err != nil {
			t.Fatal(err)
		}
		defer staging.Close()

		memory := cache.mapStaging(staging)
		hashes := promptHashes(1, 2)
		reservation, _ := cache.reserveOnDevice(hashes, time.Minute)
		defer reservation.Abort()

		// The first two commits have the same bytes. The third differs in one bit.
		wants := []paging.Outcome{paging.OutcomeCommitted, paging.OutcomeDuplicate, paging.OutcomeDuplicateDivergent}
		for i, want := range wants {
			flipMask := byte(i / 2) // non-zero only for the third commit
			rows := cache.stageRows(staging, memory, hashes, flipMask)
			out, err := reservation.Commit(t.Context(), rows, tier.CommitOptions{})
			if err != nil || out[0] != want || out[1] != want {
				t.Errorf("commit %d: %v, %v, want %v", i, out, err, want)
			}
		}

		if m := cache.Metrics(); m.DivergentBlocks != 2 || m.DuplicateBlocks != 2 {
			t.Errorf("got %d divergent and %d duplicate blocks, want 2 of each", m.DivergentBlocks, m.DuplicateBlocks)
		}

		pinned := cache.fetchToHBM(hashes)
		cache.verifyPages(pinned, hashes) // the first commit's bytes are kept
		pinned.Release()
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
	}, tiertest.NewMap(paging.TierNVMe, 16*mib))
}
