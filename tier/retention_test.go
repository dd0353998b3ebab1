package tier_test

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
	"github.com/kvtier/kvtier/tier/waittime"
)

// These tests cover the calls that control how long blocks stay cached (Retain, Demote and
// Prefetch), and the lifetime of tenants' namespaces. A lease is a fetch result that has not been
// released.

// requireItemOutcomes stops the test unless err is nil and every outcome is want.
func requireItemOutcomes(t *testing.T, out []paging.ItemOutcome, err error, want paging.ItemOutcome) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
	for i, o := range out {
		if o != want {
			t.Fatalf("item %d: outcome %d, want %d (%v)", i, o, want, out)
		}
	}
}

// Priorities determine eviction order until their TTL expires.
func TestRetainOrdersEviction(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		retained := promptHashes(1, 10)
		expiring := promptHashes(2, 10)
		cache.put(retained, 0, allParts, tier.CommitOptions{Retention: &paging.Retention{Priority: 90}})
		cache.putPrefix(expiring)
		out, err := cache.Retain(
			cache.nsID,
			expiring,
			paging.Retention{Priority: 90, TTL: time.Minute},
			tier.RetainReplace,
		)
		requireItemOutcomes(t, out, err, paging.ItemAccepted)
		for c := 3; c < 6; c++ {
			cache.putPrefix(promptHashes(c, 40))
		}

		// Both prompts have survived writes of twice the size of RAM.
		retainedLeft, expiringLeft := cache.lookupPrefixLen(retained), cache.lookupPrefixLen(expiring)
		if retainedLeft != 10 || expiringLeft != 10 {
			t.Errorf("got %d and %d usable retained blocks, want 10 of each", retainedLeft, expiringLeft)
		}

		time.Sleep(2 * time.Minute)
		for c := 6; c < 9; c++ {
			cache.putPrefix(promptHashes(c, 40))
		}

		// After its TTL, the second prompt is evicted like any other.
		retainedLeft, expiringLeft = cache.fetchPrefixLen(retained), cache.fetchPrefixLen(expiring)
		if retainedLeft != 10 || expiringLeft != 0 {
			t.Errorf("got %d and %d usable blocks after the second chain's TTL, want 10 and 0",
				retainedLeft, expiringLeft)
		}

		// Priorities are clipped to 100.
		out, err = cache.Retain(cache.nsID, retained, paging.Retention{Priority: 101}, tier.RetainReplace)
		requireItemOutcomes(t, out, err, paging.ItemClipped)
		out, err = cache.Demote(cache.nsID, retained, paging.TierRAM)
		requireItemOutcomes(t, out, err, paging.ItemRejected) // no disk
	})
}

// With RefreshOnHit, each hit restarts the TTL of a block's priority.
func TestRefreshOnHit(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		hashes := promptHashes(1, 1)
		cache.put(hashes, 0, allParts,
			tier.CommitOptions{Retention: &paging.Retention{Priority: 7, TTL: time.Minute, RefreshOnHit: true}})
		for range 5 {
			time.Sleep(40 * time.Second)
			cache.fetchPrefixLen(hashes)
		}

		id := paging.BlockID{Namespace: cache.nsID, Hash: hashes[0]}
		info, _, err := cache.Block(t.Context(), id, false /* verify */)
		if err != nil || info.Priority != 7 || info.Retained != time.Minute || info.Hits != 5 {
			t.Errorf("Block = %+v, %v; want priority 7, a fresh TTL and 5 hits", info, err)
		}
	})
}

