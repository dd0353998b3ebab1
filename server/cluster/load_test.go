package cluster_test

import (
	"math/rand/v2"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

const (
	chainCount  = 12
	chainBlocks = 24
)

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

	// Half of the fetches are loads, of which some are aborted while they wait.
	if rng.IntN(2) == 0 {
		req.Load = tier.Load{ID: rng.Uint64() | 1, Due: time.Now().Add(timeout)}
		req.Chunked = req.Mode == tier.ModePrefix
		node.withTiers(func(h *tier.Hierarchy) error {
			time.AfterFunc(time.Duration(rng.IntN(50))*time.Millisecond, func() {
				h.EndLoad(node.tc.Namespace.Tenant, req.Load.ID)
			})
			_, err := h.AdmitLoad(node.tc.T.Context(), req, timeout)
			return err
		})
	}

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
