package tier

import (
	"context"
	"slices"
	"time"

	"github.com/kvtier/kvtier/tier/policy"
)

// This file keeps fetches that load pages from taking each other's RAM. Without it, each fetch of a
// burst would pin a part of its prefix, and none would find room for the rest.

const (
	// nextChunkTimeout is how long the blocks after a chunk are kept for a caller that may never return.
	nextChunkTimeout = 10 * time.Second
	// ramPollInterval bounds the wait for pins that end without a notification.
	ramPollInterval = 50 * time.Millisecond

	// maxLeaseWait is how long a load waits for room that running fetches do not hold. It is then held by
	// leases, which can last for hours.
	maxLeaseWait = 5 * time.Second

	// maxExpectedWait limits how long one forecast protects blocks from eviction.
	maxExpectedWait = time.Minute

	// The chunk of a load is at least 1/queuedChunkDivisor of the tenant's RAM; see queuedChunkBytesLocked.
	queuedChunkDivisor = 512

	// A load that a prefetch is reading has about this many chunks; see prefetchedChunkBytesLocked.
	prefetchedChunks = 8
)

// ramQueue gives RAM to one tenant's fetches in order of arrival, except that a load goes before those that are
// due later. Guarded by the indexLock.
type ramQueue struct {
	waiting      []*fetch
	running      map[*fetch]int64 // the bytes that each will have pinned when it ends
	runningBytes int64            // their sum
}

// add puts a fetch in its place among the waiting ones.
func (q *ramQueue) add(f *fetch) {
	place := slices.IndexFunc(q.waiting, f.isDueBefore)
	if place < 0 {
		place = len(q.waiting)
	}
	q.waiting = slices.Insert(q.waiting, place, f)
}

// start lets a waiting fetch run. The caller must call finish.
func (q *ramQueue) start(f *fetch, bytes int64) {
	if q.running == nil {
		q.running = map[*fetch]int64{}
	}
	q.waiting = slices.DeleteFunc(q.waiting, func(other *fetch) bool { return other == f })
	q.running[f] = bytes
	q.runningBytes += bytes
}

func (q *ramQueue) finish(f *fetch) {
	q.runningBytes -= q.running[f]
	delete(q.running, f)
}

// limitToChunkLocked shortens the plan of a chunked fetch to its resident rows and one chunk of
// the others. A sliding window or a recurrent state is small, and is useful only at the full length.
func (f *fetch) limitToChunkLocked(firstMissing int) {
	for _, part := range f.parts.All() {
		if f.ns.spec.Layout.Parts[part].LastBlocks > 0 {
			return
		}
	}

	chunkBytes := f.chunkBytesLocked(firstMissing)
	if f.belongsToLoad() {
		chunkBytes = min(chunkBytes, f.queuedChunkBytesLocked())
	}
	if f.ns.tenant.loads.isPrefetching(f.req.Load) {
		chunkBytes = min(chunkBytes, f.prefetchedChunkBytesLocked())
	}
	chunkRows := int(max(1, chunkBytes/f.ns.blockSlotBytes))

	// Resident rows that fill a chunk go first, because more may not fit beside them.
	if firstMissing >= chunkRows {
		if plan := f.planLocked(firstMissing); plan > 0 {
			f.plannedRows, f.maxRows = plan, plan
			f.pinRowsLocked()
			return
		}
	}

	// Not every length is usable if a page covers several blocks, so grow until one is.
	fullPlan := f.plannedRows
	for rows := chunkRows; firstMissing+rows < fullPlan; rows *= 2 {
		if plan := f.planLocked(firstMissing + rows); plan > firstMissing {
			f.plannedRows, f.maxRows = plan, plan
			f.pinRowsLocked()
			return
		}
	}
}

// chunkBytesLocked returns the size of the chunk that begins at a row.
//
// Each chunk of borrowed blocks replaces the one before, so a load displaces one chunk of the node's own blocks.
// Without disks, those are lost. Every chunk costs a round trip, so it shrinks only in that case.
func (f *fetch) chunkBytesLocked(row int) int64 {
	c := f.h.catalog
	share := c.ram.shares[f.ns.tenant.num]
	if c.lastLevelOf(f.ns.tenant) == c.ram && f.isOnPeer(row) {
		return policy.BorrowChunk(int64(f.req.FirstBlock+f.plannedRows), f.ns.blockSlotBytes, share.limit)
	}
	return share.limit / policy.ChunkDivisor
}

