package cluster

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/claimset"
	"github.com/kvtier/kvtier/server/cluster/directory"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/node/changefeed"
	"github.com/kvtier/kvtier/tier"
)

// This file publishes claims: directory records that this node stores a block.

const (
	// slackDivisor keeps a fraction of the claim budget out of all shares. It absorbs the lag between
	// one node's new claims and another's releases.
	slackDivisor = 32

	// rescanDutyCycle limits rescans to 1/rescanDutyCycle of one core.
	rescanDutyCycle   = 50
	maxRescanInterval = 2 * time.Minute
)

// claimPublisher decides which local blocks this node claims, and passes the changes to a Claimer.
// A claim is a directory record that lets peers find a block on this node.
//
// A large cluster stores more blocks than the directory can list, so each node claims only its most
// recently used blocks, within a fair share that its tenants divide equally. A new block displaces
// the largest tenant's coldest claim in the same batch, and so becomes visible as quickly as in an
// empty directory.
//
// The change feed does not report hits. While the share is nearly full, a periodic rescan therefore
// updates the ranks, claims blocks that became hot again and fills any room that has appeared.
type claimPublisher struct {
	self      ids.NodeID
	hier      *tier.Hierarchy
	directory *directory.Directory
	log       *slog.Logger

	unclaimed atomic.Int64 // blocks beyond the share, as of the last rescan
	verifying atomic.Bool  // VerifyClaims is running
	scanMu    sync.Mutex   // serializes rescans; acquired before mu

	// mu also orders the calls of claimer.Set.
	mu         sync.Mutex
	claimer    *directory.Claimer
	claimed    *claimset.Set
	batch      uint32 // counts reads of the change feed
	drained    bool   // a drained node claims nothing
	overflowed bool   // a block may have been left out since the last rescan
}

// start joins the directory. It returns a function that stops publishing.
func (p *claimPublisher) start(
	self *kvtierv1.JoinNode,
	predecessors func(context.Context) ([]*kvtierv1.Predecessor, error),
	feed *changefeed.Feed,
) (stop func(), err error) {
	p.claimed = claimset.New(0, func(k ids.BlockKey) { p.claimer.Set(k, paging.PartSet{}) })

	// Holding scanMu delays the claimer's first scan until the feed is subscribed. Otherwise a
	// change between the scan and the subscription would be lost.
	p.scanMu.Lock()
	defer p.scanMu.Unlock()

	p.claimer, err = directory.NewClaimer(directory.ClaimerConfig{
		Directory:    p.directory,
		Self:         self,
		Inventory:    p,
		Predecessors: predecessors,
		Logger:       p.log,
	})
	if err != nil {
		return nil, err
	}
	return feed.Subscribe(p.publishChanges), nil
}

// rankOf returns the rank by which a block competes for a claim.
func rankOf(b *tier.BlockState) claimset.Rank {
	return claimset.Rank{Tenant: b.Tenant, LastUsed: b.LastUsed, Position: b.Position}
}

// publishChanges is the changefeed.Handler. It claims new blocks that fit this node's share and
// releases the claims of removed blocks. missed reports that the feed has dropped changes.
func (p *claimPublisher) publishChanges(changes []tier.BlockState, missed bool) {
	p.updateLimit()

	p.mu.Lock()
	defer p.mu.Unlock()

	// The batch number ranks these blocks above earlier ones with the same last-use time.
	p.batch++
	for i := range changes {
		b := &changes[i]
		key := ClaimKey(b.ID.Namespace, b.ID.Hash)
		rank := rankOf(b)
		rank.Batch = p.batch

		switch {
		case b.Parts.IsEmpty():
			p.claimed.Remove(key)
		case p.claimed.Offer(key, rank, dirstate.ClaimCost(b.Parts)):
			p.claimer.Set(key, b.Parts)
		}
		p.checkOverflowLocked()
	}

	// The feed overflowed, so only a reconciliation can find what changed.
	if missed {
		p.claimer.RequestReconcile()
	}
}

