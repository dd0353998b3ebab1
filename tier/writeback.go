package tier

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Limits of one write-back batch: large enough to keep a disk busy, small enough that a caller
// waiting for clean blocks only waits for milliseconds.
const (
	batchPages = 256
	batchBytes = 16 << 20
)

// Write-back keeps 1/cleanShare of a tenant's RAM free or clean, so that Fetch and Reserve find
// space without waiting.
const cleanShare = 8

const (
	diskRecheckInterval = 250 * time.Millisecond // while the disk is busy or bypassed
	spaceTries          = 8                      // rounds of disk eviction per batch
)

// dirtyBlock is one block of a batch.
type dirtyBlock struct {
	id    blockID
	n     *namespace
	parts paging.PartSet // being written
}

// batch holds the arguments of one Durable.Store call. The write-back goroutine owns it.
type batch struct {
	blocks []dirtyBlock
	pages  []Page
	src    [][]byte
	owners []uint32
	refs   []Ref
	bytes  int64
}

// writebackLoop flushes dirty blocks to disk from Open until Close. In order of priority, it
// flushes urgent blocks, the oldest blocks of tenants that are low on clean RAM, and, while the
// disk is idle, blocks older than Config.FlushDelay. During Close it flushes everything, hottest
// first, until the shutdown deadline.
func (h *Hierarchy) writebackLoop() {
	var b batch
	timer := time.NewTimer(time.Hour)
	defer timer.Stop()

	for {
		h.mu.Lock()
		b.reset()
		wasBypassed := h.mu.bypass
		pause := h.fillBatchLocked(&b, time.Now())
		recovered := wasBypassed && !h.mu.bypass
		done := h.mu.closed && len(b.blocks) == 0 && (pause == 0 || h.mu.bypass)
		h.mu.Unlock()

		if recovered {
			h.log.Info("disk tier accepts writes again")
		}
		if done || h.ctx.Err() != nil {
			h.abandonBatch(&b)
			return
		}
		if len(b.blocks) > 0 {
			h.flushBatch(&b)
			continue
		}

		timer.Reset(pause)
		select {
		case <-h.wake:
		case <-timer.C:
		case <-h.ctx.Done():
		}
	}
}

func (b *batch) reset() {
	clear(b.src)
	*b = batch{blocks: b.blocks[:0], pages: b.pages[:0], src: b.src[:0], owners: b.owners[:0], refs: b.refs[:0]}
}

func (b *batch) full() bool { return len(b.pages) >= batchPages || b.bytes >= batchBytes }

// fillBatchLocked selects and pins the next blocks to flush. If there are none, it returns how long
// to sleep.
func (h *Hierarchy) fillBatchLocked(b *batch, now time.Time) (pause time.Duration) {
	m := &h.mu
	if m.bypass {
		if u := h.cfg.Durable.Usage(); u.State != Ready {
			h.notifyAllFlushWaitersLocked()
			return diskRecheckInterval
		}
		m.bypass = false
	}

	if wait := m.pauseUntil.Sub(now); wait > 0 {
		return wait
	}

	// During shutdown, time may run out, so the most valuable blocks go first.
	if m.closed && m.hottest == nil {
		m.hottest = h.hottestDirtyLocked()
	}

	for m.closed && len(m.hottest) > 0 && !b.full() {
		h.addToBatchLocked(b, m.hottest[0])
		m.hottest = m.hottest[1:]
	}

	for m.urgent.len() > 0 && !b.full() {
		h.popIntoBatchLocked(b, &m.urgent, queuedUrgent)
	}

	u := h.cfg.Arena.Usage()
	for _, t := range m.tenantList {
		for t.dirtyQueue.len() > 0 && !b.full() && h.lowOnCleanRAMLocked(t, u.HeldBytes-u.UsedBytes) {
			h.popIntoBatchLocked(b, &t.dirtyQueue, queued)
		}
	}

	if len(b.blocks) > 0 || m.closed {
		return 0
	}
	return h.fillIdleBatchLocked(b, now)
}

// fillIdleBatchLocked adds blocks older than FlushDelay, unless the disk is serving loads.
func (h *Hierarchy) fillIdleBatchLocked(b *batch, now time.Time) (pause time.Duration) {
	pause = time.Hour
	for _, t := range h.mu.tenantList {
		for !b.full() {
			since, ok := t.dirtyQueue.oldest()
			if !ok {
				break
			}
			if wait := h.timeUntilFlush(since, now); wait > 0 {
				pause = min(pause, wait)
				break
			}

			if !h.mu.loads.idle() {
				return diskRecheckInterval
			}
			h.popIntoBatchLocked(b, &t.dirtyQueue, queued)
		}
	}
	return pause
}

