package tier_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
	"github.com/kvtier/kvtier/tier/writebudget"
)

func anyTenant(string) bool { return true }

// withFullDisk runs a test on a disk that holds prompts 0 to 7 of 8 blocks each, written a second apart.
func withFullDisk(t *testing.T, test func(t *testing.T, cache *testCache)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4096), 1<<20, tier.Config{DiskPolicy: "lru"},
			tiertest.NewMap(64*4096))
		for id := range 8 {
			cache.putDurable(promptHashes(id, 8))
			time.Sleep(time.Second)
		}
		test(t, cache)
	})
}

// offerOf returns a peer's offer of a prompt.
func (cache *testCache) offerOf(hashes []paging.BlockHash, horizon time.Duration) *tier.Offer {
	o := &tier.Offer{Namespace: cache.ns, Parts: cache.ns.Layout.AllParts(), Horizon: horizon}
	for i, hash := range hashes {
		o.Blocks = append(o.Blocks, tier.OfferedBlock{Hash: hash, Position: uint32(i), Idle: time.Hour})
	}
	return o
}

// promises reports whether the cache promises a peer to keep all of a prompt.
func (cache *testCache) promises(hashes []paging.BlockHash, kind tier.OfferKind, winsTie bool) bool {
	cache.t.Helper()
	o := cache.offerOf(hashes, time.Hour)
	o.Kind = kind
	kept, err := cache.Cluster().PromiseToKeep(o, winsTie)
	if err != nil {
		cache.t.Fatal(err)
	}
	return !slices.Contains(kept, false)
}

// coldBlocksOf runs the search for duplicates, and returns the blocks of a prompt that it finds.
func (cache *testCache) coldBlocksOf(hashes []paging.BlockHash) (blocks []tier.OfferedBlock) {
	for more := true; more; {
		var offers []tier.Offer
		offers, more = cache.Cluster().ColdBlocks()
		for _, o := range offers {
			blocks = append(blocks, o.Blocks...)
		}
	}
	return slices.DeleteFunc(blocks, func(b tier.OfferedBlock) bool { return !slices.Contains(hashes, b.Hash) })
}

// isOnDisk reports whether all of a prompt is on disk.
func (cache *testCache) isOnDisk(hashes []paging.BlockHash) bool {
	onDisk := 0
	cache.ScanBlocks(func(b tier.BlockState) {
		if !b.Disk.IsEmpty() && slices.Contains(hashes, b.ID.Hash) {
			onDisk++
		}
	})
	return onDisk == len(hashes)
}

func TestHotAndRetainedBlocksAreNoDuplicates(t *testing.T) {
	withFullDisk(t, func(t *testing.T, cache *testCache) {
		hot, retained := promptHashes(2, 8), promptHashes(3, 8)
		cache.fetchPrefixLen(hot)
		cache.retain(retained, paging.Retention{Priority: 10}, tier.RetainReplace)
		if found := cache.coldBlocksOf(slices.Concat(hot, retained)); len(found) > 0 {
			t.Errorf("%d blocks would be given up", len(found))
		}
	})
}

// A victim with a priority keeps its rank until a peer has taken it, along with what is left of its retention.
func TestRetainedVictims(t *testing.T) {
	for _, kept := range []bool{false, true} {
		withFullDisk(t, func(t *testing.T, cache *testCache) {
			retention := paging.Retention{Priority: 10, TTL: time.Hour, RefreshOnHit: true}
			for id := range 8 {
				cache.retain(promptHashes(id, 8), retention, tier.RetainReplace)
			}
			time.Sleep(time.Minute)

			offers, _ := cache.Cluster().TakeVictims(mib, anyTenant)
			if len(offers) != 1 {
				t.Fatalf("got %d offers, want 1", len(offers))
			}
			if s := offers[0].Blocks[0].Settings; s.Retention != retention || s.Elapsed != time.Minute {
				t.Errorf("got settings %+v", s)
			}
			cache.Cluster().EndOffer(offers[0].Blocks, kept)
			if again, _ := cache.Cluster().TakeVictims(mib, anyTenant); len(again) > 0 {
				t.Errorf("kept: %v: more is offered before the next write", kept)
			}

			ordinary := promptHashes(7, 8)
			cache.retain(ordinary, paging.Retention{}, tier.RetainReplace)
			cache.putDurable(promptHashes(8, 2))
			if cache.isOnDisk(offers[0].Hashes()) == kept || cache.isOnDisk(ordinary) != kept {
				t.Errorf("kept: %v: the wrong blocks were evicted", kept)
			}
		})
	}
}

