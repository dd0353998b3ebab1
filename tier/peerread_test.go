package tier_test

import (
	"bytes"
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests check that the reads of peers are bounded, and isolated from each other and from local
// fetches.

// peerLoad is a peer's request for pages on disk.
type peerLoad struct {
	*tier.PeerReader
	loaded   atomic.Int64 // pages that have arrived intact
	released int64
}

// startPeerLoad starts loading the blocks for a peer. The reader is closed when the test ends.
func (cache *testCache) startPeerLoad(peer string, hashes []paging.BlockHash) *peerLoad {
	cache.t.Helper()
	blocks, pages := make([]paging.BlockParts, len(hashes)), make([]tier.PeerPage, len(hashes))
	for i, hash := range hashes {
		blocks[i], pages[i] = paging.BlockParts{Hash: hash, Parts: paging.PartsOf(0)}, tier.PeerPage{Block: i}
	}

	reader, err := cache.OpenPeerReader(cache.nsID, blocks)
	if err != nil {
		cache.t.Fatal(err)
	}
	cache.t.Cleanup(reader.Close)

	load := &peerLoad{PeerReader: reader}
	reader.Load(peer, pages, func(i int, data []byte, _ uint64, err error) {
		if err == nil && string(data) == string(cache.expectedPage(hashes[i], 0)) {
			load.loaded.Add(1)
		}
	})
	synctest.Wait()
	return load
}

// sendAll releases pages as they arrive, until no more do, and returns their number.
func (l *peerLoad) sendAll() int {
	for synctest.Wait(); l.released < l.loaded.Load(); synctest.Wait() {
		n := l.loaded.Load() - l.released
		l.released += n
		l.Release(int(n))
	}
	return int(l.released)
}

// openWithBlocksOnDisks returns a cache whose blocks are only on the given disks.
func openWithBlocksOnDisks(
	t *testing.T,
	pageBytes, blocks int,
	disks ...storage.Durable,
) (*testCache, []paging.BlockHash) {
	cache := openCache(t, singlePartNamespace(uint64(pageBytes)), 32*mib, tier.Config{}, disks...)
	hashes := promptHashes(1, blocks)
	cache.putOnDiskOnly(hashes)
	return cache, hashes
}

// hangReads makes the reads of a disk hang until resume is called. It returns the pages being read.
func hangReads(disk *tiertest.Faulty) (reading *atomic.Int64, resume func()) {
	reading, resumed := new(atomic.Int64), make(chan struct{})
	disk.SetLoad(func(context.Context, storage.Page) error {
		reading.Add(1)
		<-resumed
		return nil
	})
	return reading, func() {
		close(resumed)
		synctest.Wait()
	}
}

// Reads that hang on one disk delay neither the same peer's nor other peers' reads from another.
func TestHungDiskDoesNotStallPeerReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const blocks = 256
		hung := newFakeDisk(64 * mib)
		cache, hashes := openWithBlocksOnDisks(t, 64*kib, blocks, hung, newFakeDisk(64*mib))

		// Find the blocks on the healthy disk, by reading them all once.
		var onHungDisk [blocks]atomic.Bool
		position := map[paging.BlockHash]int{}
		for i, hash := range hashes {
			position[hash] = i
		}
		hung.SetLoad(func(_ context.Context, p storage.Page) error {
			onHungDisk[position[p.ID.Hash]].Store(true)
			return nil
		})
		cache.startPeerLoad("a", hashes).sendAll()
		healthy := 0
		for i := range onHungDisk {
			if !onHungDisk[i].Load() {
				healthy++
			}
		}
		if healthy == 0 || healthy == blocks {
			t.Fatalf("%d of %d blocks are on the healthy disk, want some", healthy, blocks)
		}

		// Request far more from the hung disk than its buffers and its queue depth allow.
		reading, resume := hangReads(hung)
		var loads []*peerLoad
		for _, peer := range []string{"a", "a", "b", "c", "d", "e", "f", "a"} {
			load := cache.startPeerLoad(peer, hashes)
			if got := load.sendAll(); got != healthy {
				t.Errorf("peer %s got %d pages, want the %d on the healthy disk", peer, got, healthy)
			}
			loads = append(loads, load)
		}
		if bytes := reading.Load() * 64 * kib; bytes > 16*mib {
			t.Errorf("the hung disk holds %d bytes of buffers, want at most 16 MiB", bytes)
		}

		// Requests can end while their reads still hang, and nothing stays charged to their peers.
		for _, load := range loads {
			load.Close()
		}
		resume()
		if got := cache.startPeerLoad("a", hashes).sendAll(); got != blocks {
			t.Errorf("got %d of %d pages after the disk recovered", got, blocks)
		}
	})
}