// After its TTL, a block has priority 0 in RAM and on disk, so only hits keep it cached.
func TestHitAfterTTL(t *testing.T) {
	retained := tier.CommitOptions{
		Durable:   true,
		Retention: &paging.Retention{Priority: 9, TTL: time.Minute, RefreshOnHit: true},
	}

	unretained := tier.CommitOptions{Durable: true}

	// hitAfterTTL lets the retention expire, fetches the blocks, and checks that the hit did not
	// renew it.
	hitAfterTTL := func(cache *testCache, hashes []paging.BlockHash) {
		time.Sleep(2 * time.Minute)
		if got := cache.fetchPrefixLen(hashes); got != len(hashes) {
			cache.t.Fatalf("got %d usable blocks, want %d", got, len(hashes))
		}
		id := paging.BlockID{Namespace: cache.nsID, Hash: hashes[0]}
		info, _, err := cache.Block(cache.t.Context(), id, false /* verify */)
		if err != nil || info.Priority != 0 || info.Retained != 0 {
			cache.t.Errorf("Block after the hit = %+v, %v; want no priority or TTL", info, err)
		}
	}

	t.Run("a hit keeps blocks in RAM", func(t *testing.T) {
		runWithoutDisk(t, func(t *testing.T, cache *testCache) {
			reused := promptHashes(1, 10)
			other := promptHashes(2, 10)
			cache.put(reused, 0, allParts, retained)
			cache.put(other, 0, allParts, unretained)
			hitAfterTTL(cache, reused)
			cache.put(promptHashes(3, ramPages-12), 0, allParts, unretained)
			left, otherLeft := cache.fetchPrefixLen(reused), cache.fetchPrefixLen(other)
			if left != 10 || otherLeft == 10 {
				t.Errorf("got %d hit blocks and %d others, want 10 and fewer than 10", left, otherLeft)
			}
		})
	})

	t.Run("blocks without a hit leave RAM", func(t *testing.T) {
		runWithoutDisk(t, func(t *testing.T, cache *testCache) {
			expired := promptHashes(1, 10)
			other := promptHashes(2, 10)
			cache.put(other, 0, allParts, tier.CommitOptions{Retention: &paging.Retention{Priority: 1}})
			cache.put(expired, 0, allParts, retained)
			time.Sleep(2 * time.Minute)
			for c := 3; c < 6; c++ {
				cache.put(promptHashes(c, 40), 0, allParts, unretained)
			}
			left, otherLeft := cache.fetchPrefixLen(expired), cache.fetchPrefixLen(other)
			if left == 10 || otherLeft != 10 {
				t.Errorf("got %d expired blocks and %d others, want fewer than 10 and 10", left, otherLeft)
			}
		})
	})

	t.Run("a hit keeps blocks on disk", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			disk := tiertest.NewMap(40 * pageBytes)
			defer disk.Close()

			cache := openCache(t, testNamespaces()["single"], mib, tier.Config{}, disk)
			reused := promptHashes(1, 10)
			other := promptHashes(2, 10)
			cache.put(other, 0, allParts, unretained)
			cache.put(reused, 0, allParts, retained)
			for _, hashes := range [][]paging.BlockHash{reused, other} {
				if _, err := cache.Demote(cache.nsID, hashes, paging.TierRAM); err != nil {
					t.Fatal(err)
				}
			}

			hitAfterTTL(cache, reused)
			if _, err := cache.Demote(cache.nsID, reused, paging.TierRAM); err != nil {
				t.Fatal(err)
			}

			cache.put(promptHashes(3, 25), 0, allParts, unretained)
			if left, otherLeft := cache.countOnDisk(reused), cache.countOnDisk(other); left != 10 || otherLeft == 10 {
				t.Errorf("got %d hit blocks and %d others on disk, want 10 and fewer than 10", left, otherLeft)
			}
		})
	})
}

// Demotion from RAM is immediate for clean blocks, and deferred for dirty or leased ones.
func TestDemote(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		clean := promptHashes(1, 2)
		dirty := promptHashes(2, 2)
		leased := promptHashes(3, 2)
		cache.putDurable(clean)
		cache.putPrefix(dirty)
		cache.putDurable(leased)
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: leased})
		for _, test := range []struct {
			hashes []paging.BlockHash
			want   paging.ItemOutcome
		}{
			{clean, paging.ItemAccepted},
			{dirty, paging.ItemDeferred},
			{leased, paging.ItemDeferred},
			{promptHashes(4, 1), paging.ItemMissing},
		} {
			out, err := cache.Demote(cache.nsID, test.hashes, paging.TierRAM)
			requireItemOutcomes(t, out, err, test.want)
		}

		synctest.Wait()
		cache.verifyPages(pinned, leased)
		pinned.Release()
		for _, hashes := range [][]paging.BlockHash{clean, dirty, leased} {
			if ram, disk := cache.inRAMAndOnDisk(hashes[1]); ram || !disk {
				t.Errorf("block %x: in RAM %v, on disk %v; want disk only", blockNumber(hashes[1]), ram, disk)
			}
		}
	})
}

