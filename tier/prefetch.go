package tier

import (
	"context"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Prefetched blocks that have not been used may pin at most 1/prefetchShare of a tenant's RAM.
const prefetchShare = 4

// PrefetchRequest describes a Prefetch.
type PrefetchRequest struct {
	Namespace paging.NamespaceID
	Hashes    []paging.BlockHash // in chain order, 1 to paging.MaxCallBlocks; not retained
	First     int                // chain position of Hashes[0]
	Parts     paging.PartSet     // empty means all parts
	Priority  uint8              // 0 to MaxPriority; higher priorities load first
	Deadline  time.Time          // when the pages stop being useful; required
}

// PrefetchHandle tracks a running prefetch. Each block stays pinned until its first use, the
// deadline or Cancel.
type PrefetchHandle struct {
	Admitted int // blocks being loaded
	Refused  int // blocks skipped for lack of space
	Resident int // blocks already in RAM

	h        *Hierarchy
	priority uint8
	signal   chan struct{}

	// Guarded by Hierarchy.mu.
	ready   []int // loaded rows that Next has not returned yet
	pending int   // unfinished loads
	loads   []*load
	held    []blockID     // blocks that this prefetch pinned; ids may since have been reused
	reason  paging.Reason // why loads failed
	ended   bool
}

// prefetchWaiter is a prefetch row that waits for a load.
type prefetchWaiter struct {
	p   *PrefetchHandle
	row int
}

// Prefetch starts loading the usable prefix into RAM and returns without waiting. It only evicts
// blocks of equal or lower priority that have been idle for ten seconds. It returns the errors of
// Lookup, or paging.ErrExpired.
func (h *Hierarchy) Prefetch(req PrefetchRequest) (*PrefetchHandle, error) {
	if !req.Deadline.After(time.Now()) {
		return nil, paging.ErrExpired
	}

	f := h.getFetch()
	defer h.putFetch(f)

	f.req = FetchRequest{Namespace: req.Namespace, Hashes: req.Hashes, First: req.First, Parts: req.Parts}
	h.mu.Lock()
	defer h.mu.Unlock()

	if err := f.resolveLocked(); err != nil {
		return nil, err
	}

	f.findAllLocked()
	f.usable = f.planLocked()
	f.locateOnPeersLocked()
	if h.mu.closed {
		return nil, paging.ErrClosed
	}

	f.pinRowsLocked()
	p := &PrefetchHandle{h: h, priority: min(req.Priority, MaxPriority), signal: make(chan struct{}, 1)}
	until := uint32(req.Deadline.Unix()) + 1
	for i := range f.usable {
		if f.pins[i] {
			p.admitRowLocked(f, i, until)
		}
	}

	h.prefetchRemoteLocked(req.Deadline, f.ns, f.remoteItems)

	// Admitted rows now have their own pins, so release the ones used for planning.
	f.usable = 0
	f.pinRowsLocked()
	h.mu.metrics.Prefetches++
	return p, nil
}

// admitRowLocked pins row i and starts its load, or counts it as refused.
func (p *PrefetchHandle) admitRowLocked(f *fetch, i int, until uint32) {
	h := p.h
	id := f.ids[i]
	b := h.mu.index.at(id)
	missing := f.notLoadingLocked(i)
	remote := missing.Minus(b.disk.Union(h.devicePartsLocked(id, b)))

	// After one refusal the prefix is broken, so later rows are refused too.
	if p.Refused > 0 || (!remote.IsEmpty() && h.mu.loads.remotePrefetches == maxRemotePrefetches) ||
		!h.pinForPrefetchLocked(p, f.ns, id, b, b.ram.Union(b.disk).Union(missing), until) {
		if !f.missingFromRAMLocked(i).IsEmpty() {
			p.Refused++
		}
		return
	}
	if !missing.IsEmpty() {
		l, r := h.startLoadLocked(id, b, missing, remote, p)
		if r != paging.ReasonNone {
			p.Refused++
			h.unpinUnusedPrefetchLocked(id, b)
			return
		}

		for _, it := range l.items {
			if it.disk == 0 && it.device == 0 {
				f.remoteItems = append(f.remoteItems, it)
			}
		}
		h.countPrefetchLocked(id)
	}

	if f.missingFromRAMLocked(i).IsEmpty() {
		p.Resident++
		p.ready = append(p.ready, i)
		return
	}

	p.Admitted++
	for _, l := range h.mu.inflight[id].loads {
		l.prefetches = append(l.prefetches, prefetchWaiter{p, i})
		p.loads = append(p.loads, l)
		p.pending++
	}
}

// pinForPrefetchLocked pins a block until the given Unix time, or extends its pin. It returns false
// if the tenant's prefetch share is full.
func (h *Hierarchy) pinForPrefetchLocked(
	p *PrefetchHandle,
	n *namespace,
	id blockID,
	b *block,
	parts paging.PartSet,
	until uint32,
) bool {
	if b.flags.has(prefetchPinned) {
		x := h.mu.prefetchPins.byBlock[id]
		x.until = max(x.until, until)
		h.mu.prefetchPins.set(id, x)
		return true
	}

	bytes := n.slotsOf(parts)
	if n.tenant.prefetchPinned+bytes > h.ramLimit(n.tenant)/prefetchShare {
		return false
	}

	n.tenant.prefetchPinned += bytes
	b.flags |= prefetchPinned
	h.pinLocked(b)
	h.mu.prefetchPins.set(id, timedPin{until: until, bytes: bytes, prefetch: p})
	p.held = append(p.held, id)
	return true
}

// countPrefetchLocked counts a block as loaded by a prefetch, at most once per pin.
func (h *Hierarchy) countPrefetchLocked(id blockID) {
	if x := h.mu.prefetchPins.byBlock[id]; !x.counted {
		x.counted = true
		h.mu.prefetchPins.byBlock[id] = x
		h.mu.metrics.PrefetchBlocks++
	}
}

// unpinPrefetchLocked releases a prefetch pin, which may remove the block. If it returns true, the
// caller must count the block as useful, late or wasted.
func (h *Hierarchy) unpinPrefetchLocked(id blockID, b *block) (counted bool) {
	if b.flags.has(prefetchPinned) {
		x := h.mu.prefetchPins.byBlock[id]
		counted = x.counted
		h.namespaceOf(b).tenant.prefetchPinned -= x.bytes
		delete(h.mu.prefetchPins.byBlock, id)
		b.flags &^= prefetchPinned
		h.unpinLocked(id, b)
	}
	return counted
}

func (h *Hierarchy) unpinUnusedPrefetchLocked(id blockID, b *block) {
	if h.unpinPrefetchLocked(id, b) {
		h.mu.metrics.PrefetchWasted++
	}
}

// notifyPrefetchesLocked reports a finished load to the prefetches waiting for it.
func (l *load) notifyPrefetchesLocked() {
	for _, a := range l.prefetches {
		a.p.pending--
		if l.reason == paging.ReasonNone {
			a.p.ready = append(a.p.ready, a.row)
		} else {
			a.p.reason = l.reason
		}
		select {
		case a.p.signal <- struct{}{}:
		default:
		}
	}
	l.prefetches = nil
}

// Next waits for more rows to become resident and returns their indexes into Hashes. Once done is
// true, no more will follow, and reason explains any that failed. It must not be called
// concurrently. The only error is ctx's.
func (p *PrefetchHandle) Next(ctx context.Context) (ready []int, done bool, reason paging.Reason, err error) {
	for {
		p.h.mu.Lock()
		ready, p.ready = p.ready, nil
		done = p.pending == 0 || p.ended
		reason = p.reason
		p.h.mu.Unlock()

		if len(ready) > 0 || done {
			return ready, done, reason, nil
		}

		select {
		case <-p.signal:
		case <-ctx.Done():
			return nil, false, paging.ReasonNone, ctx.Err()
		}
	}
}

// Cancel drops the loads that have not started and unpins the unused blocks. It is idempotent.
func (p *PrefetchHandle) Cancel() {
	h := p.h
	h.mu.Lock()
	defer h.mu.Unlock()

	if p.ended {
		return
	}

	p.ended = true
	if p.pending > 0 {
		p.reason = paging.ReasonCancelled
	}

	for _, l := range p.loads {
		l.removePrefetch(p)
		h.cancelLoadLocked(l)
	}

	for _, id := range p.held {
		if x, ok := h.mu.prefetchPins.byBlock[id]; ok && x.prefetch == p {
			h.unpinUnusedPrefetchLocked(id, h.mu.index.at(id))
		}
	}

	p.loads = nil
	p.held = nil
	select {
	case p.signal <- struct{}{}:
	default:
	}
}

// removePrefetch stops notifying p.
func (l *load) removePrefetch(p *PrefetchHandle) {
	kept := l.prefetches[:0]
	for _, a := range l.prefetches {
		if a.p != p {
			kept = append(kept, a)
		}
	}
	l.prefetches = kept
}
