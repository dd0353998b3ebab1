package tier

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/internal/buffers"
	"github.com/kvtier/kvtier/tier/speed"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/waittime"
)

// scheduler runs every transfer that reads a stored page: disk to RAM, peer to RAM, RAM to HBM, HBM
// to RAM, and disk or HBM to a buffer outside the cache.
//
// A transfer moves one page. Callers that need the same page share one transfer, which is cancelled
// if they all withdraw before it starts. A running transfer completes, and its page is cached,
// unless it is abandoned because its disk or device is slow.
//
// Each disk, each direction of each device, and the network has its own queue, called a lane, so a
// slow or hung resource does not delay the others. The transfers of one request form a flow. A lane
// serves tenants and their flows in turn, one batch at a time. Its queues are bounded because each transfer owns a
// destination slot, or belongs to a request that a peer's budget has admitted.
type scheduler struct {
	mu        *indexLock
	lifecycle *lifecycle
	catalog   *catalog
	devices   []storage.Device
	peers     Peers

	disks      []*lane
	toDevice   []*lane
	fromDevice []*lane
	network    *lane

	arriving   map[uint64]*transfer // the unfinished transfers into each copy, as a list; see arrivalKey
	unused     []transfer           // allocated in bulk
	background *flow                // for transfers that no caller waits for
	buffers    *buffers.Pools
}

// copyKey identifies the copy of a block in a level.
type copyKey struct {
	block blockID
	level *level
}

// transfer moves one page. It pins its source and destination copies until it ends.
type transfer struct {
	block *block
	part  int
	from  *level // nil for a peer

	// The destination is a reserved slot in a level, or else a buffer.
	to     *level
	slot   storage.Ref
	buffer *bufferRead

	bytes     int64
	source    storage.Ref // the page's ref in from
	lane      *lane
	state     transferState
	fromStore bool // the object store has delivered it
	waiters   []waiter
	first     [1]waiter // backs waiters, since most transfers have only one
	next      *transfer // in scheduler.arriving

	// For a read from a peer, once it is running; see DueTime.
	due              *DueTime
	hasEarlierWaiter bool

	// abandonedIn is set if the transfer ended while its read was running. The block may then be gone,
	// and this namespace is still charged for the slot.
	abandonedIn *namespace
}

// transferState is the stage that a transfer has reached.
type transferState uint8

const (
	transferQueued transferState = iota
	transferRunning
	transferDone
)

// bufferRead is the destination of a transfer that bypasses the cache.
type bufferRead struct {
	// data is allocated when the transfer starts, so that the queue of a hung disk holds no memory.
	// A successful call of done passes it on. Otherwise the scheduler frees it when the driver has finished.
	data *[]byte
	// done is called with the lock held when the transfer ends, unless its flow has withdrawn.
	done func(sum uint64, err error)
}

// transferBatch holds the transfers that one driver call carries out.
type transferBatch struct {
	queue     *flowQueue
	transfers []*transfer
	bytes     int64
	queued    time.Time // since when its flow has waited for the lane
	started   time.Time
}

const (
	// A batch that runs for longer than hangTimeout frees its place on the lane, so that a few bad
	// sectors cannot block all reads. If the whole disk hangs, its driver fails the reads.
	hangTimeout    = 10 * time.Second
	maxHungBatches = 64

	// stuckLaneTimeout leaves a lane the time to replace its latest batch before it counts as stuck.
	stuckLaneTimeout = hangTimeout + time.Second
)

