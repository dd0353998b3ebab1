package cluster_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// storeFault describes how a fakeStore answers. The zero value answers at once.
type storeFault struct {
	latency, perPage time.Duration
	fails            bool
}

// fakeStore has every block, in packs of one run.
type fakeStore struct {
	tc *testCluster

	mu       sync.Mutex
	fault    storeFault
	requests int
}

// set changes the fault, and returns the number of requests since the previous call.
func (s *fakeStore) set(fault storeFault) (requests int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	requests = s.requests
	s.fault, s.requests = fault, 0
	return requests
}

func (s *fakeStore) Locate(_ paging.NamespaceID, _ []paging.BlockHash, parts []paging.PartSet) {
	for i := range parts {
		parts[i] = paging.PartsOf(0)
	}
}

func (s *fakeStore) Split(_ paging.NamespaceID, pages []tier.RemotePage) [][]int {
	indexes := make([]int, len(pages))
	for i := range indexes {
		indexes[i] = i
	}
	return slices.Collect(slices.Chunk(indexes, paging.RunBlocks))
}

func (s *fakeStore) Read(
	ctx context.Context,
	ns paging.NamespaceID,
	pages []tier.RemotePage,
	progress func(int),
	done func(int, uint64, error),
) error {
	s.mu.Lock()
	fault := s.fault
	s.requests++
	s.mu.Unlock()
	if fault.fails {
		return errors.New("injected outage")
	}

	for i, wait := 0, fault.latency; i < len(pages); i, wait = i+1, fault.perPage {
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			return ctx.Err()
		}
		progress(copy(pages[i].Dst, s.tc.page(ns, pages[i].Hash, 0, 0)))
		done(i, paging.Checksum(pages[i].Dst), nil)
	}
	return nil
}

const storePromptBlocks = 256

var latestLoadID atomic.Uint64

// withStore runs a test in which a peer has the first prompt, and the store has every block.
func withStore(t *testing.T, test func(t *testing.T, s *fakeStore, reader, peer *testNode, onPeer []paging.BlockHash)) {
	t.Helper()
	s := new(fakeStore)
	withCluster(
		t,
		3,
		func(tc *testCluster) { tc.RAMMiB, tc.Store, s.tc = 16, s, tc },
		func(t *testing.T, tc *testCluster) {
			onPeer := chain(1, 0, storePromptBlocks)
			tc.Nodes[1].put(tc.NamespaceID, onPeer, 0, paging.PartsOf(0))
			tc.waitForClaims()
			test(t, s, tc.Nodes[0], tc.Nodes[1], onPeer)
		},
	)
}

// fetchAgainst fetches for an engine that would compute the blocks in the given time. If that is not 0, it fetches
// only what the node admits. It drops the local copy again.
func (node *testNode) fetchAgainst(hashes []paging.BlockHash, compute, timeout time.Duration) fetchResult {
	req := tier.FetchRequest{Namespace: node.tc.NamespaceID, Hashes: hashes}
	if compute > 0 {
		req.Load = tier.Load{ID: latestLoadID.Add(1), Due: time.Now().Add(compute)}
		defer node.Tiers.EndLoad(node.tc.Namespace.Tenant, req.Load.ID)
		req.Hashes = hashes[:node.admit(req, compute).Blocks]
		if len(req.Hashes) == 0 {
			return fetchResult{}
		}
	}
	got, _ := node.fetch(req, timeout)
	time.Sleep(time.Millisecond) // lets cancelled reads end
	if _, err := node.Tiers.Drop(node.tc.NamespaceID, hashes); err != nil {
		node.tc.T.Fatal(err)
	}
	return got
}

