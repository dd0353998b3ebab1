package tier_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// borrowerBlocks is how many blocks the RAM of a borrower holds.
const borrowerBlocks = 256

// withBorrower runs a test on a node that reads from a much larger peer. The node has a disk if hasDisk is set.
func withBorrower(
	t *testing.T,
	cfg tier.Config,
	hasDisk bool,
	test func(t *testing.T, cache *testCache, peer *fakePeer),
) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		peer := &fakePeer{testCache: openCache(t, singlePartNamespace(4096), 16*mib, tier.Config{})}
		var disks []storage.Durable
		if hasDisk {
			disks = append(disks, tiertest.NewMap(4*mib))
		}
		cfg.Peers, cfg.TrackChanges = peer, true
		test(t, openCache(t, singlePartNamespace(4096), borrowerBlocks*4096, cfg, disks...), peer)
	})
}

// countOwned returns how many of the blocks the node would list in the directory.
func (cache *testCache) countOwned(hashes []paging.BlockHash) (count int) {
	cache.ScanBlocks(func(b tier.BlockState) {
		if slices.Contains(hashes, b.ID.Hash) {
			count++
		}
	})
	return count
}

// countAnnounced returns how many blocks the pending changes report as stored.
func (cache *testCache) countAnnounced() int {
	changes, _, _ := cache.Changes(timeoutContext(cache.t.(*testing.T), time.Second), nil)
	stored := map[paging.BlockID]bool{}
	for _, b := range changes {
		if !b.Parts.IsEmpty() {
			stored[b.ID] = true
		}
	}
	return len(stored)
}

// readInChunks reads a prompt as an engine that copies does, and returns the size of each chunk.
func (cache *testCache) readInChunks(hashes []paging.BlockHash) (chunks []int) {
	cache.t.Helper()
	for first := 0; first < len(hashes); {
		req := tier.FetchRequest{Hashes: hashes[first:], FirstBlock: first, Chunked: true}
		pinned := cache.fetch(cache.t.Context(), req)
		if pinned.Release(); pinned.UsableBlocks == 0 {
			cache.t.Fatalf("block %d missed: %v", first, pinned.Misses)
		}
		first += pinned.UsableBlocks
		chunks = append(chunks, pinned.UsableBlocks)
	}
	return chunks
}

// prefetchAll prefetches a prompt into RAM, and waits for it.
func (cache *testCache) prefetchAll(hashes []paging.BlockHash) *tier.PrefetchHandle {
	cache.t.Helper()
	handle, err := cache.Prefetch(
		tier.PrefetchRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(time.Second)})
	if err != nil {
		cache.t.Fatal(err)
	}
	synctest.Wait()
	return handle
}

// A borrowed block is listed and written only once it is read often, or something relies on it.
func TestBorrowedBlocksAreAdopted(t *testing.T) {
	hashes := promptHashes(1, 8)
	read := func(req tier.FetchRequest) func(*testCache) {
		req.Hashes = hashes
		return func(c *testCache) { c.fetch(c.t.Context(), req).Release() }
	}
	repeat := func(times int) func(*testCache) {
		return func(c *testCache) {
			for range times {
				c.fetchPrefixLen(hashes)
			}
		}
	}
	var owner *fakePeer
	for name, test := range map[string]struct {
		then   func(*testCache)
		reason tier.AdoptionReason // empty if the blocks stay borrowed
	}{
		"nothing":      {func(*testCache) {}, ""},
		"lookup":       {func(c *testCache) { c.lookupPrefixLen(hashes) }, ""},
		"prefetch":     {func(c *testCache) { c.prefetchAll(hashes) }, ""},
		"another rank": {read(tier.FetchRequest{SkipHitStats: true}), ""},
		"peer's read":  {func(c *testCache) { c.serveToPeer(hashes) }, ""},
		"peer's offer": {func(c *testCache) {
			if c.promises(hashes[:1], tier.OfferDuplicate, true /* winsTie */) {
				c.t.Error("the node promised to keep a borrowed block")
			}
		}, ""},
		"seven repeats": {repeat(7), ""},
		"engine hits": {func(c *testCache) {
			for range 20 {
				c.touch(hashes)
			}
		}, ""},
		"write": {func(c *testCache) { c.putPrefix(hashes) }, ""},

		"eight repeats": {repeat(8), "repeat"},
		"local write": {func(c *testCache) {
			c.write.Local = true
			c.putPrefix(hashes)
		}, "write"},
		"write without a promise": {func(c *testCache) {
			_, _ = owner.Drop(owner.nsID, hashes)
			c.putPrefix(hashes)
		}, "write"},
		"durable commit": {func(c *testCache) { c.putDurable(hashes) }, "write"},
		"migration":      {read(tier.FetchRequest{Purpose: tier.PurposeMigration}), "copy"},
		"priority": {
			func(c *testCache) { c.retain(hashes, paging.Retention{Priority: 1}, tier.RetainRaise) }, "priority",
		},
		"copy":  {read(tier.FetchRequest{Purpose: tier.PurposeRefetch, Mode: tier.ModeSet}), "copy"},
		"drain": {func(c *testCache) { _ = c.Cluster().Keep(c.nsID, hashes) }, "copy"},
		"flush": {func(c *testCache) { _, _ = c.Cluster().RequestFlush(c.nsID, hashes) }, "disk"},
	} {
		t.Run(name, func(t *testing.T) {
			withBorrower(t, tier.Config{}, true, func(t *testing.T, cache *testCache, peer *fakePeer) {
				peer.putPrefix(hashes)
				cache.fetchPrefixLen(hashes)
				if n := cache.countAnnounced(); n > 0 {
					t.Errorf("the change feed reports %d borrowed blocks", n)
				}

				owner = peer
				test.then(cache)
				time.Sleep(2 * tier.DefaultFlushDelay)
				want := 0
				if test.reason != "" {
					want = len(hashes)
				}
				m := cache.Metrics()
				stillBorrowed := m.ResidentBytes[tier.TierLabel{Tier: paging.TierRAM, Label: "borrowed"}] / 4096
				if m.BorrowedBlocks != 8 || m.Adoptions[test.reason] != int64(want) || stillBorrowed != int64(8-want) {
					t.Errorf("%d were borrowed and %d still are: %v", m.BorrowedBlocks, stillBorrowed, m.Adoptions)
				}
				owned, announced, onDisk := cache.countOwned(hashes), cache.countAnnounced(), cache.countOnDisk(hashes)
				if owned != want || announced != want || onDisk != want {
					t.Errorf(
						"%d blocks are owned, %d announced and %d on disk, want %d",
						owned,
						announced,
						onDisk,
						want,
					)
				}
			})
		})
	}
}

