package tier_test

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

const queuePageBytes = 64 << 10

// openWithPromptsOnDisk returns a cache with RAM for 64 blocks, and prompts that are only on its disk.
func openWithPromptsOnDisk(t *testing.T, prompts, blocks int) (*testCache, [][]paging.BlockHash) {
	cache := openCache(
		t,
		singlePartNamespace(queuePageBytes),
		4*mib,
		tier.Config{},
		tiertest.NewMap(64*mib),
	)
	chains := make([][]paging.BlockHash, prompts)
	for i := range chains {
		chains[i] = promptHashes(i, blocks)
		for first := 0; first < blocks; first += 16 {
			cache.putOnDiskOnly(chains[i][first : first+16])
		}
	}
	return cache, chains
}

// Sixteen prompts total four times RAM. Each is leased briefly, so all can hit within the timeout.
func TestBurstWaitsItsTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache, chains := openWithPromptsOnDisk(t, 16, 16)
		var fetches sync.WaitGroup
		for i, hashes := range chains {
			fetches.Go(func() {
				pinned := cache.fetch(timeoutContext(t, 20*time.Second), tier.FetchRequest{Hashes: hashes})
				defer pinned.Release()
				if pinned.UsableBlocks != len(hashes) {
					t.Errorf("prompt %d: got %d blocks and misses %v, want all", i, pinned.UsableBlocks, pinned.Misses)
				}
				time.Sleep(50 * time.Millisecond)
			})
		}
		fetches.Wait()
	})
}

// A load that waits for room pins nothing and delays no hit. If no room appears, it takes what there is.
func TestWaitingLoadHoldsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache, chains := openWithPromptsOnDisk(t, 2, 32)
		cache.fetchPrefixLen(chains[1][:4])
		held := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: chains[0]})
		defer held.Release()

		result := make(chan *tier.PinnedPages, 1)
		go func() { result <- cache.fetch(timeoutContext(t, time.Minute), tier.FetchRequest{Hashes: chains[1]}) }()
		synctest.Wait()
		if got := cache.Metrics().LeasedBytes; len(result) > 0 || got != 32*queuePageBytes {
			t.Fatalf("%d bytes are pinned and %d fetches ended, want only the first lease", got, len(result))
		}

		hit := cache.fetch(timeoutContext(t, time.Minute), tier.FetchRequest{Hashes: chains[1][:4]})
		if hit.Release(); hit.UsableBlocks != 4 || len(result) > 0 {
			t.Errorf("got %d resident blocks, want 4 while the load still waits", hit.UsableBlocks)
		}

		late := <-result
		if late.Release(); late.UsableBlocks < 16 {
			t.Errorf("got %d blocks after waiting, want those that fit", late.UsableBlocks)
		}
	})
}

// A load that waits for room holds no pins, so the blocks that it found here may be evicted. A peer still has them.
func TestWaitingLoadFindsEvictedBlocksOnPeers(t *testing.T) {
	withBorrower(t, tier.Config{}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
		hashes, other := promptHashes(1, 32), promptHashes(2, borrowerBlocks-24)
		peer.putPrefix(hashes)
		cache.fetchPrefixLen(hashes[:8])
		cache.putPrefix(other)
		held := cache.fetch(t.Context(), tier.FetchRequest{Hashes: other})

		result := make(chan *tier.PinnedPages, 1)
		go func() { result <- cache.fetch(timeoutContext(t, time.Minute), tier.FetchRequest{Hashes: hashes}) }()
		synctest.Wait()
		cache.putPrefix(promptHashes(3, 24))
		if inRAM, _ := cache.inRAMAndOnDisk(hashes[0]); inRAM || len(result) > 0 {
			t.Fatalf("the first block is in RAM: %t, and %d fetches ended, want neither", inRAM, len(result))
		}

		held.Release()
		pinned := <-result
		if pinned.Release(); pinned.UsableBlocks != len(hashes) {
			t.Errorf("got %d blocks and misses %v, want all", pinned.UsableBlocks, pinned.Misses)
		}
	})
}

