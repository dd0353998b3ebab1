package tier_test

import (
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/storage"
)

func (cache *testCache) stateOf(hash paging.BlockHash) tier.BlockState {
	return cache.BlockState(paging.BlockID{Namespace: cache.nsID, Hash: hash})
}

func TestRankExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{})
		prompt := promptHashes(0, 1)
		expect := func(when string, rank tier.Rank, retained bool) {
			t.Helper()
			cache.Tick()
			if got := cache.stateOf(prompt[0]); got.Rank != rank || got.Retained != retained {
				t.Errorf("%s: got rank %d, retained %v; want %d, %v", when, got.Rank, got.Retained, rank, retained)
			}
		}

		cache.put(prompt, 0, allParts, tier.CommitOptions{Retention: &lowValue})
		expect("at first", tier.RankLow, false)
		cache.write.Handover = true
		cache.putPrefix(prompt)
		expect("in a handover", tier.RankHandover, false)
		cache.retain(prompt, paging.Retention{Priority: 70, TTL: time.Hour}, tier.RetainReplace)
		expect("in a handover, with a priority", tier.RankHandover, true)
		time.Sleep(time.Minute)
		expect("after the handover", 70, true)
		time.Sleep(time.Hour)
		expect("after the TTL", 0, false)
	})
}

// A write with another page size empties whole slabs, but not those of a handover.
func TestHandoverSurvivesAnotherPageSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		models := openTwoModels(t, 32*mib, 16*kib, 160*kib)
		for i := range 150 {
			models[0].putPrefix(promptHashes(100+i, 8+i%24))
			models[0].fetchPrefixLen(promptHashes(100+i*7/10, 8))
			time.Sleep(100 * time.Millisecond)
		}

		prompt := promptHashes(0, 200)
		models[0].write.Handover = true
		models[0].putPrefix(prompt)
		time.Sleep(3 * time.Second)
		for i := range 16 * mib / (160 * kib) / 4 {
			models[1].putPrefix(promptHashes(5000+i, 4))
		}
		if got := models[0].lookupPrefixLen(prompt); got != len(prompt) {
			t.Errorf("%d of %d blocks are left", got, len(prompt))
		}
	})
}

// rankedLevel is the tier that TestHigherRankProtects watches.
type rankedLevel struct {
	open  func(t *testing.T, ns *paging.Namespace) *testCache
	holds func(cache *testCache, id paging.BlockID) bool
	// A disk may empty a range of slots while lower-ranked pages remain that are too small to serve.
	mayKeepSmaller bool
	ramOnly        bool // the tenant's setting
}

// Blocks of random sizes and ranks pass through a full tier, one at a time. Whatever a write evicts, no block of a
// lower rank may be left in its place. A second run adds a maximum age, which must hold too.
func TestHigherRankProtects(t *testing.T) {
	const budget = 4 * mib
	isInRAM := func(cache *testCache, id paging.BlockID) bool {
		inRAM, _ := cache.Resident(id)
		return !inRAM.IsEmpty()
	}
	for name, level := range map[string]rankedLevel{
		"ram": {
			open: func(t *testing.T, ns *paging.Namespace) *testCache {
				return openCache(t, ns, budget, tier.Config{})
			},
			holds: isInRAM,
		},
		"ram-only": {
			open: func(t *testing.T, ns *paging.Namespace) *testCache {
				return openCache(t, ns, budget, tier.Config{}, newFakeDisk(budget))
			},
			holds:   isInRAM,
			ramOnly: true,
		},
		"hbm": {
			open: func(t *testing.T, ns *paging.Namespace) *testCache {
				return openCache(t, ns, 16*budget, tier.Config{Devices: []storage.Device{openDevice(t, budget)}})
			},
			holds: func(cache *testCache, id paging.BlockID) bool { return !cache.OnDevice(0, id).IsEmpty() },
		},
		"disk": {
			open: func(t *testing.T, ns *paging.Namespace) *testCache {
				cfg := nvme.Config{Dir: t.TempDir(), BudgetBytes: budget, SegmentBytes: mib / 2}
				d, err := nvme.Open(t.Context(), cfg)
				if err != nil {
					t.Fatal(err)
				}
				t.Cleanup(func() { d.Close() })
				return openCache(t, ns, budget, tier.Config{}, d)
			},
			holds: func(cache *testCache, id paging.BlockID) bool {
				_, onDisk := cache.Resident(id)
				return !onDisk.IsEmpty()
			},
			mayKeepSmaller: true,
		},
	} {
		for suffix, maxAge := range map[string]time.Duration{"": 0, "-with-max-age": time.Minute} {
			t.Run(name+suffix, func(t *testing.T) {
				rng := rand.New(rand.NewPCG(testutil.Seed(t), 1))
				synctest.Test(t, func(t *testing.T) { level.check(t, rng, name, maxAge) })
			})
		}
	}
}