// Whatever an engine does with a peer's prompt, it makes no difference whether the borrowed copy has lasted: the
// node adopts the prompt at the same step, and the owner sees the same last use.
func TestBorrowingDoesNotDependOnTheCopy(t *testing.T) {
	hashes := promptHashes(1, 8)
	steps := map[byte]func(*testCache){
		'r': func(c *testCache) { c.fetchPrefixLen(hashes) },
		'w': func(c *testCache) { c.readInChunks(hashes) },
		's': func(c *testCache) { c.putPrefix(hashes) },
		't': func(c *testCache) { c.touch(hashes) },
		'p': func(c *testCache) {
			defer c.prefetchAll(hashes).Cancel()
			c.fetchPrefixLen(hashes)
		},
	}
	for _, script := range []string{"rrrrrrrrr", "rsrsrsrsrsrsrsrsr", "rttttttttttssssssssssrrrrrrrr", "pspwtpspwtrsrsr"} {
		for _, isEvicted := range []bool{false, true} {
			withBorrower(t, tier.Config{}, true, func(t *testing.T, cache *testCache, peer *fakePeer) {
				peer.putPrefix(hashes)
				for i, step := range []byte(script) {
					time.Sleep(time.Minute)
					steps[step](cache)
					synctest.Wait()

					wantOwned := 0
					if i == len(script)-1 { // the ninth read
						wantOwned = len(hashes)
					}
					owned := cache.countOwned(hashes)
					lastUsed := peer.BlockState(paging.BlockID{Namespace: peer.nsID, Hash: hashes[7]}).LastUsed
					if idle := time.Now().Unix() - int64(lastUsed); owned != wantOwned || idle > 0 {
						t.Fatalf("%s, evicted: %t: %d blocks are owned, and the owner's have been idle for %d s",
							script[:i+1], isEvicted, owned, idle)
					}
					if isEvicted {
						cache.fillWithOwnPrompts(100 * (1 + i))
					}
				}
			})
		}
	}
}

// The owner hears of a hit on a borrowed copy once, for every kind of model and from any TP rank.
func TestHitsOnBorrowedCopiesAreReported(t *testing.T) {
	hashes := promptHashes(1, 16)
	for name, test := range map[string]struct {
		layout string
		ranks  []tier.FetchRequest
		maxAge time.Duration
	}{
		"dense":          {"single", []tier.FetchRequest{{}}, 0},
		"maximum age":    {"single", []tier.FetchRequest{{}}, time.Hour},
		"windows":        {"hybrid", []tier.FetchRequest{{}}, 0},
		"two ranks":      {"ranks", []tier.FetchRequest{{Parts: paging.PartsOf(0)}, {Parts: paging.PartsOf(1)}}, 0},
		"without rank 0": {"ranks", []tier.FetchRequest{{Parts: paging.PartsOf(1)}}, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			ns := testNamespaces()[test.layout]
			peer := &fakePeer{testCache: openCache(t, ns, 8*mib, tier.Config{})}
			quotas := map[string]tier.Quota{ns.Tenant: {MaxAge: test.maxAge}}
			cache := openCache(t, ns, 8*mib, tier.Config{Peers: peer, Quotas: quotas})
			peer.putPrefix(hashes)

			for request := range int64(3) {
				time.Sleep(time.Minute)
				for _, req := range test.ranks {
					req.Hashes = hashes
					cache.fetch(t.Context(), req).Release()
				}
				synctest.Wait()

				// The first request reads from the owner, which needs no report.
				if got, want := peer.askedBlocks.Load(), request*int64(len(hashes)); got != want {
					t.Errorf("%s: after %d hits, %d blocks were reported, want %d", name, request, got, want)
				}
			}
		})
	}
}