// timeUntilFlush returns the remaining flush delay of a block that was queued at since.
func (h *Hierarchy) timeUntilFlush(since uint32, now time.Time) time.Duration {
	return h.opened.Add(time.Duration(since)*time.Second + h.cfg.FlushDelay).Sub(now)
}

// lowOnCleanRAMLocked reports whether a caller is stalled on write-back, or the tenant's free,
// clean and flushing RAM is below its target. free is the arena's unused bytes.
func (h *Hierarchy) lowOnCleanRAMLocked(t *tenant, free int64) bool {
	if t.stalledCalls > 0 {
		return true
	}
	if t.quota.RAMBytes > 0 {
		free = min(free, t.quota.RAMBytes-t.ram[leased]-t.ram[dirty]-t.ram[clean]-t.reservedBytes)
	}
	return free+t.ram[clean]+t.writingBytes < h.ramLimit(t)/cleanShare
}

// popIntoBatchLocked pops the oldest entry of q and adds its block to the batch if it still needs
// flushing. flag marks membership of q.
func (h *Hierarchy) popIntoBatchLocked(b *batch, q *dirtyQueue, flag flags) {
	e := q.pop()
	blk := h.mu.index.at(e.id)
	if blk.epoch != e.epoch || !blk.flags.has(flag) {
		return
	}
	q.live--
	urgent := flag == queuedUrgent
	blk.flags &^= flag
	if urgent || h.isDirty(blk) {
		h.addToBatchLocked(b, e.id)
	}
}

// addToBatchLocked pins a block and adds its dirty pages to the batch.
func (h *Hierarchy) addToBatchLocked(b *batch, id blockID) {
	blk := h.mu.index.at(id)
	parts := blk.ram.Minus(blk.disk)
	if parts.IsEmpty() {
		h.notifyFlushWaitersLocked(id) // a discardable block may have been evicted since
		return
	}
	if blk.flags.has(writing | dropped) {
		return
	}

	n := h.namespaceOf(blk)
	if !h.fitsDiskQuotaLocked(n, parts) {
		h.markDiscardableLocked(blk)
		h.broadcastLocked() // the block is now evictable
		h.notifyFlushWaitersLocked(id)
		return
	}

	h.pinLocked(blk)
	blk.flags |= writing
	n.tenant.writing++
	n.tenant.writingBytes += n.slotsOf(parts)
	b.blocks = append(b.blocks, dirtyBlock{id: id, n: n, parts: parts})
	pages := h.pagesOf(blk)
	meta := packMeta(blk)
	for _, part := range parts.All() {
		p := Page{Bytes: n.bytes[part], Sum: pages[part].sum, Meta: meta}
		p.ID = paging.PageID{BlockID: paging.BlockID{Namespace: n.id, Hash: blk.hash}, Part: part}
		b.pages = append(b.pages, p)
		b.src = append(b.src, h.cfg.Arena.Bytes(pages[part].ram, p.Bytes))
		b.owners = append(b.owners, id)
		b.bytes += n.slot[part]
	}
}

// flushBatch writes a batch and publishes the pages that reached the disk.
func (h *Hierarchy) flushBatch(b *batch) {
	for i := range b.pages {
		p := &b.pages[i]
		p.Key = paging.StorageKey(p.ID.Namespace, p.ID.Hash, p.ID.Part)
	}

	b.refs = append(b.refs, make([]Ref, len(b.pages))...)
	err := h.storeBatch(b)
	if err != nil && h.recordStoreError(err) {
		h.log.Warn("disk tier is bypassed", "error", err)
	}

	// The batch stays pinned while the disk may still read it. Other dirty blocks remain evictable,
	// because a hung disk is bypassed.
	h.awaitPendingIO(err)
	h.finishBatch(b, err)
}

// finishBatch records the result of a flush and wakes callers that wait for space.
func (h *Hierarchy) finishBatch(b *batch, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()

	// A commit queues its blocks tail first, so this order also makes the head of a chain the most
	// recent block on disk.
	at := 0
	for _, d := range b.blocks {
		h.finishFlushLocked(d, b, at, err)
		at += d.parts.Len()
	}
	h.unpinBatchLocked(b)
	h.broadcastLocked()
}

// unpinBatchLocked unpins a batch, head of the chain first; see unblockLocked.
func (h *Hierarchy) unpinBatchLocked(b *batch) {
	for _, d := range slices.Backward(b.blocks) {
		h.unpinLocked(d.id, h.mu.index.at(d.id))
	}
}

