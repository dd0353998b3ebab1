package tier

import (
	"errors"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check"
)

// load is a transfer of some parts of one block into reserved slots. Concurrent requests for those
// parts share it. It pins the block until it finishes. Guarded by Hierarchy.mu.
type load struct {
	id         blockID
	parts      paging.PartSet
	items      []loadItem
	pending    paging.PartSet // parts that have not finished
	demanded   bool           // has demand priority rather than prefetch priority
	started    paging.PartSet // parts that have started
	reason     paging.Reason  // why an item failed
	waiters    []*waiter
	prefetches []prefetchWaiter // prefetches waiting for it
	toHBM      bool             // copies RAM to HBM instead of loading into RAM
	fromHBM    bool             // reads from, and pins, the HBM copy
	keepers    int              // references that prevent cancellation without waiting, such as Pin
}

// loadItem is the load of one page.
type loadItem struct {
	l      *load
	part   int
	ram    Ref
	disk   Ref // 0 if the source is a peer or HBM
	device Ref // HBM source, or a promotion's destination; otherwise 0
}

// readsDisk reports whether a page of the load comes from this node's disk.
func (l *load) readsDisk() bool {
	return slices.ContainsFunc(l.items, func(it loadItem) bool { return it.disk != 0 })
}

// removeWaiter stops notifying w.
func (l *load) removeWaiter(w *waiter) {
	l.waiters = slices.DeleteFunc(l.waiters, func(x *waiter) bool { return x == w })
}

// loadQueue is the priority queue of disk reads. The arena bounds its length, because every item
// owns a slot.
type loadQueue struct {
	demanded         fifo[loadItem]                  // demand loads, served first
	prefetches       [MaxPriority + 1]fifo[loadItem] // prefetches, by priority
	waiting          int                             // total queued items
	running          int                             // reads in progress
	hanging          int                             // workers that were replaced because their read hangs
	remotePages      int                             // pages being read from peers
	remotePrefetches int                             // prefetches that are reading from peers
}

// push queues the disk reads of l and returns their number.
func (q *loadQueue) push(l *load, prefetch *PrefetchHandle) (pages int) {
	for _, it := range l.items {
		if it.disk == 0 {
			continue // comes from a peer or HBM
		}
		if prefetch == nil {
			q.demanded.push(it)
		} else {
			q.prefetches[prefetch.priority].push(it)
		}
		pages++
	}
	q.waiting += pages
	return pages
}

// demand gives a prefetch's load demand priority. Its items are queued a second time, and pop skips
// the duplicates.
func (q *loadQueue) demand(l *load) {
	if !l.demanded {
		l.demanded = true
		for _, it := range l.items {
			if !it.started() && it.disk != 0 {
				q.demanded.push(it)
				q.waiting++
			}
		}
	}
}

func (it loadItem) started() bool { return it.l.started.Has(it.part) }

func (q *loadQueue) pop() (loadItem, bool) {
	from := &q.demanded
	for priority := MaxPriority; q.waiting > 0; {
		if from.len() == 0 {
			from = &q.prefetches[priority]
			priority--
			continue
		}
		q.waiting--
		if it := from.pop(); !it.started() {
			it.l.started = it.l.started.With(it.part)
			return it, true
		}
	}
	return loadItem{}, false
}

func (q *loadQueue) idle() bool { return q.running == 0 && q.waiting == 0 }

// A worker whose read takes longer than loadHangTimeout is replaced, so that a few bad sectors
// cannot block all loads. If the whole disk hangs, the driver fails reads itself.
const (
	loadHangTimeout = 10 * time.Second
	maxHanging      = 64
)

// loadWorker serves the load queue until Close, or until it is replaced.
func (h *Hierarchy) loadWorker() {
	h.mu.Lock()
	defer h.mu.Unlock()

	for {
		it, ok := h.mu.loads.pop()
		switch {
		case ok && h.mu.closed:
			h.finishPageLoadLocked(it, paging.ErrClosed)
		case ok:
			if replaced := h.loadPageLocked(it); replaced {
				return
			}
		case h.mu.closed:
			return
		default:
			h.mu.work.Wait()
		}
	}
}

// loadPageLocked reads one page from disk, releasing h.mu during the read. It reports whether this
// worker was replaced in the meantime.
func (h *Hierarchy) loadPageLocked(it loadItem) (replaced bool) {
	b := h.mu.index.at(it.l.id)
	n := h.namespaceOf(b)
	p := Page{Bytes: n.bytes[it.part], Sum: h.pagesOf(b)[it.part].sum,
		ID: paging.PageID{BlockID: paging.BlockID{Namespace: n.id, Hash: b.hash}, Part: it.part}}

	h.mu.loads.running++
	h.mu.Unlock()
	done := false
	watch := time.AfterFunc(loadHangTimeout, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		if !done && h.mu.loads.hanging < maxHanging {
			replaced = true
			h.mu.loads.hanging++
			h.workers.Go(h.loadWorker)
		}
	})

	p.Key = paging.StorageKey(n.id, p.ID.Hash, it.part)
	err := h.cfg.Durable.Load(h.ctx, p, it.disk, h.cfg.Arena.Bytes(it.ram, p.Bytes))
	ioDone := h.awaitPendingIO(err)
	h.mu.Lock()
	h.mu.loads.running--
	watch.Stop()
	done = true
	if replaced {
		h.mu.loads.hanging--
	}

	if !ioDone {
		it.ram = 0 // leak the slot, since the disk may still write to it
	}
	h.finishPageLoadLocked(it, err)
	return replaced
}

