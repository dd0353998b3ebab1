package drainrebalance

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

// This file offers a draining node's ordinary blocks to its peers. Each peer decides what it takes; see
// tier.Cluster.AdmitDrain.

const (
	maxBatchBytes = 32 << 20
	minGroups     = 32               // per pass, so that a small cache is spread over the peers too
	flushTimeout  = 10 * time.Second // how long a peer may go without flushing a block
)

// target is what an attempt knows about a peer.
type target struct {
	id ids.NodeID
	// turn holds a token during an offer. A peer gets one at a time, because it would count its room once for each.
	turn chan struct{}

	// Guarded by evacuation.mu.
	assignedBytes int64
	victimIdle    time.Duration      // of the last block that it weighed against an offer; 0 if it has free room
	fault         kvtierv1.LeftCause // why it gets no offers, or 0
}

// batch is blocks with one namespace, part set, rank and preferred peer.
type batch struct {
	ns     *paging.Namespace
	parts  paging.PartSet
	blocks []unreplicatedBlock
	bytes  int64
}

// groupBlocks splits blocks, sorted hottest first, into groups of about limitBytes that each go to one node. A prompt's
// blocks are most useful together, and sorting gives them one last use, so a group ends only where that changes.
func groupBlocks(blocks []unreplicatedBlock, limitBytes int64) (groups [][]unreplicatedBlock) {
	start, bytes := 0, int64(0)
	for i := range blocks {
		bytes += blocks[i].bytes
		if i+1 == len(blocks) || (bytes >= limitBytes && blocks[i+1].LastUsed != blocks[i].LastUsed) {
			groups = append(groups, blocks[start:i+1])
			start, bytes = i+1, 0
		}
	}
	return groups
}

// makeBatches splits blocks into batches of at most limitBytes, or of one block.
func makeBatches(finder *replicaFinder, blocks []unreplicatedBlock, limitBytes int64) (out []batch) {
	type batchKey struct {
		ns    *paging.Namespace
		parts paging.PartSet
		peer  ids.NodeID
		ranks [2]tier.Rank // a peer stops at the first block that it declines, so the worth must not rise after it
	}

	open := map[batchKey]int{} // the index of the batch that is being filled
	for _, b := range blocks {
		k := batchKey{finder.namespaces[b.id.Namespace], b.parts, b.peer, [2]tier.Rank{b.Rank, b.ownRank}}
		if k.ns == nil {
			continue // purged meanwhile
		}
		i, ok := open[k]
		if !ok || out[i].bytes+b.bytes > limitBytes || len(out[i].blocks) == tier.MaxOfferBlocks {
			i, out = len(out), append(out, batch{ns: k.ns, parts: b.parts})
			open[k] = i
		}
		out[i].blocks = append(out[i].blocks, b)
		out[i].bytes += b.bytes
	}
	return out
}

// batchBytes returns the size of an offer that suits the rate limit.
func (e *evacuation) batchBytes() int64 { return e.r.cluster.RateLimiter().ChunkBytes(maxBatchBytes) }

// offerSessions offers the pages of the sessions that are in use or have a priority to their new owners.
func (e *evacuation) offerSessions(ctx context.Context) {
	finder, service := e.r.newReplicaFinder(), e.r.cfg.Sessions
	usedSince := e.r.plan(e.plan).GetStartedUnixMs() - hotWindowOf(e.options.GetHotWindowMs()).Milliseconds()
	var moved []*dirstate.Session
	e.r.eachSession(func(rec *dirstate.Session, _ int64) {
		_, wasHere := slices.BinarySearch(e.sessions, rec.GetSession())
		isWanted := rec.GetUsedUnixMs() >= usedSince || rec.GetRetention().GetPriority() > 0
		if wasHere && isWanted && finder.up[toNodeID(rec.GetOwner())] {
			moved = append(moved, rec)
		}
	})
	slices.SortFunc(
		moved,
		func(a, b *dirstate.Session) int { return cmp.Compare(b.GetUsedUnixMs(), a.GetUsedUnixMs()) },
	)

	offerCtx, cancel := context.WithTimeout(ctx, e.timeLeft())
	defer cancel()
	e.offerAll(offerCtx, finder, func(yield func([]unreplicatedBlock) bool) {
		for i, rec := range moved {
			var blocks []unreplicatedBlock
			family, hashes := service.Blocks(offerCtx, rec)
			for _, ns := range family {
				blocks = append(blocks, finder.describeOrdinary(ns, hashes...)...)
			}
			for j := range blocks {
				blocks[j].peer = toNodeID(rec.GetOwner())
			}
			if sortHottestFirst(blocks); !yield(blocks) {
				moved = moved[:i]
				return
			}
		}
	})
	for _, rec := range moved {
		service.SendRetention(ctx, rec)
	}
}