// newScheduler creates the lanes for the disks, devices and network of cfg.
func newScheduler(cfg *Config, lc *lifecycle, c *catalog) *scheduler {
	s := &scheduler{
		mu:         lc.mu,
		lifecycle:  lc,
		catalog:    c,
		devices:    cfg.Devices,
		peers:      cfg.Peers,
		arriving:   make(map[uint64]*transfer),
		background: &flow{ctx: lc.requestCtx, priority: demandPriority},
		buffers:    buffers.NewPools(cfg.LoadBuffers),
	}

	// A disk merges the adjacent pages of a batch into one read. At the default depth, a flow has
	// 4 MiB running, which covers the bandwidth-delay product of an NVMe drive.
	for _, d := range c.disks {
		limits := laneLimits{depth: d.ReadDepth, batchPages: 64, batchBytes: 2 << 20, weightBytes: 512 << 10}
		limits.flowBytes = int64(d.ReadDepth) * (128 << 10)
		limits.flowPages = d.ReadDepth * 4
		limits.bytesPerPeer = cfg.BytesPerPeer
		s.disks = append(s.disks, &lane{laneLimits: limits, stage: waittime.StageDisk})
	}

	// One device batch is prepared while the other runs. Each takes a few milliseconds at most.
	for range cfg.Devices {
		limits := laneLimits{depth: 2, batchPages: 256, batchBytes: 64 << 20, bytesPerPeer: cfg.BytesPerPeer}
		s.toDevice = append(s.toDevice, &lane{laneLimits: limits, stage: waittime.StageDevice})
		s.fromDevice = append(s.fromDevice, &lane{laneLimits: limits, stage: waittime.StageDevice})
	}

	// The peer transport splits a batch by source node and does its own flow control. Batches wait there, so the
	// depth is large enough that the queue for one peer does not keep others from starting.
	limits := laneLimits{depth: 8192, batchPages: maxLoadingPages, batchBytes: math.MaxInt64, flowBytes: math.MaxInt64}
	limits.flowPages = math.MaxInt
	s.network = &lane{laneLimits: limits, stage: waittime.StageNetwork}
	return s
}

// arrivingPartsLocked returns the parts of b that are being transferred into a level.
func (s *scheduler) arrivingPartsLocked(to *level, b *block) (parts paging.PartSet) {
	for t := s.firstArrivingLocked(to, b); t != nil; t = t.next {
		parts = parts.With(t.part)
	}
	return parts
}

// firstArrivingLocked returns the list of the unfinished transfers of b into a level, or nil.
func (s *scheduler) firstArrivingLocked(to *level, b *block) *transfer {
	if c := to.copyOf(b); c == nil || !c.has(receiving) {
		return nil
	}
	return s.arriving[arrivalKey(to, b)]
}

// arrivalKey identifies the copy of b in RAM or on a device.
func arrivalKey(to *level, b *block) uint64 {
	return uint64(b.id)<<16 | uint64(to.kind)<<8 | uint64(to.device)
}

// removeArrivingLocked takes t off its destination's list, and reports whether that is now empty.
func (s *scheduler) removeArrivingLocked(t *transfer) (wasLast bool) {
	key := arrivalKey(t.to, t.block)
	switch previous := s.arriving[key]; {
	case previous != t:
		for previous.next != t {
			previous = previous.next
		}
		previous.next = t.next
	case t.next != nil:
		s.arriving[key] = t.next
	default:
		delete(s.arriving, key)
		t.to.copyOf(t.block).flags &^= receiving
		return true
	}
	return false
}

// newTransferLocked returns a zero transfer.
func (s *scheduler) newTransferLocked() *transfer {
	if len(s.unused) == 0 {
		s.unused = make([]transfer, 64)
	}
	t := &s.unused[0]
	s.unused = s.unused[1:]
	return t
}

// submitLocked queues a new transfer. The caller must call dispatchLocked after its last one.
func (s *scheduler) submitLocked(w waiter, t *transfer) {
	b := t.block
	t.bytes = int64(s.catalog.index.namespaceOf(b).pageBytes[t.part])

	// Pin both ends, so that neither copy is evicted while the transfer is queued or running.
	// Listing the transfer under its destination lets other requests join it.
	if t.from != nil {
		t.from.pin(b)
		t.source = t.from.ref(b, t.part)
	}
	if t.to != nil {
		t.to.pin(b)
		t.next = s.firstArrivingLocked(t.to, b)
		s.arriving[arrivalKey(t.to, b)] = t
		t.to.copyOf(b).flags |= receiving
	}
	t.waiters = t.first[:0]

	// The source determines the lane.
	switch t.from {
	case nil:
		t.lane = s.network
	case s.catalog.disk:
		t.lane = s.disks[s.catalog.disks.diskOf(t.source).num]
	case s.catalog.ram:
		t.lane = s.toDevice[t.to.device]
	default:
		t.lane = s.fromDevice[t.from.device]
	}
	t.lane.queuedPages++
	s.addWaiterLocked(w, t)
}