// A handover is neither a duplicate nor a victim, even if it begins during an offer.
func TestHandoverIsNotGivenUp(t *testing.T) {
	for _, duringOffer := range []bool{false, true} {
		withFullDisk(t, func(t *testing.T, cache *testCache) {
			prompt := promptHashes(4, 8)
			handOver := func() {
				cache.fetch(t.Context(), tier.FetchRequest{Hashes: prompt, Purpose: tier.PurposeMigration}).Release()
			}
			if !duringOffer {
				handOver()
			}
			blocks := cache.coldBlocksOf(prompt)
			if (len(blocks) > 0) != duringOffer {
				t.Errorf("during the offer: %v: %d blocks would be given up", duringOffer, len(blocks))
			}

			cache.Cluster().BeginOffer(blocks)
			handOver()
			cache.Cluster().EndOffer(blocks, true /* kept */)
			cache.putDurable(promptHashes(8, 8))
			if !cache.isOnDisk(prompt) {
				t.Errorf("during the offer: %v: the handover was evicted", duringOffer)
			}
		})
	}
}

func TestAdmitsSpill(t *testing.T) {
	const diskBytes = 64 * 4096
	for _, test := range []struct {
		name        string
		storedCount int // prompts of 8 blocks, written a second apart
		idle        time.Duration
		quota       int64
		writeBudget int64
		peerHorizon time.Duration
		want        bool
	}{
		{name: "free space", storedCount: 2, peerHorizon: time.Hour, want: true},
		{name: "full and as warm", storedCount: 8, peerHorizon: 6 * time.Second},
		{name: "full and far colder", storedCount: 8, peerHorizon: 1500 * time.Millisecond, want: true},
		{name: "full and unused", storedCount: 8, idle: time.Minute, peerHorizon: 50 * time.Second, want: true},
		{name: "quota reached", storedCount: 2, quota: 16 * 4096, peerHorizon: time.Hour},
		{name: "write budget spent", storedCount: 2, writeBudget: diskBytes, peerHorizon: time.Hour},
	} {
		synctest.Test(t, func(t *testing.T) {
			ns := singlePartNamespace(4096)
			cfg := tier.Config{
				Disks: []tier.Disk{{BudgetBytes: diskBytes, WriteBudget: writebudget.New(test.writeBudget)}},
			}
			cache := openCache(t, ns, 1<<20, cfg, tiertest.NewMap(diskBytes))
			if err := cache.SetQuotas(map[string]tier.Quota{ns.Tenant: {DiskBytes: test.quota}}); err != nil {
				t.Fatal(err)
			}
			for id := range test.storedCount {
				cache.putDurable(promptHashes(id, 8))
				time.Sleep(time.Second)
			}
			time.Sleep(test.idle)

			offer := cache.offerOf(promptHashes(100, 8), test.peerHorizon)
			if got, err := cache.Cluster().AdmitsSpill(offer); got != test.want || err != nil {
				t.Errorf("%s: got %v, %v; want %v", test.name, got, err, test.want)
			}
			offer.Generation++
			if got, err := cache.Cluster().AdmitsSpill(offer); got || !errors.Is(err, paging.ErrUnknownNamespace) {
				t.Errorf("%s: an offer from another generation got %v, %v", test.name, got, err)
			}
		})
	}
}

// Write-back starts only when RAM is half full, so a healthy node can have about that much of a backlog.
func TestOnlyALaggingDiskRefusesSpills(t *testing.T) {
	for dirtyBlocks, want := range map[int]bool{176: true, 240: false} {
		synctest.Test(t, func(t *testing.T) {
			disk := &tiertest.Faulty{Durable: tiertest.NewMap(16 << 20)}
			disk.SetStore(func(context.Context, []storage.Page) error { time.Sleep(time.Second); return nil })
			cache := openCache(t, singlePartNamespace(4096), 256*4096, tier.Config{}, disk)
			cache.putPrefix(promptHashes(1, dirtyBlocks))
			synctest.Wait()

			got, err := cache.Cluster().AdmitsSpill(cache.offerOf(promptHashes(2, 8), time.Hour))
			if got != want || err != nil {
				t.Errorf("with %d of 256 blocks dirty: got %v, %v; want %v", dirtyBlocks, got, err, want)
			}
		})
	}
}
