package cluster

import (
	"context"
	"log/slog"
	"runtime"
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
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/server/node/changefeed"
	"github.com/kvtier/kvtier/tier"
)

// This file publishes claims: directory records that this node stores a run of blocks.

const (
	// slackDivisor keeps a fraction of the claim budget out of all shares. It absorbs the lag between
	// one node's new claims and another's releases.
	slackDivisor = 32

	// rescanDutyCycle limits rescans to 1/rescanDutyCycle of one core.
	rescanDutyCycle   = 50
	maxRescanInterval = 2 * time.Minute

	// stepsPerHold limits the blocks or runs that are handled per hold of the lock, which lookups need.
	stepsPerHold = 256
)

// claimPublisher decides which local runs this node claims, and passes the changes to a Claimer.
// A claim is a directory record that lets peers find a run of blocks on this node.
//
// A cluster may store more runs than the directory can list, so each node claims only its most
// recently used runs, within a fair share that its tenants divide equally. A new run displaces
// the largest tenant's coldest claim in the same batch, and so becomes visible as quickly as in an
// empty directory.
//
// The change feed does not report hits. While the share is nearly full, a periodic rescan therefore
// updates the ranks, claims runs that became hot again and fills any room that has appeared.
type claimPublisher struct {
	self      ids.NodeID
	hier      *tier.Hierarchy
	directory *directory.Directory
	log       *slog.Logger

	unclaimed atomic.Int64 // blocks beyond the share, as of the last rescan
	verifying atomic.Bool  // VerifyClaims is running
	batch     uint32       // counts reads of the change feed; owned by publishChanges
	scanMu    sync.Mutex   // serializes rescans; acquired before mu

	// mu also orders the calls of claimer.Set.
	mu         sync.Mutex
	claimer    *directory.Claimer
	stored     *runs.Table
	claimed    *claimset.Set // anchors in stored
	drained    bool          // a drained node claims nothing
	overflowed bool          // a run may have been left out since the last rescan

	scans         uint32                // counts rescans; marks the blocks that were seen since the last one began
	changedInScan map[ids.BlockKey]bool // blocks that the feed has reported during a rescan; nil otherwise
	quiet         bool                  // changes are not sent, because a reconciliation follows; false whenever mu is free
}

// newClaimPublisher returns a publisher without blocks. Set hier and directory before calling start.
func newClaimPublisher(self ids.NodeID, log *slog.Logger) *claimPublisher {
	p := &claimPublisher{self: self, log: log, stored: runs.NewTable()}
	p.claimed = claimset.New(0, func(k ids.BlockKey) { p.sendLocked(k, runs.Claim{}) })
	return p
}

// start joins the directory. It returns a function that stops publishing.
func (p *claimPublisher) start(
	self *kvtierv1.JoinNode,
	predecessors func(context.Context) ([]*kvtierv1.Predecessor, error),
	feed *changefeed.Feed,
) (stop func(), err error) {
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

// runBlock converts a block for the table of runs.
func runBlock(b *tier.BlockState) runs.Block {
	block := runs.Block{Key: ids.KeyOfBlock(b.ID), Rank: rankOf(b)}
	if b.Parent != (paging.BlockHash{}) {
		block.Parent = ClaimKey(b.ID.Namespace, b.Parent)
	}

	// A part that has a page only in every nth block would otherwise end the run each time.
	if !b.Parts.IsEmpty() {
		block.Parts = b.Parts.Union(b.Pageless)
	}
	return block
}

// publishChanges is the changefeed.Handler. It updates the claims of the blocks' runs, within this
// node's share. missed reports that the feed has dropped changes.
func (p *claimPublisher) publishChanges(changes []tier.BlockState, missed bool) {
	p.updateLimit()

	// The batch number ranks these blocks above earlier ones with the same last-use time.
	p.batch++
	for chunk := range slices.Chunk(changes, stepsPerHold) {
		blocks := make([]runs.Block, len(chunk))
		for i := range chunk {
			blocks[i] = runBlock(&chunk[i])
			blocks[i].Rank.Batch = p.batch
		}

		p.mu.Lock()
		for _, b := range blocks {
			if p.changedInScan != nil {
				p.changedInScan[b.Key] = true
			}
			b.Mark = p.scans
			p.stored.Put(b)
		}
		p.stored.TakeChanged(p.publishLocked)
		p.mu.Unlock()
	}

	// The feed overflowed, so only a reconciliation can find what changed.
	if missed {
		p.claimer.RequestReconcile()
	}
}

// publishLocked brings the claim under block k up to date, if it fits this node's share.
func (p *claimPublisher) publishLocked(k ids.BlockKey) {
	switch claim, rank := p.stored.Claim(k); {
	case claim.Parts.IsEmpty():
		p.claimed.Remove(k)
	case p.claimed.Offer(k, rank, dirstate.ClaimCost(claim.Parts)):
		p.sendLocked(k, claim)
	}
	p.checkOverflowLocked()
}

func (p *claimPublisher) sendLocked(k ids.BlockKey, claim runs.Claim) {
	if p.quiet {
		p.claimer.Revise(k, claim) // an older change would be sent after the reconciliation
	} else {
		p.claimer.Set(k, claim)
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
			p.rescan(false /* quiet */)
			nextScan = start.Add(min(rescanDutyCycle*time.Since(start), maxRescanInterval))
		}
	}
}

