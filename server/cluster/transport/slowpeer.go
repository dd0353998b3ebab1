package transport

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/tier/speed"
)

// This file keeps a slow peer from being worse than a dead one. A fetch moves overdue pages to another
// source, and package speed judges each peer against the others.

const (
	// overdueCheckInterval is how often a fetch looks for overdue pages.
	overdueCheckInterval = 100 * time.Millisecond
	// speedProbeTimeout limits a probe, which repeats an earlier request.
	speedProbeTimeout = 500 * time.Millisecond
	// excuseTime covers the requests that follow a contended one, since only their ends say whether they were too.
	excuseTime = time.Second
)

// Degraded reports whether a peer is so much slower than the others that its pages should count as
// misses. Fetch still uses it for a page that has no other source.
func (t *Transport) Degraded(id ids.NodeID) bool {
	t.mu.Lock()
	p := t.mu.peers[id]
	t.mu.Unlock()
	return p != nil && p.degraded.Load()
}

// recordSpeed reports the connection's progress to the peer's speed.Meter, when the request b ends or is
// overdue. backlog is the bytes that the peer owes to all nodes, or 0 if it has not just sent that.
func (d *download) recordSpeed(b *pageBatch, backlog int64) {
	p, read := d.remote, d.unreported
	read.Start, read.End = b.sentAt, time.Now()
	d.unreported, d.reportedAt = speed.Read{}, read.End
	read.Load = p.load(b.req, backlog)

	p.t.speedMu.Lock()
	defer p.t.speedMu.Unlock()
	if read.Start.After(p.excusedUntil) {
		p.speed.Finish(read)
	}

	// Keep a recent large request for probes. It says the most about the peer's throughput.
	isBetter := p.sample == nil || 2*b.req.bytes >= p.sample.bytes || read.End.Sub(p.sampledAt) > time.Minute
	if read.Bytes > 0 && isBetter {
		p.sample, p.sampledAt = b.req, read.End
	}
}

// excuseSlowness keeps the present requests out of the verdict on a peer whose disks have a queue. The peer
// would otherwise be degraded, which would fail the very loads that have waited for their turn.
func (p *remote) excuseSlowness() {
	p.t.speedMu.Lock()
	defer p.t.speedMu.Unlock()
	p.excusedUntil = time.Now().Add(excuseTime)
}

// load returns speed.Read.Load for a request. A peer that is busy with other nodes gives this one only
// a share of its throughput.
func (p *remote) load(r *PageRequest, backlog int64) float64 {
	own := max(p.inflight.inUse(), r.bytes)
	p.mu.Lock()
	defer p.mu.Unlock()
	return float64(max(backlog, p.mu.totalBacklog)) / float64(own)
}

// judgePeers updates the verdicts on the peers that work, and starts their probes.
func (t *Transport) judgePeers(now time.Time) {
	byMedium := map[string][]*remote{}
	for _, p := range t.peers() {
		if medium := p.links.medium(); !p.carrier.isUnhealthy() {
			byMedium[medium] = append(byMedium[medium], p)
		}
	}
	for _, equals := range byMedium {
		t.judgeEquals(now, equals)
	}
}

// judgeEquals is judgePeers for the sources of one medium.
func (t *Transport) judgeEquals(now time.Time, equals []*remote) {
	var meters []*speed.Meter
	for _, p := range equals {
		meters = append(meters, &p.speed)
	}

	t.speedMu.Lock()
	for _, i := range speed.Judge(now, meters) {
		p, sample := equals[i], equals[i].sample
		t.running.Go(func() { t.probeSpeed(p, sample) })
	}

	changed := map[*remote]string{}
	for _, p := range equals {
		if excluded := p.speed.Excluded(); p.degraded.Swap(excluded) != excluded {
			changed[p] = p.speed.Problem()
		}
	}
	t.speedMu.Unlock()

	for p, problem := range changed {
		if problem != "" {
			t.log.Warn("peer is excluded", "node", p.id.Short(), "reason", problem)
			continue
		}

		// Forget the low throughput, or the peer would never be chosen again.
		t.log.Info("peer is in use again", "node", p.id.Short())
		p.mu.Lock()
		p.mu.rate = speed.Rate{}
		p.mu.Unlock()
	}
}