// finishPageLoadLocked publishes a loaded page, or handles the load's failure.
func (h *Hierarchy) finishPageLoadLocked(it loadItem, err error) {
	l := it.l
	b := h.mu.index.at(l.id)
	n := h.namespaceOf(b)
	m := &h.mu.metrics
	if err == nil && !b.flags.has(dropped) {
		n.tenant.reservedBytes -= n.slot[it.part]
		h.publishLocked(b, it.part, it.ram, h.pagesOf(b)[it.part].sum)
		h.chargePinLocked(it.l.id, b) // the part may have existed only in HBM
		if it.device == 0 {
			h.mu.unreadable = false
			m.LoadedPages++
			m.LoadedBytes += int64(n.bytes[it.part])
		}
	} else {
		h.freeReservedLocked(n, it.part, it.ram)
		if err != nil {
			l.reason = h.recordLoadErrorLocked(b, it, err)
		} else {
			l.reason = paging.ReasonNotFound
		}
	}
	h.finishItemLocked(it)
}

// finishItemLocked marks one page as done and finishes the load after the last one.
func (h *Hierarchy) finishItemLocked(it loadItem) {
	l := it.l
	check.That(l.pending.Has(it.part), "page load finished twice")
	l.pending = l.pending.Without(it.part)
	if l.pending.IsEmpty() {
		h.finishLoadLocked(l)
	}
}

// finishLoadLocked notifies a load's waiters and releases its pins.
func (h *Hierarchy) finishLoadLocked(l *load) {
	b := h.mu.index.at(l.id)
	f := h.mu.inflight[l.id]
	f.loads = slices.DeleteFunc(f.loads, func(x *load) bool { return x == l })
	h.endInflightLocked(l.id, b, f)
	for _, w := range l.waiters {
		w.done()
	}

	l.waiters = nil
	l.notifyPrefetchesLocked()
	now := h.nowSeconds()
	h.updateCompletenessLocked(l.id, b, paging.PartSet{}, now) // the block may now be complete
	h.queueDirtyLocked(l.id, b)                                // pages from a peer or HBM may not be on disk
	if l.fromHBM {
		h.unpinDeviceLocked(l.id)
	}
	h.unpinLocked(l.id, b)
}

// recordLoadErrorLocked counts a failed load and returns the miss reason. It drops the source copy
// unless the error is transient.
func (h *Hierarchy) recordLoadErrorLocked(b *block, it loadItem, err error) paging.Reason {
	m := &h.mu.metrics
	r := paging.ReasonIO
	switch {
	case errors.Is(err, paging.ErrIdentity):
		r = paging.ReasonIdentity
		m.IdentityPages++
	case errors.Is(err, paging.ErrCorrupt):
		r = paging.ReasonCorrupt
		m.CorruptPages++
	case errors.Is(err, paging.ErrClosed), errors.Is(err, paging.ErrExpired):
		return paging.ReasonStopping
	case errors.Is(err, paging.ErrUnavailable) && it.device == 0, // a disk can recover; a failed device cannot
		errors.Is(err, paging.ErrNoSpace) && it.device != 0: // no memory for the transfer; the page is intact
		h.mu.unreadable = h.mu.unreadable || it.device == 0
		m.LoadErrors++
		return paging.ReasonIO
	default:
		m.LoadErrors++
	}

	if it.device != 0 {
		h.dropDeviceLocked(it.l.id, b, it.part)
		if b.disk.Has(it.part) {
			return paging.ReasonNone // retry from the disk
		}
	}
	if it.disk != 0 && h.pagesOf(b)[it.part].disk == it.disk {
		h.dropDiskLocked(it.l.id, b, paging.PartsOf(it.part), false)
		m.DroppedCopies++
	}
	return r
}

// keepLoadsLocked protects a block's current loads from cancellation.
func (h *Hierarchy) keepLoadsLocked(id blockID) {
	if f := h.mu.inflight[id]; f != nil {
		for _, l := range f.loads {
			l.keepers++
		}
	}
}

// cancelLoadLocked cancels a load that has not started and is no longer needed. A running load
// completes and is cached.
func (h *Hierarchy) cancelLoadLocked(l *load) {
	if !l.started.IsEmpty() || l.pending.IsEmpty() || l.keepers > 0 || len(l.waiters) > 0 || len(l.prefetches) > 0 {
		return
	}
	if l.toHBM {
		h.cancelPromotionLocked(l)
		return
	}

	n := h.namespaceOf(h.mu.index.at(l.id))
	l.started = l.parts
	l.reason = paging.ReasonCancelled
	l.pending = paging.PartSet{}
	for _, it := range l.items {
		h.freeReservedLocked(n, it.part, it.ram)
	}
	h.finishLoadLocked(l)
}
