package tier

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/internal/container"
	"github.com/kvtier/kvtier/tier/waittime"
)

// This file implements the scheduler's fair queueing. A transfer moves one page. A flow is the
// transfers of one request, and a lane is the queue in front of one disk, device bus or network.
// Each lane gives the tenants equal bytes, and serves a tenant's flows in round-robin order, one batch
// at a time. The flows of loads pass their turns to the tenant's earliest load.

// Flow priorities. Prefetches use 0 to MaxPriority.
const (
	copyPriority   = MaxPriority + 1 // also reads for peers, unless an engine is waiting
	demandPriority = MaxPriority + 2 // a caller is waiting
)

// flow is the transfers of one fetch, prefetch or peer read. A tenant's flows take turns on each
// lane. Guarded by the indexLock.
type flow struct {
	ctx      context.Context // bounds reads from peers
	priority int
	tenant   *tenant         // nil for the node's own work
	clock    *waittime.Clock // nil unless an engine is waiting
	peer     string          // the node that the pages are read for, if it is not this one
	queues   []*flowQueue    // one per lane that the flow has used

	load Load // a read for a peer has only its Due

	// For a peer's read.
	keepsTurnsFrom time.Time   // see maxPeerYield
	wasContended   atomic.Bool // see PeerReader.WasContended; also read without the lock

	transfers    []*transfer // those that the flow waits for; may include finished ones
	pendingPages int
	pendingBytes int64
	results      []transferResult // finished transfers that the flow's owner has not processed yet

	// progress fires when a transfer fails, or when at most wakeAt pages are pending.
	progress broadcast
	wakeAt   int

	keepCorrupt    bool // do not discard a stored page whose read fails
	discardedPages int  // stored pages discarded after a failed read

	repeatsBlocks bool // two of its rows have waited for the same transfer
}

// waiter identifies the flow and row that wait for a transfer.
type waiter struct {
	flow *flow
	row  int // for a fetch, the index of the block in its request
}

// transferResult reports the end of one transfer to the request that owns the flow.
type transferResult struct {
	row       int
	from      paging.Tier
	fromStore bool
	reason    paging.Reason // ReasonNone after success, or if the page is worth requesting again
}

// flowQueue holds the transfers of one flow on one lane. A transfer that several flows wait for is
// in all their queues, and runs as part of the first queue to reach it.
type flowQueue struct {
	flow         *flow
	lane         *lane
	share        *laneShare // of the flow's tenant
	transfers    container.FIFO[*transfer]
	since        time.Time // when transfers was last empty
	queuedBytes  int64
	running      int // batches
	runningPages int
	runningBytes int64
	peerBytes    int64 // this queue's part of lane.peerBytes
}

// queueOn returns the flow's queue on a lane.
func (f *flow) queueOn(l *lane) *flowQueue {
	for _, q := range f.queues {
		if q.lane == l {
			return q
		}
	}
	q := &flowQueue{flow: f, lane: l, share: l.shareOf(f.tenant)}
	f.queues = append(f.queues, q)
	return q
}

// push appends a transfer. A queue that was empty joins the end of the lane's waiting list.
func (q *flowQueue) push(t *transfer) {
	if q.transfers.Len() == 0 {
		q.since = time.Now()
		q.lane.waiting = append(q.lane.waiting, q)
	}
	q.transfers.Push(t)
	q.queuedBytes += t.bytes
}

// clear empties the queue and returns what it held.
func (q *flowQueue) clear() container.FIFO[*transfer] {
	removed := q.transfers
	q.transfers = container.FIFO[*transfer]{}
	q.queuedBytes = 0
	q.lane.waiting = slices.DeleteFunc(q.lane.waiting, func(other *flowQueue) bool { return other == q })
	return removed
}

// laneLimits bounds the size and number of the batches on a lane.
type laneLimits struct {
	depth      int // concurrent batches, by weight
	batchPages int
	batchBytes int64 // a larger page forms a batch by itself

	// weightBytes, if positive, makes a batch count against depth once for each such amount, so that
	// large batches do not lengthen the driver's queue. It also limits a batch while the lane is not fast,
	// because a running batch cannot be cancelled.
	weightBytes int64

	// flowBytes limits the bytes that one flow has running, although two batches are always
	// allowed. Work that has been handed to a driver cannot be overtaken, so this bounds how long a
	// new flow waits behind that flow.
	flowBytes int64

	// flowPages does the same for small pages, whose cost is CPU time rather than bandwidth.
	flowPages int

	// A lane starts no read for a peer while that peer holds bytesPerPeer in its buffers, or all peers
	// together PeerShares times as much. So neither a hung disk nor a peer that stops receiving takes the
	// memory of the others.
	bytesPerPeer int64
}