// The request for which a copy was prefetched may be aborted. The owner must still hear of a later request's hit.
func TestHitOnAnAbandonedPrefetchIsReported(t *testing.T) {
	withBorrower(t, tier.Config{}, true, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 8)
		peer.putPrefix(hashes)
		cache.prefetchAll(hashes).Cancel()

		time.Sleep(time.Hour)
		cache.prefetchAll(hashes)
		cache.fetchPrefixLen(hashes)
		synctest.Wait()
		lastUsed := peer.BlockState(paging.BlockID{Namespace: peer.nsID, Hash: hashes[7]}).LastUsed
		if idle := time.Now().Unix() - int64(lastUsed); idle > 0 {
			t.Errorf("the owner's blocks have been idle for %d s", idle)
		}
	})
}

// A client that streams its pages first asks which blocks the node has, and does not save those.
func TestExistenceCheckDoesNotRelyOnABorrowedCopy(t *testing.T) {
	withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 1)
		peer.putPrefix(hashes)
		cache.fetchPrefixLen(hashes)
		for mode, want := range map[tier.Mode]paging.Tier{tier.ModePrefix: paging.TierRAM, tier.ModeSet: paging.TierRemote} {
			got, err := cache.Lookup(
				tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes, Mode: mode, SkipHitStats: true},
			)
			if err != nil || got.Tiers[0] != want {
				t.Errorf("mode %d: got %v, want %v; error: %v", mode, got.Tiers, want, err)
			}
		}
	})
}

// A save adds pages to a borrowed copy. Making room for the rest of the save must not evict the pages that it had.
func TestSaveKeepsTheBorrowedPagesThatItCompletes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ns := testNamespaces()["ranks"]
		peer := &fakePeer{testCache: openCache(t, ns, 8*mib, tier.Config{})}
		cache := openCache(t, ns, 2*mib, tier.Config{Peers: peer})
		for id := range 64 {
			cache.putPrefix(promptHashes(100+id, 8))
		}

		hashes := promptHashes(1, 8)
		peer.putPrefix(hashes[:1])
		cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes[:1], Parts: paging.PartsOf(0)}).Release()
		_, _ = peer.Drop(peer.nsID, hashes)
		cache.putPrefix(hashes)
		if got := cache.fetchPrefixLen(hashes); got != len(hashes) {
			t.Errorf("%d of the %d saved blocks hit", got, len(hashes))
		}
	})
}

// serveToPeer lets a peer read blocks.
func (cache *testCache) serveToPeer(hashes []paging.BlockHash) {
	var blocks []paging.BlockParts
	for _, hash := range hashes {
		blocks = append(blocks, paging.BlockParts{Hash: hash, Parts: cache.ns.Layout.AllParts()})
	}
	reader, err := cache.OpenPeerReader(cache.nsID, blocks)
	if err != nil {
		cache.t.Fatal(err)
	}
	reader.Close()
}

// A node keeps what it reads if the holder would not learn of the use.
func TestReadsThatAreNotBorrowed(t *testing.T) {
	hashes := promptHashes(1, 8)
	withMaxAge := map[string]tier.Quota{singlePartNamespace(4096).Tenant: {MaxAge: time.Hour}}
	for name, test := range map[string]struct {
		cfg  tier.Config
		want int
	}{
		"no maximum age": {tier.Config{}, 0},
		"maximum age":    {tier.Config{Quotas: withMaxAge}, len(hashes)},
	} {
		withBorrower(t, test.cfg, true, func(t *testing.T, cache *testCache, peer *fakePeer) {
			peer.putPrefix(hashes)
			cache.prefetchAll(hashes)
			cache.fetchPrefixLen(hashes)
			time.Sleep(2 * tier.DefaultFlushDelay)
			if owned, onDisk := cache.countOwned(
				hashes,
			), cache.countOnDisk(
				hashes,
			); owned != test.want ||
				onDisk != owned {
				t.Errorf("%s: %d blocks are owned and %d on disk, want %d", name, owned, onDisk, test.want)
			}
		})
	}
}

// fillWithOwnPrompts writes enough prompts to replace everything in RAM, numbered from firstID.
func (cache *testCache) fillWithOwnPrompts(firstID int) (hashes []paging.BlockHash) {
	for id := range borrowerBlocks / 8 {
		cache.putPrefix(promptHashes(firstID+id, 8))
		hashes = append(hashes, promptHashes(firstID+id, 8)...)
	}
	return hashes
}

