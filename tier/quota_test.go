package tier_test

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
	"github.com/kvtier/kvtier/tier/writebudget"
)

// These tests check that tenants are isolated from each other's use of namespaces, disk space, pins
// and RAM. A quota is both a limit and a guarantee.

// asTenant returns a testCache for the same Hierarchy and layout, as another tenant.
func (cache *testCache) asTenant(name string) *testCache {
	cache.t.Helper()
	other, ns := *cache, *cache.ns
	ns.Tenant = name
	other.ns = &ns

	var err error
	if other.nsID, err = cache.RegisterNamespace(&ns); err != nil {
		cache.t.Fatal(err)
	}
	return &other
}

// One tenant cannot exhaust the limit on the number of namespaces, or on their total size.
func TestTenantCannotTakeAllNamespaces(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for name, c := range map[string]struct{ maxCount, parts int }{
		"count": {maxCount: 1024, parts: 1},
		"bytes": {parts: 60},
	} {
		t.Run(name, func(t *testing.T) {
			cache := openCache(t, singlePartNamespace(4096), mib, tier.Config{MaxNamespaces: c.maxCount})

			// register registers a namespace whose layout takes about 1 KB per part.
			register := func(tenant string, salt int) error {
				ns := singlePartNamespace(4096)
				ns.Tenant, ns.Salt, ns.Layout.Parts = tenant, fmt.Append(nil, salt), nil
				for part := range c.parts {
					ns.Layout.Parts = append(ns.Layout.Parts, paging.Part{
						Name:          fmt.Sprint(part, strings.Repeat("x", 1000)),
						PageBytes:     4096,
						BlocksPerPage: 1,
					})
				}
				_, err := cache.RegisterNamespace(ns)
				return err
			}

			// One tenant registers namespaces until it is refused. Other tenants can still
			// register.
			var err error
			for salt := 0; err == nil && salt < 2000; salt++ {
				err = register("hostile", salt)
			}
			if !errors.Is(err, paging.ErrOverQuota) {
				t.Fatalf("unbounded registrations: got %v, want ErrOverQuota", err)
			}
			for tenant := range 50 {
				if err := errors.Join(register(fmt.Sprint(tenant), 0), register(fmt.Sprint(tenant), 1)); err != nil {
					t.Fatalf("tenant %d: %v", tenant, err)
				}
			}

			// A single layout also has a size limit.
			c.parts = 70
			if err := register("0", 2); !errors.Is(err, paging.ErrBadLayout) {
				t.Errorf("layout of 70 KB: got %v, want ErrBadLayout", err)
			}
		})
	}
}

// A tenant within its disk quota loses nothing to another tenant's writes, even if it is the
// largest user of the disk.
func TestDiskQuotaIsGuaranteed(t *testing.T) {
	t.Parallel()
	const pageBytes = 64 << 10
	ns := singlePartNamespace(pageBytes)
	quotas := map[string]tier.Quota{ns.Tenant: {DiskBytes: 48 * pageBytes}, "hostile": {}}
	cache := &testCache{t: t, ns: ns, ram: openSharedRAM(t, ns.Tenant, "hostile")}
	cache.start(tier.Config{Arena: cache.ram, Quotas: quotas}, tiertest.NewMap(64*pageBytes))
	hostile := cache.asTenant("hostile")

	for i := range 48 {
		cache.putDurable(promptHashes(i, 1))
	}
	for i := range 100 {
		hostile.putDurable(promptHashes(i, 1))
	}

	if usage := cache.Tenants(); usage[0].DiskBytes != 48*pageBytes || usage[1].DiskBytes == 0 {
		t.Errorf("got usage %+v, want the first tenant at its quota and the second above 0", usage)
	}
}

// openSharedRAM opens a 16 MiB arena that the given tenants share without quotas.
func openSharedRAM(t *testing.T, tenants ...string) *ram.Arena {
	t.Helper()
	quotas := map[string]int64{}
	for _, name := range tenants {
		quotas[name] = 0
	}
	a, err := ram.Open(t.Context(), ram.Config{BudgetBytes: 16 << 20, StagingBytes: -1, Quotas: quotas})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { a.Close() })
	return a
}

