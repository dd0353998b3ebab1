package tier

import (
	"errors"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check"
)

// load brings some parts of a block from disk into slots that are set aside.
// Whoever wants them meanwhile waits for the same load. It pins its block. All
// fields are guarded by Hierarchy.mu.
type load struct {
	id       blockID
	parts    paging.PartSet
	items    []loadItem
	open     paging.PartSet // items that have not ended
	demanded bool           // a Fetch wants it, not only a prefetch
	taken    paging.PartSet // items that a worker took
	reason   paging.Reason  // why an item failed
	waiters  []*waiter
	ahead    []ahead // prefetches that wait for it
	fill     bool    // brings parts from RAM to the device instead
	reads    bool    // some items come from the device, whose copy is pinned
	wants    int     // who wants it and does not wait: a Pin, who brings other pages first
}

// loadItem is the load of one page.
type loadItem struct {
	l      *load
	part   int
	ram    Ref
	disk   Ref // 0: it comes from another node, or from the device
	device Ref // source on the device; of a fill: destination. 0: neither
}

// readsDisk reports whether a page of the load comes from this node's disk.
func (l *load) readsDisk() bool {
	return slices.ContainsFunc(l.items, func(it loadItem) bool { return it.disk != 0 })
}

// leave takes a waiter off.
func (l *load) leave(w *waiter) {
	l.waiters = slices.DeleteFunc(l.waiters, func(x *waiter) bool { return x == w })
}

// loadQueue holds the items that no worker took yet. It is bounded by the room
// of the arena: each item has its slot.
type loadQueue struct {
	wanted   fifo[loadItem]                  // by a Fetch
	ahead    [MaxPriority + 1]fifo[loadItem] // by prefetches of each priority
	waiting  int                             // items in all of these
	running  int                             // taken by a worker
	hanging  int                             // workers that wait for a disk that does not answer, and were replaced
	bringing int                             // pages that come from other nodes now
	afar     int                             // prefetches that bring pages from other nodes
}

// push queues what the workers have to read of a load, and returns how many pages
// that is.
func (q *loadQueue) push(l *load, by *PrefetchHandle) (pages int) {
	for _, it := range l.items {
		if it.disk == 0 {
			continue // of another node: whoever started the load brings it
		}
		if by == nil {
			q.wanted.push(it)
		} else {
			q.ahead[by.priority].push(it)
		}
		pages++
	}
	q.waiting += pages
	return pages
}

// demand moves the load of a prefetch in front: its items are queued twice, and
// the second time they are found taken.
func (q *loadQueue) demand(l *load) {
	if !l.demanded {
		l.demanded = true
		for _, it := range l.items {
			if !it.begun() && it.disk != 0 {
				q.wanted.push(it)
				q.waiting++
			}
		}
	}
}

func (it loadItem) begun() bool { return it.l.taken.Has(it.part) }

func (q *loadQueue) pop() (loadItem, bool) {
	from := &q.wanted
	for priority := MaxPriority; q.waiting > 0; {
		if from.len() == 0 {
			from = &q.ahead[priority]
			priority--
			continue
		}
		q.waiting--
		if it := from.pop(); !it.begun() {
			it.l.taken = it.l.taken.With(it.part)
			return it, true
		}
	}
	return loadItem{}, false
}

func (q *loadQueue) idle() bool { return q.running == 0 && q.waiting == 0 }

// A worker for whose page the disk takes longer than loadWithin is replaced: a few bad
// places do not keep all the others from being read. Once the disk answers no reader any
// more, its tier refuses pages by itself.
const (
	loadWithin = 10 * time.Second
	maxHanging = 64
)

// loadPages is one of the workers that load pages.
func (h *Hierarchy) loadPages() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for {
		it, ok := h.mu.loads.pop()
		switch {
		case ok && h.mu.closed:
			h.endLoad(it, paging.ErrClosed)
		case ok:
			if replaced := h.loadPage(it); replaced {
				return
			}
		case h.mu.closed:
			return
		default:
			h.mu.work.Wait()
		}
	}
}