// check implements TestHigherRankProtects.
func (level rankedLevel) check(t *testing.T, rng *rand.Rand, name string, maxAge time.Duration) {
	var models []*testCache
	pageBytes := map[paging.NamespaceID]uint64{}
	for i, size := range []uint64{16 * kib, 44 * kib, 160 * kib} {
		ns := singlePartNamespace(size)
		ns.Layout.Model = strings.Repeat("m", 1+i)
		if i == 0 {
			models = append(models, level.open(t, ns))
		} else {
			models = append(models, models[0].withNamespace(ns))
		}
		pageBytes[ns.ID()] = size
	}
	models[0].setLimits(tier.Quota{MaxAge: maxAge, RAMOnly: level.ramOnly})

	evictions := 0
	writtenAt := map[paging.BlockID]time.Time{}
	for i := range testutil.Rounds(240, 1500) {
		time.Sleep(time.Duration(rng.IntN(1000)) * time.Millisecond)
		models[0].Tick()
		var before []tier.BlockState
		models[0].ScanBlocks(func(b tier.BlockState) { before = append(before, b) })
		ranks := map[paging.BlockID]tier.Rank{}
		for _, b := range before {
			if level.holds(models[0], b.ID) {
				ranks[b.ID] = b.Rank
			}
			if age := time.Since(writtenAt[b.ID]); maxAge > 0 && age >= maxAge {
				t.Fatalf("a block of rank %d is still stored after %v", b.Rank, age)
			}
			if _, onDisk := models[0].Resident(b.ID); level.ramOnly && !onDisk.IsEmpty() {
				t.Fatalf("a RAM-only block of rank %d is on the disk", b.Rank)
			}
		}

		// One page size dominates at a time, so that space has to move between the sizes.
		cache, block := models[(i/80+rng.IntN(5)/4)%len(models)], promptHashes(i, 1)
		retention := []paging.Retention{
			{}, {}, {}, lowValue, {Priority: 1}, {Priority: 30, TTL: time.Minute}, {Priority: 70, TTL: 20 * time.Second},
		}[rng.IntN(7)]
		cache.write.Handover = rng.IntN(8) == 0
		start, id := time.Now(), paging.BlockID{Namespace: cache.nsID, Hash: block[0]}
		cache.put(block, 0, allParts, tier.CommitOptions{Durable: name == "disk", Retention: &retention})
		if name == "hbm" {
			promote := tier.FetchRequest{Hashes: block, Target: paging.TierHBM, Purpose: tier.PurposeRefetch}
			cache.fetch(t.Context(), promote).Release()
		}
		synctest.Wait()
		writtenAt[id] = time.Now()
		if time.Now().Unix() != start.Unix() {
			continue // a rank may have expired during the write
		}

		highestEvicted, lowestLeft := tier.RankLow, tier.RankHandover
		for id, rank := range ranks {
			if rank == tier.RankHandover && cache.write.Handover {
				continue // the new handover may have ended this one
			}
			if !level.holds(cache, id) {
				highestEvicted = max(highestEvicted, rank)
				evictions++
			} else if !level.mayKeepSmaller || pageBytes[id.Namespace] >= pageBytes[cache.nsID] {
				lowestLeft = min(lowestLeft, rank)
			}
		}
		if highestEvicted > lowestLeft {
			t.Fatalf("write %d evicted a block of rank %d, and left one of rank %d", i, highestEvicted, lowestLeft)
		}
	}
	if evictions < 50 {
		t.Errorf("only %d blocks were evicted", evictions)
	}
}

func TestSortForSaving(t *testing.T) {
	type item struct {
		name, parent string
		tier.Worth
	}
	items := []item{
		{"low", "", tier.Worth{LastUsed: 99, Rank: tier.RankLow}},
		{"a2", "a1", tier.Worth{LastUsed: 9, Position: 2}},
		{"b0", "", tier.Worth{LastUsed: 5}},
		{"branch", "a0", tier.Worth{LastUsed: 2, Position: 1}},
		{"a0", "", tier.Worth{LastUsed: 1}},
		{"c1", "c0", tier.Worth{Position: 1, Rank: 10}},
		{"a1", "a0", tier.Worth{LastUsed: 1, Position: 1}},
		{"c0", "", tier.Worth{}},
	}
	tier.SortForSaving(items,
		func(i *item) *tier.Worth { return &i.Worth },
		func(i *item) (key, parent string) { return i.name, i.parent })

	var names []string
	for _, i := range items {
		names = append(names, i.name)
	}
	if got, want := strings.Join(names, " "), "c0 c1 a0 a1 a2 b0 branch low"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
