package tier_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests cover the admin calls that list and verify blocks, and the validation of arguments.

// Blocks supports pagination and filters.
func TestListing(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		cache.putOnDiskOnly(promptHashes(1, 30))
		cache.putPrefix(promptHashes(2, 10))

		// Paging through the listing returns every block in order.
		var seen []paging.BlockHash
		for q := (tier.BlockQuery{Limit: 7}); ; {
			blocks, err := cache.Blocks(q)
			if err != nil {
				t.Fatal(err)
			}
			if len(blocks) == 0 {
				break
			}
			for _, b := range blocks {
				seen = append(seen, b.ID.Hash)
			}
			q.After = blocks[len(blocks)-1].Cursor
		}

		want := append(promptHashes(1, 30), promptHashes(2, 10)...)
		if !slices.Equal(seen, want) {
			t.Errorf("listed %d blocks, want %d in order", len(seen), len(want))
		}

		// Each filter selects the expected number of blocks.
		other := paging.NamespaceID{1}
		for _, test := range []struct {
			q    tier.BlockQuery
			want int
		}{
			{tier.BlockQuery{Tier: paging.TierNVMe}, 30},
			{tier.BlockQuery{Tier: paging.TierRAM}, 10},
			{tier.BlockQuery{Tier: paging.TierHBM}, 0},
			{tier.BlockQuery{Namespace: &cache.nsID, Tenant: cache.ns.Tenant}, 40},
			{tier.BlockQuery{Namespace: &other}, 0},
			{tier.BlockQuery{Tenant: "missing"}, 0},
			{tier.BlockQuery{Prefix: want[5][:]}, 1},
		} {
			test.q.Limit = 100
			if got, err := cache.Blocks(test.q); err != nil || len(got) != test.want {
				t.Errorf("%+v: %d blocks, want %d, %v", test.q, len(got), test.want, err)
			}
		}

		if _, err := cache.Blocks(tier.BlockQuery{}); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("Blocks without a limit: got %v, want ErrInvalid", err)
		}
	})
}

// Verification checks every copy of a block. A corrupt disk copy is dropped and rewritten from RAM.
func TestVerify(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hash := promptHashesFrom(1, 5, 1)[0]
		cache.put([]paging.BlockHash{hash}, 5, allParts, tier.CommitOptions{Durable: true})
		id := paging.BlockID{Namespace: cache.nsID, Hash: hash}
		info, pages, err := cache.Block(t.Context(), id, true /* verify */)
		if err != nil || len(pages) != 2 || pages[0].Verdict != "ok" || pages[1].Verdict != "ok" {
			t.Fatalf("Block = %+v, %v; want 2 copies, both ok", pages, err)
		}
		if info.Position != 5 || info.Leases != 0 || info.Bytes != pageBytes ||
			!slices.Equal(info.Tiers(), []paging.Tier{paging.TierRAM, paging.TierNVMe}) {
			t.Errorf("block info = %+v, want position 5, no leases, and one page in RAM and NVMe", info)
		}

		time.Sleep(tier.DefaultFlushDelay + time.Second) // let the block's old queue entry drain
		disk.SetLoad(func(context.Context, storage.Page) error { return paging.ErrCorrupt })
		_, pages, err = cache.Block(t.Context(), id, true /* verify */)
		if err != nil || pages[1].Verdict != "corrupt" {
			t.Errorf("Block = %+v, %v; want a corrupt disk copy", pages, err)
		}
		if ram, onDisk := cache.inRAMAndOnDisk(hash); !ram || onDisk {
			t.Errorf("after verification: in RAM %v, on disk %v; want RAM only", ram, onDisk)
		}

		time.Sleep(tier.DefaultFlushDelay + 2*time.Second)
		if _, onDisk := cache.inRAMAndOnDisk(hash); !onDisk {
			t.Error("the good copy in RAM was not written again")
		}
		_, _, err = cache.Block(t.Context(), paging.BlockID{Namespace: cache.nsID}, false /* verify */)
		if !errors.Is(err, paging.ErrNotFound) {
			t.Errorf("Block of an unknown hash: got %v, want ErrNotFound", err)
		}
	})
}