// storeBatch writes the batch's pages, evicting from the disk as needed.
func (h *Hierarchy) storeBatch(b *batch) error {
	// Evict up front, because slots are only reusable once their index records are deleted.
	if u := h.cfg.Durable.Usage(); u.BudgetBytes-u.UsedBytes < b.bytes {
		h.makeDiskRoom(b, b.bytes-(u.BudgetBytes-u.UsedBytes))
	}

	err := h.cfg.Durable.Store(h.ctx, b.pages, b.src, b.owners, b.refs)
	for range spaceTries {
		if err == nil || paging.PendingIO(err) != nil {
			return err
		}

		switch {
		case errors.Is(err, paging.ErrUnknownNamespace):
			if err := h.putNamespaces(b); err != nil {
				return err
			}
		case !errors.Is(err, paging.ErrNoSpace) || !h.makeDiskRoom(b, b.bytes):
			return err
		}
		err = h.storeRest(b)
	}
	return err
}

// storeRest retries the pages that have no ref yet.
func (h *Hierarchy) storeRest(b *batch) error {
	var rest batch
	var at []int
	for i, r := range b.refs {
		if r == 0 {
			at = append(at, i)
			rest.pages = append(rest.pages, b.pages[i])
			rest.src = append(rest.src, b.src[i])
			rest.owners = append(rest.owners, b.owners[i])
		}
	}

	rest.refs = make([]Ref, len(at))
	err := h.cfg.Durable.Store(h.ctx, rest.pages, rest.src, rest.owners, rest.refs)
	for j, i := range at {
		b.refs[i] = rest.refs[j]
	}
	return err
}

// putNamespaces persists the batch's namespaces, which may have been registered while the disk was
// bypassed.
func (h *Hierarchy) putNamespaces(b *batch) error {
	var last *namespace
	for _, d := range b.blocks {
		if d.n == last {
			continue
		}
		last = d.n
		if err := h.cfg.Durable.PutNamespace(d.n.ns); err != nil {
			return err
		}
	}
	return nil
}

// recordStoreError counts a failed Store and pauses write-back if needed. It reports whether the
// disk has just become bypassed.
func (h *Hierarchy) recordStoreError(err error) (bypassed bool) {
	m := &h.mu
	m.Lock()
	defer m.Unlock()

	switch {
	case errors.Is(err, paging.ErrNoSpace):
		m.metrics.DiskFullBatches++
	case errors.Is(err, paging.ErrUnavailable):
		bypassed = !m.bypass && !m.closed
		m.bypass = true
		m.pauseUntil = time.Now().Add(diskRecheckInterval) // Usage may briefly still report Ready
		m.metrics.Bypasses++
		h.notifyAllFlushWaitersLocked()
		h.broadcastLocked()
	default:
		m.metrics.StoreErrors++
		m.pauseUntil = time.Now().Add(diskRecheckInterval)
		m.hottest = nil // make Close rebuild its list
	}
	return bypassed
}

// finishFlushLocked records the result for one block, whose pages start at b.refs[at]. The block
// stays pinned.
func (h *Hierarchy) finishFlushLocked(d dirtyBlock, b *batch, at int, err error) {
	blk := h.mu.index.at(d.id)
	refs := b.refs[at : at+d.parts.Len()]
	blk.flags &^= writing
	d.n.tenant.writing--
	d.n.tenant.writingBytes -= d.n.slotsOf(d.parts)
	switch {
	case slices.Contains(refs, 0) || blk.flags.has(dropped):
		h.cfg.Durable.Free(refs...) // a flush is all or nothing per block
		if blk.flags.has(dropped) {
			break
		}
		if errors.Is(err, paging.ErrNoSpace) {
			h.markDiscardableLocked(blk)
		}
	default:
		i := 0
		for _, part := range d.parts.All() {
			h.publishDiskLocked(d.id, blk, part, refs[i])
			i++
		}
		m := &h.mu.metrics
		m.StoredBlocks++
		m.StoredPages += int64(len(refs))
		m.StoredBytes += d.n.bytesOf(d.parts)
	}

	if !blk.disk.Contains(blk.ram) {
		h.queueDirtyLocked(d.id, blk)
	}
	if err == nil && !blk.disk.Contains(blk.ram) && len(h.mu.flushWaiters[d.id]) > 0 {
		h.scheduleUrgentFlushLocked(d.id, blk) // another part was committed during the flush
	} else {
		h.notifyFlushWaitersLocked(d.id)
	}
}

