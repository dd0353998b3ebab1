package tier_test

import (
	"context"
	"encoding/binary"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// This file holds the fixture and helpers that the tests of the Hierarchy share. Page contents are
// generated from the block's hash, so every fetch through the fixture verifies every byte.

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testCache is the test fixture: a Hierarchy with one registered namespace, and helpers that write
// and read blocks as an engine would.
type testCache struct {
	*tier.Hierarchy
	t    testing.TB
	ns   *paging.Namespace
	nsID paging.NamespaceID // the ID of ns
	ram  *ram.Arena

	disk              *tiertest.Faulty // the disk, in tests that inject faults
	expectLeakedSlots bool             // slots with unfinished I/O stay allocated, so skip the final check

	write tier.ReserveRequest // put takes Parent, Handover and Engine from here
}

// singlePartNamespace returns a namespace whose blocks consist of a single page of pageBytes.
func singlePartNamespace(pageBytes uint64) *paging.Namespace {
	ns := tiertest.Namespace(1)
	ns.Layout.Parts[0].PageBytes = pageBytes
	return ns
}

// openCache opens a Hierarchy with budget bytes of RAM. It is closed, and its
// invariants are checked, when the test ends.
func openCache(t testing.TB, ns *paging.Namespace, budget int64, cfg tier.Config, disks ...storage.Durable) *testCache {
	t.Helper()
	cache := &testCache{t: t, ns: ns, ram: openRAM(t, budget, ram.Config{})}
	cfg.Arena = cache.ram
	cache.start(cfg, disks...)
	return cache
}

// openRAM opens a single-extent arena, so that tests do not depend on background growth.
func openRAM(t testing.TB, budget int64, cfg ram.Config) *ram.Arena {
	t.Helper()
	cfg.BudgetBytes = max(budget, mib)
	cfg.StagingBytes = -1
	cfg.MaxPageBytes = 4096
	cfg.ExtentBytes = max(budget, mib)
	a, err := ram.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { a.Close() })
	return a
}

// start opens the testCache's Hierarchy, registers its namespace, and arranges the cleanup that
// openCache describes.
func (cache *testCache) start(cfg tier.Config, disks ...storage.Durable) {
	cache.t.Helper()
	h, err := tier.OpenWithDisks(cache.t.Context(), cfg, disks...)
	if err != nil {
		cache.t.Fatal(err)
	}

	cache.Hierarchy = h
	if cache.nsID, err = h.RegisterNamespace(cache.ns); err != nil {
		cache.t.Fatal(err)
	}

	cache.t.Cleanup(func() {
		if !cache.expectLeakedSlots {
			// An abandoned read keeps its slot until the driver returns, which the invariants do not allow for.
			for tries := 0; tries < 600 && h.Metrics().InFlightBytes+h.Metrics().DeviceInFlight > 0; tries++ {
				time.Sleep(100 * time.Millisecond)
			}
			h.CheckInvariants()
		}
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		if err := h.Close(ctx); err != nil && !cache.t.Failed() {
			cache.t.Error(err)
		}
	})
}

// promptHashesFrom returns the hashes of n consecutive blocks, starting at position first, of the
// test prompt with the given ID.
func promptHashesFrom(id, first, n int) []paging.BlockHash {
	hashes := make([]paging.BlockHash, n)
	for i := range hashes {
		binary.LittleEndian.PutUint64(hashes[i][:], uint64(id)<<32|uint64(first+i))
		hashes[i][31] = 1
	}
	return hashes
}

// promptHashes returns the hashes of the first n blocks of the test prompt with the given ID.
// Different prompts share no blocks.
func promptHashes(id, n int) []paging.BlockHash { return promptHashesFrom(id, 0, n) }

// blockNumber returns the number that promptHashesFrom encoded in a hash: the prompt ID in the high
// 32 bits and the position in the low 32 bits.
func blockNumber(hash paging.BlockHash) uint64 { return binary.LittleEndian.Uint64(hash[:]) }

// expectedPage returns a page's expected bytes.
func (cache *testCache) expectedPage(hash paging.BlockHash, part int) []byte {
	b := make([]byte, cache.ns.Layout.Parts[part].PageBytes)
	tiertest.FillPage(b, cache.nsID, blockNumber(hash)<<8|uint64(part))
	return b
}

// allParts is the empty part set, which put treats as every part of the layout.
var allParts paging.PartSet

// putPrefix stores all parts of blocks that start a chain, and returns the outcome of each.
func (cache *testCache) putPrefix(hashes []paging.BlockHash) []paging.Outcome {
	cache.t.Helper()
	return cache.put(hashes, 0, allParts, tier.CommitOptions{})
}

// putDurable is like putPrefix but also waits until the blocks are on disk.
func (cache *testCache) putDurable(hashes []paging.BlockHash) []paging.Outcome {
	cache.t.Helper()
	return cache.put(hashes, 0, allParts, tier.CommitOptions{Durable: true})
}