func TestSlowStoreIsNoWorseThanRecomputing(t *testing.T) {
	t.Parallel()
	const compute, timeout = 500 * time.Millisecond, time.Minute
	for name, fault := range map[string]storeFault{
		"HighLatency":   {latency: 2 * time.Second},
		"LowThroughput": {perPage: 50 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withStore(t, func(t *testing.T, s *fakeStore, reader, _ *testNode, onPeer []paging.BlockHash) {
				stored := chain(2, 0, storePromptBlocks)
				expect := func(what string, hashes []paging.BlockHash, compute time.Duration, want int) {
					t.Helper()
					got := reader.fetchAgainst(hashes, compute, timeout)
					if got.usable != want {
						t.Fatalf("%s: %d hits and the misses %v, want %d hits", what, got.usable, got.misses, want)
					}
				}
				expect("a fast store", stored, compute, len(stored))

				// The first load finds out. It has been admitted, so it is finished.
				s.set(fault)
				expect("a store that has become slow", stored, compute, len(stored))

				// The next ones leave the store alone, although a peer is fast in between.
				s.set(fault)
				for range 10 {
					expect("a slow store", stored, compute, 0)
					expect("a peer beside the store", onPeer, compute, len(onPeer))
				}
				if requests := s.set(fault); requests > 1 {
					t.Errorf("%d requests, want at most a probe", requests)
				}
				expect("a slow engine", stored, 30*time.Second, len(stored))

				// One read from the store's cache changes nothing.
				s.set(storeFault{})
				expect("a cached pack", stored[:paging.RunBlocks], 0, paging.RunBlocks)
				s.set(fault)
				reader.fetchAgainst(stored, compute, timeout)
				if requests := s.set(fault); requests > 1 {
					t.Errorf("%d requests after one fast read, want at most a probe", requests)
				}

				s.set(storeFault{})
				reader.tc.Eventually(5*time.Second, "the store to be used again", func() bool {
					return reader.fetchAgainst(stored, compute, timeout).usable == len(stored)
				})
			})
		})
	}
}

// Small loads take long for their size, and a slow peer takes long. Neither says that the store is slow.
func TestFastStoreIsNotBlamedForOthers(t *testing.T) {
	t.Parallel()
	withStore(t, func(t *testing.T, s *fakeStore, reader, peer *testNode, onPeer []paging.BlockHash) {
		s.set(storeFault{latency: 150 * time.Millisecond})
		for range 20 {
			reader.fetchAgainst(chain(2, 0, 1), 0, time.Minute)
		}

		// The peer is worth waiting for, but would not be if it had to deliver the store's blocks too.
		reader.tc.Net.LimitRate(peer.Index, 128<<10)
		prompt := slices.Concat(onPeer[:16], chain(3, 0, 2*storePromptBlocks))
		s.set(storeFault{latency: 150 * time.Millisecond, perPage: time.Millisecond})
		if got := reader.fetchAgainst(prompt, 2*time.Second, time.Minute); got.usable != len(prompt) {
			t.Errorf("%d of %d blocks hit: %v", got.usable, len(prompt), got.misses)
		}
	})
}

func TestFetchFailsOverBetweenPeersAndTheStore(t *testing.T) {
	t.Parallel()
	slowDown := func(peer *testNode) { peer.tc.Net.LimitRate(peer.Index, 512<<10) }
	for name, c := range map[string]struct {
		harm      func(peer *testNode)
		fault     storeFault
		usesStore bool
	}{
		"HealthyPeer": {harm: func(*testNode) {}},
		"CrashedPeer": {harm: func(p *testNode) { p.Crash() }, usesStore: true},
		"SilentPeer":  {harm: func(p *testNode) { p.tc.Net.Isolate(p.Index, 3, true) }, usesStore: true},
		"SlowPeer":    {harm: slowDown, usesStore: true},
		"FailedStore": {harm: slowDown, fault: storeFault{fails: true}, usesStore: true},
		"SilentStore": {harm: slowDown, fault: storeFault{latency: time.Hour}, usesStore: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withStore(t, func(t *testing.T, s *fakeStore, reader, peer *testNode, onPeer []paging.BlockHash) {
				// The peer would need 2 s if it is slow, and as long as its stall timeout if it is silent.
				timeout := time.Second
				if c.fault != (storeFault{}) {
					timeout = 5 * time.Second
				}

				reader.fetchAgainst(onPeer, 0, timeout)
				s.set(c.fault)
				c.harm(peer)
				if got := reader.fetchAgainst(onPeer, 0, timeout); got.usable != len(onPeer) {
					t.Errorf("%d of %d blocks hit: %v", got.usable, len(onPeer), got.misses)
				}
				if requests := s.set(
					c.fault,
				); (requests > 0) != c.usesStore ||
					requests > len(onPeer)/paging.RunBlocks+1 {
					t.Errorf("%d requests to the store", requests)
				}
			})
		})
	}
}

func TestFailedStoreIsSkippedUntilAProbeSucceeds(t *testing.T) {
	t.Parallel()
	withStore(t, func(t *testing.T, s *fakeStore, reader, _ *testNode, _ []paging.BlockHash) {
		stored, down := chain(2, 0, 8), storeFault{fails: true}
		s.set(down)
		for range 10 {
			reader.fetchAgainst(stored, 0, time.Minute)
		}
		if requests := s.set(storeFault{}); requests > 2 {
			t.Errorf("%d requests, want one and at most a probe", requests)
		}
		reader.tc.Eventually(10*time.Second, "the store to be used again", func() bool {
			return reader.fetchAgainst(stored, 0, time.Minute).usable == len(stored)
		})
	})
}