// A peer that stops receiving holds only its share of a disk's buffers, and all peers together hold
// a bounded amount.
func TestStalledPeerHoldsOnlyItsBufferShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pageBytes, blocks = 64 * kib, 128
		cache, hashes := openWithBlocksOnDisks(t, pageBytes, blocks, newFakeDisk(64*mib))
		stall := func(peers ...string) (bytes int64) {
			for _, peer := range peers {
				bytes += cache.startPeerLoad(peer, hashes).loaded.Load() * pageBytes
			}
			return bytes
		}

		if held := stall("a", "a", "a", "a", "a"); held != 4*mib {
			t.Errorf("a stalled peer holds %d bytes, want 4 MiB", held)
		}
		if got := cache.startPeerLoad("b", hashes).sendAll(); got != blocks {
			t.Errorf("another peer got %d of %d pages", got, blocks)
		}
		if held := stall("c", "d", "e", "f", "g"); held != 12*mib {
			t.Errorf("further stalled peers hold %d bytes, want the remaining 12 MiB", held)
		}
		if got := cache.fetchPrefixLen(hashes); got != blocks {
			t.Errorf("a local fetch got %d of %d blocks", got, blocks)
		}
	})
}

// A buffer returns to LoadBuffers however its read ends, but not while the disk may still write to it.
func TestLoadBuffersAreReusedOnlyAtRest(t *testing.T) {
	for _, end := range []string{"sent", "closed while reading", "timed out"} {
		synctest.Test(t, func(t *testing.T) {
			const pageBytes = 64 * kib
			region, disk := make([]byte, 4*pageBytes), newFakeDisk(64*mib)
			cache := openCache(t, singlePartNamespace(pageBytes), 32*mib, tier.Config{LoadBuffers: region}, disk)
			hashes := promptHashes(1, 8)
			cache.putOnDiskOnly(hashes)
			wantInRegion := func(want int) {
				t.Helper()
				clear(region)
				disk.SetLoad(nil)
				load, got := cache.startPeerLoad("b", hashes[2:]), 0
				for _, hash := range hashes[2:] {
					got += bytes.Count(region, cache.expectedPage(hash, 0))
				}
				if sent := load.sendAll(); got != want || sent != 6 {
					t.Errorf("%s: %d of %d pages were in the region, want %d of 6", end, got, sent, want)
				}
			}

			ioEnded := make(chan struct{})
			disk.SetLoad(func(context.Context, storage.Page) error {
				switch end {
				case "closed while reading":
					<-ioEnded
				case "timed out":
					return paging.WithPendingIO(paging.ErrIO, ioEnded)
				}
				return nil
			})
			first := cache.startPeerLoad("a", hashes[:2])
			if end != "sent" {
				first.Close()
			}
			wantInRegion(2)

			close(ioEnded)
			first.sendAll()
			wantInRegion(4)
		})
	}
}

// However many reads peers have queued, a local fetch finds room in the disk's queue.
func TestPeerReadsLeaveRoomForLocalFetches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := newFakeDisk(64 * mib)
		cache, hashes := openWithBlocksOnDisks(t, 4*kib, 16, disk)
		_, resume := hangReads(disk)
		defer resume()
		for range 100 {
			cache.startPeerLoad("a", hashes[:1])
		}

		// The reads of the peer that have started stay hung.
		disk.SetLoad(nil)
		fetched := make(chan int, 1)
		go func() { fetched <- cache.fetchPrefixLen(hashes) }()
		synctest.Wait()
		if len(fetched) == 0 {
			t.Error("the local fetch waits behind the peer's reads")
		}
		if got := <-fetched; got != len(hashes) {
			t.Errorf("the local fetch got %d of %d blocks", got, len(hashes))
		}
	})
}

// The peer now has a copy, and after a migration this node will not need the blocks again.
func TestPeerReadStartsNoWriteback(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, _ *tiertest.Faulty) {
		hashes := promptHashes(1, 4)
		cache.putPrefix(hashes)
		if cache.readAsPeer(hashes) == 0 {
			t.Fatal("the peer read nothing")
		}
		time.Sleep(tier.DefaultFlushDelay / 2)
		if n := cache.countOnDisk(hashes); n != 0 {
			t.Errorf("%d blocks were written to disk", n)
		}
	})
}