// offerAll offers several groups at a time, in order, until ctx ends.
func (e *evacuation) offerAll(ctx context.Context, finder *replicaFinder, groups iter.Seq[[]unreplicatedBlock]) {
	e.retryUnreachable()

	// A peer can receive one group while another waits for its disks.
	var offers errgroup.Group
	offers.SetLimit(min(cluster.ConcurrentOffers(e.r.cluster.RateLimiter().Rate()), max(1, 2*len(finder.up))))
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

	coldness := func(t *target) time.Duration { return cmp.Or(t.victimIdle, math.MaxInt64) }
	var coldest time.Duration
	for id := range finder.up {
		if e.targets[id] == nil {
			e.targets[id] = &target{id: id, turn: make(chan struct{}, 1)}
		}
		targets = append(targets, e.targets[id])
		if e.targets[id].fault == 0 && finder.isDurable(id) {
			coldest = max(coldest, coldness(e.targets[id]))
		}
	}

	slices.SortFunc(targets, func(a, b *target) int {
		return cmp.Or(
			trueFirst(a.fault == 0, b.fault == 0),
			trueFirst(finder.isDurable(a.id), finder.isDurable(b.id)),
			cmp.Compare(min(coldness(b), coldest/2), min(coldness(a), coldest/2)),
			cmp.Compare(a.assignedBytes, b.assignedBytes),
			slices.Compare(a.id[:], b.id[:]),
		)
	})
	for i := 0; i < len(group) && len(targets) > 0; i++ {
		cmp.Or(e.targets[group[i].peer], targets[0]).assignedBytes += group[i].bytes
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
	first := work.blocks[0]
	if first.peer == (ids.NodeID{}) && e.backlog.floorCause(&first) != 0 {
		return
	}

	// The batch's own peer comes first, unless that would keep the blocks off a disk.
	_, limits := e.r.tier.LimitsOf(first.id.Namespace)
	isDurable := func(t *target) bool { return limits.RAMOnly || finder.isDurable(t.id) }
	targets = slices.SortedStableFunc(slices.Values(targets), func(a, b *target) int {
		return cmp.Or(trueFirst(isDurable(a), isDurable(b)), trueFirst(a.id == first.peer, b.id == first.peer))
	})

	// The lowest cause is the mildest: if one peer is full and another is unreachable, the drain does not fail.
	cause := leftUnreachable
	if finder.onlyStoreIsLeft() {
		cause = leftNotUploaded
	}
	for i := 0; i < len(targets) && len(work.blocks) > 0 && ctx.Err() == nil; i++ {
		var why kvtierv1.LeftCause
		work.blocks, why = e.offerTo(ctx, finder, targets[i], work)
		cause = min(cause, why)
	}
	for i := 0; i < len(work.blocks) && ctx.Err() == nil; i++ {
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
	if cause != 0 {
		return work.blocks, cause
	}

	// A block that is on disk here must reach the peer's disk too, or the drain would make it less durable.
	var toFlush []unreplicatedBlock
	for i, b := range work.blocks {
		if resp.GetKept()[i] && b.onDisk {
			toFlush = append(toFlush, b)
		}
	}
	if len(e.awaitFlush(ctx, to, work.ns, toFlush)) > 0 {
		return work.blocks, cmp.Or(e.faultOf(to), leftPeersFull)
	}

	// To the peer, a disk that does not answer looks like a node that does not.
	readable, _, err := e.r.tier.ReadableParts(work.ns.ID(), hashesOf(work.blocks), work.parts)
	if err != nil {
		return nil, leftUnreadable // purged meanwhile
	}

	cause = leftPeersFull
	for i, b := range work.blocks {
		reason := paging.ReasonNoSpace
		if i < len(resp.GetReasons()) {
			reason = paging.Reason(resp.GetReasons()[i])
		}
		isDamaged := reason == paging.ReasonCorrupt || reason == paging.ReasonWrongPage || reason == paging.ReasonIO

		switch {
		case resp.GetKept()[i]:
			e.backlog.markMoved(b.id, &to.id)
		case reason == paging.ReasonNone || reason == paging.ReasonNoSpace || reason == paging.ReasonOverQuota:
			declined = append(declined, b)
		case !isDamaged && reason != paging.ReasonTimeout && readable[i] == work.parts:
			declined, cause = append(declined, b), leftUnreachable
		case isDamaged && e.r.tier.BlockState(b.id).Parts.IsEmpty():
			e.backlog.markLost(finder, &b)
		default:
			e.backlog.markLeft(&b, leftUnreadable)
		}
	}
	return declined, cause
}

// call makes one offer. It returns the peer's answer for each block, or else a cause.
func (e *evacuation) call(
	ctx context.Context,
	to *target,
	work batch,
) (*kvtierv1.OfferBlocksResponse, kvtierv1.LeftCause) {
	to.turn <- struct{}{} // the call that holds it ends with ctx
	defer func() { <-to.turn }()
	if fault := e.faultOf(to); fault != 0 {
		return nil, fault
	}

	worth := make([]tier.Worth, len(work.blocks))
	for i := range worth {
		worth[i] = work.blocks[i].Worth
	}
	resp, err := e.r.cluster.OfferDrained(
		ctx,
		to.id,
		e.r.tier.Cluster().DrainOffer(work.ns, work.parts, hashesOf(work.blocks), worth),
	)
	e.countCopied(resp.GetBytes())

	e.mu.Lock()
	defer e.mu.Unlock()
	switch {
	case err == nil && len(resp.GetKept()) == len(work.blocks):
		if resp.GetBytes() > 0 || resp.GetVictimIdleMs() > 0 {
			to.victimIdle = time.Duration(resp.GetVictimIdleMs()) * time.Millisecond
		}
		return resp, 0
	case err == nil, errors.Is(err, paging.ErrBadLayout), errors.Is(err, paging.ErrOverQuota),
		errors.Is(err, paging.ErrDenied), errors.Is(err, paging.ErrUnknownNamespace), errors.Is(err, paging.ErrInvalid):
		return nil, leftRefused
	case ctx.Err() == nil:
		e.r.log.Warn("cannot offer a drain's blocks to a peer", "peer", to.id.Short(), "error", err)
		to.fault = leftUnreachable
	}
	return nil, leftUnreachable
}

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
			t.fault = 0
		}
	}
}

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
	type query = func(context.Context, ids.NodeID, *paging.Namespace, []cluster.Block, []paging.PartSet) error
	lacking := func(ask query) (missing []unreplicatedBlock) {
		callCtx, cancel := context.WithTimeout(ctx, flushTimeout)
		defer cancel()
		parts := make([]paging.PartSet, len(pending))
		if ask(callCtx, to.id, ns, toClusterBlocks(ns, pending), parts) != nil {
			e.setFault(ctx, to, leftUnreachable)
			return pending
		}
		for i, b := range pending {
			if !parts[i].IsEmpty() {
				missing = append(missing, b)
			}
		}
		return missing
	}

	// The peer may lack some parts, or have evicted a block meanwhile. Those are not worth waiting for.
	for len(pending) > 0 && e.faultOf(to) == 0 && len(lacking(e.r.cluster.MissingParts)) < len(pending) {
		before := len(pending)
		if !await(ctx, flushTimeout, func() bool {
			pending = lacking(e.r.cluster.UnflushedParts)
			return len(pending) < before || e.faultOf(to) != 0
		}) {
			e.setFault(ctx, to, leftPeerDisks)
		}
	}
	return pending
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