// put reserves and commits the given parts of blocks, and returns the outcome of each block. first
// is the position of hashes[0] in its chain.
func (cache *testCache) put(
	hashes []paging.BlockHash,
	first int,
	parts paging.PartSet,
	opt tier.CommitOptions,
) []paging.Outcome {
	cache.t.Helper()
	return cache.putWithTimeout(20*time.Second, hashes, first, parts, opt)
}

// putWithTimeout is put with a limit on how long Reserve and Commit may wait.
func (cache *testCache) putWithTimeout(
	timeout time.Duration,
	hashes []paging.BlockHash,
	first int,
	parts paging.PartSet,
	opt tier.CommitOptions,
) []paging.Outcome {
	cache.t.Helper()
	if parts.IsEmpty() {
		parts = cache.ns.Layout.AllParts()
	}

	ctx, cancel := context.WithTimeout(cache.t.Context(), timeout)
	defer cancel()

	reservation, out, _, err := cache.Reserve(ctx, tier.ReserveRequest{
		Namespace:  cache.nsID,
		Hashes:     hashes,
		FirstBlock: first,
		Parts:      parts,
		Deadline:   time.Now().Add(time.Minute),
		Durable:    opt.Durable,

		Parent:   cache.write.Parent,
		Local:    cache.write.Local,
		Handover: cache.write.Handover,
		Engine:   cache.write.Engine,
	})
	if err != nil {
		cache.t.Fatal(err)
	}

	if reservation == nil {
		return out
	}
	defer reservation.Abort()

	var rows []tier.CommitRow
	for i, o := range out {
		if o == paging.OutcomeReserved {
			rows = append(rows, cache.commitRow(reservation, i, hashes[i], parts))
		}
	}

	got, err := reservation.Commit(ctx, rows, opt)
	if err != nil {
		cache.t.Fatal(err)
	}

	for i, r := range rows {
		out[r.Row] = got[i]
	}
	return out
}

// commitRow builds row i of a commit to the reservation, with the expected contents of the given
// parts.
func (cache *testCache) commitRow(
	reservation *tier.Reservation,
	i int,
	hash paging.BlockHash,
	parts paging.PartSet,
) tier.CommitRow {
	r := tier.CommitRow{Row: i}
	for part := range cache.ns.Layout.Parts {
		if !parts.Has(part) {
			continue
		}
		var b []byte
		if reservation.Parts(i).Has(part) {
			b = cache.expectedPage(hash, part)
		}
		r.Src = append(r.Src, b)
	}
	return r
}

// fetch runs a Fetch and verifies every returned byte.
func (cache *testCache) fetch(ctx context.Context, req tier.FetchRequest) *tier.PinnedPages {
	cache.t.Helper()
	req.Namespace = cache.nsID
	pinned, err := cache.Fetch(ctx, req)
	if err != nil {
		cache.t.Fatal(err)
	}
	cache.verifyPages(pinned, req.Hashes)
	return pinned
}

// verifyPages checks the bytes and the slot descriptor of every pinned page.
func (cache *testCache) verifyPages(pinned *tier.PinnedPages, hashes []paging.BlockHash) {
	cache.t.Helper()
	for row := range pinned.Tiers {
		col := 0
		for part := range cache.ns.Layout.Parts {
			if !pinned.Parts.Has(part) {
				continue
			}

			b := pinned.Page(row, col)
			slot := pinned.Slots[row*pinned.Columns+col]
			col++
			if b == nil {
				continue
			}
			if string(b) != string(cache.expectedPage(hashes[row], part)) {
				cache.t.Fatalf("row %d part %d: wrong bytes", row, part)
			}

			if paging.Checksum(b) != slot.Checksum || int(slot.Bytes) != len(b) {
				cache.t.Fatalf("row %d part %d: slot %+v does not describe the page", row, part, slot)
			}
		}
	}
}

// fetchPrefixLen fetches and releases a prefix, and returns its length.
func (cache *testCache) fetchPrefixLen(hashes []paging.BlockHash) int {
	cache.t.Helper()
	pinned := cache.fetch(cache.t.Context(), tier.FetchRequest{Hashes: hashes})
	defer pinned.Release()
	return pinned.UsableBlocks
}

// allOutcomesAre reports whether every outcome is want.
func allOutcomesAre(out []paging.Outcome, want paging.Outcome) bool {
	for _, o := range out {
		if o != want {
			return false
		}
	}
	return true
}

// lookupPrefixLen is fetchPrefixLen without the effects of a hit.
func (cache *testCache) lookupPrefixLen(hashes []paging.BlockHash) int {
	cache.t.Helper()
	usable, _ := cache.usableAndKept(hashes)
	return usable
}