// Close cancels a verification but waits for its read, because the arena is unmapped afterwards.
func TestCloseDuringVerify(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		hashes := promptHashes(1, 1)
		cache.putOnDiskOnly(hashes)
		readDone := make(chan struct{})
		cache.expectLeakedSlots = true // the slot of the abandoned read is not reused
		disk.SetLoad(func(context.Context, storage.Page) error { <-readDone; return nil })
		var verified, closed atomic.Bool
		go func() {
			id := paging.BlockID{Namespace: cache.nsID, Hash: hashes[0]}
			_, _, _ = cache.Block(t.Context(), id, true /* verify */)
			verified.Store(true)
		}()

		synctest.Wait()
		go func() {
			if err := cache.Close(t.Context()); err != nil {
				t.Error(err)
			}
			closed.Store(true)
		}()

		synctest.Wait()
		if closed.Load() || !verified.Load() {
			t.Errorf("during the read: Close returned %v, Block returned %v; want only Block",
				closed.Load(), verified.Load())
		}

		close(readDone)
		synctest.Wait()
		if !closed.Load() || !verified.Load() {
			t.Errorf("after the read: Close returned %v, Block returned %v; want both", closed.Load(), verified.Load())
		}
	})
}

// Invalid arguments are rejected without side effects.
func TestWrongArguments(t *testing.T) {
	runWithoutDisk(t, func(t *testing.T, cache *testCache) {
		hashes := promptHashes(1, 2)
		deadline := time.Now().Add(time.Minute)
		fetch := func(r tier.FetchRequest) error {
			_, err := cache.Fetch(t.Context(), r)
			return err
		}

		reserve := func(r tier.ReserveRequest) error {
			_, _, _, err := cache.Reserve(t.Context(), r)
			return err
		}

		bad := *cache.ns
		bad.Layout.Parts = []paging.Part{{Name: "p", BlocksPerPage: 1}}
		_, badLayoutErr := cache.RegisterNamespace(&bad)
		_, lookupErr := cache.Lookup(tier.FetchRequest{Namespace: paging.NamespaceID{}, Hashes: hashes})
		for _, test := range []struct {
			name string
			err  error
			want error
		}{
			{"unknown namespace", fetch(tier.FetchRequest{Hashes: hashes}), paging.ErrUnknownNamespace},
			{"lookup in an unknown namespace", lookupErr, paging.ErrUnknownNamespace},
			{"no hashes", fetch(tier.FetchRequest{Namespace: cache.nsID}), paging.ErrInvalid},
			{
				"too many blocks",
				fetch(tier.FetchRequest{
					Namespace: cache.nsID,
					Hashes:    make([]paging.BlockHash, paging.MaxCallBlocks+1),
				}),
				paging.ErrInvalid,
			},
			{
				"unknown part",
				fetch(tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes, Parts: paging.PartsOf(1)}),
				paging.ErrInvalid,
			},
			{
				"negative position",
				fetch(tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes, FirstBlock: -1}),
				paging.ErrInvalid,
			},
			{
				"HBM target without a device",
				fetch(tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes, Target: paging.TierHBM}),
				paging.ErrInvalid,
			},
			{
				"unknown mode",
				fetch(tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes, Mode: 2}),
				paging.ErrInvalid,
			},
			{
				"empty reservation",
				reserve(tier.ReserveRequest{Namespace: cache.nsID, Deadline: deadline}),
				paging.ErrInvalid,
			},
			{
				"unknown expected part",
				reserve(tier.ReserveRequest{
					Namespace:     cache.nsID,
					Hashes:        hashes,
					ExpectedParts: paging.PartsOf(1),
					Deadline:      deadline,
				}),
				paging.ErrInvalid,
			},
			{
				"deadline has passed",
				reserve(tier.ReserveRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now()}),
				paging.ErrExpired,
			},
			{"bad layout", badLayoutErr, paging.ErrBadLayout},
		} {
			if !errors.Is(test.err, test.want) {
				t.Errorf("%s: got %v, want %v", test.name, test.err, test.want)
			}
		}

		if m := cache.Metrics(); m.RequestedBlocks != 0 || m.Blocks != 0 || m.PinnedSets != 0 {
			t.Errorf("invalid calls had side effects: %+v", m)
		}
	})

	// Open rejects invalid configurations.
	for name, cfg := range map[string]tier.Config{
		"no arena":             {},
		"unknown policy":       {Arena: openRAM(t, mib, ram.Config{}), RAMPolicy: "clairvoyant"},
		"negative flush delay": {Arena: openRAM(t, mib, ram.Config{}), FlushDelay: -1},
	} {
		if _, err := tier.Open(t.Context(), cfg); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want %v", name, err, paging.ErrInvalid)
		}
	}
}

func TestMissReasonsHaveLowercaseNames(t *testing.T) {
	for r := paging.ReasonNone; r <= paging.ReasonCancelled; r++ {
		if s := r.String(); s == "" || s == "unknown" || strings.ToLower(s) != s {
			t.Errorf("reason %d is named %q, want a lower-case name of its own", r, s)
		}
	}
}
