package drain

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"math"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
)

// This file offers a draining node's ordinary blocks to its peers. Each peer decides what it takes;
// tier.OfferKind follows an offer through both nodes.
//
// A pass sorts its blocks, hottest first, and cuts them into groups that should each end up on one
// peer (groupBlocks). Several groups are under way at once (offerAll). Each gets an order in which to
// ask the peers (chooseTargets), and is cut into batches that fit one offer (makeBatches). A batch
// goes from peer to peer until none of it remains (place).
//
// The backlog records the outcome. A block has moved only if a peer has promised to keep it and, if it
// is on disk here, has it in its own last tier. A block that the end of a pass interrupts gets no
// outcome, so the next pass offers it again.

const (
	maxBatchBytes = 32 << 20
	minGroups     = 32               // per pass, so that a small cache is spread over the peers too
	flushTimeout  = 10 * time.Second // how long a peer may go without flushing a block
)

// noFault is the cause that stands for success: the peer has answered, and may get further offers.
const noFault = kvtierv1.LeftCause_LEFT_CAUSE_UNSPECIFIED

// target is what an attempt knows about a peer. The fields after turn are guarded by evacuation.mu.
type target struct {
	id ids.NodeID

	// turn holds a token during an offer. A peer does not reserve the room that it makes, so two
	// offers at once would both count the same room.
	turn chan struct{}

	// assignedBytes is the size of the blocks for which the peer was the first choice, whether it has
	// taken them or not. It only serves to spread the groups.
	assignedBytes int64

	// victimIdle is the idle time of the last block that the peer has weighed against an offer. It is
	// 0 while the peer has free room, or has not been asked.
	victimIdle time.Duration

	// fault says why the peer gets no offers. leftUnreachable lasts until retryUnreachable, and
	// leftPeerDisks for the rest of the attempt.
	fault kvtierv1.LeftCause
}

// coldness returns how old the blocks are that the peer would evict. Free room is colder than any block.
func (t *target) coldness() time.Duration {
	if t.victimIdle == 0 {
		return math.MaxInt64
	}
	return t.victimIdle
}

// batch is the blocks of one offer, best first. They have one namespace, part set, rank and preferred peer.
type batch struct {
	ns     *paging.Namespace
	parts  paging.PartSet
	blocks []unreplicatedBlock
	bytes  int64
}

// hasRoomFor reports whether one more block fits into the batch.
func (work *batch) hasRoomFor(b *unreplicatedBlock, limitBytes int64) bool {
	return work.bytes+b.bytes <= limitBytes && len(work.blocks) < tier.MaxOfferBlocks
}

// groupBlocks splits blocks, sorted hottest first, into groups of about limitBytes that each go to one node.
func groupBlocks(blocks []unreplicatedBlock, limitBytes int64) (groups [][]unreplicatedBlock) {
	start := 0
	var bytes int64
	for i := range blocks {
		// A prompt's blocks are most useful together. Sorting has given all of them the same last use,
		// so a group ends only where that changes.
		startsPrompt := i > 0 && blocks[i].LastUsed != blocks[i-1].LastUsed
		if startsPrompt && bytes >= limitBytes {
			groups = append(groups, blocks[start:i])
			start = i
			bytes = 0
		}
		bytes += blocks[i].bytes
	}
	if start < len(blocks) {
		groups = append(groups, blocks[start:])
	}
	return groups
}

// makeBatches splits blocks into batches of at most limitBytes, or of one block.
func makeBatches(finder *replicaFinder, blocks []unreplicatedBlock, limitBytes int64) (out []batch) {
	// A peer stops at the first block of an offer that it declines, so no later block may be worth
	// more to it. The blocks are sorted by the rank of their best descendant, but the peer judges each
	// by its own rank. Only among blocks that agree in both ranks are the two orders the same.
	type batchKey struct {
		ns         *paging.Namespace
		parts      paging.PartSet
		peer       ids.NodeID
		sortedRank tier.Rank
		ownRank    tier.Rank
	}

	open := map[batchKey]int{} // the index of the batch that is being filled
	for _, b := range blocks {
		ns := finder.namespaces[b.id.Namespace]
		if ns == nil {
			continue // purged meanwhile
		}

		key := batchKey{ns: ns, parts: b.parts, peer: b.peer, sortedRank: b.Rank, ownRank: b.ownRank}
		i, isOpen := open[key]
		if !isOpen || !out[i].hasRoomFor(&b, limitBytes) {
			i = len(out)
			open[key] = i
			out = append(out, batch{ns: ns, parts: b.parts})
		}
		out[i].blocks = append(out[i].blocks, b)
		out[i].bytes += b.bytes
	}
	return out
}

