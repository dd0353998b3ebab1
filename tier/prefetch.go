package tier

import (
	"container/list"
	"context"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// A prefetch is a fetch that does not wait. It uses the same types: a fetch, which has one row of
// state for each requested block, and a loader, which transfers the missing pages. It goes through
// three steps:
//
//  1. Admission truncates the request to the tenant's prefetch budget in the target tier.
//  2. Each admitted block gets a timed pin, so that it is not evicted before the engine reads it.
//  3. A goroutine loads the missing pages and reports each block to the handle when it arrives.
//
// A pin ends with the block's first use, at the deadline, or when the prefetches that share it are cancelled.

// maxLoadingPrefetches limits the prefetches that load at the same time. The value lets one
// tenant have 1,024, since paging.WithinShare allows it three quarters of the limit.
const maxLoadingPrefetches = 1365

// PrefetchRequest describes a Prefetch.
type PrefetchRequest struct {
	Namespace  paging.NamespaceID
	Hashes     []paging.BlockHash // in chain order, 1 to paging.MaxCallBlocks; not retained
	FirstBlock int                // chain position of Hashes[0]
	Parts      paging.PartSet     // empty means all parts
	Target     paging.Tier        // RAM (the default) or HBM
	Device     int                // for HBM: index into Config.Devices
	NUMANodes  []int              // as in FetchRequest
	Priority   uint8              // 0 to MaxPriority; higher priorities load first
	Deadline   time.Time          // when the pages stop being useful; required
	Engine     EngineID           // as in FetchRequest
	Load       Load               // if set, the pages are read in that load's turn, whatever the Priority

	// MaxLoadingBytes, if positive, lowers the limit on the bytes that are loading at one time.
	MaxLoadingBytes int64
}

// PrefetchHandle tracks a running prefetch. Each block stays pinned until its first use, the
// deadline or Cancel.
type PrefetchHandle struct {
	AdmittedBlocks int // blocks being loaded
	RefusedBlocks  int // blocks skipped for lack of space; for HBM, all from the first such block on
	ResidentBlocks int // blocks already in the target tier

	h      *Hierarchy
	target *level
	cancel context.CancelFunc
	ended  chan struct{} // closed when loading has ended

	// Guarded by the indexLock.
	owned    list.List  // the *block of each timed pin that it is an owner of
	pinned   []blockRef // per admitted block; zero if the block needs no page
	reported []bool     // per admitted block: whether it has been added to ready
	ready    []int      // indexes of resident blocks that Next has not returned yet
	done     bool
	reason   paging.Reason // why an admitted block was not loaded
	progress broadcast
}

// Prefetch starts loading the longest available prefix and returns immediately. It only evicts blocks
// of equal or lower priority that have been idle for ten seconds, and the HBM copies of earlier prefetches
// that are not read in place. On a node without disks, the blocks that it borrows from peers replace only other
// borrowed blocks, and leave the reserve whole. It returns the errors of Lookup, or paging.ErrExpired.
func (h *Hierarchy) Prefetch(req PrefetchRequest) (*PrefetchHandle, error) {
	if !req.Deadline.After(time.Now()) {
		return nil, paging.ErrExpired
	}

	f := h.newFetch(FetchRequest{
		Namespace:  req.Namespace,
		Hashes:     slices.Clone(req.Hashes),
		FirstBlock: req.FirstBlock,
		Parts:      req.Parts,
		Target:     req.Target,
		Device:     req.Device,
		NUMANodes:  req.NUMANodes,
		Engine:     req.Engine,
		Load:       req.Load,
	})
	h.mu.Lock()
	defer h.mu.Unlock()

	if err := f.beginLocked(); err != nil {
		return nil, err
	}

	// The lock is released below, and Close must wait for this prefetch from now on.
	h.lifecycle.workers.Add(1)
	h.prefetches++
	f.ns.tenant.prefetches++

	f.refreshForLoadLocked()

	// The loads outlive this call. They end at the request's deadline, on Cancel or on Close.
	ctx, cancel := context.WithDeadline(h.lifecycle.requestCtx, req.Deadline)
	handle := &PrefetchHandle{h: h, target: f.target, cancel: cancel, ended: make(chan struct{})}
	f.ns.tenant.loads.addReader(f, cancel)
	load := newLoader(ctx, f)
	if req.MaxLoadingBytes > 0 {
		// Subtract one, because the loader stops only above its limit.
		load.maxInFlightBytes = min(load.maxInFlightBytes, req.MaxLoadingBytes-1)
	}
	load.alloc.prefetch = true
	load.alloc.priority = min(req.Priority, MaxPriority)
	if !f.belongsToLoad() {
		load.flow.priority = int(load.alloc.priority)
	}
	handle.admitLocked(load, uint32(req.Deadline.Unix())+1)

	// With nothing to load, finish here so that the handle is already done when it is returned.
	if handle.AdmittedBlocks == 0 {
		handle.loadLocked(load)
		return handle, nil
	}
	go func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		handle.loadLocked(load)
	}()
	return handle, nil
}