// checkOverflowLocked schedules a rescan if the share is nearly full. Starting early means that the
// ranks are current by the time claims are displaced.
func (p *claimPublisher) checkOverflowLocked() {
	if p.claimed.Cost()+paging.MaxPartWords > p.claimed.Limit()*9/10 {
		p.overflowed = true
	}
}

// updateLimit adapts this node's share to the other nodes' claims, and returns it.
func (p *claimPublisher) updateLimit() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()

	var budget, claimedByOthers int64
	var otherClaimCounts []int64
	p.directory.Read(func(s *dirstate.State) {
		budget = s.MaxClaims()
		_, p.drained = s.NodeCordoned(p.self)
		for _, node := range s.AllNodes() {
			if node.ID == p.self {
				continue
			}
			claimedByOthers += node.Claims
			if node.State != kvtierv1.NodeState_NODE_STATE_LEFT {
				otherClaimCounts = append(otherClaimCounts, node.Claims)
			}
		}
	})

	// A node that is above its share shrinks within a second, unless it is down. Until then, new
	// blocks displace this node's own claims instead of being refused by the directory.
	limit := min(fairShare(budget-budget/slackDivisor, otherClaimCounts), budget-claimedByOthers)
	if p.drained {
		limit = 0
	}

	p.claimed.SetLimit(limit)
	p.checkOverflowLocked()
	return p.claimed.Limit()
}

// maintain updates the share and runs rescans until ctx ends.
func (p *claimPublisher) maintain(ctx context.Context) {
	tick := time.NewTicker(maintenanceInterval)
	defer tick.Stop()

	var nextScan time.Time
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}

		p.updateLimit()
		p.mu.Lock()
		needsRescan := p.overflowed || p.unclaimed.Load() > 0
		p.mu.Unlock()

		// A rescan reads every block, so the pause after one grows with its duration.
		if start := time.Now(); needsRescan && !start.Before(nextScan) {
			p.rescan(p.claimLocked)
			nextScan = start.Add(min(rescanDutyCycle*time.Since(start), maxRescanInterval))
		}
	}
}

// rescan makes the claimed set equal to the hottest stored blocks. It calls onAdded, with p.mu
// held, for each block that it adds.
func (p *claimPublisher) rescan(onAdded func(ids.BlockKey, paging.BlockID)) {
	p.scanMu.Lock()
	defer p.scanMu.Unlock()

	// Mark every claim as stale. The scan refreshes those of blocks that are still stored and hot,
	// and the rest are released at the end.
	limit := p.updateLimit()
	p.mu.Lock()
	p.claimed.MarkStale()
	p.overflowed = false
	p.mu.Unlock()

	// Blocks are listed in any order. Without a cutoff, many cold blocks would be claimed only to
	// be displaced a moment later.
	cutoffs, storedBlocks := p.findCutoffs(limit)
	p.hier.ScanBlocks(func(b tier.BlockState) {
		if b.LastUsed < cutoffs[b.Tenant] {
			return
		}
		key := ClaimKey(b.ID.Namespace, b.ID.Hash)

		p.mu.Lock()
		defer p.mu.Unlock()
		wasClaimed := p.claimed.Has(key)
		if p.claimed.Offer(key, rankOf(&b), dirstate.ClaimCost(b.Parts)) && !wasClaimed {
			onAdded(key, b.ID)
		}
	})

	p.mu.Lock()
	defer p.mu.Unlock()
	p.checkOverflowLocked()
	p.claimed.RemoveStale()

	// Count the blocks that did not fit, and warn when that count rises from zero.
	var unclaimed int64
	if len(cutoffs) > 0 && !p.drained {
		unclaimed = max(0, storedBlocks-int64(p.claimed.Len()))
	}
	if p.unclaimed.Swap(unclaimed) == 0 && unclaimed > 0 {
		p.log.Warn("claim budget exceeded; the coldest blocks are not visible to peers",
			"blocks", storedBlocks, "share", limit)
	}
}

