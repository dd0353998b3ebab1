package cluster_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
)

// TestRandomClusters runs three to five nodes under random load and faults. No Fetch may fail or
// return a wrong byte. Once the faults stop, every replica must match what the nodes hold, and
// every node must get exactly the prefix that the cluster holds.
func TestRandomClusters(t *testing.T) {
	t.Parallel()
	first, n := clustertest.Seeds(2, 20)
	for seed := first; seed < first+uint64(n); seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				t.Cleanup(func() {
					if t.Failed() {
						t.Logf("KVTIER_SEED=%d", seed)
					}
				})
				runRandomCluster(t, seed)
			})
		})
	}
}

const (
	faultRounds   = 2
	faultDuration = 12 * time.Second
	chainCount    = 12
	chainBlocks   = 24
)

// runRandomCluster alternates between a period of load and faults, and a check of the healed
// cluster.
func runRandomCluster(t *testing.T, seed uint64) {
	rng := rand.New(rand.NewPCG(seed, 0))
	tc := startCluster(t, 3+rng.IntN(3), func(tc *testCluster) {
		tc.RAMMiB = 1 + rng.Int64N(2)
		tc.DiskMiB = 1 + rng.Int64N(3)
		tc.GracePeriod = time.Duration(5+rng.IntN(600)) * time.Second
	})

	for range faultRounds {
		stop := make(chan struct{})
		var load sync.WaitGroup
		for _, node := range tc.Nodes {
			nodeRNG := rand.New(rand.NewPCG(rng.Uint64(), 1))
			load.Go(func() { node.runLoad(nodeRNG, stop) })
		}

		tc.injectFaults(rng)
		tc.heal()
		close(stop)
		load.Wait()
		tc.Leader()
		tc.waitForClaims()
		tc.checkFetchesMatchCluster(rng)
		tc.waitForClaims()
	}
}

// runLoad simulates a node's engines until stop is closed.
func (node *testNode) runLoad(rng *rand.Rand, stop <-chan struct{}) {
	for {
		select {
		case <-stop:
			return
		case <-time.After(time.Duration(1+rng.IntN(150)) * time.Millisecond):
		}

		ns, parts := node.tc.NamespaceID, onePart
		if rng.IntN(2) == 0 {
			ns = node.tc.twoRankNamespaceID
			parts = []paging.PartSet{rank0, rank1, bothRanks}[rng.IntN(3)]
		}

		chainID := rng.IntN(chainCount)
		switch rng.IntN(10) {
		case 0, 1, 2: // write the end of a prefix
			n := 1 + rng.IntN(chainBlocks)
			from := rng.IntN(n)
			node.put(ns, chain(chainID, from, n-from), from, parts)
		case 3: // move blocks out of RAM
			node.withTiers(func(h *tier.Hierarchy) error {
				_, err := h.Demote(ns, chain(chainID, rng.IntN(chainBlocks), 6), paging.TierRAM)
				return err
			})
		case 4: // delete blocks
			node.withTiers(func(h *tier.Hierarchy) error {
				_, err := h.Drop(ns, chain(chainID, rng.IntN(chainBlocks), 3))
				return err
			})
		case 5: // start a prefetch and cancel it
			node.withTiers(func(h *tier.Hierarchy) error {
				p, err := h.Prefetch(tier.PrefetchRequest{
					Namespace: ns,
					Hashes:    chain(chainID, 0, chainBlocks),
					Deadline:  time.Now().Add(2 * time.Second),
				})
				if err == nil {
					defer p.Cancel()
				}
				return err
			})
		default:
			node.fetchRandom(rng, ns, chainID)
		}
	}
}

// fetchRandom fetches a chain or a set of its blocks and checks that the deadline is met.
func (node *testNode) fetchRandom(rng *rand.Rand, ns paging.NamespaceID, chainID int) {
	req := tier.FetchRequest{Namespace: ns, Hashes: chain(chainID, 0, 1+rng.IntN(chainBlocks))}
	if rng.IntN(4) == 0 {
		req.Mode = tier.ModeSet
	}
	timeout := time.Duration(50+rng.IntN(3000)) * time.Millisecond
	got, ok := node.fetch(req, timeout)
	if ok && got.took > timeout+100*time.Millisecond {
		node.tc.T.Errorf("a Fetch at node %d took %v, its deadline was %v", node.Index, got.took, timeout)
	}
}

// withTiers calls f with the node's tiers, unless the node is down.
func (node *testNode) withTiers(f func(*tier.Hierarchy) error) {
	h, release, ok := node.Acquire()
	if !ok {
		return
	}
	defer release()
	if err := f(h); err != nil && node.IsUp() {
		node.tc.T.Errorf("node %d: %v", node.Index, err)
	}
}