// awaitReadyRows waits for a prefetch to end, and returns the sorted indexes of the resident blocks
// and the reason it ended.
func awaitReadyRows(t *testing.T, p *tier.PrefetchHandle) (rows []int, reason paging.Reason) {
	t.Helper()
	for {
		got, done, reason, err := p.Next(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		rows = append(rows, got...)
		if done {
			slices.Sort(rows)
			return rows, reason
		}
	}
}

// A prefetch loads blocks into RAM and pins them until their first use or its deadline.
func TestPrefetch(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hashes := promptHashes(1, 10)
		cache.putOnDiskOnly(hashes)
		prefetch := func(hashes []paging.BlockHash) *tier.PrefetchHandle {
			p, err := cache.Prefetch(
				tier.PrefetchRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(time.Minute)},
			)
			if err != nil {
				t.Fatal(err)
			}
			return p
		}

		// Prefetched blocks stay in RAM until they are fetched, and then count as useful.
		p := prefetch(hashes)
		rows, reason := awaitReadyRows(t, p)
		if p.AdmittedBlocks != 10 || len(rows) != 10 || reason != paging.ReasonNone {
			t.Errorf("got %d blocks admitted, %v ready and reason %v; want all 10 ready",
				p.AdmittedBlocks, rows, reason)
		}

		for c := 2; c < 5; c++ { // prefetched blocks must survive this pressure
			cache.putDurable(promptHashes(c, 40))
		}

		before := disk.Loads.Load()
		if got := cache.fetchPrefixLen(hashes); got != 10 || disk.Loads.Load() != before {
			t.Errorf("got %d usable blocks with %d loads, want 10 with none", got, disk.Loads.Load()-before)
		}
		if m := cache.Metrics(); m.PrefetchUseful != 10 || m.PrefetchWasted != 0 || m.PrefetchPinnedBytes != 0 {
			t.Errorf("got %d useful and %d wasted blocks and %d pinned bytes, want 10, 0 and 0",
				m.PrefetchUseful, m.PrefetchWasted, m.PrefetchPinnedBytes)
		}

		// A prefetch may use a quarter of RAM. Blocks not fetched by its deadline count as wasted.
		cache.putOnDiskOnly(promptHashes(5, 30))
		time.Sleep(time.Minute)
		p = prefetch(promptHashes(5, 30))
		if rows, _ := awaitReadyRows(t, p); p.AdmittedBlocks != 16 || p.RefusedBlocks != 14 || len(rows) != 16 {
			t.Errorf("got %d blocks admitted, %d refused and %d ready; want 16, 14 and 16",
				p.AdmittedBlocks, p.RefusedBlocks, len(rows))
		}

		time.Sleep(2 * time.Minute)
		cache.Tick()
		if m := cache.Metrics(); m.PrefetchWasted != 16 || m.PrefetchPinnedBytes != 0 {
			t.Errorf("got %d wasted blocks and %d pinned bytes after the deadline, want 16 and 0",
				m.PrefetchWasted, m.PrefetchPinnedBytes)
		}
		_, err := cache.Prefetch(tier.PrefetchRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now()})
		if !errors.Is(err, paging.ErrExpired) {
			t.Errorf("Prefetch past its deadline: got %v, want ErrExpired", err)
		}
	})
}

