package sessions

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

// This file finds the blocks that a migration's target lacks, and copies them in batches.

// Batch sizes adapt to the link. Large batches keep a fast link busy; small ones let a slow link
// finish in time and report progress.
const (
	initialBatchBytes = 8 << 20
	maxBatchBytes     = 64 << 20
	maxBatchBlocks    = 4096

	fastBatchDuration = 200 * time.Millisecond // a faster batch doubles the size
	slowBatchDuration = 2 * time.Second        // a slower batch halves it

	batchTimeout         = 30 * time.Second
	maxConcurrentBatches = 2 // overlaps one batch's round trip with the next one's transfer
)

// batch is the blocks of one ReplicateTo call. The target is missing the same parts of each.
type batch struct {
	ns     *paging.Namespace
	blocks []cluster.Block
	parts  paging.PartSet
	bytes  int64
}

// nextBatch takes a batch of at least one block from the front of rows (indexes into
// missing.blocks), and returns the remaining rows. limit is in bytes.
func (missing *missingBlocks) nextBatch(rows []int, limit int64) (b batch, rest []int) {
	b.ns, b.parts = missing.sources[rows[0]], missing.parts[rows[0]]
	for n, i := range rows {
		size := int64(missing.sources[i].Layout.BytesOf(missing.parts[i]))

		// The first block is always taken, even if it alone exceeds the limit.
		differs := missing.sources[i] != b.ns || missing.parts[i] != b.parts
		if n > 0 && (differs || b.bytes+size > limit || n == maxBatchBlocks) {
			return b, rows[n:]
		}
		b.blocks = append(b.blocks, missing.blocks[i])
		b.bytes += size
	}
	return b, nil
}

// nextBatchBytes adapts the batch size to the duration of the previous batch.
func nextBatchBytes(bytes int64, took time.Duration) int64 {
	switch {
	case took < fastBatchDuration:
		return min(2*bytes, maxBatchBytes)
	case took > slowBatchDuration:
		return max(bytes/2, 1)
	}
	return bytes
}

// copyMissing copies the blocks that the latest query found missing and reports the outcome to the
// state machine. It adds the bytes to arrivedBytes as they reach the target.
func (mg *migration) copyMissing(ctx context.Context, action migrate.Action, arrivedBytes *atomic.Int64) {
	m := mg.migrator
	mg.mu.Lock()
	missing := mg.missing
	mg.mu.Unlock()

	event := migrate.Event{Kind: migrate.Copied, Number: action.Number}
	err := notFound(mg.fullName)
	if m.records.get(mg.fullName) != nil {
		// Without a requested tier, the blocks go to the target's RAM.
		copier := blockCopier{
			env: m.env, to: mg.to, target: cmp.Or(mg.opts.tier, paging.TierRAM), owner: mg.owner(), limiter: mg.limiter,
		}
		event.Bytes, err = copier.replicate(ctx, &missing, arrivedBytes)
	}

	// The state machine cancelled this copy, or the node is shutting down, so no result is
	// expected.
	if ctx.Err() != nil {
		return
	}
	if err != nil {
		m.log.Warn("failed to copy session blocks", "session", mg.fullName, "to", mg.to.Short(), "error", err)
		event.Kind = migrate.Failed
		event.Failure = classifyFailure(err)

		// Make later queries treat unreadable pages as absent, so that the next round does not try
		// to copy them from this node again.
		if errors.Is(err, errUnreadable) || errors.Is(err, errTemporarilyUnreadable) {
			mg.mu.Lock()
			mg.skipUnreadable = true
			mg.mu.Unlock()
		}

		switch {
		case errors.Is(err, errUnreadable):
			event.Failure = migrate.Unreadable
		case mg.opts.tier == paging.TierHBM && event.Failure == migrate.Incompatible:
			// The target accepted the layout during the query, so the tier must be the problem.
			event.Failure = migrate.NoTier
		}
	}
	mg.sendEvent(event)
}

// errUnreadable means that a page is lost at the source. The tiers have dropped it.
var errUnreadable = errors.New("a page could not be read at the source")

// errTemporarilyUnreadable means that a page exists but cannot be read now, for example from a hung
// disk.
var errTemporarilyUnreadable = fmt.Errorf("pages are temporarily unreadable: %w", paging.ErrUnavailable)