// joinLocked makes w wait for the existing transfers of the given parts into a level.
func (s *scheduler) joinLocked(w waiter, to *level, b *block, parts paging.PartSet) {
	for t := s.firstArrivingLocked(to, b); t != nil; t = t.next {
		if parts.Has(t.part) && !slices.Contains(t.waiters, w) {
			if slices.ContainsFunc(t.waiters, func(other waiter) bool { return other.flow == w.flow }) {
				w.flow.repeatsBlocks = true
			}
			s.addWaiterLocked(w, t)
		}
	}
}

// addWaiterLocked makes w wait for t, and queues t in w's flow unless it is already running.
func (s *scheduler) addWaiterLocked(w waiter, t *transfer) {
	f := w.flow
	t.waiters = append(t.waiters, w)
	f.pendingPages++
	f.pendingBytes += t.bytes
	if t.state == transferQueued {
		f.queueOn(t.lane).push(t)
	} else {
		f.clock.AddRunning(t.lane.stage, 1)
		t.inheritDueLocked(f)
	}

	// Prune finished transfers once they make up about half of the list.
	if len(f.transfers) > 2*f.pendingPages {
		f.transfers = slices.DeleteFunc(f.transfers, func(t *transfer) bool { return t.state == transferDone })
	}
	f.transfers = append(f.transfers, t)
}

// withdrawLocked stops a flow from waiting for the requested blocks from index firstRow on. It
// cancels the queued transfers that have no other waiter.
func (s *scheduler) withdrawLocked(f *flow, firstRow int) {
	// Remove the flow from the waiters of each transfer. A transfer that is already running
	// completes even if it has no waiters left.
	for _, t := range f.transfers {
		before := len(t.waiters)
		t.waiters = slices.DeleteFunc(t.waiters, func(w waiter) bool { return w.flow == f && w.row >= firstRow })
		f.pendingPages -= before - len(t.waiters)
		f.pendingBytes -= int64(before-len(t.waiters)) * t.bytes
		if t.state == transferRunning {
			f.clock.AddRunning(t.lane.stage, len(t.waiters)-before)
		}
		if len(t.waiters) == 0 {
			s.cancelLocked(t)
		}
	}
	f.results = slices.DeleteFunc(f.results, func(r transferResult) bool { return r.row >= firstRow })

	// Rebuild the queues with only the transfers that the flow still waits for.
	for _, q := range f.queues {
		for queued := q.clear(); queued.Len() > 0; {
			if t := queued.Pop(); slices.ContainsFunc(t.waiters, func(w waiter) bool { return w.flow == f }) {
				q.push(t)
			}
		}
	}
}

// cancelLocked ends a transfer unless it has started.
func (s *scheduler) cancelLocked(t *transfer) {
	if t.state == transferQueued {
		t.lane.queuedPages--
		s.finishLocked(t, nil, 0, context.Canceled)
	}
}