// batchBytes returns the size of an offer that suits the rate limit.
func (e *evacuation) batchBytes() int64 { return e.r.cluster.RateLimiter().ChunkBytes(maxBatchBytes) }

// offerSessions offers the pages of the sessions that are in use to their new owners.
func (e *evacuation) offerSessions(ctx context.Context) {
	finder := e.r.newReplicaFinder()
	moved := e.movedSessions(finder)

	offerCtx, cancel := context.WithTimeout(ctx, e.timeLeft())
	defer cancel()

	// Each session is one group. Its blocks are listed only in its turn, which bounds the memory.
	e.offerAll(offerCtx, finder, func(yield func([]unreplicatedBlock) bool) {
		for _, rec := range moved {
			blocks := e.blocksOfSession(offerCtx, finder, rec)
			if !yield(blocks) {
				return
			}
		}
	})
}

// movedSessions returns the sessions whose pages should follow them, the most recently used first.
// The pages of the others compete with all remaining blocks in the passes.
func (e *evacuation) movedSessions(finder *replicaFinder) (moved []*dirstate.Session) {
	hotWindow := hotWindowOf(e.options.GetHotWindowMs())
	hotSince := e.r.plan(e.plan).GetStartedUnixMs() - hotWindow.Milliseconds()

	e.r.eachSession(func(rec *dirstate.Session, _ int64) {
		_, wasHere := slices.BinarySearch(e.sessions, rec.GetSession())
		hasMoved := wasHere && finder.up[toNodeID(rec.GetOwner())]
		isHot := rec.GetUsedUnixMs() >= hotSince
		if hasMoved && isHot {
			moved = append(moved, rec)
		}
	})

	slices.SortFunc(moved, func(a, b *dirstate.Session) int {
		return cmp.Compare(b.GetUsedUnixMs(), a.GetUsedUnixMs())
	})
	return moved
}

// blocksOfSession returns a session's ordinary blocks on this node, with its owner as the peer to ask first.
func (e *evacuation) blocksOfSession(
	ctx context.Context,
	finder *replicaFinder,
	rec *dirstate.Session,
) (blocks []unreplicatedBlock) {
	family, hashes := e.r.cfg.Sessions.Blocks(ctx, rec)
	for _, ns := range family {
		blocks = append(blocks, finder.describeOrdinary(ns, hashes...)...)
	}
	for i := range blocks {
		blocks[i].peer = toNodeID(rec.GetOwner())
	}
	sortHottestFirst(blocks)
	return blocks
}

// offerAll offers several groups at a time, in order, until ctx ends.
func (e *evacuation) offerAll(ctx context.Context, finder *replicaFinder, groups iter.Seq[[]unreplicatedBlock]) {
	e.retryUnreachable()

	// Two groups keep a peer busy: it receives one while the other waits for its disks.
	limitByPeers := max(1, 2*len(finder.up))
	limitByRate := cluster.ConcurrentOffers(e.r.cluster.RateLimiter().Rate())

	var offers errgroup.Group
	offers.SetLimit(min(limitByPeers, limitByRate))
	for group := range groups {
		if ctx.Err() != nil {
			break
		}
		offers.Go(func() error {
			targets := e.chooseTargets(finder, group)
			for _, work := range makeBatches(finder, group, e.batchBytes()) {
				e.place(ctx, finder, work, targets)
			}
			return nil
		})
	}
	_ = offers.Wait() // offers return no errors
}

