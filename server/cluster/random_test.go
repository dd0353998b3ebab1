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
	chains        = 12
	chainBlocks   = 24
)

// runRandomCluster alternates between a period of load and faults, and a check of the healed
// cluster.
func runRandomCluster(t *testing.T, seed uint64) {
	r := rand.New(rand.NewPCG(seed, 0))
	tc := startCluster(t, 3+r.IntN(3), func(tc *testCluster) {
		tc.RAMMiB = 1 + r.Int64N(2)
		tc.DiskMiB = 1 + r.Int64N(3)
		tc.GraceTime = time.Duration(5+r.IntN(600)) * time.Second
	})

	for range faultRounds {
		stop := make(chan struct{})
		var load sync.WaitGroup
		for _, m := range tc.Nodes {
			rng := rand.New(rand.NewPCG(r.Uint64(), 1))
			load.Go(func() { m.runLoad(rng, stop) })
		}

		tc.injectFaults(r)
		tc.heal()
		close(stop)
		load.Wait()
		tc.Leader()
		tc.waitForClaims()
		tc.checkFetchesMatchCluster(r)
		tc.waitForClaims()
	}
}

// runLoad simulates a node's engines until stop is closed.
func (m *testNode) runLoad(r *rand.Rand, stop <-chan struct{}) {
	for {
		select {
		case <-stop:
			return
		case <-time.After(time.Duration(1+r.IntN(150)) * time.Millisecond):
		}

		ns, parts := m.tc.NamespaceID, onePart
		if r.IntN(2) == 0 {
			ns = m.tc.twoRankID
			parts = []paging.PartSet{rank0, rank1, bothRanks}[r.IntN(3)]
		}

		c := r.IntN(chains)
		switch r.IntN(10) {
		case 0, 1, 2:
			n := 1 + r.IntN(chainBlocks)
			from := r.IntN(n)
			m.put(ns, chain(c, from, n-from), from, parts)
		case 3:
			m.withTiers(func(h *tier.Hierarchy) error {
				_, err := h.Demote(ns, chain(c, r.IntN(chainBlocks), 6), paging.TierRAM)
				return err
			})
		case 4:
			m.withTiers(
				func(h *tier.Hierarchy) error { _, err := h.Drop(ns, chain(c, r.IntN(chainBlocks), 3)); return err },
			)
		case 5:
			m.withTiers(func(h *tier.Hierarchy) error {
				p, err := h.Prefetch(
					tier.PrefetchRequest{
						Namespace: ns,
						Hashes:    chain(c, 0, chainBlocks),
						Deadline:  time.Now().Add(2 * time.Second),
					},
				)
				if err == nil {
					defer p.Cancel()
				}
				return err
			})
		default:
			m.fetchRandom(r, ns, c)
		}
	}
}

// fetchRandom fetches a chain or a set of its blocks and checks that the deadline is met.
func (m *testNode) fetchRandom(r *rand.Rand, ns paging.NamespaceID, c int) {
	req := tier.FetchRequest{Namespace: ns, Hashes: chain(c, 0, 1+r.IntN(chainBlocks))}
	if r.IntN(4) == 0 {
		req.Mode = tier.ModeSet
	}
	within := time.Duration(50+r.IntN(3000)) * time.Millisecond
	got, ok := m.fetch(req, within)
	if ok && got.took > within+100*time.Millisecond {
		m.tc.T.Errorf("a Fetch at node %d took %v, its deadline was %v", m.Index, got.took, within)
	}
}

// withTiers calls f with the node's tiers, unless the node is down.
func (m *testNode) withTiers(f func(*tier.Hierarchy) error) {
	h, release, ok := m.Acquire()
	if !ok {
		return
	}
	defer release()
	if err := f(h); err != nil && m.IsUp() {
		m.tc.T.Errorf("node %d: %v", m.Index, err)
	}
}