// However much a full node borrows, it loses one small chunk of its own blocks.
func TestBorrowedBlocksAreEvictedFirst(t *testing.T) {
	withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
		own := cache.fillWithOwnPrompts(100)
		before := cache.countOwned(own)
		const chunk = 4
		for id := range 32 {
			peer.putPrefix(promptHashes(200+id, 16*chunk))
			cache.readInChunks(promptHashes(200+id, 16*chunk))
		}
		if lost := before - cache.countOwned(own); lost != chunk {
			t.Errorf("%d own blocks were evicted, want %d", lost, chunk)
		}

		// However long they have been idle, a prefetch does not replace last copies with borrowed ones.
		time.Sleep(time.Minute)
		peer.putPrefix(promptHashes(9, 32))
		cache.prefetchAll(promptHashes(9, 32))
		if lost := before - cache.countOwned(own); lost != chunk {
			t.Errorf("%d own blocks were evicted after a prefetch, want %d", lost, chunk)
		}
	})
}

// The borrowed blocks that fill a decode node give way to prefetches, but only beyond the node's reserve.
func TestPrefetchReplacesBorrowedBlocks(t *testing.T) {
	const reserve = borrowerBlocks / 16
	for _, beyondReserve := range []int{0, 8, 32} {
		withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
			stale, wanted := promptHashes(1, reserve+beyondReserve), promptHashes(2, 32)
			own := promptHashes(3, borrowerBlocks-len(stale))
			cache.putPrefix(own)
			peer.putPrefix(stale)
			peer.putPrefix(wanted)
			cache.fetchPrefixLen(stale)

			time.Sleep(time.Minute)
			before := cache.countOwned(own)
			admitted := cache.prefetchAll(wanted).AdmittedBlocks
			lost := before - cache.countOwned(own)
			isAboutRight := beyondReserve-1 <= admitted && admitted <= beyondReserve+1
			if !isAboutRight || lost > 0 {
				t.Errorf("with %d blocks beyond the reserve, %d were admitted and %d own blocks evicted",
					beyondReserve, admitted, lost)
			}
		})
	}
}

// With small blocks, the index is full before any tier is. A prefetch must then spare the same blocks as in a full tier.
func TestPrefetchIntoAFullIndex(t *testing.T) {
	const ownBlocks, wantedBlocks = 64, 16
	cfg := tier.Config{MaxIndexBytes: ownBlocks * tier.IndexBytesPerBlock(1)}
	for name, test := range map[string]struct {
		hasDisk      bool
		priority     uint8
		idle         time.Duration
		wantAdmitted int
	}{
		"no disk":               {false, 0, time.Minute, 0},
		"a disk":                {true, 0, time.Minute, wantedBlocks},
		"a disk, a recent use":  {true, 0, time.Second, 0},
		"a disk, a higher rank": {true, 1, time.Minute, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withBorrower(t, cfg, test.hasDisk, func(t *testing.T, cache *testCache, peer *fakePeer) {
				own, wanted := promptHashes(1, ownBlocks), promptHashes(2, wantedBlocks)
				cache.putPrefix(own)
				if test.priority > 0 {
					cache.retain(own, paging.Retention{Priority: test.priority}, tier.RetainRaise)
				}
				peer.putPrefix(wanted)

				time.Sleep(test.idle)
				admitted := cache.prefetchAll(wanted).AdmittedBlocks
				if lost := ownBlocks - cache.countOwned(own); admitted != test.wantAdmitted || lost > admitted {
					t.Errorf("%d blocks were admitted and %d evicted, want %d", admitted, lost, test.wantAdmitted)
				}
				if got := cache.fetchPrefixLen(wanted); got != wantedBlocks {
					t.Errorf("a fetch got %d of %d blocks", got, wantedBlocks)
				}
			})
		})
	}
}

// Chunks are small only on a node without disks, and a load has at most sixteen.
func TestChunksOfBorrowedBlocks(t *testing.T) {
	for name, test := range map[string]struct {
		hasDisk, isFull    bool
		blocks, wantChunks int
	}{
		"free RAM":               {false, false, borrowerBlocks / 8, 16},
		"full RAM":               {false, true, borrowerBlocks / 8, 16},
		"full RAM, a short load": {false, true, 3, 3},
		"full RAM, a long load":  {false, true, 2 * borrowerBlocks, 16},
		"full RAM, a disk":       {true, true, borrowerBlocks / 8, 1},
	} {
		withBorrower(t, tier.Config{}, test.hasDisk, func(t *testing.T, cache *testCache, peer *fakePeer) {
			if test.isFull {
				cache.fillWithOwnPrompts(100)
			}
			hashes := promptHashes(1, test.blocks)
			peer.putPrefix(hashes)
			if chunks := cache.readInChunks(hashes); len(chunks) != test.wantChunks {
				t.Errorf("%s: got chunks of %v blocks, want %d chunks", name, chunks, test.wantChunks)
			}
		})
	}
}