// lane is the queue in front of one resource that moves pages: a disk, one direction of a device's
// bus, or the network. It decides what runs next and does no I/O. Guarded by the indexLock.
type lane struct {
	laneLimits
	stage          waittime.Stage // the stage to which time on this lane is charged
	waiting        []*flowQueue   // queues that are not empty, least recently served first
	queuedPages    int64
	running        int // weight of the batches
	hung           int // weight of the running batches that no longer count against depth
	startedBatches int
	saturation     saturation

	shares map[*tenant]*laneShare
	clock  int64 // the highest position at which a batch has started; see laneShare

	// For the disks and devices.
	inDriver  []*transferBatch // running batches, oldest first
	overdueAt time.Time        // when the latest batch ended, if it was overdue
	isFast    bool             // the latest batch reached fastLaneRate

	// The buffers of reads for peers, from the start of a read until its page has been sent.
	peerBytes       int64
	peerBytesByPeer map[string]int64
}

// laneShare is a tenant's position in start-time fair queueing: the tenant with the lowest position
// goes next, and advances by the bytes that it moves. An idle tenant falls behind the lane's clock,
// but is counted as being at it, so that it cannot save up turns.
type laneShare struct{ position int64 }

// shareOf returns a tenant's share of the lane.
func (l *lane) shareOf(t *tenant) *laneShare {
	if l.shares == nil {
		l.shares = map[*tenant]*laneShare{}
	}
	if l.shares[t] == nil {
		l.shares[t] = new(laneShare)
	}
	return l.shares[t]
}

// position returns where the next batch of the queue's tenant would start.
func (q *flowQueue) position() int64 { return max(q.share.position, q.lane.clock) }

// class returns the flow's priority in comparison with other tenants' flows. All prefetches are equal
// there, because a tenant chooses their priorities itself.
func (f *flow) class() int { return max(f.priority, MaxPriority) }

// goesBefore reports whether q should be served before other, which has waited longer.
func (q *flowQueue) goesBefore(other *flowQueue, ignorePriorities bool) bool {
	byPosition := cmp.Compare(other.position(), q.position())
	switch {
	case ignorePriorities:
		return byPosition > 0
	case q.share == other.share:
		return q.flow.priority > other.flow.priority
	}
	return cmp.Or(cmp.Compare(q.flow.class(), other.flow.class()), byPosition) > 0
}

// addPeerBytes records that a queue's peer holds n more bytes of buffers. n may be negative.
func (q *flowQueue) addPeerBytes(n int64) {
	l, peer := q.lane, q.flow.peer
	if l.peerBytesByPeer == nil {
		l.peerBytesByPeer = map[string]int64{}
	}

	q.peerBytes += n
	l.peerBytes += n
	l.peerBytesByPeer[peer] += n
	if l.peerBytesByPeer[peer] == 0 {
		delete(l.peerBytesByPeer, peer)
	}
}

// waitsForBuffers reports whether the queue reads for a peer that may take no more buffers now.
func (q *flowQueue) waitsForBuffers() bool {
	l, peer := q.lane, q.flow.peer
	return peer != "" && (l.peerBytes >= PeerShares*l.bytesPerPeer || l.peerBytesByPeer[peer] >= l.bytesPerPeer)
}

// hasBacklog reports whether transfers are waiting for the resource itself.
func (l *lane) hasBacklog() bool {
	return l.queuedPages > 0 && slices.ContainsFunc(l.waiting, func(q *flowQueue) bool { return !q.waitsForBuffers() })
}

// Every fairnessInterval-th batch ignores priorities, so that a busy lane does not starve
// prefetches and migrations.
const fairnessInterval = 16

// busy reports whether any transfer is running or queued.
func (l *lane) busy() bool { return l.running > 0 || l.queuedPages > 0 }

// nextBatch starts and returns the next transfers to run, all from one queue. It returns nil if
// nothing can start now. The caller reports their end with finishBatch.
func (l *lane) nextBatch() *transferBatch {
	for {
		i := l.nextQueue()
		if i < 0 {
			return nil
		}

		i = l.passTurn(i)

		// Fill a batch from the front of the queue, skipping transfers that another flow has
		// started.
		q := l.waiting[i]
		batch := &transferBatch{queue: q, queued: q.since}
		limit := l.batchBytes
		if l.weightBytes > 0 && !l.isFast {
			limit = l.weightBytes
		}
		for q.transfers.Len() > 0 && len(batch.transfers) < l.batchPages {
			t := q.transfers.Front()
			if batch.bytes > 0 && batch.bytes+t.bytes > limit {
				break
			}

			q.transfers.Pop()
			q.queuedBytes -= t.bytes
			if t.state == transferQueued {
				t.state = transferRunning
				for _, w := range t.waiters {
					w.flow.clock.AddRunning(l.stage, 1)
				}
				batch.transfers = append(batch.transfers, t)
				batch.bytes += t.bytes
			}
		}

		// The queue goes to the back of the line.
		l.waiting = slices.Delete(l.waiting, i, i+1)
		if q.transfers.Len() > 0 {
			l.waiting = append(l.waiting, q)
		}
		if len(batch.transfers) == 0 {
			continue // other flows have already started all of these transfers
		}

		l.startedBatches++
		l.clock = q.position()
		q.share.position = l.clock + batch.bytes
		l.queuedPages -= int64(len(batch.transfers))
		l.running += l.weightOf(batch)
		q.running++
		q.runningPages += len(batch.transfers)
		q.runningBytes += batch.bytes
		if q.flow.peer != "" {
			q.addPeerBytes(batch.bytes)
			if slices.ContainsFunc(l.waiting, q.contendsWith) {
				q.flow.wasContended.Store(true)
			}
		}
		return batch
	}
}

