package tier_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/storage"
)

// These tests cover slow, failing and corrupt devices. Most of them first make a block HBM-only by
// evicting it from RAM, so that reading it requires an offload: a copy from HBM to RAM.

// gatedDevice is a device that can block offloads and observe them.
type gatedDevice struct {
	*hbm.Arena
	gate   chan struct{} // if set, LoadAll waits until it is closed
	onLoad func()        // called by LoadAll, if set
}

func (d *gatedDevice) LoadAll(pages []storage.Page, refs []storage.Ref, dst [][]byte, errs []error) {
	if d.gate != nil {
		<-d.gate
	}
	if d.onLoad != nil {
		d.onLoad()
	}
	d.Arena.LoadAll(pages, refs, dst, errs)
}

// evictUntilHBMOnly fills RAM with prompt 99, and returns one of hashes that is now only in HBM.
func (cache *testCache) evictUntilHBMOnly(hashes []paging.BlockHash) paging.BlockHash {
	cache.t.Helper()
	cache.putPrefix(promptHashes(99, 60)) // fill RAM with other blocks
	hbmOnly := slices.IndexFunc(hashes, func(hash paging.BlockHash) bool {
		ram, _ := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hash})
		return ram.IsEmpty()
	})
	if hbmOnly < 0 {
		cache.t.Fatal("no block was evicted from RAM")
	}
	return hashes[hbmOnly]
}

// openCacheOnDevice opens a cache on device and stores a prompt in HBM. It then fills RAM with
// prompt 99, and returns a list of one block that is now only in HBM.
func openCacheOnDevice(t *testing.T, device storage.Device) (cache *testCache, hbmOnly []paging.BlockHash) {
	t.Helper()
	cfg := tier.Config{Devices: []storage.Device{device}}
	cache = openCache(t, singlePartNamespace(devicePageBytes), deviceTestRAMBytes, cfg)
	hashes := promptHashes(1, 8)
	cache.putPrefix(hashes)
	cache.fetchToHBM(hashes).Release()
	return cache, []paging.BlockHash{cache.evictUntilHBMOnly(hashes)}
}

// A second Demote must not start a second offload.
func TestDemoteDuringOffload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &gatedDevice{Arena: openDevice(t, deviceBudget), gate: make(chan struct{})}
		cache, hbmOnly := openCacheOnDevice(t, device)
		for range 2 {
			out, err := cache.Demote(cache.nsID, hbmOnly, paging.TierHBM)
			requireItemOutcomes(t, out, err, paging.ItemDeferred)
		}

		close(device.gate)
		synctest.Wait()
		if m := cache.Metrics(); m.OffloadedPages != 1 {
			t.Errorf("offloaded %d pages, want 1", m.OffloadedPages)
		}
	})
}

// Verification of a block tolerates another caller dropping its corrupt HBM copy meanwhile, even
// on a node without a disk.
func TestVerifyRacesWithCorruptionReport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &gatedDevice{Arena: openDevice(t, deviceBudget)}
		cfg := tier.Config{Devices: []storage.Device{device}}
		cache := openCache(t, testNamespaces()["ranks"], deviceTestRAMBytes, cfg)
		hashes := promptHashes(1, 1)
		cache.putPrefix(hashes)
		pinned := cache.fetchToHBM(hashes)
		defer pinned.Release()

		// While Block verifies part 0 in HBM, another caller finds part 1 corrupt.
		device.onLoad = func() {
			device.onLoad = nil
			pinned.Damaged(0, 1)
		}
		id := paging.BlockID{Namespace: cache.nsID, Hash: hashes[0]}
		_, copies, err := cache.Block(t.Context(), id, true /* verify */)
		if err != nil || len(copies) != 3 || copies[1].Verdict != "ok" || copies[2].Verdict != "ok" {
			t.Errorf("Block = %+v, %v; want 3 copies, the last two ok", copies, err)
		}
	})
}