// chooseTargets returns the peers in the order in which to ask them for a group. It prefers those with free room or
// about the coldest blocks, and among them the one that has received the least.
func (e *evacuation) chooseTargets(finder *replicaFinder, group []unreplicatedBlock) (targets []*target) {
	e.mu.Lock()
	defer e.mu.Unlock()

	var coldest time.Duration // among the peers that can be the first choice
	for id := range finder.up {
		t := e.targets[id]
		if t == nil {
			t = &target{id: id, turn: make(chan struct{}, 1)}
			e.targets[id] = t
		}
		targets = append(targets, t)
		if t.fault == noFault && finder.isDurable(id) {
			coldest = max(coldest, t.coldness())
		}
	}
	if len(targets) == 0 {
		return nil
	}

	// Peers that are at least half as cold as the coldest count as equal. Otherwise all groups would
	// queue for one peer, while the others receive nothing.
	roughColdness := func(t *target) time.Duration { return min(t.coldness(), coldest/2) }
	slices.SortFunc(targets, func(a, b *target) int {
		return cmp.Or(
			trueFirst(a.fault == noFault, b.fault == noFault),
			trueFirst(finder.isDurable(a.id), finder.isDurable(b.id)),
			cmp.Compare(roughColdness(b), roughColdness(a)),
			cmp.Compare(a.assignedBytes, b.assignedBytes),
			slices.Compare(a.id[:], b.id[:]),
		)
	})

	// Count the bytes before they are sent, so that the groups that start meanwhile choose other peers.
	for i := range group {
		firstChoice, hasOwnPeer := e.targets[group[i].peer]
		if !hasOwnPeer {
			// No peer claims the block or owns its session, so it goes with the rest of the group.
			firstChoice = targets[0]
		}
		firstChoice.assignedBytes += group[i].bytes
	}
	return targets
}

// trueFirst compares two conditions for sorting.
func trueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}

// place offers a batch to one peer after another, and records the outcome of each block.
func (e *evacuation) place(ctx context.Context, finder *replicaFinder, work batch, targets []*target) {
	// If every peer has declined a hotter block than the batch's best, an offer is pointless. That does
	// not hold for a batch with a peer of its own, which may have the blocks and then needs no room.
	best := work.blocks[0]
	hasOwnPeer := best.peer != ids.NodeID{}
	if !hasOwnPeer && e.backlog.floorCause(&best) != 0 {
		return
	}

	// The batch's own peer comes first, unless that would keep the blocks off a disk. For a RAM-only
	// tenant, disks make no difference. The other batches of the group share targets, so sort a copy.
	_, limits := e.r.tier.LimitsOf(best.id.Namespace)
	isDurable := func(t *target) bool { return limits.RAMOnly || finder.isDurable(t.id) }
	targets = slices.Clone(targets)
	slices.SortStableFunc(targets, func(a, b *target) int {
		return cmp.Or(
			trueFirst(isDurable(a), isDurable(b)),
			trueFirst(a.id == best.peer, b.id == best.peer),
		)
	})

	// Start with the cause that applies if there is no peer to ask.
	cause := leftUnreachable
	if finder.onlyStoreIsLeft() {
		cause = leftNotUploaded
	}
	for _, to := range targets {
		if len(work.blocks) == 0 || ctx.Err() != nil {
			return
		}
		declined, why := e.offerTo(ctx, finder, to, work)
		work.blocks = declined

		// Keep the mildest cause, which has the lowest number: if one peer is full and another is
		// unreachable, the drain does not fail.
		cause = min(cause, why)
	}

	// The end of ctx makes every peer look unreachable, which says nothing about the blocks.
	if ctx.Err() != nil {
		return
	}
	for i := range work.blocks {
		e.backlog.markLeft(&work.blocks[i], cause)
	}
}

// offerTo offers a batch to one peer. It returns the blocks that are worth offering to another, and why.
func (e *evacuation) offerTo(
	ctx context.Context,
	finder *replicaFinder,
	to *target,
	work batch,
) (declined []unreplicatedBlock, cause kvtierv1.LeftCause) {
	resp, cause := e.call(ctx, to, work)
	if cause != noFault {
		return work.blocks, cause
	}

	// A block that is on disk here must reach the peer's disk too, or the drain would make it less durable.
	var toFlush []unreplicatedBlock
	for i, b := range work.blocks {
		if resp.GetKept()[i] && b.onDisk {
			toFlush = append(toFlush, b)
		}
	}
	unflushed := e.awaitFlush(ctx, to, work.ns, toFlush)
	if len(unflushed) == 0 {
		return e.recordAnswer(finder, to, work, resp)
	}

	// The whole batch goes to the next peer, which keeps its chains together. A peer that has no fault
	// has evicted the blocks instead of flushing them, so it is full.
	if fault := e.faultOf(to); fault != noFault {
		return work.blocks, fault
	}
	return work.blocks, leftPeersFull
}

