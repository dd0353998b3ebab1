package tier_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests make large requests against a tier that has no space. In ModeSet each block is
// fetched independently, so without a limit each one could start its own eviction scan.

// countingRAM counts the calls to Alloc. Each search for space may scan a whole tier under the
// lock.
type countingRAM struct {
	*ram.Arena
	searches int
}

func (a *countingRAM) Alloc(tenant string, bytes, owner uint32, node int) (storage.Ref, error) {
	a.searches++
	return a.Arena.Alloc(tenant, bytes, owner, node)
}

// countingHBM counts the calls to Reclaim.
type countingHBM struct {
	*hbm.Arena
	searches int
}

func (a *countingHBM) Reclaim(tenant string, bytes uint32, evictable func(uint32) bool) ([]uint32, bool) {
	a.searches++
	return a.Arena.Reclaim(tenant, bytes, evictable)
}

// A ModeSet fetch of MaxCallBlocks hashes into a full HBM tier searches for space a bounded number of
// times, even if all the hashes are the same.
func TestSetFetchIntoFullHBM(t *testing.T) {
	device := &countingHBM{Arena: openDevice(t, mib)}
	cache := openCache(t, singlePartNamespace(4096), mib, tier.Config{Devices: []storage.Device{device}})
	hashes := promptHashes(1, 130)
	cache.putPrefix(hashes)

	// Fill HBM with 129 pinned blocks, then request the remaining block many times.
	filler := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes[:129], Target: paging.TierHBM})
	defer filler.Release()

	pinned := cache.fetch(t.Context(), tier.FetchRequest{
		Hashes: slices.Repeat(hashes[129:], paging.MaxCallBlocks),
		Mode:   tier.ModeSet,
		Target: paging.TierHBM,
	})
	defer pinned.Release()

	noSpace := len(pinned.Misses) == 1 && pinned.Misses[0].Reason == paging.ReasonNoSpace
	if filler.UsableBlocks != 129 || pinned.UsableBlocks != 0 || !noSpace {
		t.Errorf("got %d and %d usable blocks with misses %v, want 129 and 0 with ReasonNoSpace",
			filler.UsableBlocks, pinned.UsableBlocks, pinned.Misses)
	}
	if device.searches > 32 {
		t.Errorf("got %d searches for space, want at most 32", device.searches)
	}
}

// A ModeSet fetch from disk to HBM that is larger than RAM returns a partial result.
func TestSetFetchToHBMLargerThanRAM(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(4 * mib)
		defer disk.Close()
		cfg := tier.Config{Devices: []storage.Device{openDevice(t, mib)}}
		cache := openCache(t, singlePartNamespace(4096), mib, cfg, disk)
		hashes := promptHashes(1, 400)
		cache.putOnDiskOnly(hashes[:200])
		cache.putOnDiskOnly(hashes[200:])
		pinned := cache.fetch(t.Context(), tier.FetchRequest{
			Hashes: hashes,
			Mode:   tier.ModeSet,
			Target: paging.TierHBM,
		})
		defer pinned.Release()
		if pinned.UsableBlocks < 100 {
			t.Errorf("HBM for 128 pages: got %d usable blocks, want at least 100; misses %v",
				pinned.UsableBlocks, pinned.Misses)
		}
	})
}

// Searches for RAM are also bounded when only another tenant has evictable blocks. This holds for
// ModeSet fetches, Demote and RequestFlush.
func TestLargeRequestOverQuota(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		arena, err := ram.Open(t.Context(),
			ram.Config{BudgetBytes: 4 << 20, StagingBytes: -1, Quotas: map[string]int64{"a": 20 * 4096}})
		if err != nil {
			t.Fatal(err)
		}
		defer arena.Close()

		synctest.Wait() // wait for the arena to grow
		disk := tiertest.NewMap(mib)
		defer disk.Close()

		// Tenants a and b share one Hierarchy. Only a has quotas.
		counter := &countingRAM{Arena: arena}
		tenantA := &testCache{t: t, ns: singlePartNamespace(4096), ram: arena}
		tenantB := &testCache{t: t, ns: singlePartNamespace(4096), ram: arena}
		tenantA.ns.Tenant, tenantB.ns.Tenant = "a", "b"
		tenantB.start(
			tier.Config{
				Arena:   counter,
				Devices: []storage.Device{openDevice(t, mib)},
				Quotas:  map[string]tier.Quota{"a": {RAMBytes: 20 * 4096, DiskBytes: 1}},
			}, disk,
		)
		tenantA.Hierarchy = tenantB.Hierarchy
		if tenantA.nsID, err = tenantA.RegisterNamespace(tenantA.ns); err != nil {
			t.Fatal(err)
		}

		// Tenant a leases its whole RAM quota, so its HBM-only block cannot be offloaded to RAM.
		hbmOnly := promptHashes(1, 1)
		leased := promptHashes(2, 20)
		tenantB.putDurable(leased)
		tenantA.putPrefix(hbmOnly)
		tenantA.fetchToHBM(hbmOnly).Release()
		tenantA.putPrefix(leased) // evicts the first block from RAM, leaving it only in HBM
		filler := tenantA.fetch(t.Context(), tier.FetchRequest{Hashes: leased})
		defer filler.Release()

		// Each call requests the HBM-only block 1,000 times, and needs RAM for it.
		repeated := slices.Repeat(hbmOnly, 1000)
		for name, call := range map[string]func() error{
			"fetch": func() error {
				pinned := tenantA.fetch(t.Context(), tier.FetchRequest{Hashes: repeated, Mode: tier.ModeSet})
				defer pinned.Release()
				overQuota := len(pinned.Misses) == 1 && pinned.Misses[0].Reason == paging.ReasonOverQuota
				if filler.UsableBlocks != 20 || pinned.UsableBlocks != 0 || !overQuota {
					t.Errorf("got %d and %d usable blocks with misses %v, want 20 and 0 with ReasonOverQuota",
						filler.UsableBlocks, pinned.UsableBlocks, pinned.Misses)
				}
				return nil
			},
			"demote": func() error { return checkAllRejected(tenantA.Demote(tenantA.nsID, repeated, paging.TierHBM)) },
			"flush":  func() error { _, err := tenantA.Cluster().RequestFlush(tenantA.nsID, repeated); return err },
		} {
			counter.searches = 0
			if err := call(); err != nil || counter.searches == 0 || counter.searches > 32 {
				t.Errorf("%s: got error %v and %d searches for space, want nil and 1 to 32",
					name, err, counter.searches)
			}
		}
	})
}

// checkAllRejected returns an error unless the call succeeded and rejected every item.
func checkAllRejected(out []paging.ItemOutcome, err error) error {
	i := slices.IndexFunc(out, func(o paging.ItemOutcome) bool { return o != paging.ItemRejected })
	if err == nil && i >= 0 {
		return fmt.Errorf("outcome %d is %d, want ItemRejected", i, out[i])
	}
	return err
}