// injectFaults injects random faults. Each expires or is removed by heal.
func (tc *testCluster) injectFaults(r *rand.Rand) {
	for end := time.Now().Add(faultDuration); time.Now().Before(end); {
		time.Sleep(time.Duration(r.IntN(1500)) * time.Millisecond)
		m := pick(r, tc.Nodes)
		other := pick(r, tc.Nodes)
		switch r.IntN(13) {
		case 0, 1:
			m.Raft.Hang(false)
			m.Crash()
		case 2:
			m.Raft.Hang(false)
			m.Shutdown()
		case 3, 4:
			for _, x := range tc.Nodes {
				if !x.IsUp() {
					x.Start()
				}
			}
		case 5:
			tc.Net.Isolate(m.Index, len(tc.Nodes), true)
		case 6:
			tc.Net.SetCut(m.Index, other.Index, true) // one way
		case 7:
			tc.Net.SetCut(m.Index, other.Index, true)
			tc.Net.SetCut(other.Index, m.Index, true)
		case 8:
			tc.Net.SetDelay(m.Index, other.Index, time.Duration(r.IntN(300))*time.Millisecond)
		case 9:
			tc.Net.Reset(m.Index, other.Index)
		case 10:
			m.Raft.Hang(r.IntN(2) == 0)
		case 11:
			m.SetSkew(time.Duration(r.Int64N(int64(2*time.Hour))) - time.Hour)
		case 12:
			tc.killLeader()
		}

		if r.IntN(4) == 0 {
			tc.Net.Heal()
		}
	}
}

// killLeader crashes a node that considers itself the leader, if there is one.
func (tc *testCluster) killLeader() {
	for _, m := range tc.Running() {
		if id, ok := m.Cluster.Directory().Leader(); ok && id == m.ID {
			m.Raft.Hang(false)
			m.Crash()
			return
		}
	}
}

// heal clears every fault and starts every node.
func (tc *testCluster) heal() {
	tc.Net.Heal()
	for _, m := range tc.Nodes {
		m.Raft.Hang(false)
		m.startIfDown()
	}
}

// startIfDown starts the node if it is down.
func (m *testNode) startIfDown() {
	if !m.IsUp() {
		m.Start()
	}
}

// checkFetchesMatchCluster compares each node's fetch results with the union of all nodes' blocks.
func (tc *testCluster) checkFetchesMatchCluster(r *rand.Rand) {
	tc.T.Helper()
	tc.Eventually(10*time.Second, "full connectivity", func() bool {
		for _, m := range tc.Nodes {
			for _, other := range tc.Nodes {
				if m != other && !m.Cluster.Reachable(other.ID) {
					return false
				}
			}
		}
		return true
	})

	time.Sleep(cluster.PeerMissTTL) // let the miss hints expire
	for range 8 {
		m := pick(r, tc.Nodes)
		c := r.IntN(chains)
		hashes := chain(c, 0, chainBlocks)
		for _, x := range []struct {
			ns  paging.NamespaceID
			all paging.PartSet
		}{{tc.NamespaceID, onePart}, {tc.twoRankID, bothRanks}} {
			want := tc.clusterWidePrefix(x.ns, hashes, x.all)
			got, ok := m.fetch(tier.FetchRequest{Namespace: x.ns, Hashes: hashes}, 5*time.Second)

			// While RAM is full of dirty pages, a Fetch returns a shorter prefix. Retry after the
			// flush.
			for start := time.Now(); ok && hasNoSpaceMiss(got.misses) && time.Since(start) < 20*time.Second; {
				time.Sleep(time.Second)
				got, ok = m.fetch(tier.FetchRequest{Namespace: x.ns, Hashes: hashes}, 5*time.Second)
			}

			// Fetching may have evicted other local blocks.
			after := tc.clusterWidePrefix(x.ns, hashes, x.all)
			if !ok || got.usable < min(want, after) || got.usable > max(want, after) {
				tc.T.Errorf("node %d got %d blocks of chain %d, want %d; misses: %v",
					m.Index, got.usable, c, want, got.misses)
			}
		}
	}
}

func hasNoSpaceMiss(misses []paging.MissRange) bool {
	return slices.ContainsFunc(misses, func(s paging.MissRange) bool { return s.Reason == paging.ReasonNoSpace })
}