// blockCopier copies blocks to a peer.
type blockCopier struct {
	*env
	to      ids.NodeID
	target  paging.Tier
	owner   string               // whose turn it uses at the node's rate limiter
	limiter *cluster.RateLimiter // the copy's own limit; may be nil
}

// replicate copies the missing blocks in batches. It returns the bytes transferred and the first
// error.
func (c *blockCopier) replicate(
	ctx context.Context,
	missing *missingBlocks,
	arrivedBytes *atomic.Int64,
) (sent int64, err error) {
	// Two limits apply: the copy's own, and the one that the node's transfers share.
	nodeLimiter := c.cluster.RateLimiter()
	var batchBytes atomic.Int64
	batchBytes.Store(initialBatchBytes)

	// A failure ends sending, but lets the other running batch finish. The permit is taken before a
	// batch is built, so that its size and its rate limit are current.
	calls, sendCtx := errgroup.WithContext(ctx)
	permits := semaphore.NewWeighted(maxConcurrentBatches)
	var total atomic.Int64
	for rows := missing.rows; len(rows) > 0 && permits.Acquire(sendCtx, 1) == nil; {
		size := batchBytes.Load()
		var next batch
		next, rows = missing.nextBatch(rows, min(c.limiter.ChunkBytes(size), nodeLimiter.ChunkBytes(size)))
		if c.limiter.Wait(sendCtx, next.bytes) != nil || nodeLimiter.WaitAs(sendCtx, c.owner, next.bytes) != nil {
			break
		}

		calls.Go(func() error {
			// The call derives its context from ctx, not from sendCtx, so that another batch's
			// failure does not interrupt it.
			ctx, cancel := context.WithTimeout(ctx, batchTimeout)
			defer cancel()

			start := time.Now()
			bytes, reasons, err := c.cluster.ReplicateTo(ctx, c.to, next.ns, next.blocks, next.parts, c.target)
			arrivedBytes.Add(bytes)
			total.Add(bytes)
			for _, reason := range reasons {
				err = cmp.Or(err, replicationError(reason))
			}
			if err != nil {
				return err // keeps its permit, so that no further batch starts
			}

			// Blocks shared with another migrating session may not have needed a transfer.
			c.limiter.Refund(next.bytes - bytes)
			nodeLimiter.Refund(next.bytes - bytes)
			batchBytes.Store(nextBatchBytes(size, time.Since(start)))
			permits.Release(1)
			return nil
		})
	}
	err = calls.Wait()
	return total.Load(), err
}

// replicationError converts a block's failure reason into an error.
func replicationError(r paging.Reason) error {
	switch r {
	case paging.ReasonNone:
		return nil
	case paging.ReasonNoSpace:
		return paging.ErrNoSpace
	case paging.ReasonOverQuota:
		return paging.ErrOverQuota
	case paging.ReasonNotFound, paging.ReasonPartMissing, paging.ReasonCorrupt, paging.ReasonWrongPage, paging.ReasonIO:
		return errUnreadable
	}
	return errTemporarilyUnreadable
}

// missingBlocks describes the blocks of a session that a target does not have.
type missingBlocks struct {
	blocks  []cluster.Block     // the whole chain
	rows    []int               // ascending indexes of the missing blocks that can be copied
	parts   []paging.PartSet    // per block of the chain: the parts to copy
	sources []*paging.Namespace // per block of the chain: the namespace of those parts
	bytes   int64               // total size of the parts to copy
	pages   int                 // blocks times parts of the whole chain
	// unavailable holds the ascending indexes of the missing blocks that no node has.
	unavailable []int
}

// findMissing asks a node which blocks of a session's chain it needs, from position first on. With
// skipUnreadable, local pages that cannot be read count as absent.
func (m *migrator) findMissing(
	ctx context.Context,
	rec *dirstate.Session,
	first int,
	hashes []paging.BlockHash,
	to ids.NodeID,
	skipUnreadable bool,
) (missing missingBlocks, err error) {
	family, err := m.family(rec)
	if err != nil {
		return missing, err
	}
	if missing, err = m.findMissingIn(ctx, family[0], first, hashes, to, skipUnreadable); err != nil {
		return missing, err
	}

	for _, sibling := range family[1:] {
		other, err := m.findMissingIn(ctx, sibling, first, hashes, to, skipUnreadable)
		if err != nil {
			return missing, err
		}
		missing.merge(&other)
	}

	for _, i := range missing.rows {
		missing.bytes += int64(missing.sources[i].Layout.BytesOf(missing.parts[i]))
	}
	return missing, nil
}