// abandonBatch releases an unwritten batch at shutdown.
func (h *Hierarchy) abandonBatch(b *batch) {
	h.mu.Lock()
	defer h.mu.Unlock()
	b.refs = append(b.refs[:0], make([]Ref, len(b.pages))...)
	at := 0
	for _, d := range b.blocks {
		h.finishFlushLocked(d, b, at, paging.ErrClosed)
		at += d.parts.Len()
	}
	h.unpinBatchLocked(b)
	h.notifyAllFlushWaitersLocked()
	h.broadcastLocked()
}

// queueDirtyLocked queues a dirty block for write-back. It wakes the write-back loop if the queue
// was empty.
func (h *Hierarchy) queueDirtyLocked(id blockID, b *block) {
	if !h.isDirty(b) || b.flags.has(queued) {
		return
	}
	q := &h.namespaceOf(b).tenant.dirtyQueue
	q.sweep(h.staleLocked(queued))
	if q.len() == 0 {
		h.wakeWriter()
	}
	b.flags |= queued
	q.push(dirtyEntry{id: id, epoch: b.epoch, since: uint32(time.Since(h.opened) / time.Second)})
	q.live++
}

// scheduleUrgentFlushLocked queues a block for immediate write-back.
func (h *Hierarchy) scheduleUrgentFlushLocked(id blockID, b *block) {
	if h.cfg.Durable == nil || b.disk.Contains(b.ram) || b.flags.has(queuedUrgent|dropped) {
		return
	}
	q := &h.mu.urgent
	q.sweep(h.staleLocked(queuedUrgent))
	b.flags |= queuedUrgent
	q.push(dirtyEntry{id: id, epoch: b.epoch})
	q.live++
	h.wakeWriter()
}

func (h *Hierarchy) staleLocked(flag flags) func(dirtyEntry) bool {
	return func(e dirtyEntry) bool {
		b := h.mu.index.at(e.id)
		return b.epoch != e.epoch || !b.flags.has(flag)
	}
}

// addFlushWaiterLocked registers w to be notified when the block's flush ends. It returns false if
// the block is already on disk or cannot be flushed.
func (h *Hierarchy) addFlushWaiterLocked(id blockID, b *block, w *waiter) bool {
	if h.cfg.Durable == nil || h.mu.bypass || h.mu.closed || b.flags.has(dropped) || b.disk.Contains(b.ram) {
		return false
	}
	w.pending++
	h.mu.flushWaiters[id] = append(h.mu.flushWaiters[id], w)
	return true
}

// notifyFlushWaitersLocked releases the callers waiting for a block's flush.
func (h *Hierarchy) notifyFlushWaitersLocked(id blockID) {
	for _, w := range h.mu.flushWaiters[id] {
		w.done()
	}
	delete(h.mu.flushWaiters, id)
}

func (h *Hierarchy) notifyAllFlushWaitersLocked() {
	for id := range h.mu.flushWaiters {
		h.notifyFlushWaitersLocked(id)
	}
}

// removeFlushWaiterLocked undoes addFlushWaiterLocked.
func (h *Hierarchy) removeFlushWaiterLocked(id blockID, w *waiter) {
	ws := slices.DeleteFunc(h.mu.flushWaiters[id], func(x *waiter) bool { return x == w })
	if len(ws) == 0 {
		delete(h.mu.flushWaiters, id)
	} else {
		h.mu.flushWaiters[id] = ws
	}
}

// hottestDirtyLocked returns the dirty blocks ordered by priority, then recency, then chain
// position.
func (h *Hierarchy) hottestDirtyLocked() []blockID {
	ids := []blockID{}

	// A block in both queues is listed twice but flushed once.
	add := func(q *dirtyQueue, flag flags) {
		stale := h.staleLocked(flag)
		for _, e := range q.items[q.head:] {
			if !stale(e) {
				ids = append(ids, e.id)
			}
		}
	}

	add(&h.mu.urgent, queuedUrgent)
	for _, t := range h.mu.tenantList {
		add(&t.dirtyQueue, queued)
	}
	h.sortHottestFirstLocked(ids)
	return ids
}

func (h *Hierarchy) sortHottestFirstLocked(ids []blockID) {
	slices.SortFunc(ids, func(i, j blockID) int {
		a := h.mu.index.at(i)
		b := h.mu.index.at(j)
		return cmp.Or(cmp.Compare(b.priority, a.priority), cmp.Compare(b.lastUsed, a.lastUsed),
			cmp.Compare(a.position, b.position))
	})
}