// A block can be rewritten while its corrupt HBM copy is still leased.
func TestCommitWhileCorruptCopyIsLeased(t *testing.T) {
	runWithDevice(t, tier.Config{}, func(t *testing.T, cache *testCache, _ *hbm.Arena) {
		hashes := promptHashes(1, 8)
		cache.putPrefix(hashes)
		cache.fetchToHBM(hashes).Release()
		hbmOnly := []paging.BlockHash{cache.evictUntilHBMOnly(hashes)}

		// Report the only copy as corrupt while it is leased, and free RAM for the rewrite.
		pinned := cache.fetchToHBM(hbmOnly)
		pinned.Damaged(0, 0)
		cache.Drop(cache.nsID, promptHashes(99, 60))
		cache.Tick()
		cache.putPrefix(hbmOnly)
		cache.CheckInvariants()
		pinned.Release()
		if got := cache.fetchPrefixLen(hbmOnly); got != 1 {
			t.Error("the rewritten block is missing")
		}
	})
}

// A fetch to a failed device misses immediately instead of retrying until its deadline.
func TestFetchToAFailedDevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &failingDevice{Arena: openDevice(t, deviceBudget)}
		cache, _ := openCacheOnDevice(t, device)

		// Fail the device, and request one of the blocks that fill RAM.
		device.failed = true
		pinned := cache.fetchToHBM(promptHashesFrom(99, 50, 1))
		if pinned.UsableBlocks != 0 || pinned.Misses[0].Reason != paging.ReasonNoSpace {
			t.Errorf("got %d usable blocks and misses %+v, want 0 and ReasonNoSpace",
				pinned.UsableBlocks, pinned.Misses)
		}
		pinned.Release()
	})
}

// failingDevice is a device that can be made to fail.
type failingDevice struct {
	*hbm.Arena
	failed bool
}

func (d *failingDevice) Alloc(tenant string, bytes, owner uint32, numaNode int) (storage.Ref, error) {
	if d.failed {
		return 0, paging.ErrNoSpace
	}
	return d.Arena.Alloc(tenant, bytes, owner, numaNode)
}

func (d *failingDevice) LoadAll(pages []storage.Page, refs []storage.Ref, dst [][]byte, errs []error) {
	if !d.failed {
		d.Arena.LoadAll(pages, refs, dst, errs)
		return
	}
	for i := range errs {
		errs[i] = paging.ErrUnavailable
	}
}

// pendingLoadDevice is a device that, while fail is set, fails offloads with I/O that stays pending
// until done is closed.
type pendingLoadDevice struct {
	*hbm.Arena
	done           chan struct{}
	fail           bool
	pendingBuffers [][]byte // buffers that it may still write
}

func (d *pendingLoadDevice) LoadAll(pages []storage.Page, refs []storage.Ref, dst [][]byte, errs []error) {
	if !d.fail {
		d.Arena.LoadAll(pages, refs, dst, errs)
		return
	}
	d.pendingBuffers = append(d.pendingBuffers, dst...)
	for i := range errs {
		errs[i] = paging.WithPendingIO(paging.ErrUnavailable, d.done)
	}
}

// If an offload fails with its I/O still pending, the fetch misses immediately, but the destination
// slot is not reused until the pending I/O ends.
func TestOffloadWithPendingIO(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &pendingLoadDevice{Arena: openDevice(t, deviceBudget), done: make(chan struct{})}
		cache, hbmOnly := openCacheOnDevice(t, device)
		device.fail = true
		start := time.Now()
		if cache.fetchPrefixLen(hbmOnly) != 0 || time.Since(start) > 0 || len(device.pendingBuffers) != 1 {
			t.Errorf("got %d offload attempts in %v, want one that fails immediately",
				len(device.pendingBuffers), time.Since(start))
		}

		// Refill RAM and simulate the late write. The fetch verifies that it overwrote no page.
		others := promptHashes(2, 80) // more than fits in RAM
		cache.putPrefix(others)
		clear(device.pendingBuffers[0])
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: others, ResidentOnly: true})
		if pinned.UsableBlocks == 0 {
			t.Error("no block is resident")
		}

		pinned.Release()
		used := cache.ram.Usage().UsedBytes
		close(device.done)
		synctest.Wait()
		if got := cache.ram.Usage().UsedBytes; got != used-devicePageBytes {
			t.Errorf("got %d bytes of RAM in use after the I/O ended, want one page less than %d", got, used)
		}
	})
}