// injectFaults crashes nodes and disrupts links, disks and clocks at random for faultDuration. The
// faults stay in effect until a later step or heal removes them. heal leaves clock skew in place.
func (tc *testCluster) injectFaults(rng *rand.Rand) {
	for end := time.Now().Add(faultDuration); time.Now().Before(end); {
		time.Sleep(time.Duration(rng.IntN(1500)) * time.Millisecond)
		node := pick(rng, tc.Nodes)
		other := pick(rng, tc.Nodes)
		switch rng.IntN(13) {
		case 0, 1:
			node.Raft.Hang(false)
			node.Crash()
		case 2:
			node.Raft.Hang(false)
			node.Shutdown()
		case 3, 4:
			for _, x := range tc.Nodes {
				if !x.IsUp() {
					x.Start()
				}
			}
		case 5:
			tc.Net.Isolate(node.Index, len(tc.Nodes), true)
		case 6:
			tc.Net.SetCut(node.Index, other.Index, true) // one way
		case 7:
			tc.Net.SetCut(node.Index, other.Index, true)
			tc.Net.SetCut(other.Index, node.Index, true)
		case 8:
			tc.Net.SetDelay(node.Index, other.Index, time.Duration(rng.IntN(300))*time.Millisecond)
		case 9:
			tc.Net.Reset(node.Index, other.Index)
		case 10:
			node.Raft.Hang(rng.IntN(2) == 0)
		case 11:
			node.SetSkew(time.Duration(rng.Int64N(int64(2*time.Hour))) - time.Hour)
		case 12:
			tc.killLeader()
		}

		if rng.IntN(4) == 0 {
			tc.Net.Heal()
		}
	}
}

// killLeader crashes a node that considers itself the leader, if there is one.
func (tc *testCluster) killLeader() {
	for _, node := range tc.Running() {
		if id, ok := node.Cluster.Directory().Leader(); ok && id == node.ID {
			node.Raft.Hang(false)
			node.Crash()
			return
		}
	}
}

// heal repairs the network and the Raft storage, and starts every node.
func (tc *testCluster) heal() {
	tc.Net.Heal()
	for _, node := range tc.Nodes {
		node.Raft.Hang(false)
		node.startIfDown()
	}
}

// startIfDown starts the node if it is down.
func (node *testNode) startIfDown() {
	if !node.IsUp() {
		node.Start()
	}
}

// checkFetchesMatchCluster compares each node's fetch results with the union of all nodes' blocks.
func (tc *testCluster) checkFetchesMatchCluster(rng *rand.Rand) {
	tc.T.Helper()
	tc.Eventually(10*time.Second, "full connectivity", func() bool {
		for _, node := range tc.Nodes {
			for _, other := range tc.Nodes {
				if node != other && !node.Cluster.Reachable(other.ID) {
					return false
				}
			}
		}
		return true
	})

	time.Sleep(cluster.PeerMissTTL) // let the miss hints expire
	for range 8 {
		node := pick(rng, tc.Nodes)
		chainID := rng.IntN(chainCount)
		hashes := chain(chainID, 0, chainBlocks)
		for _, x := range []struct {
			ns       paging.NamespaceID
			allParts paging.PartSet
		}{{tc.NamespaceID, onePart}, {tc.twoRankNamespaceID, bothRanks}} {
			want := tc.clusterWidePrefix(x.ns, hashes, x.allParts)
			got, ok := node.fetch(tier.FetchRequest{Namespace: x.ns, Hashes: hashes}, 5*time.Second)

			// While RAM is full of dirty pages, a Fetch returns a shorter prefix. Retry after the
			// flush.
			for start := time.Now(); ok && hasNoSpaceMiss(got.misses) && time.Since(start) < 20*time.Second; {
				time.Sleep(time.Second)
				got, ok = node.fetch(tier.FetchRequest{Namespace: x.ns, Hashes: hashes}, 5*time.Second)
			}

			// Fetching may have evicted other local blocks.
			after := tc.clusterWidePrefix(x.ns, hashes, x.allParts)
			if !ok || got.usable < min(want, after) || got.usable > max(want, after) {
				tc.T.Errorf("node %d got %d blocks of chain %d, want %d; misses: %v",
					node.Index, got.usable, chainID, want, got.misses)
			}
		}
	}
}

// hasNoSpaceMiss reports whether a fetch missed blocks for lack of space.
func hasNoSpaceMiss(misses []paging.MissRange) bool {
	return slices.ContainsFunc(misses, func(s paging.MissRange) bool { return s.Reason == paging.ReasonNoSpace })
}