// admitLocked truncates the request to the tenant's prefetch budget, starts loading it, and pins its
// blocks until the given Unix time. It releases the lock periodically.
func (p *PrefetchHandle) admitLocked(l *loader, until uint32) {
	h := p.h

	// Find the first row that exceeds the tenant's budget or the limit on loading prefetches.
	freeBytes := h.retention.prefetchBytesLeft(p.target, l.ns.tenant)
	storedRows, missingBlocks := l.plannedRows, 0
	for i := range l.plannedRows {
		h.mu.maybeYield(lookupCost)
		wanted, b := l.wantedPartsLocked(i), l.blockLocked(i)
		alreadyPrefetched := b != nil && p.target.copyID(b) != 0 && p.target.copyOf(b).has(prefetched)
		if !alreadyPrefetched {
			freeBytes -= l.ns.slotBytesOf(wanted)
		}
		if !wanted.IsEmpty() && (b == nil || !p.target.parts(b).Contains(wanted)) {
			missingBlocks++
		}

		tooManyLoading := missingBlocks > 0 &&
			!paging.WithinShare(l.ns.tenant.prefetches, h.prefetches, 0, maxLoadingPrefetches)
		if freeBytes < 0 || tooManyLoading {
			l.maxRows = min(l.maxRows, i)
		}
	}

	// Start the first loads now, so that blocks for which the tier has no space count as refused.
	l.setPlanLocked(l.planLocked(l.maxRows))
	l.startRowsLocked()

	// Give each admitted block a timed pin, and report those that are already resident.
	p.pinned = make([]blockRef, l.plannedRows)
	p.reported = make([]bool, l.plannedRows)
	l.onReady = func(row int) {
		l.notePrefetchedLocked(row)
		p.reportLocked(row)
	}
	for i := range l.plannedRows {
		h.mu.maybeYield(4 * lookupCost)
		wanted := l.wantedPartsLocked(i)
		if wanted.IsEmpty() {
			continue
		}

		resident := l.rows[i].ready
		if b := l.ensureBlockLocked(i); b != nil && !b.has(dropped) {
			pin := timedPin{until: until, bytes: l.ns.slotBytesOf(wanted), counted: !resident}
			h.retention.startPrefetch(p, b, pin)
			p.pinned[i] = b.ref()
		}
		if resident {
			p.ResidentBlocks++
			p.reportLocked(i)
		} else {
			p.AdmittedBlocks++
		}
	}
	p.RefusedBlocks = max(0, missingBlocks-p.AdmittedBlocks)
	if p.target.kind == paging.TierHBM {
		// Later blocks may be resident, but nothing keeps them. The caller resumes at the first of them.
		p.RefusedBlocks = max(0, storedRows-l.plannedRows)
	}
}

// notePrefetchedLocked records where the pages of ready row i came from. A busy engine prefetches every hit, so
// Traffic would otherwise credit RAM with all that the disks and the peers serve.
func (f *fetch) notePrefetchedLocked(i int) {
	from := f.rows[i].source()
	if from <= source(paging.TierRAM) {
		return
	}
	if inRAM := f.h.catalog.ram.copyOf(f.blockLocked(i)); inRAM != nil {
		inRAM.prefetchedFrom = from
	}
}

// reportLocked queues a resident row for Next, unless it has been reported before.
func (p *PrefetchHandle) reportLocked(row int) {
	if !p.reported[row] {
		p.reported[row] = true
		p.ready = append(p.ready, row)
		p.progress.notify()
	}
}

// loadLocked runs the loader to its end, and unpins the blocks that it did not deliver.
func (p *PrefetchHandle) loadLocked(l *loader) {
	h := p.h
	defer h.lifecycle.workers.Done()

	l.runLocked()

	// Report the blocks that arrived and release the timed pins of the others. The first failure
	// becomes the reason that Next returns.
	for i := range p.pinned {
		h.mu.maybeYield(lookupCost)
		if l.rows[i].ready {
			p.reportLocked(i)
			continue
		}

		p.unpinLocked(p.pinned[i])
		if p.reason == paging.ReasonNone {
			p.reason = l.rows[i].reason
		}
	}

	// Callers keep a finished handle until its deadline, so it must hold no more than its pins.
	p.pinned, p.reported = nil, nil

	// Release the fetch's own pins. The timed pins keep the loaded blocks resident.
	l.releaseLocked()
	l.ns.tenant.loads.removeReader(l.fetch)
	l.ns.tenant.prefetches--
	h.recycleFetch(l.fetch)
	h.prefetches--
	p.done = true
	p.progress.notify()
	p.cancel()
	close(p.ended)
}

// unpinLocked releases a block, unless it has been used or another prefetch holds it.
func (p *PrefetchHandle) unpinLocked(ref blockRef) {
	if b := p.h.catalog.index.resolve(ref); b != nil {
		p.h.retention.leavePrefetch(p, b)
	}
}

// Next waits for more blocks to become resident and returns their indexes into Hashes. Once done is
// true, no more will follow, and reason explains any that failed. It must not be called
// concurrently. The only error is ctx's.
func (p *PrefetchHandle) Next(ctx context.Context) (ready []int, done bool, reason paging.Reason, err error) {
	p.h.mu.Lock()
	defer p.h.mu.Unlock()

	for len(p.ready) == 0 && !p.done {
		if err := ctx.Err(); err != nil {
			return nil, false, paging.ReasonNone, err
		}
		p.h.mu.wait(ctx, p.progress.next(), time.Hour)
	}
	ready, p.ready = p.ready, nil
	return ready, p.done, p.reason, nil
}

// Cancel drops the loads that have not started and unpins the unused blocks. It does not wait for
// I/O, and is idempotent.
func (p *PrefetchHandle) Cancel() {
	p.cancel()
	<-p.ended

	p.h.mu.Lock()
	defer p.h.mu.Unlock()

	for p.owned.Len() > 0 {
		p.h.retention.leavePrefetch(p, p.owned.Front().Value.(*block))
		p.h.mu.maybeYield(4 * lookupCost)
	}
}
