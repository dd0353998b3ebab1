package sessions

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/sessions/migrate"
	"github.com/kvtier/kvtier/tier"
)

// This file finds the blocks that a migration's target lacks, and copies them.

// copyMissing copies the blocks that the latest query found missing and reports the outcome to the
// state machine. It adds the bytes to arrivedBytes as they reach the target.
func (mg *migration) copyMissing(ctx context.Context, action migrate.Action, arrivedBytes *atomic.Int64) {
	m := mg.migrator
	mg.mu.Lock()
	missing := mg.missing
	mg.mu.Unlock()

	event := migrate.Event{Kind: migrate.Copied, Number: action.Number}
	err := notFound(mg.fullName)
	var absent []paging.BlockHash
	if m.records.get(mg.fullName) != nil {
		// Without a requested tier, the blocks go to the target's RAM.
		event.Bytes, absent, err = m.copyBlocks(ctx, &missing, arrivedBytes, cluster.CopyOptions{
			To:      mg.to,
			Tier:    cmp.Or(mg.opts.tier, paging.TierRAM),
			Owner:   mg.owner(),
			Limiter: mg.limiter,
		})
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
			for _, hash := range absent {
				mg.timesAbsent[hash]++
			}
			mg.mu.Unlock()
		}

		switch {
		case errors.Is(err, errUnreadable):
			event.Failure = migrate.Unreadable
		case event.Failure == migrate.NoSpace && m.isForDrain(&mg.opts):
			// A drain has begun during the copy, and a session needs no room. Query again, as after a lost page. That
			// query leaves the pages behind.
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

// copyBlocks copies the missing blocks, and adds their bytes to arrivedBytes as they reach the target. It returns
// the bytes transferred, the blocks that no source had, and the first error, which includes that of any block.
func (e *env) copyBlocks(
	ctx context.Context,
	missing *missingBlocks,
	arrivedBytes *atomic.Int64,
	opts cluster.CopyOptions,
) (sent int64, absent []paging.BlockHash, err error) {
	blocks := make([]cluster.Block, len(missing.rows))
	for k, i := range missing.rows {
		blocks[k] = missing.blocks[i]
		blocks[k].Parts = missing.parts[i]
	}

	opts.OnBatch = func(first int, bytes int64, reasons []paging.Reason) (err error) {
		arrivedBytes.Add(bytes)
		sent += bytes
		for i, reason := range reasons {
			if reason == paging.ReasonNotFound || reason == paging.ReasonPartMissing {
				absent = append(absent, blocks[first+i].Hash) // that says nothing about the rest, so the copy goes on
			} else {
				err = cmp.Or(err, replicationError(reason))
			}
		}
		return err
	}
	err = e.cluster.Copy(ctx, blocks, opts)
	if err == nil && len(absent) > 0 {
		err = errUnreadable
	}
	return sent, absent, err
}

// giveUpAbsentBlocks makes those of the missing blocks unavailable that two copies have not found. The directory may
// list an evicted block for longer than all attempts take. After only one, the block may just have moved to a peer.
func (mg *migration) giveUpAbsentBlocks(missing *missingBlocks) {
	mg.mu.Lock()
	defer mg.mu.Unlock()

	var rows []int
	for _, i := range missing.rows {
		block := &missing.blocks[i]
		if mg.timesAbsent[block.Hash] < 2 {
			rows = append(rows, i)
			continue
		}
		missing.bytes -= int64(block.Namespace.Layout.BytesOf(missing.parts[i]))
		missing.unavailable = append(missing.unavailable, i)
	}
	missing.rows = rows
	slices.Sort(missing.unavailable)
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
	blocks []cluster.Block  // the whole chain
	rows   []int            // ascending indexes of the missing blocks that can be copied
	parts  []paging.PartSet // per block of the chain: the parts to copy
	bytes  int64            // total size of the parts to copy
	pages  int              // blocks times parts of the whole chain
	// unavailable holds the ascending indexes of the missing blocks that no node has.
	unavailable []int
}

// findMissing asks a node which blocks of a session's chain it needs. With skipUnreadable, local pages that
// cannot be read count as absent.
func (m *migrator) findMissing(
	ctx context.Context,
	rec *dirstate.Session,
	hashes []paging.BlockHash,
	to ids.NodeID,
	skipUnreadable bool,
) (missing missingBlocks, err error) {
	family, err := m.family(rec)
	if err != nil {
		return missing, err
	}
	if missing, err = m.findMissingIn(ctx, family[0], hashes, to, skipUnreadable); err != nil {
		return missing, err
	}

	for _, sibling := range family[1:] {
		other, err := m.findMissingIn(ctx, sibling, hashes, to, skipUnreadable)
		if err != nil {
			return missing, err
		}
		missing.merge(&other)
	}

	for _, i := range missing.rows {
		missing.bytes += int64(missing.blocks[i].Namespace.Layout.BytesOf(missing.parts[i]))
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
		return !contains(m.unavailable, i) && m.blocks[i].Parts == m.blocks[i].Namespace.Layout.AllParts()
	}

	var rows, unavailable []int
	for i := range missing.blocks {
		// Prefer a copy that has all parts, and of two such copies one that the target has.
		from := missing
		if isWhole(sibling, i) && (!isWhole(missing, i) || sibling.parts[i].IsEmpty()) {
			from = sibling
			missing.blocks[i], missing.parts[i] = from.blocks[i], from.parts[i]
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
	hashes []paging.BlockHash,
	to ids.NodeID,
	skipUnreadable bool,
) (missing missingBlocks, err error) {
	id := ns.ID()
	missing.pages = len(hashes) * len(ns.Layout.Parts)
	missing.blocks = make([]cluster.Block, len(hashes))
	missing.parts = make([]paging.PartSet, len(hashes))

	// Offer the target the parts that this node stores of each block. It replies with those that it
	// lacks.
	all := ns.Layout.AllParts()
	trailing := ns.Layout.TrailingParts()
	usableEnd := len(hashes) - len(hashes)%ns.Layout.PrefixStep() // where the longest hit ends, and so its window
	localParts := make([]paging.PartSet, len(hashes))
	lookup := m.tier.StoredParts
	if skipUnreadable {
		lookup = m.tier.ReadableParts
	}

	eachStoredBlock(lookup, id, hashes, func(i int, parts paging.PartSet, _ paging.Tier) {
		// The target pulls only the pages of this position. An engine may have stored the block at another.
		parts = ns.Layout.PagesAt(i, parts)
		localParts[i] = parts

		switch {
		case parts.IsEmpty(): // perhaps another node has it
			parts = ns.Layout.PagesAt(i, all)
		case !trailing.IsEmpty():
			// Window pages and states are stored apart from the rest of their block, so another node may
			// have just those, or all but those.
			parts = parts.Union(ns.Layout.NeededParts(usableEnd, i, all))
		}
		missing.blocks[i] = cluster.Block{Namespace: ns, Hash: hashes[i], Parts: parts, Position: uint32(i)}
	})

	if err := m.cluster.MissingParts(ctx, to, ns, missing.blocks, missing.parts); err != nil {
		if self, _ := m.nodeRecord(m.cfg.Self); !self.Cordoned() || !errors.Is(err, paging.ErrRefused) {
			return missing, err
		}

		// A namespace that the target refuses must not block a drain, so the session leaves without its
		// blocks. The evacuation then offers them to every node.
		for i := range hashes {
			missing.unavailable = append(missing.unavailable, i)
		}
		return missing, nil
	}

	// Split the blocks that the target needs into those that this node has and those that it lacks.
	var absent []int
	for i := range missing.blocks {
		switch {
		case missing.parts[i].IsEmpty():
		case !localParts[i].Contains(missing.parts[i]):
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
		// A block is complete without window pages or states, which engines save for only a few.
		required := missing.parts[i].Minus(trailing)
		missing.parts[i] = missing.parts[i].Intersect(localParts[i].Union(elsewhere[i]))
		switch {
		case !missing.parts[i].IsEmpty():
			missing.rows = append(missing.rows, i)
		case !required.IsEmpty() && localParts[i].IsEmpty():
			missing.unavailable = append(missing.unavailable, i)
		}
	}

	// Restore chain order after appending the blocks that come from other peers.
	if len(absent) > 0 {
		slices.Sort(missing.rows)
	}
	return missing, nil
}

// copySettings passes the priorities of blocks to a session's new owner, and logs and
// audits any that the owner did not apply.
func (m *migrator) copySettings(rec *dirstate.Session, ns paging.NamespaceID, settings []tier.BlockSettings) {
	failedBlocks := len(m.cluster.CopySettings(m.ctx, ids.NodeID(rec.GetOwner()), ns, settings))
	if failedBlocks == 0 || m.ctx.Err() != nil {
		return
	}

	m.log.Warn("the session's new owner did not apply the priority of some blocks",
		"session", rec.GetSession(), "blocks", failedBlocks)
	m.auditFailure("cluster", "block settings lost", rec.GetSession(),
		fmt.Sprintf("the priority of %d blocks was not preserved", failedBlocks))
}