// recordAnswer records the blocks of a batch that have moved, or that no peer could read. It returns
// the others as offerTo does.
func (e *evacuation) recordAnswer(
	finder *replicaFinder,
	to *target,
	work batch,
	resp *kvtierv1.OfferBlocksResponse,
) (declined []unreplicatedBlock, cause kvtierv1.LeftCause) {
	// The peer cannot tell a hung disk on this node from a broken network, so ask the local tiers.
	readable, _, err := e.r.tier.ReadableParts(work.ns.ID(), hashesOf(work.blocks), work.parts)
	if err != nil {
		return nil, leftUnreadable // purged meanwhile
	}

	cause = leftPeersFull
	for i, b := range work.blocks {
		if resp.GetKept()[i] {
			e.backlog.markMoved(b.id, &to.id)
			continue
		}

		switch paging.Reason(resp.GetReasons()[i]) {
		case paging.ReasonNone, paging.ReasonNoSpace, paging.ReasonOverQuota:
			// The peer has not admitted the block, or its room was gone when the block arrived.
			declined = append(declined, b)

		case paging.ReasonCorrupt, paging.ReasonWrongPage, paging.ReasonIO:
			// The copy here is damaged. If the tiers have dropped it, no later scan will count it.
			isDropped := e.r.tier.BlockState(b.id).Parts.IsEmpty()
			if isDropped {
				e.backlog.markLost(finder, &b)
			} else {
				e.backlog.markLeft(&b, leftUnreadable)
			}

		case paging.ReasonTimeout:
			// The call got through but the page did not, so another peer would probably wait as long.
			e.backlog.markLeft(&b, leftUnreadable)

		default:
			// If the block is readable here, the fault lies on the way to this peer.
			if readable[i] == work.parts {
				declined = append(declined, b)
				cause = leftUnreachable
			} else {
				e.backlog.markLeft(&b, leftUnreadable)
			}
		}
	}
	return declined, cause
}

// call makes one offer. It returns either an answer that covers every block and noFault, or a cause.
func (e *evacuation) call(
	ctx context.Context,
	to *target,
	work batch,
) (*kvtierv1.OfferBlocksResponse, kvtierv1.LeftCause) {
	// This wait is bounded, because the call that holds the turn ends with ctx. That call may have
	// found a fault, so check for one only afterwards.
	to.turn <- struct{}{}
	defer func() { <-to.turn }()
	if fault := e.faultOf(to); fault != noFault {
		return nil, fault
	}

	worth := make([]tier.Worth, len(work.blocks))
	for i := range worth {
		worth[i] = work.blocks[i].Worth
	}
	offer := e.r.tier.Cluster().DrainOffer(work.ns, work.parts, hashesOf(work.blocks), worth)
	resp, err := e.r.cluster.OfferDrained(ctx, to.id, offer)
	e.countCopied(resp.GetBytes())

	if isRefusal(err) {
		return nil, leftRefused
	}
	if err != nil {
		if ctx.Err() == nil {
			e.r.log.Warn("cannot offer a drain's blocks to a peer", "peer", to.id.Short(), "error", err)
		}
		e.setFault(ctx, to, leftUnreachable)
		return nil, leftUnreachable
	}

	// A peer with laxer limits refuses with an empty answer.
	coversBatch := len(resp.GetKept()) == len(work.blocks) && len(resp.GetReasons()) == len(work.blocks)
	if !coversBatch {
		return nil, leftRefused
	}

	// A peer that already had all of the blocks reports no victim, which does not mean that it has room.
	neededRoom := resp.GetBytes() > 0 || resp.GetVictimIdleMs() > 0
	if neededRoom {
		e.mu.Lock()
		to.victimIdle = time.Duration(resp.GetVictimIdleMs()) * time.Millisecond
		e.mu.Unlock()
	}
	return resp, noFault
}

