package tier

import (
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/internal/container"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file implements the serving side of a read between nodes. peers.go has the requesting side.

// PeerReader pins a set of pages for another node to read, until Close. Pages outside RAM are read
// without being cached, so peer traffic does not evict local hot blocks. It is safe for concurrent
// use.
type PeerReader struct {
	h    *Hierarchy
	ns   *namespace
	flow flow // queues this reader's disk and HBM reads in the scheduler
	rows []peerRow

	loaded container.FIFO[*transfer] // loads whose buffers the caller holds, oldest first; guarded by the indexLock
}

// PeerPage identifies a page of a PeerReader.
type PeerPage struct {
	Block int // index in the blocks of OpenPeerReader
	Part  int
}

// peerRow is the state of one requested block.
type peerRow struct {
	block    *block
	pinned   []*level       // the levels (RAM, disk or a device) in which the block is pinned
	inFlight bool           // being written or loaded
	stored   paging.PartSet // the requested parts that this node has
	lastUsed uint32

	// Copies of the block's RAM refs and checksums, indexed by part. They are taken when the reader
	// is opened, so that Page needs no lock.
	ramRefs []storage.Ref
	sums    []uint64
}

// OpenPeerReader pins the stored parts of blocks. It does not block and does not affect the hit
// rate metrics. The caller must Close the reader. It returns the errors of Lookup.
func (h *Hierarchy) OpenPeerReader(id paging.NamespaceID, blocks []paging.BlockParts) (*PeerReader, error) {
	return h.openReader(id, blocks, true /* isUse */)
}

// OpenBackupReader is like OpenPeerReader, but the read does not count as a use of the blocks.
func (h *Hierarchy) OpenBackupReader(id paging.NamespaceID, blocks []paging.BlockParts) (*PeerReader, error) {
	return h.openReader(id, blocks, false /* isUse */)
}

func (h *Hierarchy) openReader(id paging.NamespaceID, blocks []paging.BlockParts, isUse bool) (*PeerReader, error) {
	if len(blocks) == 0 || len(blocks) > paging.MaxCallBlocks {
		return nil, fmt.Errorf("%d blocks, want 1 to %d: %w", len(blocks), paging.MaxCallBlocks, paging.ErrInvalid)
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	ns, err := h.namespaceLocked(id)
	if err != nil {
		return nil, err
	}

	catalog := h.catalog
	reader := &PeerReader{
		h:    h,
		ns:   ns,
		flow: flow{priority: copyPriority, tenant: ns.tenant},
		rows: make([]peerRow, len(blocks)),
	}
	ns.lastUsed = nowSeconds()
	started := preciseTimeOf(time.Now())
	h.metrics.PinnedSets++
	for i, want := range blocks {
		h.mu.maybeYield(8 * lookupCost)
		row := &reader.rows[i]
		blk := h.findLocked(ns, &want.Hash, ns.lastUsed)
		if blk != nil {
			row.inFlight = h.isInFlightLocked(blk)
			row.stored = catalog.servedParts(blk).Intersect(want.Parts)
		}

		if isUse {
			h.metrics.ServedPages += int64(row.stored.Len())
			h.metrics.ServedAbsentPages += int64(want.Parts.Len() - row.stored.Len())
		}
		if row.stored.IsEmpty() {
			continue
		}

		// Pin every level that may be read.
		notInRAM := row.stored.Minus(catalog.ram.parts(blk))
		for _, lvl := range catalog.levels {
			if parts := lvl.parts(blk); parts.Overlaps(notInRAM) || (lvl == catalog.ram && !parts.IsEmpty()) {
				lvl.pin(blk)
				row.pinned = append(row.pinned, lvl)
			}
		}

		// Take the copies that Page reads without the lock. A peer's read also counts as a use of the
		// block for the eviction policies.
		row.block, row.lastUsed = blk, blk.lastUsed
		row.ramRefs = slices.Clone(catalog.ram.refsOf(blk))
		row.sums = slices.Clone(catalog.index.sumsOf(blk))
		if isUse {
			delete(catalog.index.upcoming, blk.id)
			h.mu.applyHit(hit{
				block: blk, level: catalog.ram, now: ns.lastUsed, at: started,
				remote: true, byPeer: true, otherRank: !want.Parts.Has(ns.countedPart),
			})
		}
	}
	return reader, nil
}

// maxPeerYield is how long a peer's request passes its turns to earlier loads. A waiting request holds a part of that
// peer's budget for the link, which its other tenants and its more urgent loads need. The budget is small, so what a
// peer gets out of order is a few percent of the disks' bandwidth.
const maxPeerYield = 100 * time.Millisecond

// SetAwaited says that an engine is waiting for the pages, so that they rank like those of a local fetch. due is that
// of its load, or zero if it has none. It must be called before Load.
func (r *PeerReader) SetAwaited(due time.Time) {
	r.flow.priority = demandPriority
	r.flow.load.Due = due
	r.flow.keepsTurnsFrom = time.Now().Add(maxPeerYield)
}

// WasContended reports whether the reads have shared a queue of loads with other nodes, or were for a load on a
// saturated disk. Their time then says nothing about this node's health.
func (r *PeerReader) WasContended() bool { return r.flow.wasContended.Load() }

// Layout returns the pages' layout, which the caller must not modify.
func (r *PeerReader) Layout() *paging.Layout { return &r.ns.spec.Layout }

// Generation returns the generation of the pages; see paging.PurgeList.
func (r *PeerReader) Generation() uint64 { return r.ns.generation }

// LastUsed returns the last use of block i before this read, in Unix seconds.
func (r *PeerReader) LastUsed(i int) uint32 { return r.rows[i].lastUsed }

// Page returns one part of block i. A page in RAM is returned directly; its bytes are read-only and
// valid until Close. Otherwise, either needsLoad is true and the caller must use Load, or reason
// explains the miss.
func (r *PeerReader) Page(i, part int) (bytes []byte, sum uint64, needsLoad bool, reason paging.Reason) {
	row := &r.rows[i]
	switch {
	case row.stored.Has(part) && row.ramRefs != nil && row.ramRefs[part] != 0:
		return r.h.cfg.Arena.Bytes(row.ramRefs[part], r.ns.pageBytes[part]), row.sums[part], false, paging.ReasonNone
	case row.stored.Has(part):
		return nil, row.sums[part], true, paging.ReasonNone
	case row.inFlight:
		return nil, 0, false, paging.ReasonInFlight
	}
	return nil, 0, false, paging.ReasonNotFound
}

// Load starts reading pages from disk or HBM for a peer, whose name must not be empty, and returns
// without waiting. The reads are batched like those of a local fetch, but yield to it unless they are
// awaited. A bad copy is dropped. All calls on one reader must name the same peer.
//
// done is called once for each pages[i], but not after Close. It runs under the Hierarchy's lock, so
// it must neither block nor call the Hierarchy. data is valid until Release or Close.
func (r *PeerReader) Load(peer string, pages []PeerPage, done func(i int, data []byte, sum uint64, err error)) {
	h := r.h
	h.mu.Lock()
	defer h.mu.Unlock()

	r.flow.peer = peer
	for i, page := range pages {
		h.mu.maybeYield(2 * lookupCost)
		row := &r.rows[page.Block]
		t := &transfer{block: row.block, part: page.Part}
		if row.stored.Has(page.Part) {
			t.from = h.catalog.sourceLevel(row.block, page.Part)
		}
		if t.from == nil {
			done(i, nil, 0, fmt.Errorf("part %d of block %d: %w", page.Part, page.Block, paging.ErrNotFound))
			continue
		}

		t.buffer = &bufferRead{done: func(sum uint64, err error) {
			if err != nil {
				r.flow.queueOn(t.lane).addPeerBytes(-t.bytes)
				done(i, nil, 0, err)
				return
			}
			r.loaded.Push(t)
			done(i, *t.buffer.data, sum, nil)
		}}
		h.scheduler.submitLocked(waiter{flow: &r.flow}, t)
	}
	h.scheduler.dispatchLocked(&r.flow)
}

// Release returns the buffers of the n oldest pages that Load has delivered. Loading pauses while the
// peer holds too many.
func (r *PeerReader) Release(n int) {
	r.h.mu.Lock()
	defer r.h.mu.Unlock()
	r.releaseLocked(n)
	r.h.scheduler.dispatchLocked(&r.flow)
}

func (r *PeerReader) releaseLocked(n int) {
	for range n {
		t := r.loaded.Pop()
		r.flow.queueOn(t.lane).addPeerBytes(-t.bytes)
		r.h.scheduler.buffers.Put(t.buffer.data)
		t.buffer.data = nil
	}
}

// Close cancels the loads that have not started, and unpins the pages. It is idempotent.
func (r *PeerReader) Close() {
	h := r.h
	h.mu.Lock()
	defer h.mu.Unlock()

	rows := r.rows
	if rows == nil {
		return
	}
	r.rows = nil

	// Reads that are still running stop counting against the peer, so that a few bad sectors do not
	// cut it off from the disk. The lane's depth bounds them.
	h.scheduler.withdrawLocked(&r.flow, 0)
	r.releaseLocked(r.loaded.Len())
	for _, q := range r.flow.queues {
		q.addPeerBytes(-q.peerBytes)
	}
	h.scheduler.dispatchLocked(&r.flow)

	for i := range rows {
		for _, l := range rows[i].pinned {
			h.catalog.unpin(l, rows[i].block)
		}
		h.mu.maybeYield(lookupCost)
	}
	h.metrics.PinnedSets--
}

// StoredParts returns each block's stored parts and the slowest tier needed to read them. It
// ignores excluded disks.
func (h *Hierarchy) StoredParts(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	parts paging.PartSet,
) (present []paging.PartSet, tiers []paging.Tier, err error) {
	return h.lookupParts(h.catalog.servedParts, ns, hashes, parts)
}

// ReadableParts is like StoredParts, but also ignores disks whose last read failed.
func (h *Hierarchy) ReadableParts(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	parts paging.PartSet,
) (present []paging.PartSet, tiers []paging.Tier, err error) {
	return h.lookupParts(h.catalog.readableParts, ns, hashes, parts)
}

// lookupParts implements StoredParts and ReadableParts. partsOf returns the parts that count as
// present.
func (h *Hierarchy) lookupParts(
	partsOf func(*block) paging.PartSet,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	parts paging.PartSet,
) (present []paging.PartSet, tiers []paging.Tier, err error) {
	present = make([]paging.PartSet, len(hashes))
	tiers = make([]paging.Tier, len(hashes))
	err = h.forEachBlock(ns, hashes, func(i int, b *block) {
		present[i] = partsOf(b).Intersect(h.catalog.index.namespaceOf(b).partsOrAll(parts))
		tiers[i] = h.catalog.slowestTier(b, present[i])
	})
	if err != nil {
		return nil, nil, err
	}
	return present, tiers, nil
}