// SetQuotas moves RAM from an existing tenant to a new one. The existing tenant's dirty blocks are
// flushed first, so none is lost.
func TestSetQuotasMovesMemoryWithoutLosingBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pageBytes, blocks = 64 << 10, 200
		ns := singlePartNamespace(pageBytes)
		existing := &testCache{t: t, ns: ns, ram: openSharedRAM(t, ns.Tenant)}
		existing.start(tier.Config{Arena: existing.ram}, tiertest.NewMap(64*mib))
		for i := range blocks {
			existing.putPrefix(promptHashes(i, 1))
		}

		// An invalid set of quotas changes nothing.
		excessiveQuotas := map[string]tier.Quota{ns.Tenant: {RAMBytes: 1 << 20}, "new": {DiskBytes: 65 << 20}}
		err := existing.SetQuotas(excessiveQuotas)
		if !errors.Is(err, paging.ErrInvalid) || existing.Tenants()[0].Quota.RAMBytes != 0 {
			t.Errorf("disk quota larger than the disk: got %v and %+v, want ErrInvalid and no change",
				err, existing.Tenants())
		}
		if err := existing.SetQuotas(map[string]tier.Quota{ns.Tenant: {}, "new": {RAMBytes: 12 << 20}}); err != nil {
			t.Fatal(err)
		}

		added := existing.asTenant("new")
		for i := range blocks {
			added.putPrefix(promptHashes(i, 1))
		}
		if got := existing.Tenants()[1].RAMBytes; got != 12<<20 {
			t.Errorf("the new tenant has %d bytes of RAM, want its quota", got)
		}
		for i := range blocks {
			if existing.fetchPrefixLen(promptHashes(i, 1)) != 1 {
				t.Fatalf("block %d of the old tenant is lost", i)
			}
		}
	})
}

// openTwoTenants returns the caches of two tenants that share 16 MiB of RAM and one disk.
func openTwoTenants(t *testing.T, config tier.Disk, disk storage.Durable) (modest, hog *testCache) {
	ns := singlePartNamespace(64 * kib)
	modest = &testCache{t: t, ns: ns, ram: openSharedRAM(t, ns.Tenant, "hog")}
	quotas := map[string]tier.Quota{ns.Tenant: {}, "hog": {}}
	modest.start(tier.Config{Arena: modest.ram, Quotas: quotas, Disks: []tier.Disk{config}}, disk)
	return modest, modest.asTenant("hog")
}

// A tenant with one fetch gets as much of a disk as a tenant with many.
func TestDiskReadsAreSharedByTenant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := limitReads(newFakeDisk(64*mib), 4*mib)
		modest, hog := openTwoTenants(t, tier.Disk{BudgetBytes: 64 * mib, ReadDepth: 1}, disk)
		modest.putAndDemote(promptHashes(100, 16))
		for i := range 12 {
			hog.putAndDemote(promptHashes(i, 8))
		}

		var fetches sync.WaitGroup
		defer fetches.Wait()
		for i := range 12 {
			fetches.Go(func() { hog.fetchPrefixLen(promptHashes(i, 8)) })
		}
		synctest.Wait()

		got := modest.fetchPrefixLen(promptHashes(100, 16))
		if loaded := modest.Metrics().LoadedPages; got != 16 || loaded > 3*16 {
			t.Errorf("fetched %d blocks while the disk read %d pages, want 16 and about twice that", got, loaded)
		}
	})
}

// A tenant's durable write does not queue behind the whole backlog of another.
func TestDiskWritesAreSharedByTenant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		modest, hog := openTwoTenants(t, tier.Disk{BudgetBytes: 64 * mib}, limitWrites(newFakeDisk(64*mib), 4*mib))
		urgent := tier.CommitOptions{Retention: &paging.Retention{Priority: 100}}
		hog.put(promptHashes(1, 80), 0, allParts, urgent)

		out := modest.putDurable(promptHashes(2, 8))
		if flushed := modest.Metrics().FlushedBlocks; !allOutcomesAre(out, paging.OutcomeCommitted) || flushed > 40 {
			t.Errorf("got %v after %d blocks were flushed, want all committed before half of the backlog", out, flushed)
		}
	})
}

// A tenant can write durably after another has spent all of the write budget that it may.
func TestOneTenantCannotSpendTheWriteBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		config := tier.Disk{BudgetBytes: 64 * mib, WriteBudget: writebudget.New(64 * 64 * kib)}
		modest, hog := openTwoTenants(t, config, newFakeDisk(64*mib))
		hog.putDurable(promptHashes(1, 80))
		if out := modest.putDurable(promptHashes(2, 16)); !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Errorf("got %v, want all committed", out)
		}
	})
}