// A shared prefix is adopted even if no borrowed copy lasts until the next read. A conversation that visits the
// node now and then is not.
func TestRepeatedlyBorrowedPrefixIsAdopted(t *testing.T) {
	for name, test := range map[string]struct {
		growth, borrowedBetween int // blocks per read
		growsEvery              int // reads
		wantReads               int // until the prefix is adopted; 0 means never
	}{
		"shared prefix":                         {0, 0, 1, 9},
		"shared prefix among many reads":        {0, 100, 1, 9},
		"conversation":                          {1, 0, 1, 9},
		"conversation among others' turns":      {1, 100, 1, 0},
		"conversation that seldom adds a block": {1, 100, 4, 0},
	} {
		withBorrower(t, tier.Config{}, true, func(t *testing.T, cache *testCache, peer *fakePeer) {
			const prefixBlocks = 64
			peer.putPrefix(promptHashes(0, 2*prefixBlocks))
			reads := 0
			for round := 1; round <= 20 && reads == 0; round++ {
				cache.readInChunks(promptHashes(0, prefixBlocks+round/test.growsEvery*test.growth))
				if cache.countOwned(promptHashes(0, prefixBlocks)) == prefixBlocks {
					reads = round
				}

				if other := promptHashes(round, test.borrowedBetween); len(other) > 0 {
					peer.putPrefix(other)
					cache.readInChunks(other)
				}
				cache.fillWithOwnPrompts(100 * round)
			}
			if reads != test.wantReads {
				t.Errorf("%s: adopted after %d reads, want %d", name, reads, test.wantReads)
			}
		})
	}
}

// The blocks that continue a borrowed prefix are not cut off when it is evicted to make room for them.
func TestBorrowedHeadDoesNotOrphanItsTail(t *testing.T) {
	for _, wasOwned := range []bool{false, true} {
		withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
			head, tail := promptHashes(1, 8), promptHashesFrom(1, 8, 8)
			if wasOwned {
				cache.putPrefix(head)
			}
			cache.fillWithOwnPrompts(100)
			own := cache.fillWithOwnPrompts(200)
			peer.putPrefix(head)
			cache.fetchPrefixLen(head)

			// With a free slot, the tail is linked to its parent before that is evicted.
			if !wasOwned {
				own = slices.DeleteFunc(own, func(hash paging.BlockHash) bool {
					return cache.countOwned([]paging.BlockHash{hash}) == 0
				})
				_, _ = cache.Drop(cache.nsID, own[len(own)-1:])
			}

			cache.write.Parent = head[len(head)-1]
			cache.put(tail, len(head), allParts, tier.CommitOptions{})
			cache.write.Parent = paging.BlockHash{}
			cache.putPrefix(promptHashes(2, 8))
			if got := cache.countOwned(tail); got != len(tail) {
				t.Errorf("once owned: %t: %d of the tail's %d blocks are left", wasOwned, got, len(tail))
			}
		})
	}
}

// A fetch that asks the directory for the rest of a prompt has not pinned its borrowed head, which is the next victim.
func TestHeadThatIsEvictedDuringTheLookupIsBorrowedAgain(t *testing.T) {
	withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(0, 16)
		peer.putPrefix(hashes)
		cache.fetchPrefixLen(hashes[:8])
		peer.beforeLocate = func() {
			peer.beforeLocate = nil
			cache.fillWithOwnPrompts(1)
		}

		if got, read := cache.fetchPrefixLen(hashes), peer.fetchedPages.Load(); got != 16 || read != 8+16 {
			t.Errorf("got %d blocks and read %d from the peer in all, want 16 and 24", got, read)
		}
	})
}

// A peer's read saves a victim, even one that was on offer at the time, because the reader keeps no copy.
func TestPeerReadTakesVictimsBack(t *testing.T) {
	for _, duringOffer := range []bool{true, false} {
		withFullDisk(t, func(t *testing.T, cache *testCache) {
			offers, _ := cache.Cluster().TakeVictims(mib, anyTenant)
			victims := offers[0].Hashes()
			if duringOffer {
				cache.serveToPeer(victims)
			}
			cache.Cluster().EndOffer(offers[0].Blocks, false /* kept */)
			if !duringOffer {
				cache.serveToPeer(victims)
			}

			if cache.putDurable(promptHashes(8, 8)); !cache.isOnDisk(victims) {
				t.Errorf("during the offer: %t: the blocks were evicted", duringOffer)
			}
		})
	}
}