// queuedChunkBytesLocked limits the size of a load's chunk by the load's place in the queue.
//
// A load keeps the RAM for its chunk while it waits for its disk or peer. If all loads had chunks of
// the same size, a long queue in front of one slow source would take all the RAM, from saves and from
// loads whose sources are idle. The obvious remedy is to make the later loads wait for RAM, but then a
// load from an idle disk would still wait behind the loads from a stalled peer. Instead, a later load
// starts with a smaller chunk. That costs little, because the source serves the earlier loads first
// anyway, and the load's next chunk is larger once it has moved up.
//
// The loads share a quarter of the tenant's RAM. Each load takes at most half of what the running loads
// that are due earlier have left of that quarter, so the sizes form a geometric series. That rule alone
// gives no bound. In a stream of ever more urgent loads, each would find no earlier load, and the
// overtaken loads keep the chunks that they already have. So a load also takes no more than half of
// what all other running fetches have left of half of the RAM. The invariant is that a new chunk and
// the running fetches together stay below half of the RAM, apart from the small minimum that lets every
// load make progress. Fetches that still wait in the ramQueue are not counted, so only waitForRAMLocked
// checks that a chunk really fits.
func (f *fetch) queuedChunkBytesLocked() int64 {
	ram := f.h.catalog.ram
	share := ram.shares[f.ns.tenant.num]

	var earlier int64
	others := ram.runningBytesAround(share)
	for other, bytes := range share.loads.running {
		if other.req.Load.ID == f.req.Load.ID { // another rank, whose pages are part of the chunk
			others -= bytes
		} else if other.isDueBefore(f) {
			earlier += bytes
		}
	}

	left := min(share.limit/4-earlier, share.limit/2-others)
	return max(left/2, share.limit/queuedChunkDivisor)
}

// prefetchedChunkBytesLocked limits the chunk of a load whose prefetch is still reading.
//
// The engine copies a chunk to its GPUs only after the fetch has returned. A large node could deliver a whole prompt in
// one chunk, and the copy would then begin only after the last read. With several chunks, the prefetch goes on reading
// while the engine copies, so only the last chunk's copy adds to the wait. Without a prefetch, nothing would be read
// during a copy, and further chunks would only add round trips.
func (f *fetch) prefetchedChunkBytesLocked() int64 {
	promptBytes := int64(f.req.FirstBlock+f.plannedRows) * f.ns.blockSlotBytes
	minBytes := f.h.catalog.ram.shares[f.ns.tenant.num].limit / queuedChunkDivisor
	return max(promptBytes/prefetchedChunks, minBytes)
}

// runningBytesAround returns the bytes of the running fetches that use the same space as a tenant's.
func (l *level) runningBytesAround(share *tenantShare) (bytes int64) {
	for _, other := range l.shares {
		if share.competesWith(other) {
			bytes += other.loads.runningBytes
		}
	}
	return bytes
}

// competesWith reports whether two shares use the same space, as those of all tenants without a quota do.
func (s *tenantShare) competesWith(other *tenantShare) bool {
	return other == s || (s.quota == 0 && other.quota == 0)
}

// expectRestLocked protects the node's own blocks from firstRow on, which a chunked fetch has yet to read. They
// have had no hit, and the end of a prompt is the likeliest victim, so making room for one chunk could evict them.
// They are not pinned, because together they may not fit beside the chunk.
func (f *fetch) expectRestLocked(firstRow int) {
	f.expectedAt = time.Now()
	c, until := f.h.catalog, f.expectedAt.Add(nextChunkTimeout)
	for i := firstRow; i < len(f.rows); i++ {
		f.maybeYieldLocked()
		if b := f.blockLocked(i); b != nil && b.state != borrowed && !b.has(dropped) {
			c.index.upcoming[b.id] = until
			c.transition(b, onKeep)
		}
	}
}

// keepExpectingLocked repeats expectRestLocked before it expires, because a load may wait for much longer.
func (f *fetch) keepExpectingLocked(firstRow int) {
	if f.belongsToLoad() && time.Since(f.expectedAt) >= nextChunkTimeout/2 {
		f.expectRestLocked(firstRow)
	}
}

// expectLoadLocked protects the first rows like expectRestLocked, for a load that will read them after a wait.
func (f *fetch) expectLoadLocked(rows int, wait time.Duration) {
	until := time.Now().Add(min(wait+nextChunkTimeout, maxExpectedWait))
	for i := range rows {
		f.maybeYieldLocked()
		if b := f.blockLocked(i); b != nil && b.state != borrowed && !b.has(dropped) {
			f.h.catalog.index.upcoming[b.id] = until
		}
	}
}

// abandonRestLocked undoes expectRestLocked after a miss, beyond which the caller will not read.
func (f *fetch) abandonRestLocked() {
	for i := range f.rows {
		f.maybeYieldLocked()
		if b := f.blockLocked(i); b != nil {
			delete(f.h.catalog.index.upcoming, b.id)
		}
	}
}