// checkLocked reads a page from a disk or device without caching it, which verifies its checksum. It
// releases the lock while waiting.
func (s *scheduler) checkLocked(ctx context.Context, f *flow, from *level, b *block, part int) (err error) {
	if s.lifecycle.closed {
		return paging.ErrClosed
	}

	ended := make(chan struct{})
	t := &transfer{block: b, part: part, from: from, buffer: &bufferRead{done: func(_ uint64, readErr error) {
		err = readErr
		close(ended)
	}}}
	s.submitLocked(waiter{flow: f}, t)
	s.dispatchLocked(f)
	for t.state != transferDone && ctx.Err() == nil {
		s.mu.wait(ctx, ended, hangTimeout)
	}

	if t.state != transferDone {
		s.withdrawLocked(f, 0)
		return fmt.Errorf("read page: %w: %w", context.Cause(ctx), paging.ErrExpired)
	}
	if err == nil {
		s.buffers.Put(t.buffer.data)
	}
	return err
}

// dispatchLocked starts as many batches as the lanes of a flow allow.
func (s *scheduler) dispatchLocked(f *flow) {
	for _, q := range f.queues {
		s.dispatchLaneLocked(q.lane)
	}
}

// dispatchLaneLocked starts as many batches as one lane allows. After Close it fails them instead.
func (s *scheduler) dispatchLaneLocked(l *lane) {
	for batch := l.nextBatch(); batch != nil; batch = l.nextBatch() {
		switch {
		case s.lifecycle.closed:
			for _, t := range batch.transfers {
				s.finishLocked(t, nil, 0, paging.ErrClosed)
			}
			l.finishBatch(batch)
		case l == s.network:
			s.startRemoteLocked(batch)
		default:
			s.startLocalLocked(batch)
		}
	}
}

// hostBytes returns the host memory that a transfer reads or writes.
func (s *scheduler) hostBytes(t *transfer) []byte {
	ram := s.catalog.ram
	switch {
	case t.buffer != nil:
		return *t.buffer.data
	case t.to == ram:
		return ram.arena.Bytes(t.slot, uint32(t.bytes))
	}
	return ram.arena.Bytes(t.source, uint32(t.bytes))
}

// startRemoteLocked reads a batch from peers. Its pages are published in groups as they arrive.
func (s *scheduler) startRemoteLocked(batch *transferBatch) {
	// A batch belongs to one flow, and so all its pages are in one namespace.
	f := batch.queue.flow
	ns, isCopy := s.catalog.index.namespaceOf(batch.transfers[0].block), f.priority != demandPriority

	due := &DueTime{own: f.load.Due}
	for _, t := range batch.transfers {
		t.due = due
		for _, w := range t.waiters {
			t.inheritDueLocked(w.flow)
		}
	}

	s.lifecycle.goAfterUnlock(func() {
		// The transfers pin their blocks and own their slots, so this needs no lock.
		pages := make([]RemotePage, len(batch.transfers))
		for i, t := range batch.transfers {
			pages[i] = RemotePage{Hash: t.block.hash, Part: t.part, Dst: s.hostBytes(t), IsCopy: isCopy, Due: due}
		}

		start := time.Now()
		arrivals := arrivalBuffer{mu: s.mu, finishLocked: func(a arrival) {
			if t := batch.transfers[a.index]; a.err == nil {
				from := readSource{peer: pages[a.index].From, isObjectStore: pages[a.index].FromStore}
				read := completedRead{queued: start, end: a.at, bytes: t.bytes, requestedBytes: batch.bytes}
				f.recordRead(from, read)
				t.countAsRead(from)
			}
			if a.err == nil && ns.tenant.quota.MaxAge > 0 {
				lastUsed := pages[a.index].LastUsed
				if ns.tenant.quota.limits().expiry(lastUsed, false) > nowSeconds() {
					s.catalog.inheritLastUse(batch.transfers[a.index].block, lastUsed)
				} else {
					a.err = paging.ErrNotFound
				}
			}
			batch.transfers[a.index].fromStore = pages[a.index].FromStore
			s.finishLocked(batch.transfers[a.index], f, a.sum, a.err)
		}}
		s.peers.FetchRemote(f.ctx, ns.id, pages, arrivals.add)

		s.mu.Lock()
		defer s.mu.Unlock()
		arrivals.drainLocked()
		s.network.finishBatch(batch)
		s.dispatchLaneLocked(s.network)
	})
}