// A client that streams its pages leaves out the blocks that the node has, so its save is no hit on them. The save must
// not evict that prefix, even if the node was giving it up.
func TestSaveTakesItsPrefixBack(t *testing.T) {
	withFullDisk(t, func(t *testing.T, cache *testCache) {
		offers, _ := cache.Cluster().TakeVictims(mib, anyTenant)
		cache.Cluster().EndOffer(offers[0].Blocks, false /* kept */)
		prefix := promptHashes(0, 8)
		if !slices.Contains(offers[0].Hashes(), prefix[7]) {
			t.Fatal("the oldest prompt is no victim")
		}

		cache.write.Parent = prefix[7]
		cache.put(promptHashesFrom(0, 8, 8), 8, allParts, tier.CommitOptions{Durable: true})
		if !cache.isOnDisk(prefix) {
			t.Error("the prefix was evicted")
		}
	})
}

// The borrowed blocks that fill a decode node do not keep it from taking spills.
func TestBorrowedBlocksMakeRoomForSpills(t *testing.T) {
	withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
		peer.putPrefix(promptHashes(1, borrowerBlocks))
		cache.fetchPrefixLen(promptHashes(1, borrowerBlocks))
		if admitted, err := cache.Cluster().AdmitsSpill(cache.offerOf(promptHashes(2, 8), time.Hour)); !admitted {
			t.Errorf("the spill was refused: %v", err)
		}
	})
}

// A request names its priority after its load, when its own writes have replaced the borrowed copies.
func TestEvictedBorrowedBlocksAreReadAgain(t *testing.T) {
	hashes, retention := promptHashes(1, 32), paging.Retention{Priority: 10}
	retain := func(c *testCache) { c.retain(hashes, retention, tier.RetainReplace) }
	for name, test := range map[string]struct {
		then                  func(*testCache)
		wantOwned, wantRanked int
	}{
		"priority":   {retain, len(hashes), len(hashes)},
		"release":    {func(c *testCache) { c.retain(hashes, retention, tier.RetainRelease) }, 0, 0},
		"never read": {func(c *testCache) { c.retain(promptHashes(2, 8), retention, tier.RetainRaise) }, 0, 0},
	} {
		withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
			peer.putPrefix(hashes)
			peer.putPrefix(promptHashes(2, 8))
			cache.readInChunks(hashes)
			cache.fillWithOwnPrompts(100)

			peer.beforeRead = func(context.Context, tier.RemotePage) error { time.Sleep(time.Millisecond); return nil }
			test.then(cache)
			time.Sleep(time.Second)
			settings, _ := cache.Settings(cache.nsID, hashes)
			owned, readAgain := cache.countOwned(hashes), int(peer.fetchedPages.Load())-len(hashes)
			if owned != test.wantOwned || readAgain != owned || len(settings) != test.wantRanked {
				t.Errorf(
					"%s: %d blocks were read again, %d are owned and %d have a priority",
					name,
					readAgain,
					owned,
					len(settings),
				)
			}

			// The blocks are not left pinned.
			if out, _ := cache.Drop(cache.nsID, hashes); slices.Contains(out, paging.ItemDeferred) {
				t.Errorf("%s: got %v from Drop", name, out)
			}
		})
	}
}

// A priority survives a peer's failure. After a long one, the loss is counted and the next call repairs it.
func TestRefetchFromAFailingPeer(t *testing.T) {
	hashes, other := promptHashes(1, 32), promptHashes(2, 8)
	for name, test := range map[string]struct {
		layout             string
		failingPart        int
		outage             time.Duration
		retried, abandoned int64
	}{
		"brief":              {"single", 0, 2 * time.Second, 2, 0},
		"one rank":           {"ranks", 1, 2 * time.Second, 2, 0},
		"window pages":       {"hybrid", 1, 2 * time.Second, 2, 0},
		"long":               {"single", 0, 90 * time.Second, tier.MaxReadRetries, 1},
		"one rank, long":     {"ranks", 1, 90 * time.Second, tier.MaxReadRetries, 1},
		"window pages, long": {"hybrid", 1, 90 * time.Second, tier.MaxReadRetries, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			ns := testNamespaces()[test.layout]
			peer := &fakePeer{testCache: openCache(t, ns, 8*mib, tier.Config{})}
			cache := openCache(t, ns, 8*mib, tier.Config{Peers: peer, TrackChanges: true})
			for _, prompt := range [][]paging.BlockHash{hashes, other} {
				peer.putPrefix(prompt)
				cache.fetchPrefixLen(prompt)
				_, _ = cache.Drop(cache.nsID, prompt)
			}

			recovers := time.Now().Add(test.outage)
			peer.beforeRead = func(_ context.Context, p tier.RemotePage) error {
				if p.Part == test.failingPart && slices.Contains(hashes[16:], p.Hash) && time.Now().Before(recovers) {
					return paging.ErrUnavailable
				}
				return nil
			}
			relyOn := func(prompt []paging.BlockHash) {
				cache.retain(prompt, paging.Retention{Priority: 10}, tier.RetainReplace)
				synctest.Wait()
			}
			relyOn(hashes)
			if relyOn(other); cache.countOwned(other) != len(other) {
				t.Errorf("%s: the failing chain holds up another", name)
			}

			if time.Sleep(2 * time.Minute); test.abandoned > 0 {
				relyOn(hashes)
			}
			m, backlog := cache.Metrics(), cache.RefetchBacklog()
			if m.RetriedRefetches != test.retried || m.AbandonedRefetches != test.abandoned || backlog > 0 {
				t.Errorf("%s: %d retried, %d abandoned, and a backlog of %d",
					name, m.RetriedRefetches, m.AbandonedRefetches, backlog)
			}

			_, _ = peer.Drop(peer.nsID, hashes)
			settings, _ := cache.Settings(cache.nsID, hashes)
			settings = slices.DeleteFunc(settings, func(s tier.BlockSettings) bool {
				return s.Retention.Priority != 10
			})
			if got := cache.fetchPrefixLen(hashes); got != len(hashes) || len(settings) != got {
				t.Errorf("%s: %d blocks are here, and %d have their settings", name, got, len(settings))
			}
		})
	}
}