// loadPage loads one page, unlocked meanwhile; replaced says that another worker has taken
// the place of this one.
func (h *Hierarchy) loadPage(it loadItem) (replaced bool) {
	b := h.mu.index.at(it.l.id)
	n := h.of(b)
	p := Page{Bytes: n.bytes[it.part], Sum: h.pagesOf(b)[it.part].sum,
		ID: paging.PageID{BlockID: paging.BlockID{Namespace: n.id, Hash: b.name}, Part: it.part}}
	h.mu.loads.running++
	h.mu.Unlock()
	done := false
	watch := time.AfterFunc(loadWithin, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		if !done && h.mu.loads.hanging < maxHanging {
			replaced = true
			h.mu.loads.hanging++
			h.workers.Go(h.loadPages)
		}
	})
	p.Key = paging.StorageKey(n.id, p.ID.Hash, it.part)
	err := h.cfg.Durable.Load(h.ctx, p, it.disk, h.cfg.Arena.Bytes(it.ram, p.Bytes))
	settled := h.awaitSettled(err)
	h.mu.Lock()
	h.mu.loads.running--
	watch.Stop()
	if done = true; replaced {
		h.mu.loads.hanging--
	}
	if !settled {
		it.ram = 0 // the disk may still write to it: nobody gets it again
	}
	h.endLoad(it, err)
	return replaced
}

// endLoad publishes a page that was loaded, or drops the copy that was not.
func (h *Hierarchy) endLoad(it loadItem, err error) {
	l := it.l
	b := h.mu.index.at(l.id)
	n := h.of(b)
	m := &h.mu.metrics
	if err == nil && !b.flags.has(dropped) {
		n.tenant.aside -= n.slot[it.part]
		h.publish(b, it.part, it.ram, h.pagesOf(b)[it.part].sum)
		h.chargePin(it.l.id, b) // a part that only a device had
		if it.device == 0 {
			h.mu.unreadable = false
			m.LoadedPages++
			m.LoadedBytes += int64(n.bytes[it.part])
		}
	} else {
		h.freeAside(n, it.part, it.ram)
		if err != nil {
			l.reason = h.loadFailed(b, it, err)
		} else {
			l.reason = paging.ReasonNotFound
		}
	}
	h.endItem(it)
}

// endItem notes that a page of a load is there, or will not be.
func (h *Hierarchy) endItem(it loadItem) {
	l := it.l
	check.That(l.open.Has(it.part), "the load of a page ended twice")
	if l.open = l.open.Without(it.part); l.open == 0 {
		h.finishLoad(l)
	}
}

// finishLoad lets everybody go on who waits for the load.
func (h *Hierarchy) finishLoad(l *load) {
	b := h.mu.index.at(l.id)
	f := h.mu.inflight[l.id]
	f.loads = slices.DeleteFunc(f.loads, func(x *load) bool { return x == l })
	h.endInflight(l.id, b, f)
	for _, w := range l.waiters {
		w.done()
	}
	l.waiters = nil
	l.loadEnded()
	now := h.nowSeconds()
	h.assemble(l.id, b, 0, now) // it may have brought the last part that was missing
	h.queueDirty(l.id, b)       // what came from another node, or the device had alone
	if l.reads {
		h.unpinDevice(l.id)
	}
	h.unpin(l.id, b)
}

// loadFailed counts a failed load and drops the copy unless it may be good.
func (h *Hierarchy) loadFailed(b *block, it loadItem, err error) paging.Reason {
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
	case errors.Is(err, paging.ErrUnavailable) && it.device == 0, // a disk comes back, a device that failed does not
		errors.Is(err, paging.ErrNoSpace) && it.device != 0: // the device had no memory for the copy: the page is as it was
		h.mu.unreadable = h.mu.unreadable || it.device == 0
		m.LoadErrors++
		return paging.ReasonIO
	default:
		m.LoadErrors++
	}
	if it.device != 0 {
		h.dropDevice(it.l.id, b, it.part)
		if b.disk.Has(it.part) {
			return paging.ReasonNone // that copy is tried next
		}
	}
	if it.disk != 0 && h.pagesOf(b)[it.part].disk == it.disk {
		h.dropDisk(it.l.id, b, paging.PartSet(0).With(it.part), false)
		m.DroppedCopies++
	}
	return r
}

// keepLoads has the loads of a block go on whoever gives up waiting for them.
func (h *Hierarchy) keepLoads(id blockID) {
	if f := h.mu.inflight[id]; f != nil {
		for _, l := range f.loads {
			l.wants++
		}
	}
}

// cancelLoad gives a load up if nobody wants it any more and no worker has begun
// it; one that runs goes on and its page becomes cache.
func (h *Hierarchy) cancelLoad(l *load) {
	if l.taken != 0 || l.open == 0 || l.wants > 0 || len(l.waiters) > 0 || len(l.ahead) > 0 {
		return
	}
	if l.fill {
		h.cancelFill(l)
		return
	}
	n := h.of(h.mu.index.at(l.id))
	l.taken = l.parts
	l.reason = paging.ReasonCancelled
	l.open = 0
	for _, it := range l.items {
		h.freeAside(n, it.part, it.ram)
	}
	h.finishLoad(l)
}