// startLocalLocked runs a batch on a disk or device.
func (s *scheduler) startLocalLocked(batch *transferBatch) {
	l := batch.queue.lane
	pages := make([]storage.Page, len(batch.transfers))
	for i, t := range batch.transfers {
		pages[i] = s.catalog.index.describePage(t.block, t.part)
	}

	// Look up the driver while the lock is held, because DetachDisk may clear it.
	var driver storage.Durable
	var meter *speed.Meter
	batch.started = time.Now()
	l.inDriver = append(l.inDriver, batch)
	switch first := batch.transfers[0]; first.from {
	case s.catalog.disk:
		d := s.catalog.disks.diskOf(first.source)
		driver, meter = d.driver, d.speed
	case s.catalog.ram:
		meter = first.to.speed
	default:
		meter = first.from.speed
	}
	meter.Start(batch.started)

	s.lifecycle.goAfterUnlock(func() {
		// If the batch hangs, let the lane start another in its place.
		var hung, ended bool // guarded by the lock
		watchdog := time.AfterFunc(hangTimeout, func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			if !ended && l.hung < maxHungBatches {
				hung = true
				l.hung += l.weightOf(batch)
				s.dispatchLaneLocked(l)
			}
		})

		start := time.Now()
		errs := s.callDriver(batch.transfers, pages, driver)
		end := time.Now()
		watchdog.Stop()

		s.mu.Lock()
		defer s.mu.Unlock()

		// Only a batch that neither hung nor failed is a fair sample of the lane's speed.
		ended = true
		l.isFast = float64(batch.bytes) >= fastLaneRate*end.Sub(start).Seconds()
		if hung {
			l.hung -= l.weightOf(batch)
		} else if errors.Join(errs...) == nil {
			l.saturation.record(start, end, batch.bytes, l.hasBacklog())
			batch.countDiskRead(end)
		}

		l.inDriver = slices.DeleteFunc(l.inDriver, func(other *transferBatch) bool { return other == batch })
		recordBatch(meter, batch, start, end, errs)

		for i, t := range batch.transfers {
			if t.buffer != nil && (errs[i] != nil || len(t.waiters) == 0) {
				s.lifecycle.afterIOLocked(errs[i], func() { s.buffers.Put(t.buffer.data) })
			}
			if t.abandonedIn == nil {
				s.finishLocked(t, batch.queue.flow, pages[i].Checksum, errs[i])
			} else {
				s.lifecycle.afterIOLocked(errs[i], func() { s.releaseAbandonedLocked(t) })
			}
		}
		l.finishBatch(batch)
		s.dispatchLaneLocked(l)
	})
}

// countDiskRead passes a batch that has succeeded to the forecasts, if it ran on a disk. The lock must be held.
func (b *transferBatch) countDiskRead(end time.Time) {
	q := b.queue
	if q.lane.stage != waittime.StageDisk {
		return
	}

	from, requested := readSource{disk: q.lane}, q.runningBytes+q.queuedBytes
	q.flow.recordRead(from, completedRead{queued: b.queued, end: end, bytes: b.bytes, requestedBytes: requested})
	for _, t := range b.transfers {
		t.countAsRead(from)
	}

	// A load that saturates a disk is no fault of this node, even if all of the queue is for one peer.
	if !q.flow.load.Due.IsZero() && q.lane.saturation.isEstablished(end) {
		q.flow.wasContended.Store(true)
	}
}