// rescan makes the claimed set equal to the hottest stored runs. With quiet, it leaves the directory to
// the reconciliation that follows.
func (p *claimPublisher) rescan(quiet bool) {
	p.scanMu.Lock()
	defer p.scanMu.Unlock()

	limit := p.updateLimit()
	p.refreshStored(quiet)

	// Update the ranks of the claimed runs first, so that the others displace only colder ones.
	p.mu.Lock()
	defer p.mu.Unlock()
	p.overflowed = false
	step := p.stepperLocked(quiet)
	for k := range p.stored.Anchors() {
		step(func() {
			claim, rank := p.stored.Claim(k)
			if !claim.Parts.IsEmpty() && p.claimed.Has(k) {
				p.claimed.Offer(k, rank, dirstate.ClaimCost(claim.Parts))
			}
		})
	}
	for k := range p.stored.Anchors() {
		step(func() {
			if !p.claimed.Has(k) {
				p.publishLocked(k)
			}
		})
	}
	p.checkOverflowLocked()

	// Count the blocks that did not fit, and warn when that count rises from zero.
	var unclaimed int64
	for k := range p.stored.Anchors() {
		step(func() {
			if claim, _ := p.stored.Claim(k); !claim.Parts.IsEmpty() && !p.claimed.Has(k) && !p.drained {
				unclaimed += int64(claim.Run.Len())
			}
		})
	}
	if p.unclaimed.Swap(unclaimed) == 0 && unclaimed > 0 {
		p.log.Warn("claim budget exceeded; the coldest blocks are not visible to peers",
			"blocks", p.stored.Len(), "unclaimed", unclaimed, "share", limit)
	}
}

// refreshStored makes the table of runs equal to the tiers, which also updates its ranks.
func (p *claimPublisher) refreshStored(quiet bool) {
	p.mu.Lock()
	p.scans++
	p.changedInScan = map[ids.BlockKey]bool{}
	step := p.stepperLocked(quiet)
	p.mu.Unlock()

	p.hier.ScanBlocks(func(state tier.BlockState) {
		b := runBlock(&state)
		p.mu.Lock()
		defer p.mu.Unlock()
		step(func() {
			// The feed may have reported a later state than the one that the scan saw.
			if !p.changedInScan[b.Key] {
				b.Mark = p.scans
				p.stored.Put(b)
			}
		})
	})

	// Remove the blocks that neither the scan nor the feed has reported.
	p.mu.Lock()
	defer p.mu.Unlock()
	p.changedInScan = nil
	for k, mark := range p.stored.Blocks() {
		step(func() {
			if mark != p.scans {
				p.stored.Put(runs.Block{Key: k})
			}
		})
	}
}

// stepperLocked returns a function that runs one step of a long loop under p.mu. It publishes the
// step's changes unless quiet is set, and now and then releases the lock for a moment afterwards.
func (p *claimPublisher) stepperLocked(quiet bool) func(step func()) {
	steps := 0
	return func(step func()) {
		p.quiet = quiet
		step()
		p.stored.TakeChanged(p.publishLocked)
		p.quiet = false

		if steps++; steps%stepsPerHold == 0 {
			p.mu.Unlock()
			runtime.Gosched()
			p.mu.Lock()
		}
	}
}

// ForEachStored implements directory.Inventory.
func (p *claimPublisher) ForEachStored(buckets *dirstate.Buckets, f func(ids.BlockKey, runs.Claim)) {
	// A request for every bucket starts a reconciliation, so refresh the claimed set first.
	if !slices.Contains(buckets[:], false) {
		p.rescan(true /* quiet */)
	}

	for _, k := range p.anchors() {
		if bucket, _ := dirstate.ClaimDigest(k, runs.Claim{}); buckets[bucket] {
			if claim, isClaimed := p.claimUnder(k); isClaimed {
				f(k, claim)
			}
		}
	}
}

// anchors returns the anchors of all stored runs.
func (p *claimPublisher) anchors() (anchors []ids.BlockKey) {
	p.mu.Lock()
	defer p.mu.Unlock()

	step := p.stepperLocked(false /* quiet */)
	for k := range p.stored.Anchors() {
		step(func() { anchors = append(anchors, k) })
	}
	return anchors
}

// claimUnder returns the claim that describes the run at anchor k, and whether this node makes it.
func (p *claimPublisher) claimUnder(k ids.BlockKey) (claim runs.Claim, isClaimed bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	claim, _ = p.stored.Claim(k)
	return claim, p.claimed.Has(k)
}

// wouldClaim reports whether a block's run is claimed, or is about to be.
func (p *claimPublisher) wouldClaim(b *tier.BlockState) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	anchor, _ := p.stored.Anchor(ids.KeyOfBlock(b.ID))
	return p.claimed.Has(anchor) || p.claimed.Admits(rankOf(b), dirstate.ClaimCost(b.Parts))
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