// waitForRAMLocked waits until the fetch's planned pages fit in RAM beside the pages that other calls
// have pinned. The caller must call release when the fetch has finished loading. Only an engine's read
// into RAM joins the queue; see purposeRules.waitsForRAM.
//
// The obvious approach is to start loading at once, and to wait only when an allocation fails. In a
// burst of long prompts, every fetch would then pin the beginning of its prefix, and no fetch would
// find room for the rest. All of them would time out, although RAM could have served them one after the
// other. So there are two invariants. A fetch holds no pins while it waits, and a fetch that may start
// is charged at once, in ramQueue.runningBytes, for all that it will load. Free room goes only to the
// first fetch in the queue, or a stream of small fetches would starve a large one. A fetch whose pages
// are all on their way already needs no room, and starts at once.
//
// Without pins, the fetch's blocks may be evicted during the wait, and other fetches may load them. The
// fetch therefore plans and pins again before it decides to start. Such a pass visits every row under
// the lock, which is too expensive for every wake-up. So the inner loop judges wake-ups by the totals
// of the previous pass, and the outer loop makes the passes.
//
// The wait is bounded in three ways, after which the fetch starts with whatever room there is. The
// fetch leaves a fifth of its time for loading. A fetch without a deadline neither waits nor is
// charged, because leases can hold the RAM for hours. And a fetch that belongs to a load, whose
// deadline is minutes away, waits only for maxLeaseWait while nothing but leases is in its way.
func (f *fetch) waitForRAMLocked(ctx context.Context) (release func()) {
	h, ram := f.h, f.h.catalog.ram
	deadline, hasDeadline := ctx.Deadline()
	if !hasDeadline || !f.rules().waitsForRAM || f.target != ram {
		return func() {}
	}

	share := ram.shares[f.ns.tenant.num]
	queue := &share.loads
	giveUp := deadline.Add(-time.Until(deadline) / 5) // leaves a fifth of the time for loading
	var leaseWait time.Duration
	mayWait := func() bool {
		isBlocked := f.belongsToLoad() && leaseWait >= maxLeaseWait
		return time.Now().Before(giveUp) && !isBlocked && ctx.Err() == nil && !h.lifecycle.closed
	}
	queue.add(f)

	bytes, pinned := f.bytesToLoadLocked()
	for bytes > 0 && mayWait() && (queue.waiting[0] != f || !f.hasRoomLocked(bytes, pinned)) {
		pinnedBefore := share.pinned
		f.releaseLocked()
		released := min(max(0, pinnedBefore-share.pinned), pinned) // others hold the rest too

		// Wake-ups are frequent, so judge them by the totals of the last pass. Those are out of date once
		// another load has begun or ended, since it may share blocks with this one.
		running, nextPass := queue.runningBytes, time.Now().Add(f.passInterval())
		isPassDue := func() bool {
			isOutdated := queue.runningBytes != running || !time.Now().Before(nextPass)
			return queue.waiting[0] == f && (isOutdated || f.hasRoomLocked(bytes+released, pinned-released))
		}
		for first := true; mayWait() && (first || !isPassDue()); first = false {
			f.keepExpectingLocked(0)
			othersHoldLittle := ram.runningBytesAround(share) < share.limit/policy.ChunkDivisor
			waitsForLeases := len(queue.running) == 0 && othersHoldLittle
			start := time.Now()
			h.mu.wait(ctx, h.catalog.loadEnded.next(), min(time.Until(giveUp), ramPollInterval))
			if waitsForLeases {
				leaseWait += time.Since(start)
			}
		}

		// Blocks may have been evicted or loaded meanwhile, and a peer may have the evicted ones.
		f.planWithPeersLocked()
		f.pinRowsLocked()
		bytes, pinned = f.bytesToLoadLocked()
	}

	queue.start(f, bytes)
	h.catalog.loadEnded.notify() // the next in line may fit too
	return func() {
		queue.finish(f)
		h.catalog.loadEnded.notify()
	}
}

// passInterval returns the time between a waiting fetch's passes over its rows. It is proportional to
// their number, so that waiting takes the same small share of the lock at any length. An engine needs
// several times as long to compute those rows.
func (f *fetch) passInterval() time.Duration {
	return time.Duration(f.maxRows) * 250 * time.Microsecond
}

// bytesToLoadLocked returns the slot bytes of the planned pages that are neither in RAM nor on
// their way there, and the bytes that the fetch has pinned already.
func (f *fetch) bytesToLoadLocked() (bytes, pinned int64) {
	for i := range f.plannedRows {
		f.maybeYieldLocked()
		missing := f.wantedPartsLocked(i)
		if b := f.blockLocked(i); b != nil {
			missing = missing.Minus(f.target.parts(b)).Minus(f.h.scheduler.arrivingPartsLocked(f.target, b))
			if f.rows[i].pins&pinTarget != 0 {
				pinned += f.target.copyOf(b).bytes()
			}
		}
		for _, part := range missing.All() {
			bytes += f.ns.slotBytes[part]
		}
	}
	return bytes, pinned
}

// hasRoomLocked reports whether the fetch can pin bytes more than it has, or waiting would not help.
func (f *fetch) hasRoomLocked(bytes, pinned int64) bool {
	ram := f.h.catalog.ram
	share := ram.shares[f.ns.tenant.num]

	// Staging areas and fragmentation take a part of the limit.
	capacity := share.limit - share.limit/strandedDivisor
	if share.capacity > 0 {
		capacity = min(capacity, share.capacity)
	}
	if pinned+bytes > capacity {
		bytes = capacity/2 - pinned // it never fits, so it only waits for a useful part
	}

	var taken int64
	contended := f.h.metrics.PinnedSets > 0
	for _, other := range ram.shares {
		if share.competesWith(other) {
			taken += other.pinned + other.loads.runningBytes
			contended = contended || other.loads.runningBytes > 0
		}
	}
	return !contended || taken+bytes <= capacity
}
