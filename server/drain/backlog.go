package drain

import (
	"cmp"
	"context"
	"encoding/binary"
	"maps"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

const (
	// maxPassBlocks bounds the memory of a pass. With Llama-70B, it is over two minutes of transfers at 5 GB/s.
	maxPassBlocks = 1 << 17
	// maxBlockFailures is how often an attempt offers a block that could not be read or sent.
	maxBlockFailures = 2
)

// backlog tracks which blocks of a draining node have not moved. It lists only those that were offered, and finds
// the others by scanning the tiers. Its methods are safe for concurrent use.
type backlog struct {
	// Owned by the running attempt.
	storeBytes int64 // sent to the object store, whether it has kept them or not

	mu       sync.Mutex
	outcomes map[uint64]outcome // by shortKey
	floors   map[floorKey]floor
	lost     tally // blocks that the tiers dropped because they could not be read
	uploaded int
}

// outcome is the result of offering a block. The zero value means that it has not been offered.
type outcome struct {
	holder   *ids.NodeID // the peer that has taken it, if any
	lastUsed int64       // when it was left
	cause    kvtierv1.LeftCause
	failures uint8
	inStore  bool
}

// floor is the latest last use of a block that every peer has declined. Older blocks of the same namespace and rank
// need no offer.
type floor struct {
	lastUsed int64
	cause    kvtierv1.LeftCause
}

type floorKey struct {
	ns   paging.NamespaceID
	rank tier.Rank
}

func newBacklog() *backlog {
	return &backlog{outcomes: map[uint64]outcome{}, floors: map[floorKey]floor{}, lost: tally{}}
}

// shortKey identifies a block in 8 bytes, because a drain may send millions.
func shortKey(id paging.BlockID) uint64 {
	key := ids.KeyOfBlock(id)
	return binary.LittleEndian.Uint64(key[:])
}

// update changes a block's outcome under the lock.
func (bl *backlog) update(id paging.BlockID, change func(*outcome)) {
	key := shortKey(id)
	bl.mu.Lock()
	defer bl.mu.Unlock()
	o := bl.outcomes[key]
	change(&o)
	bl.outcomes[key] = o
}

func (bl *backlog) outcomeOf(id paging.BlockID) outcome {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	return bl.outcomes[shortKey(id)]
}

func (bl *backlog) hasMoved(id paging.BlockID) bool { return bl.outcomeOf(id).holder != nil }

func (bl *backlog) forget(id paging.BlockID) { bl.update(id, func(o *outcome) { *o = outcome{} }) }

func (bl *backlog) markMoved(id paging.BlockID, to *ids.NodeID) {
	bl.update(id, func(o *outcome) { *o = outcome{holder: to} })
}

func (bl *backlog) markUploaded(id paging.BlockID) {
	bl.update(id, func(o *outcome) {
		*o = outcome{inStore: true}
		bl.uploaded++
	})
}

// markLeft records that no peer has taken b.
func (bl *backlog) markLeft(b *unreplicatedBlock, cause kvtierv1.LeftCause) {
	bl.update(b.id, func(o *outcome) {
		*o = outcome{cause: cause, lastUsed: b.LastUsed, failures: o.failures + 1}
		if cause == leftUnreadable || cause == leftUnreachable {
			return
		}
		o.failures = maxBlockFailures
		if key := (floorKey{b.id.Namespace, b.ownRank}); b.LastUsed > bl.floors[key].lastUsed {
			bl.floors[key] = floor{b.LastUsed, cause}
		}
	})
}

// markLost records a block that no scan will find any more.
func (bl *backlog) markLost(finder *replicaFinder, b *unreplicatedBlock) {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	bl.lost.add(finder, b, leftUnreadable)
}

// forgetFailures lets the next pass offer all blocks again that have not moved.
func (bl *backlog) forgetFailures() {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	clear(bl.floors)
	maps.DeleteFunc(bl.outcomes, func(_ uint64, o outcome) bool { return o.cause != 0 })
}

// floorCause returns why the peers would decline b, or 0 if they may take it.
func (bl *backlog) floorCause(b *unreplicatedBlock) kvtierv1.LeftCause {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	if f := bl.floors[floorKey{b.id.Namespace, b.ownRank}]; b.LastUsed < f.lastUsed {
		return f.cause
	}
	return 0
}

// scan calls f with every block that has not moved. A peer may have evicted a copy, restarted
// or begun a drain of its own, so scan asks each for those that it has taken. It reports whether the directory lists
// all of them.
func (bl *backlog) scan(
	ctx context.Context,
	finder *replicaFinder,
	f func(*unreplicatedBlock, outcome),
) (allClaimed bool) {
	type query struct {
		holder ids.NodeID
		ns     paging.NamespaceID
	}

	allClaimed = true
	isSilent := map[ids.NodeID]bool{}
	finder.eachChunk(func(blocks []unreplicatedBlock) {
		if ctx.Err() != nil {
			return
		}
		moved := map[query][]unreplicatedBlock{}
		for i := range blocks {
			switch b, o := &blocks[i], bl.outcomeOf(blocks[i].id); {
			case o.holder != nil:
				q := query{*o.holder, b.id.Namespace}
				moved[q] = append(moved[q], *b)
			case o.inStore:
			case b.Rank == tier.RankLow:
				f(b, outcome{cause: leftLowValue, failures: maxBlockFailures})
			case b.LastUsed > o.lastUsed: // a use since the offer has made it worth more
				f(b, outcome{})
			default:
				f(b, o)
			}
		}

		for q, blocks := range moved {
			var held []paging.PartSet
			if finder.up[q.holder] && !isSilent[q.holder] {
				callCtx, cancel := context.WithTimeout(ctx, callTimeout)
				held, _, _ = finder.r.cluster.QueryStoredParts(callCtx, q.holder, q.ns, hashesOf(blocks))
				isSilent[q.holder] = callCtx.Err() != nil
				cancel()
			}
			for i := range blocks {
				switch b := &blocks[i]; {
				case held != nil && held[i].Contains(b.parts):
					allClaimed = allClaimed && b.isClaimed()
				case held == nil:
					// If the remaining peers have declined hotter blocks, no pass offers this one again. It must then
					// have their cause, or the loss of one peer would fail the drain in every attempt.
					b.peer = ids.NodeID{}
					f(b, outcome{holder: &q.holder, cause: cmp.Or(bl.floorCause(b), leftUnreachable)})
				default:
					b.peer = ids.NodeID{} // the claim is stale
					f(b, outcome{cause: leftPeersFull})
				}
			}
		}
	})
	return allClaimed
}

// selectBest returns the blocks for the next pass, hottest first. totalBytes also counts those that did not fit in,
// and isAll says that there are none.
func (bl *backlog) selectBest(
	ctx context.Context,
	finder *replicaFinder,
	mayUpload func(*unreplicatedBlock) bool,
) (best []unreplicatedBlock, totalBytes int64, isAll bool) {
	var cutoff *tier.Worth // of the best block that has been left out
	bl.scan(ctx, finder, func(b *unreplicatedBlock, o outcome) {
		if o.failures >= maxBlockFailures || (bl.floorCause(b) != 0 && !mayUpload(b)) {
			return
		}
		totalBytes += b.bytes
		if cutoff == nil || b.Compare(cutoff) > 0 {
			best = append(best, *b)
		}
		if len(best) == maxPassBlocks*3/2 {
			slices.SortFunc(best, func(x, y unreplicatedBlock) int { return y.Compare(&x.Worth) })
			best, cutoff = best[:maxPassBlocks], new(best[maxPassBlocks].Worth)
		}
	})

	// A block is useless without its prefix, whose last use may be much older if an engine has it cached.
	isListed := make(map[uint64]bool, len(best))
	for i := range best {
		isListed[shortKey(best[i].id)] = true
	}
	for i := 0; i < len(best) && len(best) < 2*maxPassBlocks; i++ {
		id := paging.BlockID{Namespace: best[i].id.Namespace, Hash: best[i].parent}
		if isListed[shortKey(id)] {
			continue
		}
		isListed[shortKey(id)] = true
		if o := bl.outcomeOf(id); o.holder == nil && !o.inStore {
			best = append(best, finder.describeOrdinary(id.Namespace, id.Hash)...)
		}
	}

	sortHottestFirst(best)
	return best, totalBytes, cutoff == nil
}

// countLeft adds the blocks to left that are nowhere else. unoffered is the cause for those that no pass has reached. It
// returns the result of scan.
func (bl *backlog) countLeft(
	ctx context.Context,
	finder *replicaFinder,
	unoffered kvtierv1.LeftCause,
	left tally,
) (allClaimed bool) {
	return bl.scan(ctx, finder, func(b *unreplicatedBlock, o outcome) {
		cause := cmp.Or(o.cause, bl.floorCause(b), unoffered)

		// If the peer that took the block has left and another remains, only the time for a new offer was lacking.
		hasLostItsHolder := o.holder != nil && o.cause == leftUnreachable
		if hasLostItsHolder && unoffered == leftDeadline && finder.hasPeerBesides(*o.holder) {
			cause = leftDeadline
		}

		// The object store's index does not overrule a failed upload of the last node.
		var inStore [1]paging.PartSet
		if store := finder.r.cfg.ObjectStore; store != nil && cause != leftNotUploaded {
			store.Locate(b.id.Namespace, []paging.BlockHash{b.id.Hash}, inStore[:])
		}

		// The claim of a peer that is unreachable, or cannot flush the block, is worth nothing.
		isOnPeer := b.isClaimed() && o.cause != leftUnreachable && o.cause != leftPeerDisks
		if !isOnPeer && !inStore[0].Contains(b.parts) {
			left.add(finder, b, cause)
		}
	})
}

// sortHottestFirst orders blocks as tier.SortForSaving does.
func sortHottestFirst(blocks []unreplicatedBlock) {
	tier.SortForSaving(blocks,
		func(b *unreplicatedBlock) *tier.Worth { return &b.Worth },
		func(b *unreplicatedBlock) (key, parent paging.BlockID) {
			return b.id, paging.BlockID{Namespace: b.id.Namespace, Hash: b.parent}
		})
}
