package cluster

import (
	"math"
	"slices"
	"time"

	dirstate "github.com/kvtier/kvtier/server/directory/state"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/tier"
)

// inventory adapts a Node to directory.Inventory.
type inventory Node

// Held implements directory.Inventory.
func (v *inventory) Held(buckets *dirstate.Buckets, f func(placement.BlockKey, paging.PartSet)) {
	n := (*Node)(v)

	// A full reconciliation is the time to recompute which blocks fit the claim budget.
	if *buckets == allBuckets {
		n.applyClaimBudget()
	}

	v.tier.Load().HeldBlocks(func(b tier.HeldBlock) {
		if !n.shouldClaim(&b) {
			return
		}
		k := ClaimKey(b.ID.Namespace, b.ID.Hash)
		if bucket, _ := dirstate.ClaimDigest(k, b.Parts); buckets[bucket] {
			f(k, b.Parts)
		}
	})
}

// claimBatchDelay is the pause between reads of the change feed. Without it, every stored page
// would cost a thread wake-up and a Raft commit. The first change after an idle period is not
// delayed.
const claimBatchDelay = 16 * time.Millisecond

// publishClaimsLoop forwards the tiers' change feed to the claimer.
func (n *Node) publishClaimsLoop() {
	h := n.tier.Load()
	claimer := n.claimer.Load()
	var held []tier.HeldBlock
	for {
		var missed bool
		var err error
		held, missed, err = h.Changes(n.ctx, held[:0])
		if err != nil {
			return
		}

		for _, b := range held {
			if !n.shouldClaim(&b) {
				b.Parts = paging.PartSet{}
			}
			claimer.Set(ClaimKey(b.ID.Namespace, b.ID.Hash), b.Parts)
		}

		// The feed overflowed, so only a reconciliation can find what changed.
		if missed {
			claimer.RequestReconcile()
		}

		// Do not keep the memory of a burst.
		if cap(held) > 1<<16 {
			held = nil
		}

		timer := time.NewTimer(claimBatchDelay)
		select {
		case <-timer.C:
		case <-n.ctx.Done():
			timer.Stop()
		}
	}
}

var allBuckets = func() (b dirstate.Buckets) {
	for i := range b {
		b[i] = true
	}
	return b
}()

// recencyRank ranks blocks by last use. On a tie, the start of a chain ranks above its end.
func recencyRank(b *tier.HeldBlock) uint64 {
	return uint64(b.Used)<<32 | uint64(math.MaxUint32-b.Position)
}

// applyClaimBudget sets the rank below which blocks are not claimed, so that the rest fit this
// node's share of the directory.
func (n *Node) applyClaimBudget() {
	share := n.claimShare()
	var ranks []uint64
	n.tier.Load().HeldBlocks(func(b tier.HeldBlock) { ranks = append(ranks, recencyRank(&b)) })
	if int64(len(ranks)) <= share {
		n.minClaimRank.Store(0)
		n.unclaimed.Store(0)
		return
	}

	slices.Sort(ranks)
	excess := int64(len(ranks)) - share
	if n.unclaimed.Swap(excess) == 0 {
		n.log.Warn("claim budget exceeded; the coldest blocks are not visible to peers",
			"blocks", len(ranks), "share", share)
	}
	n.minClaimRank.Store(ranks[excess])
}

func (n *Node) claimShare() int64 {
	var budget int64
	var others []int64
	n.Directory().Read(func(s *dirstate.State) {
		budget = s.MaxClaims()
		for _, x := range s.Nodes() {
			if x.ID != n.cfg.ID && x.State != kvtierv1.NodeState_NODE_STATE_LEFT {
				others = append(others, x.Claims)
			}
		}
	})
	return fairShare(budget, others)
}

// headroomDivisor reserves a fraction of an equal share for each node that is below its share, so
// that it can grow until the others recompute theirs.
const headroomDivisor = 4

// fairShare returns this node's max-min fair share of budget, given the other nodes' claim counts.
// It sorts others.
func fairShare(budget int64, others []int64) int64 {
	slices.Sort(others)
	share := budget / int64(len(others)+1)
	headroom := share / headroomDivisor
	for i, claims := range others {
		claims += headroom
		if claims >= share {
			break
		}
		budget -= claims
		share = budget / int64(len(others)-i)
	}
	return share
}

func (n *Node) shouldClaim(b *tier.HeldBlock) bool {
	return b.Parts.IsEmpty() || (!n.drained.Load() && recencyRank(b) >= n.minClaimRank.Load())
}

// WouldClaim reports whether this node publishes a claim for a local block.
func (n *Node) WouldClaim(b *tier.HeldBlock) bool { return n.shouldClaim(b) }

// Unclaimed returns the number of local blocks that do not fit the claim budget.
func (n *Node) Unclaimed() int64 { return n.unclaimed.Load() }