// A prefetch does not evict recently used blocks, and a Fetch has priority over it.
func TestPrefetchYieldsToFetch(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hashes := promptHashes(1, 12)
		cache.putOnDiskOnly(hashes)
		cache.putDurable(promptHashes(2, ramPages))
		req := tier.PrefetchRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(time.Hour)}
		if p, err := cache.Prefetch(req); err != nil || p.AdmittedBlocks != 0 || p.RefusedBlocks != 12 {
			t.Errorf("Prefetch with RAM full of recently used blocks = %+v, %v; want 12 refused", p, err)
		}

		time.Sleep(11 * time.Second)
		disk.SetLoad(func(context.Context, storage.Page) error { time.Sleep(time.Second); return nil })
		p, err := cache.Prefetch(req)
		if err != nil || p.AdmittedBlocks != 12 {
			t.Fatalf("Prefetch after RAM was idle for 11 s = %+v, %v; want 12 admitted", p, err)
		}

		// A fetch that arrives during the loads shares them, and the prefetch counts as late.
		pinned := cache.fetch(timeoutContext(t, 5*time.Second), tier.FetchRequest{Hashes: hashes})
		m := cache.Metrics()
		allLate := m.PrefetchBlocks == 12 && m.PrefetchLate == 12 && m.PrefetchUseful+m.PrefetchWasted == 0
		if pinned.UsableBlocks != 12 || !allLate {
			t.Errorf("got %d usable, %d prefetched, %d late, %d useful and %d wasted; want 12, all late",
				pinned.UsableBlocks, m.PrefetchBlocks, m.PrefetchLate, m.PrefetchUseful, m.PrefetchWasted)
		}
		if waited := cache.Traffic()[0].ReadWait[waittime.StageDisk]; waited < time.Second || waited > 3*time.Second {
			t.Errorf("the fetch waited %v for the disk, want 1s to 3s", waited)
		}

		pinned.Release()
		p.Cancel()
		p.Cancel()
		if _, reason := awaitReadyRows(t, p); reason != paging.ReasonNone {
			t.Errorf("the prefetch ended with reason %v, want none", reason)
		}
	})
}

// Cancel drops the queued loads. The running batch completes.
func TestPrefetchCancel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pageBytes = 512 * kib // one batch
		disk := newFakeDisk(32 * mib)
		cfg := tier.Config{Disks: []tier.Disk{{BudgetBytes: 32 * mib, ReadDepth: 1}}}
		cache := openCache(t, singlePartNamespace(pageBytes), 32*mib, cfg, disk)
		hashes := promptHashes(1, 12)
		cache.putOnDiskOnly(hashes)
		disk.SetLoad(func(context.Context, storage.Page) error { time.Sleep(time.Second); return nil })
		p, err := cache.Prefetch(tier.PrefetchRequest{
			Namespace: cache.nsID,
			Hashes:    hashes,
			Deadline:  time.Now().Add(time.Hour),
		})
		if err != nil {
			t.Fatal(err)
		}

		synctest.Wait()
		p.Cancel()
		if got, want := cache.Metrics().InFlightBytes, int64(pageBytes); got != want {
			t.Errorf("%d bytes in flight after the cancel, want one batch, %d", got, want)
		}
		if rows, reason := awaitReadyRows(t, p); len(rows) != 0 || reason != paging.ReasonCancelled {
			t.Errorf("got ready rows %v and reason %v, want none and ReasonCancelled", rows, reason)
		}

		time.Sleep(2 * time.Second)
		if m := cache.Metrics(); m.LeasedBytes != 0 || m.PrefetchPinnedBytes != 0 || m.PrefetchWasted != 12 {
			t.Errorf("got %d bytes leased, %d pinned and %d wasted blocks; want 0, 0 and 12",
				m.LeasedBytes, m.PrefetchPinnedBytes, m.PrefetchWasted)
		}
	})
}

// Tenants cannot see or evict each other's blocks, or exceed their quotas.
func TestTenants(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		quotas := map[string]tier.Quota{"a": {RAMBytes: 20 * pageBytes, DiskBytes: 30 * pageBytes}}
		arena, err := ram.Open(t.Context(),
			ram.Config{BudgetBytes: 4 << 20, StagingBytes: -1, Quotas: map[string]int64{"a": 20 * pageBytes}})
		if err != nil {
			t.Fatal(err)
		}
		defer arena.Close()

		synctest.Wait() // wait for the arena to grow
		disk := tiertest.NewMap(100 * pageBytes)
		defer disk.Close()

		// Two tenants share one Hierarchy. Only tenant a has a quota.
		tenantA := &testCache{t: t, ns: singlePartNamespace(pageBytes), ram: arena}
		tenantB := &testCache{t: t, ns: singlePartNamespace(pageBytes), ram: arena}
		tenantA.ns.Tenant, tenantB.ns.Tenant = "a", "b"
		tenantB.start(tier.Config{Arena: arena, Quotas: quotas}, disk)
		tenantA.Hierarchy = tenantB.Hierarchy
		if tenantA.nsID, err = tenantA.RegisterNamespace(tenantA.ns); err != nil {
			t.Fatal(err)
		}

		tenantB.putDurable(promptHashes(1, 40))
		if got := tenantA.fetchPrefixLen(promptHashes(1, 40)); got != 0 {
			t.Errorf("tenant a sees %d blocks of b", got)
		}

		// Tenant a writes far more than its quota, which evicts only its own blocks.
		for c := range 4 {
			out := tenantA.putDurable(promptHashes(c, 20))
			if !allOutcomesAre(out, paging.OutcomeCommitted) {
				t.Errorf("put of prompt %d by tenant a = %v, want all committed", c, out)
			}
		}

		for _, u := range tenantA.Tenants() {
			if q := u.Quota; u.Tenant == "a" && (u.RAMBytes > q.RAMBytes || u.DiskBytes > q.DiskBytes) {
				t.Errorf("tenant a exceeds its quota: %+v", u)
			}
		}

		if got := tenantB.fetchPrefixLen(promptHashes(1, 40)); got != 40 {
			t.Errorf("tenant b has %d of its 40 blocks", got)
		}

		pinned := tenantA.fetch(t.Context(), tier.FetchRequest{Hashes: promptHashes(3, 20)})
		if out := tenantA.putPrefix(promptHashes(9, 1)); out[0] != paging.OutcomeOverQuota {
			t.Errorf("put with the whole quota leased = %v, want OutcomeOverQuota", out)
		}
		pinned.Release()
	})
}