// findCutoffs counts the stored blocks, and returns for each tenant the last-use time below which
// its blocks do not fit within limit.
func (p *claimPublisher) findCutoffs(limit int64) (cutoffs claimset.Cutoffs, storedBlocks int64) {
	histogram := claimset.Histogram{}
	p.hier.ScanBlocks(func(b tier.BlockState) {
		histogram.Add(rankOf(&b), dirstate.ClaimCost(b.Parts))
		storedBlocks++
	})
	return histogram.Cutoffs(limit), storedBlocks
}

// claimLocked publishes a block that a rescan found. It reads the parts again, because the change
// feed may already have reported a later state than the one that the scan saw.
func (p *claimPublisher) claimLocked(key ids.BlockKey, id paging.BlockID) {
	parts, _, err := p.hier.StoredParts(id.Namespace, []paging.BlockHash{id.Hash}, paging.PartSet{})
	if err != nil || parts[0].IsEmpty() {
		p.claimed.Remove(key)
		return
	}
	p.claimer.Set(key, parts[0])
}

// ForEachStored implements directory.Inventory.
func (p *claimPublisher) ForEachStored(buckets *dirstate.Buckets, f func(ids.BlockKey, paging.PartSet)) {
	// A request for every bucket starts a reconciliation, so refresh the claimed set first. The
	// rescan need not publish new claims, because the reconciliation sends them.
	if !slices.Contains(buckets[:], false) {
		p.rescan(func(ids.BlockKey, paging.BlockID) {})
	}

	// Computing a key is the main cost of the scan, so skip blocks that are too cold to be claimed.
	p.mu.Lock()
	cutoffs := p.claimed.Coldest()
	p.mu.Unlock()

	p.hier.ScanBlocks(func(b tier.BlockState) {
		if b.LastUsed < cutoffs[b.Tenant] {
			return
		}
		key := ClaimKey(b.ID.Namespace, b.ID.Hash)
		if bucket, _ := dirstate.ClaimDigest(key, b.Parts); buckets[bucket] && p.isClaimed(key) {
			f(key, b.Parts)
		}
	})
}

func (p *claimPublisher) isClaimed(key ids.BlockKey) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.claimed.Has(key)
}

// wouldClaim reports whether a block is claimed, or is about to be.
func (p *claimPublisher) wouldClaim(b *tier.BlockState) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.claimed.Has(ClaimKey(b.ID.Namespace, b.ID.Hash)) ||
		p.claimed.Admits(rankOf(b), dirstate.ClaimCost(b.Parts))
}

// headroomDivisor reserves a fraction of an equal share for each node that is below its share, so
// that it can grow until the others recompute theirs.
const headroomDivisor = 4

// fairShare returns this node's max-min fair share of budget, given the other nodes' claim counts.
// It sorts otherClaimCounts in place.
func fairShare(budget int64, otherClaimCounts []int64) int64 {
	slices.Sort(otherClaimCounts)
	share := budget / int64(len(otherClaimCounts)+1)
	headroom := max(share/headroomDivisor, 1)

	// From the smallest node up: a node below the equal share keeps its claims plus headroom, and
	// the remaining nodes divide the rest.
	for i, claims := range otherClaimCounts {
		claims += headroom
		if claims >= share {
			break
		}
		budget -= claims
		share = budget / int64(len(otherClaimCounts)-i)
	}
	return share
}

// WouldClaim reports whether this node publishes a claim for a local block.
func (n *Node) WouldClaim(b *tier.BlockState) bool { return n.claims.wouldClaim(b) }

// UnclaimedBlocks returns the number of local blocks that do not fit the claim budget.
func (n *Node) UnclaimedBlocks() int64 { return n.claims.unclaimed.Load() }