// callDriver moves the pages of one batch and returns an error for each. disk is the driver for a
// batch of disk reads, or nil if that disk is detached.
func (s *scheduler) callDriver(transfers []*transfer, pages []storage.Page, disk storage.Durable) []error {
	first := transfers[0]
	host := make([][]byte, len(pages))
	refs := make([]storage.Ref, len(pages))
	errs := make([]error, len(pages))
	for i, t := range transfers {
		if t.buffer != nil {
			t.buffer.data = s.buffers.Get(int(t.bytes))
		}
		host[i] = s.hostBytes(t)
		refs[i] = t.source
	}

	// The transfers of a batch share a lane, so the first one determines the direction for all.
	switch {
	case first.from.kind == paging.TierHBM: // HBM to host memory
		s.devices[first.from.device].LoadAll(pages, refs, host, errs)

	case first.from.kind == paging.TierRAM: // RAM to HBM
		for i, t := range transfers {
			refs[i] = t.slot
		}
		s.devices[first.to.device].Fill(pages, host, refs, errs)

	case disk == nil:
		for i := range errs {
			errs[i] = paging.ErrUnavailable
		}

	default: // disk to host memory
		setStorageKeys(pages)
		for i := range refs {
			refs[i] = driverRef(refs[i])
		}
		disk.LoadAll(s.lifecycle.ioCtx, pages, refs, host, errs)
	}
	return errs
}

// finishLocked publishes or discards the page of a transfer and notifies its waiters. runner is the
// flow whose batch ran it, or nil if it never ran.
func (s *scheduler) finishLocked(t *transfer, runner *flow, sum uint64, err error) {
	catalog, blk := s.catalog, t.block
	if t.state == transferRunning {
		for _, w := range t.waiters {
			w.flow.clock.AddRunning(t.lane.stage, -1)
		}
	}
	t.state = transferDone
	t.endInheritanceLocked()

	// New requests can no longer join this transfer.
	isLastOfBlock := t.to != nil && s.removeArrivingLocked(t)

	// On success the slot passes to the catalog, so releaseLocked must not free it. A transfer that
	// never ran is no evidence against its source page, so that page is kept.
	reason := paging.ReasonNone
	switch {
	case err == nil:
		s.countTransferLocked(t)
		if t.fromStore {
			catalog.adopt(blk, adoptStore) // no peer has delivered it
		}
		if t.to != nil {
			catalog.publishQuietly(t.to, blk, t.part, t.slot, sum)
			t.slot = 0
		}
	case errors.Is(err, errTooSlow) && t.from.kind == paging.TierHBM && catalog.sourceLevel(blk, t.part) != nil:
		// The waiters request the page again from another device or a disk.
	case runner == nil:
		reason = reasonOfError(err, paging.ReasonIO)
	default:
		reason = s.handleErrorLocked(t, runner, err)
	}
	if isLastOfBlock {
		catalog.blockChanged(blk)
	}

	for _, w := range t.waiters {
		s.notifyLocked(w, t, reason, runner)
	}
	if t.buffer != nil && len(t.waiters) > 0 {
		t.buffer.done(sum, err)
	}
	t.waiters, t.first = nil, [1]waiter{}

	// After a timeout the driver may still be using the memory. In that case the slot and pins are
	// released only when its I/O ends.
	if err == nil {
		s.releaseLocked(t) // saves allocating the closure
	} else {
		s.lifecycle.afterIOLocked(err, func() { s.releaseLocked(t) })
	}
}

// releaseLocked frees the slot and pins of a transfer that no driver uses any more.
func (s *scheduler) releaseLocked(t *transfer) {
	c := s.catalog
	if t.to != nil {
		if t.abandonedIn == nil {
			c.freeReserved(t.to, c.index.namespaceOf(t.block), t.part, t.slot)
		}
		c.unpin(t.to, t.block)
	}

	if t.from != nil {
		c.unpin(t.from, t.block)
		if t.from.kind == paging.TierHBM {
			c.spaceFreed.notify()
		}
	}
}