// The node stops accepting priorities for blocks that their owner has lost.
func TestRefetchOfLostBlocks(t *testing.T) {
	withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 8)
		peer.putPrefix(hashes)
		cache.fetchPrefixLen(hashes)
		cache.fillWithOwnPrompts(100)
		_, _ = peer.Drop(peer.nsID, hashes)

		for _, want := range []paging.ItemOutcome{paging.ItemAccepted, paging.ItemMissing} {
			out, _ := cache.Retain(cache.nsID, hashes, paging.Retention{Priority: 10}, tier.RetainReplace)
			time.Sleep(2 * time.Minute)
			if abandoned := cache.Metrics().AbandonedRefetches; out[0] != want || abandoned != 1 {
				t.Errorf("got %v and %d abandoned reads, want %v and 1", out[0], abandoned, want)
			}
		}
	})
}

// If the object store steps in for a peer, no owner has counted the read.
func TestBlocksFromTheStoreAreAdopted(t *testing.T) {
	withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes := promptHashes(1, 8)
		peer.putPrefix(hashes)
		peer.fromStore.Store(true)
		cache.fetchPrefixLen(hashes)
		if got := cache.Metrics().Adoptions; cache.countOwned(hashes) != 8 || got["object_store"] != 8 {
			t.Errorf("%d of 8 blocks are owned: %v", cache.countOwned(hashes), got)
		}
	})
}

// One call is enough for a prompt of several chunks, even while queued requests hold the budget for prefetches.
func TestRefetchNeedsNoPrefetchBudget(t *testing.T) {
	withBorrower(t, tier.Config{}, true, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes, queued := promptHashes(1, borrowerBlocks/2), promptHashes(2, borrowerBlocks/4)
		peer.putPrefix(hashes)
		cache.readInChunks(hashes)
		cache.fillWithOwnPrompts(100)
		cache.putPrefix(queued)
		defer cache.prefetchAll(queued).Cancel()

		cache.retain(hashes, paging.Retention{Priority: 10}, tier.RetainReplace)
		time.Sleep(time.Second)
		settings, _ := cache.Settings(cache.nsID, hashes)
		if owned := cache.countOwned(hashes); owned != len(hashes) || len(settings) != len(hashes) {
			t.Errorf("of %d blocks, %d are owned and %d have the priority", len(hashes), owned, len(settings))
		}
	})
}

// A priority brings back every page that a hit needs.
func TestRefetchIsComplete(t *testing.T) {
	for name, ns := range map[string]func() *paging.Namespace{
		"full attention": func() *paging.Namespace { return singlePartNamespace(4096) },
		"hybrid":         slidingWindowNamespace,
	} {
		synctest.Test(t, func(t *testing.T) {
			peer := &fakePeer{testCache: openCache(t, ns(), 16*mib, tier.Config{})}
			ramBytes := int64(borrowerBlocks * 4096)
			if name == "hybrid" {
				ramBytes *= 6 // its blocks are larger
			}
			cache := openCache(t, ns(), ramBytes, tier.Config{Peers: peer, TrackChanges: true})
			hashes := promptHashes(1, borrowerBlocks/3)
			peer.putPrefix(hashes)
			cache.fetchPrefixLen(hashes)
			for prompt := range 200 {
				cache.putPrefix(promptHashes(100+prompt, 10))
			}

			read := peer.fetchedPages.Load()
			cache.retain(hashes, paging.Retention{Priority: 10}, tier.RetainRaise)
			time.Sleep(time.Second)
			if settings, _ := cache.Settings(cache.nsID, hashes); len(settings) != len(hashes) {
				t.Errorf("%s: %d of %d blocks have the priority", name, len(settings), len(hashes))
			}
			before := peer.fetchedPages.Load()
			if before != 2*read {
				t.Errorf("%s: %d of %d pages were read again", name, before-read, read)
			}
			if got := cache.fetchPrefixLen(hashes); got != len(hashes) || peer.fetchedPages.Load() > before {
				t.Errorf("%s: %d of %d blocks hit, with %d pages from the peer",
					name, got, len(hashes), peer.fetchedPages.Load()-before)
			}
		})
	}
}