// probeSpeed measures a peer by requesting the pages of sample again, which may be nil. Unlike
// synthetic data, they take the same path through the peer's disks.
func (t *Transport) probeSpeed(p *remote, sample *PageRequest) {
	read := speed.Read{Start: time.Now()}
	if sample != nil {
		sink := &probeSink{req: FetchRequest{Namespace: sample.Namespace, Generation: sample.Generation}}
		sink.req.Sink = sink
		for i := range sample.Len() {
			block, part, length := sample.At(i)
			sink.req.Pages = append(sink.req.Pages,
				WantedPage{Hash: sample.Blocks[block].Hash, Part: part, Bytes: length, Holders: []ids.NodeID{p.id}})
		}

		ctx, cancel := context.WithTimeout(t.ctx, speedProbeTimeout)
		defer cancel()
		_ = t.Fetch(ctx, &sink.req) // fails only after Close
		read.Bytes, read.Pages, read.Load = sink.bytes.Load(), int(sink.pages.Load()), p.load(sample, 0)
	}

	t.speedMu.Lock()
	defer t.speedMu.Unlock()

	// Unless the peer is degraded, recordSpeed has already counted the request.
	if read.End = time.Now(); !p.speed.Excluded() {
		read = speed.Read{Start: read.End, End: read.End}
	}
	p.speed.FinishProbe(read)
}

// probeSink counts and discards the pages of a probe.
type probeSink struct {
	req          FetchRequest
	bytes, pages atomic.Int64
}

// Slot implements Sink.
func (s *probeSink) Slot(i int) ([]byte, error) { return make([]byte, s.req.Pages[i].Bytes), nil }

// Done implements Sink.
func (s *probeSink) Done(i int, r Result) {
	if r.Err == nil {
		s.bytes.Add(int64(s.req.Pages[i].Bytes))
		s.pages.Add(1)
	}
}

// moveOverduePages takes the call's pages away from each source that is far slower than another that
// has some of them.
func (c *fetchCall) moveOverduePages(now time.Time) {
	c.mu.Lock()
	var overdue []*sourceQueue
	for _, q := range c.mu.queues {
		if c.isOverdueLocked(q, now) {
			overdue = append(overdue, q)
		}
	}
	c.mu.Unlock()

	for _, q := range overdue {
		c.withdraw(q)
	}
}

// isOverdueLocked reports whether another source would deliver a queue's pages much sooner. It judges by
// the first page that has another source and has not been moved before.
func (c *fetchCall) isOverdueLocked(q *sourceQueue, now time.Time) bool {
	// Even a slow peer is better than a store that delivers nothing, so pages may return to one.
	isSilentStore := q.source.isStore() && q.receivedBytes == 0
	if waited := now.Sub(q.since); waited >= speed.OverdueAfter && q.assignedBytes > 0 {
		for i := range c.mu.pages {
			p := &c.mu.pages[i]
			if p.queue != q || (p.moved && !isSilentStore) {
				continue
			}
			other := c.bestSourceLocked(i, p.tried&^p.overdueAt)
			if other != nil && (isSilentStore || !other.degraded.Load()) {
				candidate := other.candidate()
				return speed.Overdue(waited, q.receivedBytes, q.assignedBytes, candidate.TimeFor(q.assignedBytes))
			}
		}
	}
	return false
}

// withdraw cancels the call's requests to one source, and assigns their pages and the queued ones again.
func (c *fetchCall) withdraw(q *sourceQueue) {
	c.mu.Lock()
	delete(c.mu.queues, q.source.id)
	pages := q.pages
	q.pages = nil

	var batches []*pageBatch
	for b := range c.mu.batches {
		if b.queue == q {
			batches = append(batches, b)
		}
	}

	// The queue's worker may hold a batch that it has not sent. It moves those pages itself.
	q.cancel()
	c.mu.Unlock()

	// A slot may be given to another source only once this one can no longer write to it.
	for _, b := range batches {
		b.stream.cancel(b)
		for i := range b.pages {
			if index := b.pages[i].index; c.takePage(index, b) {
				pages = append(pages, index)
			}
		}
	}

	for _, i := range pages {
		c.movePage(i, q.source)
	}
}

// movePage assigns an overdue page to another source. If none delivers it, it returns to from.
func (c *fetchCall) movePage(i int, from *remote) {
	c.mu.Lock()
	p := &c.mu.pages[i]
	p.moved = true
	p.overdueAt |= c.req.Pages[i].bitsOf(from.id)
	c.mu.Unlock()
	c.t.metrics.sourceFailovers.Add(1)
	c.assignSource(i)
}