// notifyLocked passes the result of t to one waiter, and wakes its flow if there is enough to do.
func (s *scheduler) notifyLocked(w waiter, t *transfer, reason paging.Reason, runner *flow) {
	f := w.flow
	f.pendingPages--
	f.pendingBytes -= t.bytes
	if f.pendingPages <= f.wakeAt || reason != paging.ReasonNone {
		f.progress.notify()
	}
	if f == s.background || t.buffer != nil {
		return
	}

	// If the transfer failed because another flow timed out or was cancelled, the page may be fine.
	// ReasonNone makes this waiter request it again.
	if f != runner && (reason == paging.ReasonTimeout || reason == paging.ReasonCancelled) {
		reason = paging.ReasonNone
	}
	result := transferResult{row: w.row, from: paging.TierRemote, fromStore: t.fromStore, reason: reason}
	if t.from != nil {
		result.from = t.from.kind
	}
	f.results = append(f.results, result)
}

// countTransferLocked records a successful transfer.
func (s *scheduler) countTransferLocked(t *transfer) {
	m := s.catalog.metrics
	switch t.from {
	case nil:
		m.RemotePages++
		m.RemoteBytes += t.bytes
	case s.catalog.disk:
		s.catalog.disks.diskOf(t.source).unreadable = false
		m.LoadedPages++
		m.LoadedBytes += t.bytes
	case s.catalog.ram:
		m.PromotedPages++
		m.PromotedBytes += t.bytes
	default:
		m.OffloadedPages++
		m.OffloadedBytes += t.bytes
	}
}

// handleErrorLocked counts a failed transfer and discards its source if that is at fault. It
// returns the miss reason, or ReasonNone if another local copy is worth trying.
func (s *scheduler) handleErrorLocked(t *transfer, runner *flow, err error) paging.Reason {
	catalog, blk := s.catalog, t.block

	// A failed peer read has no local source to discard.
	if t.from == nil {
		catalog.metrics.RemoteFailedPages++
		return reasonOfError(err, paging.ReasonUnreachable)
	}
	if s.lifecycle.closed {
		return paging.ReasonStopping
	}

	// A disk page can be freed, and its slot reused, while its read is queued.
	if t.from == catalog.disk && catalog.disk.ref(blk, t.part) != t.source {
		return paging.ReasonNone
	}

	reason := paging.ReasonIO
	switch {
	case errors.Is(err, paging.ErrWrongPage):
		reason = paging.ReasonWrongPage
		catalog.metrics.WrongPages++
	case errors.Is(err, paging.ErrCorrupt):
		reason = paging.ReasonCorrupt
		catalog.metrics.CorruptPages++
	default:
		catalog.metrics.LoadErrors++
	}

	// Keep the source page unless the error shows that it is corrupt.
	switch {
	case t.from == catalog.ram: // the device is at fault
		return reason
	case t.from == catalog.disk && errors.Is(err, paging.ErrUnavailable): // the disk may recover
		catalog.disks.diskOf(t.source).unreadable = true
		return reason
	case errors.Is(err, paging.ErrNoSpace): // the page is intact
		return reason
	case runner.keepCorrupt:
		return reason
	}

	// The source is corrupt or unreadable. If it was in HBM and another device or a disk has the
	// page, the waiters request it again from there.
	catalog.metrics.DroppedCopies++
	runner.discardedPages++
	catalog.discardPage(t.from, blk, t.part)
	if t.from.kind == paging.TierHBM && catalog.sourceLevel(blk, t.part) != nil {
		return paging.ReasonNone
	}
	return reason
}

// reasonOfError returns the miss reason for an error, or fallback if there is no specific one.
func reasonOfError(err error, fallback paging.Reason) paging.Reason {
	switch {
	case errors.Is(err, errTooSlow):
		return paging.ReasonTooSlow
	case errors.Is(err, paging.ErrCorrupt):
		return paging.ReasonCorrupt
	case errors.Is(err, paging.ErrNotFound):
		return paging.ReasonNotFound
	case errors.Is(err, paging.ErrExpired), errors.Is(err, context.DeadlineExceeded):
		return paging.ReasonTimeout
	case errors.Is(err, context.Canceled):
		return paging.ReasonCancelled
	case errors.Is(err, paging.ErrClosed):
		return paging.ReasonStopping
	case errors.Is(err, paging.ErrIO):
		return paging.ReasonIO
	}
	return fallback
}