// The TP ranks of an engine make one request, in any order, even if the copy is evicted between them.
func TestTPRanksBorrowOnce(t *testing.T) {
	for name, isOtherRank := range map[string][]bool{
		"rank 0 first":   {false, true, true},
		"rank 0 last":    {true, true, false},
		"without rank 0": {true, true},
	} {
		for _, evicts := range []bool{false, true} {
			withBorrower(t, tier.Config{}, true, func(t *testing.T, cache *testCache, peer *fakePeer) {
				hashes := promptHashes(1, 8)
				peer.putPrefix(hashes)

				const requests = 9 // the eighth repeat adopts the blocks
				for request := range requests {
					want := 0
					if request == requests-1 {
						want = len(hashes)
					}
					for rank, skip := range isOtherRank {
						if evicts {
							cache.fillWithOwnPrompts(100 * (1 + 3*request + rank))
						}
						cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, SkipHitStats: skip}).Release()
					}
					if got := cache.countOwned(hashes); got != want {
						t.Errorf("%s, evicted: %t: %d blocks are owned after request %d", name, evicts, got, request+1)
					}
					time.Sleep(time.Minute)
				}
			})
		}
	}
}

// A block that the disk has evicted is written again after a peer's read, because that peer does not write it.
func TestPeerReadRenewsWriteback(t *testing.T) {
	withFullDisk(t, func(t *testing.T, cache *testCache) {
		hashes := promptHashes(0, 8)
		if cache.putDurable(promptHashes(8, 8)); cache.isOnDisk(hashes) {
			t.Fatal("the oldest prompt is still on disk")
		}
		cache.serveToPeer(hashes)
		if time.Sleep(time.Second); !cache.isOnDisk(hashes) {
			t.Error("the blocks are not on disk")
		}
	})
}

// A hit on a borrowed copy does for the owner's blocks what a read from the owner does, even if the owner would not
// promise to keep them.
func TestHitOnABorrowedCopyRenewsTheOwnersBlocks(t *testing.T) {
	borrowFrom := func(t *testing.T, owner *testCache, cfg tier.Config, hashes []paging.BlockHash) *testCache {
		cfg.Peers = &fakePeer{testCache: owner}
		borrower := openCache(t, owner.ns, mib, cfg)
		borrower.fetchPrefixLen(hashes)
		return borrower
	}
	hit := func(borrower *testCache, hashes []paging.BlockHash) {
		time.Sleep(time.Minute)
		borrower.fetchPrefixLen(hashes)
		time.Sleep(time.Second)
	}

	t.Run("maximum age", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			ns, hashes := singlePartNamespace(4096), promptHashes(1, 8)
			cfg := tier.Config{Quotas: map[string]tier.Quota{ns.Tenant: {MaxAge: time.Hour}}}
			owner := openCache(t, ns, mib, cfg)
			owner.putPrefix(hashes)
			borrower := borrowFrom(t, owner, cfg, hashes)

			time.Sleep(30 * time.Minute)
			hit(borrower, hashes)
			if time.Sleep(59 * time.Minute); owner.lookupPrefixLen(hashes) != len(hashes) {
				t.Error("the blocks have expired within an hour of their last use")
			}
			if time.Sleep(2 * time.Minute); owner.lookupPrefixLen(hashes) != 0 {
				t.Error("the blocks have outlived their maximum age")
			}
		})
	})

	t.Run("victim", func(t *testing.T) {
		withFullDisk(t, func(t *testing.T, owner *testCache) {
			var all []paging.BlockHash
			for id := range 8 {
				all = append(all, promptHashes(id, 8)...)
			}
			borrower := borrowFrom(t, owner, tier.Config{}, all)
			offers, _ := owner.Cluster().TakeVictims(mib, anyTenant)
			victims := offers[0].Hashes()
			owner.Cluster().EndOffer(offers[0].Blocks, false /* kept */)

			hit(borrower, victims)
			if owner.putDurable(promptHashes(8, 8)); !owner.isOnDisk(victims) {
				t.Error("the blocks were evicted")
			}
		})
	})

	t.Run("evicted from the disk", func(t *testing.T) {
		withFullDisk(t, func(t *testing.T, owner *testCache) {
			hashes := promptHashes(0, 8)
			borrower := borrowFrom(t, owner, tier.Config{}, hashes)
			for id := 1; id < 8; id++ {
				owner.fetchPrefixLen(promptHashes(id, 8))
			}
			if owner.putDurable(promptHashes(8, 8)); owner.isOnDisk(hashes) {
				t.Fatal("the oldest prompt is still on disk")
			}

			if hit(borrower, hashes); !owner.isOnDisk(hashes) {
				t.Error("the blocks are not on disk")
			}
		})
	})
}