// merge adds what a sibling namespace has. The target needs each block in only one namespace.
func (missing *missingBlocks) merge(sibling *missingBlocks) {
	contains := func(indexes []int, i int) bool {
		_, found := slices.BinarySearch(indexes, i)
		return found
	}
	isWhole := func(m *missingBlocks, i int) bool {
		return !contains(m.unavailable, i) && m.blocks[i].Parts == m.sources[i].Layout.AllParts()
	}

	var rows, unavailable []int
	for i := range missing.blocks {
		// Prefer a copy that has all parts, and of two such copies one that the target has.
		from := missing
		if isWhole(sibling, i) && (!isWhole(missing, i) || sibling.parts[i].IsEmpty()) {
			from = sibling
			missing.blocks[i], missing.parts[i], missing.sources[i] = from.blocks[i], from.parts[i], from.sources[i]
		}

		if contains(from.rows, i) {
			rows = append(rows, i)
		} else if contains(from.unavailable, i) {
			unavailable = append(unavailable, i)
		}
	}
	missing.rows, missing.unavailable = rows, unavailable
}

// findMissingIn is findMissing for one namespace. It does not count bytes.
func (m *migrator) findMissingIn(
	ctx context.Context,
	ns *paging.Namespace,
	first int,
	hashes []paging.BlockHash,
	to ids.NodeID,
	skipUnreadable bool,
) (missing missingBlocks, err error) {
	id := ns.ID()
	missing.pages = len(hashes) * len(ns.Layout.Parts)
	missing.blocks = make([]cluster.Block, len(hashes))
	missing.parts = make([]paging.PartSet, len(hashes))
	missing.sources = slices.Repeat([]*paging.Namespace{ns}, len(hashes))

	// Offer the target the parts that this node stores of each block. It replies with those that it
	// lacks.
	all := ns.Layout.AllParts()
	localParts := make([]paging.PartSet, len(hashes))
	lookup := m.tier.StoredParts
	if skipUnreadable {
		lookup = m.tier.ReadableParts
	}

	eachStoredBlock(lookup, id, hashes, func(i int, parts paging.PartSet, _ paging.Tier) {
		localParts[i] = parts
		if parts.IsEmpty() { // perhaps another node has it
			parts = ns.Layout.PagesAt(first+i, all)
		}
		missing.blocks[i] = cluster.Block{Hash: hashes[i], Parts: parts, Position: uint32(first + i)}
	})

	if err := m.cluster.MissingParts(ctx, to, ns, missing.blocks, missing.parts); err != nil {
		return missing, err
	}

	// Split the blocks that the target needs into those that this node has and those that it lacks.
	var absent []int
	for i := range missing.blocks {
		switch {
		case missing.parts[i].IsEmpty():
		case localParts[i].IsEmpty():
			absent = append(absent, i)
		default:
			missing.rows = append(missing.rows, i)
		}
	}

	// The target can fetch blocks that this node lacks from other peers.
	var elsewhere []paging.PartSet
	if len(absent) > 0 {
		elsewhere = make([]paging.PartSet, len(hashes))
		m.cluster.Holders(id, hashes, func(i int, holders []dirstate.Holder) {
			for _, h := range holders {
				// The directory may briefly still list this node for a block that it has lost.
				if h.Node != to && h.Node != m.cfg.Self && m.cluster.Reachable(h.Node) {
					elsewhere[i] = elsewhere[i].Union(h.Parts)
				}
			}
		})
	}

	for _, i := range absent {
		missing.parts[i] = missing.parts[i].Intersect(elsewhere[i])
		if missing.parts[i].IsEmpty() {
			missing.unavailable = append(missing.unavailable, i)
		} else {
			missing.rows = append(missing.rows, i)
		}
	}

	// Restore chain order after appending the blocks that come from other peers.
	if len(absent) > 0 {
		slices.Sort(missing.rows)
	}
	return missing, nil
}