// A second layout for a model is logged once and shares no blocks with the first.
func TestOtherLayoutOfAModel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var lines bytes.Buffer
		cfg := tier.Config{Logger: slog.New(slog.NewTextHandler(&lines, nil))}
		cache := openCache(t, testNamespaces()["single"], mib, cfg)
		cache.putPrefix(promptHashes(1, 3))
		other := *cache.ns
		other.Layout.KVDType = "fp8"
		for range 2 {
			id, err := cache.RegisterNamespace(&other)
			if err != nil {
				t.Fatal(err)
			}
			p, err := cache.Lookup(tier.FetchRequest{Namespace: id, Hashes: promptHashes(1, 3)})
			if err != nil || p.UsableBlocks != 0 {
				t.Errorf("got %d usable blocks under the other layout, want 0; error: %v", p.UsableBlocks, err)
			}
		}

		salted := other
		salted.Salt = []byte("s")
		if _, err := cache.RegisterNamespace(&salted); err != nil {
			t.Fatal(err)
		}
		if text := lines.String(); strings.Count(text, "\n") != 1 || !strings.Contains(text, "kv_dtype") ||
			!strings.Contains(text, "fp8") {
			t.Errorf("got log %q, want one line that names the field", text)
		}
	})
}

// Idle namespaces expire in memory and on disk.
func TestIdleNamespacesExpire(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		second := tiertest.Namespace(2)
		id, err := cache.RegisterNamespace(second)
		if err != nil {
			t.Fatal(err)
		}

		cache.putDurable(promptHashes(1, 1))
		time.Sleep(25 * time.Hour)
		cache.Tick()
		if _, ok := cache.Namespace(id); ok || len(disk.Namespaces()) != 1 {
			t.Errorf("idle namespace still registered: %v; got %d namespaces on disk, want 1",
				ok, len(disk.Namespaces()))
		}
		if _, ok := cache.Namespace(cache.nsID); !ok {
			t.Error("a namespace that still has a block was removed")
		}

		if again, err := cache.RegisterNamespace(second); err != nil || again != id {
			t.Errorf("registering the expired namespace again: got %v, %v; want %v", again, err, id)
		}
	})
}

// A cancelled Fetch does not cancel loads that a prefetch needs.
func TestCancelledFetchKeepsSharedLoads(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hashes := promptHashes(1, 12)
		cache.putOnDiskOnly(hashes)
		disk.SetLoad(func(context.Context, storage.Page) error { time.Sleep(time.Second); return nil })
		p, err := cache.Prefetch(tier.PrefetchRequest{
			Namespace: cache.nsID,
			Hashes:    hashes,
			Deadline:  time.Now().Add(time.Hour),
		})
		if err != nil {
			t.Fatal(err)
		}

		cache.fetch(timeoutContext(t, time.Millisecond), tier.FetchRequest{Hashes: hashes}).Release()
		if rows, reason := awaitReadyRows(t, p); len(rows) != 12 || reason != paging.ReasonNone {
			t.Errorf("got ready blocks %v and reason %v, want all 12 and no reason", rows, reason)
		}

	})
}