// A prompt of five times RAM arrives whole, in chunks, and counts no miss.
func TestPromptLargerThanRAMArrivesInChunks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache, chains := openWithPromptsOnDisk(t, 1, 320)
		hashes := chains[0]
		probe := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, Chunked: true, ResidentOnly: true})
		if probe.Release(); probe.UsableBlocks != 0 || len(probe.Misses) > 0 {
			t.Fatalf("probe: got %d blocks and misses %v, want neither", probe.UsableBlocks, probe.Misses)
		}

		for first := 0; first < len(hashes); {
			req := tier.FetchRequest{Hashes: hashes[first:], FirstBlock: first, Chunked: true}
			pinned := cache.fetch(timeoutContext(t, time.Minute), req)
			if pinned.Release(); pinned.UsableBlocks != 8 || len(pinned.Misses) > 0 {
				t.Fatalf("block %d: got %d blocks and misses %v, want 8", first, pinned.UsableBlocks, pinned.Misses)
			}
			first += pinned.UsableBlocks
		}

		absent := cache.fetch(
			timeoutContext(t, time.Minute),
			tier.FetchRequest{Hashes: promptHashes(9, 4), Chunked: true},
		)
		if absent.Release(); len(absent.Misses) != 1 || absent.Misses[0].Reason != paging.ReasonNotFound {
			t.Errorf("got misses %v, want ReasonNotFound", absent.Misses)
		}
	})
}

// The end of a prompt is among the oldest blocks of a full node, and survives the chunks that are loaded before it.
func TestChunksDoNotEvictTheRestOfTheirPrompt(t *testing.T) {
	for _, policy := range []string{"default", "lru"} {
		withBorrower(t, tier.Config{RAMPolicy: policy}, false, func(t *testing.T, cache *testCache, peer *fakePeer) {
			hashes := promptHashes(1, 48)
			peer.putPrefix(hashes[:40])
			cache.putPrefix(promptHashes(0, 1)) // the first victim of LRU
			cache.put(hashes[40:], 40, allParts, tier.CommitOptions{})
			for id := 2; cache.Metrics().EvictedBlocks == 0; id++ {
				cache.putPrefix(promptHashes(id, 1))
			}

			stored := cache.lookupPrefixLen(hashes)
			if stored <= 40 {
				t.Fatalf("%s: only %d blocks are stored before the load", policy, stored)
			}
			cache.readInChunks(hashes[:stored])
		})
	}
}

// Other prompts do not push a prompt off the disk between its chunks, unless the load has ended.
func TestRestOfPromptIsKeptWhileItLoads(t *testing.T) {
	for name, test := range map[string]struct {
		residentOnly bool
		pause        time.Duration
		misses, want bool
	}{
		"after a chunk":            {want: true},
		"after the resident pages": {residentOnly: true, want: true},
		"the caller is gone":       {pause: time.Minute},
		"after a miss":             {misses: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			disk := tiertest.NewMap(8 * mib)
			cache := openCache(t, singlePartNamespace(queuePageBytes), 4*mib, tier.Config{DiskPolicy: "lru"}, disk)
			hashes := promptHashes(1, 32)
			cache.putOnDiskOnly(hashes)

			req := tier.FetchRequest{Hashes: hashes, Chunked: true, ResidentOnly: test.residentOnly}
			cache.fetch(t.Context(), req).Release()
			if test.misses {
				req.Hashes, req.FirstBlock = append(promptHashes(2, 1), hashes[8:]...), 7
				cache.fetch(t.Context(), req).Release()
			}
			time.Sleep(test.pause)
			for id := range 32 {
				cache.putDurable(promptHashes(10+id, 8))
			}

			for i := 8; i < len(hashes); i++ {
				if _, onDisk := cache.inRAMAndOnDisk(hashes[i]); onDisk != test.want {
					t.Fatalf("%s: block %d is on disk: %v, want %v", name, i, onDisk, test.want)
				}
			}
		})
	}
}

// A long prompt whose head fills RAM does not wait for the room that its own pages take.
func TestResidentHeadDoesNotWait(t *testing.T) {
	const resident = 54
	for name, chunked := range map[string]bool{"whole": false, "chunked": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cache, chains := openWithPromptsOnDisk(t, 2, 96)
				held := cache.fetch(timeoutContext(t, time.Second), tier.FetchRequest{Hashes: chains[1][:1]})
				defer held.Release()
				cache.fetchPrefixLen(chains[0][:resident])

				result := make(chan *tier.PinnedPages, 1)
				req := tier.FetchRequest{Hashes: chains[0], Chunked: chunked}
				go func() { result <- cache.fetch(timeoutContext(t, time.Hour), req) }()
				time.Sleep(time.Minute)
				if len(result) == 0 {
					t.Error("the fetch still waits for room")
				}

				pinned := <-result
				defer pinned.Release()
				if got := pinned.UsableBlocks; got < resident || (chunked && got > resident) {
					t.Errorf("got %d blocks with %d resident", got, resident)
				}
			})
		})
	}
}