// passTurn returns the index in l.waiting of the queue that uses the turn of queue i. If that is
// another queue, it also moves queue i to the back of l.waiting.
//
// An engine can use a hit only once the whole load has arrived. Under plain round robin, ten loads that
// take a second each would all finish after ten seconds, instead of after one, two, three and so on.
// The obvious remedy is to sort the whole lane by due time. But clients choose their due times, so one
// tenant could then take the lane from all others, and flows without a load would have no place in that
// order.
//
// So nextQueue hands out the turns fairly, without looking at due times, and a load then passes its
// turn to the earliest load of its own tenant. The invariant is that due times only reorder the loads
// within one tenant. Other tenants, and flows without a load, get the same turns whatever the due times
// are. A read for a peer passes its turns only until keepsTurnsFrom, and then uses them itself, because
// a waiting read holds a part of that peer's budget for the link; see maxPeerYield.
//
// The earliest load may exceed its limit on running work with the turns that it is given. Otherwise a
// lane that runs many batches at once would still be shared among several loads.
func (l *lane) passTurn(i int) int {
	q := l.waiting[i]
	if q.flow.load.Due.IsZero() || (q.flow.peer != "" && time.Now().After(q.flow.keepsTurnsFrom)) {
		return i
	}

	// The ranks of a load have the same due time, and the one that has waited longest goes first.
	earliest := q
	for _, other := range l.waiting {
		goesFirst := other.share == q.share && isEarlier(other.flow.load.Due, earliest.flow.load.Due)
		if goesFirst && !other.waitsForBuffers() {
			earliest = other
		}
	}
	if earliest == q {
		return i
	}

	l.waiting = append(slices.Delete(l.waiting, i, i+1), q)
	return slices.Index(l.waiting, earliest)
}

// contendsWith reports whether two queues read for different nodes, and at least one of them for a load.
func (q *flowQueue) contendsWith(other *flowQueue) bool {
	hasLoad := !q.flow.load.Due.IsZero() || !other.flow.load.Due.IsZero()
	return hasLoad && q.flow.peer != other.flow.peer
}

// fastLaneRate is the speed of one batch, in bytes per second, from which a lane forms large batches.
const fastLaneRate = 32 << 20

// weightOf returns how much of the lane's depth a batch takes.
func (l *lane) weightOf(batch *transferBatch) int {
	if l.weightBytes == 0 {
		return 1
	}
	return int(max(1, min(batch.bytes, l.batchBytes)/l.weightBytes))
}

// nextQueue returns the index in l.waiting of the queue to serve, or -1 if none can start. It
// prefers flows whose callers are waiting, then migrations and then prefetches.
func (l *lane) nextQueue() int {
	if l.running-l.hung >= l.depth {
		return -1
	}

	best := -1
	ignorePriorities := (l.startedBatches+1)%fairnessInterval == 0
	onlyDemand := !ignorePriorities && l.running-l.hung >= l.depth-l.depth/4 // keep some depth free for callers
	for i, q := range l.waiting {
		atLimit := q.runningPages >= l.flowPages || q.runningBytes+q.transfers.Front().bytes > l.flowBytes
		switch {
		// Skip a flow that has reached its limit on running work or on buffers.
		case q.running >= 2 && atLimit, q.waitsForBuffers():
		case onlyDemand && q.flow.priority != demandPriority:
		case best < 0 || q.goesBefore(l.waiting[best], ignorePriorities):
			best = i
		}
	}
	return best
}

// finishBatch records the end of a batch that nextBatch returned.
func (l *lane) finishBatch(batch *transferBatch) {
	l.running -= l.weightOf(batch)
	batch.queue.running--
	batch.queue.runningPages -= len(batch.transfers)
	batch.queue.runningBytes -= batch.bytes
}

// saturation detects that a lane has had more work than it can do, for longer than one stall would explain.
type saturation struct {
	busy    time.Duration // covered by the batches that showed saturation
	batches int
	lastEnd time.Time // of the latest of those
}

// record adds a successful batch. hasBacklog is true if more work was waiting when it ended.
func (s *saturation) record(start, end time.Time, bytes int64, hasBacklog bool) {
	if end.Sub(s.lastEnd) > rateLifetime {
		*s = saturation{}
	}

	elapsed := end.Sub(start)
	isSlow := bytes >= slowReadBytes && elapsed >= slowReadTime
	switch {
	case hasBacklog || isSlow:
		s.busy += max(0, min(elapsed, end.Sub(s.lastEnd))) // batches overlap
		s.batches++
		s.lastEnd = end
	case !s.isEstablished(end):
		*s = saturation{} // the lane keeps up, so the evidence starts again
	}
}

// isEstablished reports whether there is enough recent evidence that the lane is saturated.
func (s *saturation) isEstablished(now time.Time) bool {
	return s.busy >= minRateTime && s.batches >= minRateSamples && now.Sub(s.lastEnd) <= rateLifetime
}