// hookedDropDisk is a disk that calls duringDrop just before it deletes a namespace.
type hookedDropDisk struct {
	*tiertest.Map
	duringDrop func()
}

func (d *hookedDropDisk) DropNamespace(id paging.NamespaceID, generation uint64) func() error {
	write := d.Map.DropNamespace(id, generation)
	return func() error {
		d.duringDrop()
		return write()
	}
}

// Re-registering a namespace while it is being deleted must not lose new blocks.
func TestRegisterDuringNamespaceExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &hookedDropDisk{Map: tiertest.NewMap(4 * mib)}
		cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{}, disk)
		for i := range 3 { // other namespaces expire before and after it
			if _, err := cache.RegisterNamespace(tiertest.Namespace(10 + i)); err != nil {
				t.Fatal(err)
			}
		}

		// During the first deletion, register the test's namespace again and write to it.
		hashes, calls := promptHashes(1, 2), 0
		disk.duringDrop = func() {
			calls++
			if calls > 1 {
				return
			}
			if _, err := cache.RegisterNamespace(cache.ns); err != nil {
				t.Error(err)
			}
			out := cache.putDurable(hashes)
			if !allOutcomesAre(out, paging.OutcomeCommitted) {
				t.Errorf("durable put = %v, want all committed", out)
			}
		}

		time.Sleep(25 * time.Hour)
		cache.Tick()
		if calls != 4 {
			t.Errorf("%d namespaces were dropped, want 4", calls)
		}
		if err := cache.Close(timeoutContext(t, time.Minute)); err != nil {
			t.Fatal(err)
		}

		// The new blocks survive a restart.
		disk.Close()
		again := disk.Reopen()
		defer again.Close()

		cache.ram = openRAM(t, mib, ram.Config{})
		cache.start(tier.Config{Arena: cache.ram}, again)
		if got := cache.fetchPrefixLen(hashes); got != 2 {
			t.Errorf("%d of 2 durable blocks are usable after a restart", got)
		}
	})
}

func TestPriorityBytesEndWithTheTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{}, newFakeDisk(mib))
		for i, r := range []paging.Retention{{}, {Priority: 9}, {Priority: 1, TTL: time.Minute}} {
			cache.put(promptHashes(i+1, 1<<i), 0, allParts, tier.CommitOptions{Retention: &r, Durable: true})
		}

		for _, want := range []int64{24 * kib, 8 * kib} {
			for _, kind := range []paging.Tier{paging.TierRAM, paging.TierNVMe} {
				if total, permanent := cache.PriorityBytes(kind); total != want || permanent != 8*kib {
					t.Errorf(
						"%v: priorities hold %d bytes, %d for good; want %d and 8192",
						kind,
						total,
						permanent,
						want,
					)
				}
			}
			time.Sleep(time.Minute)
		}
	})
}

// Parallel samples prefetch the same blocks, and are aborted together.
func TestSharedPinEndsWithItsLastPrefetch(t *testing.T) {
	for _, count := range []int{2, 20} {
		synctest.Test(t, func(t *testing.T) {
			cache := openCache(t, singlePartNamespace(4*kib), 32*mib, tier.Config{}, newFakeDisk(32*mib))
			req := tier.PrefetchRequest{
				Namespace: cache.nsID, Hashes: promptHashes(1, 12), Deadline: time.Now().Add(time.Hour),
			}
			cache.putOnDiskOnly(req.Hashes)

			var handles []*tier.PrefetchHandle
			for range count {
				handle, err := cache.Prefetch(req)
				if err != nil {
					t.Fatal(err)
				}
				awaitReadyRows(t, handle)
				handles = append(handles, handle)
			}

			handles[0].Cancel()
			if cache.Metrics().PrefetchPinnedBytes == 0 {
				t.Errorf("one of %d prefetches has released the blocks of all", count)
			}
			for _, handle := range handles {
				handle.Cancel()
			}
			if pinned := cache.Metrics().PrefetchPinnedBytes; pinned != 0 {
				t.Errorf("%d bytes are pinned after all %d prefetches were cancelled", pinned, count)
			}
		})
	}
}