// isRefusal reports whether an offer has failed because of its namespace or content. The peer itself
// works, and may take other batches.
func isRefusal(err error) bool {
	refusals := []error{
		paging.ErrRefused,
		paging.ErrOverQuota,        // the tenant has too many namespaces there
		paging.ErrUnknownNamespace, // only one of the two nodes has applied a purge
		paging.ErrDenied,
		paging.ErrInvalid,
	}
	return slices.ContainsFunc(refusals, func(refusal error) bool { return errors.Is(err, refusal) })
}

// faultOf returns why a peer gets no offers, or noFault.
func (e *evacuation) faultOf(t *target) kvtierv1.LeftCause {
	e.mu.Lock()
	defer e.mu.Unlock()
	return t.fault
}

// setFault stops the offers to a peer, unless the end of ctx explains its failure.
func (e *evacuation) setFault(ctx context.Context, t *target, fault kvtierv1.LeftCause) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if ctx.Err() == nil {
		t.fault = fault
	}
}

// retryUnreachable resumes the offers to the peers that did not answer.
func (e *evacuation) retryUnreachable() {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, t := range e.targets {
		if t.fault == leftUnreachable {
			t.fault = noFault
		}
	}
}

// countCopied adds bytes that a peer has read to the progress.
func (e *evacuation) countCopied(bytes uint64) {
	e.updateProgress(func(p *kvtierv1.EvacuateResponse) {
		p.CopiedBytes += bytes
		p.RemainingBytes -= min(p.RemainingBytes, bytes)
	})
}

// awaitFlush waits until blocks are in a peer's last tier, and returns those that are not. Progress restarts the
// timeout, so that a slow disk is not mistaken for a failing one.
func (e *evacuation) awaitFlush(
	ctx context.Context,
	to *target,
	ns *paging.Namespace,
	pending []unreplicatedBlock,
) []unreplicatedBlock {
	for len(pending) > 0 && e.faultOf(to) == noFault {
		// The peer may lack some parts, or have evicted a block meanwhile. If only such blocks remain,
		// no flush will come, and waiting for one would blame the peer's disks.
		absent := e.lackingOn(ctx, to, ns, pending, e.r.cluster.MissingParts)
		if len(absent) == len(pending) {
			break
		}

		// Each poll also asks the peer to flush the blocks now.
		before := len(pending)
		endedInTime := await(ctx, flushTimeout, func() bool {
			pending = e.lackingOn(ctx, to, ns, pending, e.r.cluster.UnflushedParts)
			hasProgressed := len(pending) < before
			return hasProgressed || e.faultOf(to) != noFault
		})
		if !endedInTime {
			e.setFault(ctx, to, leftPeerDisks)
		}
	}
	return pending
}

// partsQuery is cluster.Node.MissingParts or cluster.Node.UnflushedParts.
type partsQuery func(context.Context, ids.NodeID, *paging.Namespace, []cluster.Block, []paging.PartSet) error

// lackingOn returns the blocks of which a peer lacks some part, according to query. If the call fails,
// it marks the peer as unreachable and returns all blocks.
func (e *evacuation) lackingOn(
	ctx context.Context,
	to *target,
	ns *paging.Namespace,
	blocks []unreplicatedBlock,
	query partsQuery,
) (lacking []unreplicatedBlock) {
	callCtx, cancel := context.WithTimeout(ctx, flushTimeout)
	defer cancel()

	parts := make([]paging.PartSet, len(blocks))
	if err := query(callCtx, to.id, ns, toClusterBlocks(ns, blocks), parts); err != nil {
		e.setFault(ctx, to, leftUnreachable)
		return blocks
	}
	for i, b := range blocks {
		if !parts[i].IsEmpty() {
			lacking = append(lacking, b)
		}
	}
	return lacking
}

func toClusterBlocks(ns *paging.Namespace, blocks []unreplicatedBlock) []cluster.Block {
	out := make([]cluster.Block, len(blocks))
	for i, b := range blocks {
		out[i] = cluster.Block{Namespace: ns, Hash: b.id.Hash, Parts: b.parts, Position: b.Position}
	}
	return out
}

func hashesOf(blocks []unreplicatedBlock) []paging.BlockHash {
	hashes := make([]paging.BlockHash, len(blocks))
	for i := range blocks {
		hashes[i] = blocks[i].id.Hash
	}
	return hashes
}
