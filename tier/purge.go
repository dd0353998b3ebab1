package tier

import (
	"log/slog"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// A purge deletes all data of some namespaces by raising their generation number. It takes effect
// in three steps:
//
//  1. SetPurges replaces each affected namespace with a successor in the new generation. The index
//     finds blocks by namespace, so all of them miss at once, and engines can store them again.
//  2. The purger drops the blocks of the retired namespace. Readers keep the pages that they hold.
//  3. The purger erases the free space of each disk, and then deletes the disk's record of the old
//     generation. If the node stops first, that record makes the next AttachDisk resume the work.

// purgePollInterval is how often the purger checks on running writes and on unavailable disks.
const purgePollInterval = 100 * time.Millisecond

// purger removes the pages of retired namespaces. Its fields are guarded by the indexLock.
type purger struct {
	mu         *indexLock
	lifecycle  *lifecycle
	catalog    *catalog
	namespaces *namespaceTable
	log        *slog.Logger

	requested uint64 // counts the calls of startLocked
	swept     uint64 // the value of requested that the last sweep covers
	running   bool
}

// SetPurges moves every namespace to the generation that list assigns to it. Pages of any other
// generation miss from then on, and are removed in the background; see PurgeProgress. Writes and
// loads that began earlier are discarded. The caller must not modify list afterwards.
func (h *Hierarchy) SetPurges(list paging.PurgeList) {
	h.mu.Lock()
	defer h.mu.Unlock()

	t := h.namespaces
	if h.lifecycle.closed || slices.Equal(t.purges, list) {
		return
	}

	t.purges = list
	h.latestPurge.Store(list.Latest())
	for _, n := range slices.Clone(h.catalog.index.namespaces) {
		if n == nil || n.successor != nil {
			continue
		}
		purge := list.InForce(n.id, n.spec)
		n.purgeSequence = purge.Sequence()
		if n.generation != purge.Generation {
			t.retire(n)
		}
	}

	// Evicted pages stay in free space until it is reused, so even a disk that lists no purged page
	// may contain some. Before the first disk is attached, the call only restores the list at startup,
	// and AttachDisk finds out whether the disk has missed a purge.
	if len(h.catalog.index.namespaces) > 0 ||
		slices.ContainsFunc(h.catalog.disks, func(d *disk) bool { return d.inspected }) {
		h.purger.startLocked(h.catalog.disks...)
	}
}

// LatestPurge returns the paging.PurgeList.Latest of the applied purges. See
// ReserveRequest.BeganAfter.
func (h *Hierarchy) LatestPurge() uint64 { return h.latestPurge.Load() }

// Generation returns the current generation of a namespace, or 0 if it is not registered.
func (h *Hierarchy) Generation(id paging.NamespaceID) uint64 {
	h.mu.lockDeferringHits()
	defer h.mu.Unlock()
	if n := h.namespaces.byID[id]; n != nil {
		return n.generation
	}
	return 0
}

// PurgeProgress is the work that remains after SetPurges.
type PurgeProgress struct {
	Dropping     bool     // blocks are still being removed
	ErasingDisks []string // disks that may still contain purged bytes
	OfflineDisks []string // disks that may contain some, but cannot be written
}

// PurgeProgress reports the progress of the removal of purged pages.
func (h *Hierarchy) PurgeProgress() PurgeProgress {
	h.mu.Lock()
	defer h.mu.Unlock()

	progress := PurgeProgress{Dropping: h.purger.swept < h.purger.requested}
	for _, d := range h.catalog.disks {
		switch {
		case d.eraseAfter == 0 && (d.inspected || len(h.namespaces.purges) == 0):
		case !d.eraseFailed && (d.state == storage.Ready || d.state == storage.Loading):
			progress.ErasingDisks = append(progress.ErasingDisks, d.Name)
		default:
			progress.OfflineDisks = append(progress.OfflineDisks, d.Name)
		}
	}
	return progress
}

// startLocked schedules a sweep (see sweepLocked), followed by an erase of the given disks.
func (p *purger) startLocked(disks ...*disk) {
	p.requested++
	for _, d := range disks {
		d.eraseAfter = p.requested
	}
	if !p.running && !p.lifecycle.closed {
		p.running = true
		p.lifecycle.workers.Go(p.run)
	}
}

// run is the purger's goroutine. It sweeps the index, starts an erase of each disk that needs one,
// and exits when no attached disk has work left.
func (p *purger) run() {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer func() { p.running = false }()

	for !p.lifecycle.closed {
		// Sweep before erasing. A purge that is requested during the sweep causes another sweep.
		if request := p.requested; p.swept < request {
			p.sweepLocked()
			p.swept = request
			continue
		}

		// Erase the disks in parallel. Detached disks are not waited for, because AttachDisk
		// restarts the purger.
		erasePending := false
		for _, d := range p.catalog.disks {
			if d.eraseAfter != 0 && d.eraseAfter <= p.swept && d.state == storage.Ready && !d.erasing {
				d.erasing = true
				p.lifecycle.workers.Go(func() { p.erase(d) })
			}
			erasePending = erasePending || (d.eraseAfter != 0 && d.driver != nil)
		}
		if !erasePending {
			return
		}
		p.mu.wait(p.lifecycle.requestCtx, nil, purgePollInterval)
	}
}

// sweepLocked drops all blocks of retired namespaces, and waits until none is being written to a
// disk. It releases the lock periodically.
func (p *purger) sweepLocked() {
	c := p.catalog
	isFlushing := func(b *block) bool { return b.ramCopy != 0 && c.ram.copyOf(b).has(flushing) }

	// Drop the blocks of every namespace that has a successor, and remember those that the flusher
	// is still writing.
	var flushingBlocks []blockRef
	for from := blockID(1); from != 0 && !p.lifecycle.closed; p.mu.yield() {
		from = c.index.walk(from, func(b *block) {
			if c.index.namespaceOf(b).successor == nil {
				return
			}
			if isFlushing(b) {
				flushingBlocks = append(flushingBlocks, b.ref())
			}
			c.drop(b)
			p.mu.maybeYield(allocCost) // a drop costs about as much as an eviction
		})
	}

	// An erase only covers pages that are already freed, so wait for the running writes.
	for _, ref := range flushingBlocks {
		for b := c.index.at(ref.id); b.version == ref.version && isFlushing(b) && !p.lifecycle.closed; {
			p.mu.wait(p.lifecycle.requestCtx, c.spaceFreed.next(), purgePollInterval)
		}
	}
	p.namespaces.releaseRetired()
}

// erase clears the free space of one disk and deletes its records of earlier generations.
func (p *purger) erase(d *disk) {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer func() { d.erasing = false }()

	// The disk may have been detached, or another purge requested, since run started this
	// goroutine.
	driver, request := d.driver, d.eraseAfter
	if driver == nil || request > p.swept {
		return
	}

	p.mu.Unlock()
	err := driver.Erase(p.lifecycle.requestCtx)
	p.mu.Lock()

	// If another purge was requested in the meantime, the records must stay until its erase.
	if err == nil && d.driver == driver && d.eraseAfter == request {
		var writes []func() error
		for _, stale := range p.namespaces.staleGenerationsOn(driver) {
			writes = append(writes, driver.DropNamespace(stale.ID(), stale.Generation))
		}

		p.mu.Unlock()
		for i := 0; i < len(writes) && err == nil; i++ {
			err = writes[i]()
		}
		p.mu.Lock()
	}

	d.eraseFailed = err != nil

	// After a failure, eraseAfter stays set and run starts another attempt. Waiting here, while
	// d.erasing is still true, spaces out those attempts.
	switch {
	case err != nil && !p.lifecycle.closed:
		p.log.Warn("failed to erase purged pages; will retry", "disk", d.Name, "error", err)
		p.mu.wait(p.lifecycle.requestCtx, nil, eraseRetryDelay)
	case err == nil && d.eraseAfter == request:
		d.eraseAfter = 0
	}
}

// eraseRetryDelay is the pause after a failed erase.
const eraseRetryDelay = 10 * time.Second

// NamespaceUsage is what this node stores of one namespace.
type NamespaceUsage struct {
	ID        paging.NamespaceID
	Namespace *paging.Namespace // must not be modified
	Blocks    int64
	Bytes     map[paging.Tier]int64 // page bytes
}

// NamespaceUsage returns the usage of the selected namespaces, unordered. It scans the whole index.
func (h *Hierarchy) NamespaceUsage(s paging.Selection) []NamespaceUsage {
	h.mu.Lock()
	defer h.mu.Unlock()

	c := h.catalog
	var all []NamespaceUsage
	position := map[*namespace]int{}
	for id, n := range h.namespaces.byID {
		if s.Matches(id, n.spec) {
			position[n] = len(all)
			all = append(all, NamespaceUsage{ID: id, Namespace: n.spec, Bytes: map[paging.Tier]int64{}})
		}
	}

	// Count each block once, but its bytes in every level that has a copy.
	h.eachBlockLocked(func(b *block) {
		n := c.index.namespaceOf(b)
		i, selected := position[n]
		if !selected || b.has(dropped) || c.storedParts(b).IsEmpty() {
			return
		}
		all[i].Blocks++
		for _, l := range c.levels {
			if parts := l.parts(b); !parts.IsEmpty() {
				all[i].Bytes[l.kind] += n.pageBytesOf(parts)
			}
		}
	})
	return all
}
