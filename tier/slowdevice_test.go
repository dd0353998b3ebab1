package tier_test

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/storage"
)

const normalPageTime = 10 * time.Microsecond

// throttledDevice is a device whose bus takes a given time per page.
type throttledDevice struct {
	*hbm.Arena
	pageTime atomic.Int64
}

// wait blocks until the bus has moved the given pages. It notices a change of speed.
func (d *throttledDevice) wait(pages int) {
	for start := time.Now(); ; {
		left := time.Duration(int64(pages)*d.pageTime.Load()) - time.Since(start)
		if left <= 0 {
			return
		}
		time.Sleep(min(left, time.Second))
	}
}

func (d *throttledDevice) Fill(pages []storage.Page, src [][]byte, refs []storage.Ref, errs []error) {
	d.wait(len(pages))
	d.Arena.Fill(pages, src, refs, errs)
}

func (d *throttledDevice) LoadAll(pages []storage.Page, refs []storage.Ref, dst [][]byte, errs []error) {
	d.wait(len(pages))
	d.Arena.LoadAll(pages, refs, dst, errs)
}

func (d *throttledDevice) Probe(context.Context) (int64, time.Duration) {
	start := time.Now()
	d.wait(4)
	return 8 * devicePageBytes, time.Since(start)
}

// runWithDevices runs a test in fake time on a node with two equally fast devices and a disk, and
// calls Tick meanwhile.
func runWithDevices(t *testing.T, test func(t *testing.T, cache *testCache, devices []*throttledDevice)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		var devices []*throttledDevice
		var cfg tier.Config
		for range 2 {
			device := &throttledDevice{Arena: openDevice(t, 4*deviceBudget)}
			device.pageTime.Store(int64(normalPageTime))
			devices, cfg.Devices = append(devices, device), append(cfg.Devices, device)
		}

		cache := openCache(t, singlePartNamespace(devicePageBytes), 16*mib, cfg, newFakeDisk(64*mib))
		cache.tickUntilEnd()
		defer func() {
			for _, device := range devices {
				device.pageTime.Store(0)
			}
			time.Sleep(2 * time.Second) // the abandoned transfers end and release their slots
		}()
		test(t, cache, devices)
	})
}

// slowDevices returns the numbers of the devices that are reported as too slow.
func (cache *testCache) slowDevices() (slow []int) {
	for i := range 2 {
		if cache.DeviceSpeedProblem(i) != "" {
			slow = append(slow, i)
		}
	}
	return slow
}

// putOnDevice stores a prompt, and leaves it on the first device and on the disk.
func (cache *testCache) putOnDevice(hashes []paging.BlockHash) {
	cache.putOnDiskOnly(hashes)
	cache.fetchToHBM(hashes).Release()
	if _, err := cache.Demote(cache.nsID, hashes, paging.TierRAM); err != nil {
		cache.t.Fatal(err)
	}
}

func TestSlowDeviceIsNoWorseThanAFailedOne(t *testing.T) {
	for name, pageTime := range map[string]time.Duration{"slow": 100 * time.Millisecond, "hung": time.Hour} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runWithDevices(t, func(t *testing.T, cache *testCache, devices []*throttledDevice) {
				const prompts, blocks = 4, 24
				for id := range prompts {
					cache.putOnDevice(promptHashes(id, blocks))
				}

				// The disk has every page, but the device is the preferred source until it is excluded.
				devices[0].pageTime.Store(int64(pageTime))
				for id := range prompts - 1 {
					cache.fetchWithin(promptHashes(id, blocks))
				}
				untouched := promptHashes(prompts-1, blocks)
				if hits, _ := cache.fetchWithin(untouched); hits != blocks {
					t.Errorf("with the fault: %d hits in RAM, want %d", hits, blocks)
				}
				if slow := cache.slowDevices(); !slices.Equal(slow, []int{0}) {
					t.Fatalf("slow devices %v, want device 0", slow)
				}

				// A promotion misses without waiting for the bus.
				pinned := cache.fetchToHBM(untouched)
				if pinned.UsableBlocks != 0 || pinned.Misses[0].Reason != paging.ReasonTooSlow {
					t.Errorf("promoted %d blocks with misses %+v, want too slow", pinned.UsableBlocks, pinned.Misses)
				}
				pinned.Release()

				time.Sleep(time.Minute)
				if cache.slowDevices() == nil {
					t.Error("the device returned although it is still slow")
				}

				devices[0].pageTime.Store(int64(normalPageTime))
				time.Sleep(20 * time.Second)
				pinned = cache.fetchToHBM(untouched)
				defer pinned.Release()
				if pinned.UsableBlocks != blocks || cache.slowDevices() != nil {
					t.Errorf("after the repair: %d hits, slow devices %v", pinned.UsableBlocks, cache.slowDevices())
				}
			})
		})
	}
}

// A fetch that is waiting for a device when it is excluded continues from the disk or, if the device
// is its target, ends.
func TestFetchLeavesAHungDevice(t *testing.T) {
	for _, target := range []paging.Tier{paging.TierRAM, paging.TierHBM} {
		runWithDevices(t, func(t *testing.T, cache *testCache, devices []*throttledDevice) {
			hashes, want := promptHashes(1, 24), 0
			if target == paging.TierRAM {
				cache.putOnDevice(hashes)
				want = len(hashes)
			} else {
				cache.putPrefix(hashes)
			}

			devices[0].pageTime.Store(int64(time.Hour))
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
			defer cancel()
			pinned := cache.fetch(ctx, tier.FetchRequest{Hashes: hashes, Target: target})
			defer pinned.Release()
			if pinned.UsableBlocks != want || ctx.Err() != nil {
				t.Errorf(
					"into %v: %d hits, want %d before the deadline (%v)",
					target,
					pinned.UsableBlocks,
					want,
					ctx.Err(),
				)
			}
		})
	}
}

func TestEquallySlowDevicesStayInUse(t *testing.T) {
	t.Parallel()
	runWithDevices(t, func(t *testing.T, cache *testCache, devices []*throttledDevice) {
		for _, device := range devices {
			device.pageTime.Store(int64(50 * time.Millisecond))
		}
		for id := range 20 {
			hashes := promptHashes(id, 24)
			cache.putPrefix(hashes)
			cache.fetchToHBM(hashes).Release()
			if slow := cache.slowDevices(); slow != nil {
				t.Fatalf("slow devices %v, want none", slow)
			}
		}
	})
}
