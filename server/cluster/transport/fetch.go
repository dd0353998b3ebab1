package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// WantedPage is one page of a FetchRequest.
type WantedPage struct {
	Hash    paging.BlockHash
	Part    int
	Bytes   uint32       // expected length
	Holders []ids.NodeID // candidate sources, preferred first; never modified, so pages may share it
}

// FetchRequest asks for pages of one namespace.
type FetchRequest struct {
	Namespace  paging.NamespaceID
	Generation uint64       // sources in another generation serve nothing; see paging.PurgeList
	Pages      []WantedPage // at most paging.MaxCallPages; borrowed until return
	Sink       Sink
	Terms      Terms

	// Urgency returns the rank of the pages that have not been requested yet, which may change while they wait. It is
	// called concurrently and with locks held, so it must not block. nil stands for the lowest rank.
	Urgency func() Urgency
}

// validate returns paging.ErrInvalid if the request is malformed.
func (r *FetchRequest) validate() error {
	if len(r.Pages) > maxFetchPages || r.Sink == nil {
		return fmt.Errorf("a fetch needs a sink and at most %d pages (got %d): %w",
			maxFetchPages, len(r.Pages), paging.ErrInvalid)
	}

	for i := range r.Pages {
		w := &r.Pages[i]
		validPart := w.Part >= 0 && w.Part < paging.MaxParts
		validLength := w.Bytes >= paging.MinPageBytes && w.Bytes <= paging.MaxPageBytes
		if !validPart || !validLength {
			return fmt.Errorf("page %d of a fetch: part %d with %d bytes: %w", i, w.Part, w.Bytes, paging.ErrInvalid)
		}
	}
	return nil
}

// Fetch reads pages from peers or the store into the sink's slots. It returns after calling Sink.Done once for
// every page.
//
// Each page is requested from the source expected to deliver it soonest, with failover to the
// others if that source fails or is overdue. Outstanding pages fail as soon as ctx ends, or after two minutes.
// A load may wait for its turn for ten.
//
// Fetch itself fails only with paging.ErrInvalid or paging.ErrClosed, before using the sink.
func (t *Transport) Fetch(ctx context.Context, r *FetchRequest) error {
	if err := r.validate(); err != nil {
		return err
	}
	if len(r.Pages) == 0 {
		return nil
	}
	if !t.beginWork() {
		return fmt.Errorf("fetch: %w", paging.ErrClosed)
	}
	defer t.running.Done()

	timeout := maxServeTime
	if !currentUrgency(r.Urgency).Due.IsZero() {
		timeout = maxLoadTime
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	// Assigning a page only queues it. The workers and the connections' readers do the rest.
	call := newCall(ctx, t, r)
	call.assigning.Add(1)
	for i := range r.Pages {
		call.assignSource(i)
	}
	call.assigning.Done()
	call.wait()

	// Even after an abort, other goroutines may still be inside the sink.
	<-call.done
	cancel()
	call.workers.Wait()
	return nil
}

// wait returns once the call is done or has been aborted, and moves overdue pages meanwhile.
func (c *fetchCall) wait() {
	var checks <-chan time.Time
	if slices.ContainsFunc(c.req.Pages, func(w WantedPage) bool { return len(w.Holders) > 1 }) {
		tick := time.NewTicker(overdueCheckInterval)
		defer tick.Stop()
		checks = tick.C
	}

	for {
		select {
		case now := <-checks:
			c.moveOverduePages(now)
			continue
		case <-c.done:
		case <-c.ctx.Done():
			c.abort(reasonOf(c.ctx.Err()))
		case <-c.t.ctx.Done():
			c.abort(paging.ReasonStopping)
		}
		return
	}
}

// fetchCall is the state of one Fetch. Each page goes through these steps:
//
//  1. assignSource puts the page in the queue of the best source that has not been tried.
//  2. That queue's worker (runQueue) gets a slot from the sink, groups pages into a pageBatch,
//     waits for the in-flight budgets and sends the batch.
//  3. The source's carrier calls finishPage when the page has arrived, or failOver, which goes
//     back to step 1. So does withdraw, for an overdue page. Each must first win takePage.
//
// Pages are identified by their index in FetchRequest.Pages.
type fetchCall struct {
	t       *Transport
	ctx     context.Context
	req     *FetchRequest
	user    budgetUser
	done    chan struct{}  // closed once every result is delivered
	workers sync.WaitGroup // one per source with queued pages

	assigning sync.WaitGroup // done once each page has had its first source

	mu struct {
		sync.Mutex
		pages       []callPage
		queues      map[ids.NodeID]*sourceQueue
		batches     map[*pageBatch]struct{} // requests that abort must cancel
		undelivered int                     // pages whose Sink.Done has not returned
		abortReason paging.Reason           // set when the call is aborted
	}
}

// callPage is the state of one page. It is guarded by fetchCall.mu.
type callPage struct {
	slot        []byte        // from Sink.Slot; nil until the page is first requested
	tried       uint64        // bit k is set if WantedPage.Holders[k] has been tried
	reason      paging.Reason // why the latest source failed
	from        ids.NodeID    // the source that failed last
	finished    bool          // the result is decided
	slotPending bool          // Sink.Slot is running
	deferred    *Result       // a result to deliver once Sink.Slot returns
	retries     int           // see retrySameSource
	queue       *sourceQueue  // of the source that the page is assigned to
	batch       *pageBatch    // the request that the page is in; see takePage
	moved       bool          // the page has been overdue
	overdueAt   uint64        // like tried, the sources to return to once all others have failed
}

// sourceQueue holds the pages that are waiting to be requested from one source.
type sourceQueue struct {
	source *remote
	ctx    context.Context // ends when the pages are withdrawn from the source
	cancel context.CancelFunc

	// Guarded by fetchCall.mu.
	pages   []int
	running bool // a worker is processing the queue

	// The source's progress, including the pages that have left the queue in a request.
	since         time.Time // when assignedBytes last became positive
	assignedBytes int64
	receivedBytes int64 // since then
}

func newCall(ctx context.Context, t *Transport, r *FetchRequest) *fetchCall {
	c := &fetchCall{t: t, ctx: ctx, req: r, done: make(chan struct{})}
	tenant := ids.KeyOfBlock(paging.BlockID{Namespace: r.Namespace}).Tenant()
	c.user = budgetUser{tenant: string(tenant[:]), urgency: r.Urgency}
	c.mu.pages = make([]callPage, len(r.Pages))
	c.mu.queues = map[ids.NodeID]*sourceQueue{}
	c.mu.batches = map[*pageBatch]struct{}{}
	c.mu.undelivered = len(r.Pages)
	return c
}

// takePage removes page i from the request b. It returns false if another goroutine has done so, and
// thereby decides what happens to the page.
func (c *fetchCall) takePage(i int, b *pageBatch) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.pages[i].batch != b {
		return false
	}
	c.mu.pages[i].batch = nil
	return true
}

// failOver records that a source did not deliver page i and tries the next one.
func (c *fetchCall) failOver(i int, reason paging.Reason, from ids.NodeID) {
	c.mu.Lock()
	c.mu.pages[i].reason = reason
	c.mu.pages[i].from = from
	c.mu.Unlock()
	c.t.metrics.sourceFailovers.Add(1)
	c.assignSource(i)
}

// retrySameSource requeues page i after a connection or link broke, keeping source eligible. After
// maxRetries it moves on to the next source.
func (c *fetchCall) retrySameSource(i int, source *remote) {
	c.mu.Lock()
	p := &c.mu.pages[i]
	if p.finished || p.retries >= maxRetries {
		c.mu.Unlock()
		c.failOver(i, paging.ReasonUnreachable, source.id)
		return
	}

	p.retries++
	p.reason, p.from = paging.ReasonUnreachable, source.id // in case no source is left

	// Clear the source's tried bit, so that assignSource can choose it again.
	p.tried &^= c.req.Pages[i].bitsOf(source.id)
	c.mu.Unlock()
	c.assignSource(i)
}

// assignSource queues page i at the best untried source, or fails it if there is none.
func (c *fetchCall) assignSource(i int) {
	c.mu.Lock()
	p := &c.mu.pages[i]

	// After a failover, the page's bytes no longer count as queued at the previous source.
	c.unassignLocked(i)
	reason := c.mu.abortReason
	if reason == paging.ReasonNone && !p.finished {
		if source := c.chooseSourceLocked(i); source != nil {
			c.queueLocked(source, i)
			c.mu.Unlock()
			return
		}

		// No source is left. Report the last source's failure, if there was one.
		reason = p.reason
		if reason == paging.ReasonNone {
			reason = paging.ReasonUnreachable
		}
	}

	from := p.from
	c.mu.Unlock()
	c.finishPage(i, Result{Err: &PageError{Reason: reason, From: from}})
}

// unassignLocked removes page i from its source's count of assigned bytes, if it has a source.
func (c *fetchCall) unassignLocked(i int) {
	if p, bytes := &c.mu.pages[i], int64(c.req.Pages[i].Bytes); p.queue != nil {
		p.queue.source.assignedBytes.Add(-bytes)
		p.queue.assignedBytes -= bytes
		p.queue = nil
	}
}

// chooseSourceLocked picks the next source for page i and marks it as tried. It returns nil if none
// is left.
func (c *fetchCall) chooseSourceLocked(i int) *remote {
	page := &c.mu.pages[i]
	source := c.bestSourceLocked(i, page.tried)
	if source == nil && page.overdueAt != 0 {
		page.tried, page.overdueAt = page.tried&^page.overdueAt, 0
		source = c.bestSourceLocked(i, page.tried)
	}
	if source != nil {
		page.tried |= c.req.Pages[i].bitsOf(source.id)
	}
	return source
}

// bitsOf returns a node's bits in callPage.tried. A node that is listed twice has two, so that it is not
// tried twice.
func (w *WantedPage) bitsOf(node ids.NodeID) (bits uint64) {
	for k, holder := range w.Holders[:min(len(w.Holders), maxSourcesPerPage)] {
		if holder == node {
			bits |= 1 << k
		}
	}
	return bits
}

// bestSourceLocked returns the best source of page i that is not in tried, or nil.
func (c *fetchCall) bestSourceLocked(i int, tried uint64) *remote {
	wanted := &c.req.Pages[i]

	// Stack buffers avoid an allocation per page.
	var candidateBuf [8]topology.Source
	var peers [8]*remote
	candidates := candidateBuf[:0]
	sources := peers[:0]

	// The candidates are the holders that have not been tried. This node has no remote.
	for k, holder := range wanted.Holders[:min(len(wanted.Holders), maxSourcesPerPage)] {
		if tried>>k&1 == 1 {
			continue
		}
		source := c.t.remote(holder)
		if source == nil {
			continue
		}
		candidates = append(candidates, source.candidate())
		sources = append(sources, source)
	}

	best, ok := topology.ChooseSource(candidates, int64(wanted.Bytes))
	if !ok {
		return nil
	}
	return sources[best]
}

// queueLocked adds page i to a source's queue, and starts a worker for the queue if none is
// running.
func (c *fetchCall) queueLocked(source *remote, i int) {
	q := c.mu.queues[source.id]
	if q == nil {
		q = &sourceQueue{source: source}
		q.ctx, q.cancel = context.WithCancel(c.ctx)
		c.mu.queues[source.id] = q
	}
	if q.assignedBytes == 0 {
		q.since, q.receivedBytes = time.Now(), 0
	}

	bytes := int64(c.req.Pages[i].Bytes)
	c.mu.pages[i].queue = q
	q.assignedBytes += bytes
	source.assignedBytes.Add(bytes)
	q.pages = append(q.pages, i)
	if !q.running {
		q.running = true
		c.workers.Go(func() { c.runQueue(q) })
	}
}

// finishPage sets the result of page i. Only the first call has an effect.
func (c *fetchCall) finishPage(i int, r Result) {
	c.mu.Lock()
	p := &c.mu.pages[i]
	if p.finished {
		c.mu.Unlock()
		return
	}

	p.finished = true
	if p.queue != nil {
		p.queue.receivedBytes += int64(c.req.Pages[i].Bytes)
	}
	c.unassignLocked(i)

	// The sink must not get Done while its Slot call is running. requestSlot delivers the result.
	if p.slotPending {
		p.deferred = &r
		c.mu.Unlock()
		return
	}

	c.mu.Unlock()
	c.deliverResult(i, r)
}

// deliverResult passes a page's result to the sink.
func (c *fetchCall) deliverResult(i int, r Result) {
	c.t.metrics.recordOutcome(reasonOf(r.Err))
	c.req.Sink.Done(i, r)

	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.undelivered--
	if c.mu.undelivered == 0 {
		close(c.done)
	}
}

// abort fails all outstanding pages.
func (c *fetchCall) abort(reason paging.Reason) {
	c.mu.Lock()
	if c.mu.abortReason == paging.ReasonNone {
		c.mu.abortReason = reason
	}

	batches := make([]*pageBatch, 0, len(c.mu.batches))
	for b := range c.mu.batches {
		batches = append(batches, b)
	}
	c.mu.Unlock()

	// Stop the readers first: finishing a page hands its slot back to the sink.
	for _, b := range batches {
		b.stream.cancel(b)
	}

	for i := range c.req.Pages {
		c.finishPage(i, Result{Err: &PageError{Reason: reason}})
	}
}

func (c *fetchCall) removeBatch(b *pageBatch) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.mu.batches, b)
}

// runQueue requests the queued pages from one source.
func (c *fetchCall) runQueue(q *sourceQueue) {
	for {
		// A request to the store is slow and costs money, so let the pages that belong in it arrive.
		if q.source.isStore() {
			c.assigning.Wait()
			time.Sleep(gatherDelay)
		}

		b := c.nextBatch(q)
		if b == nil {
			return
		}
		for _, part := range q.source.carrier.split(b) {
			c.sendBatch(q.source, part)
		}
	}
}

// nextBatch builds the next request from a queue. It returns nil when the queue is empty.
func (c *fetchCall) nextBatch(q *sourceQueue) *pageBatch {
	b := newBatch(c, q)
	for {
		i, slot, popped := c.popPage(q, b.req)
		if !popped {
			break
		}

		w := &c.req.Pages[i]

		// A page keeps its slot across failovers, so the sink is asked only on the first attempt.
		if slot == nil {
			slot = c.requestSlot(i, w)
			if slot == nil {
				continue
			}
		}
		b.add(i, slot)
	}

	if len(b.pages) == 0 {
		return nil
	}
	return b
}

// popPage removes the next queued page if it fits into r, and returns its slot if it already has
// one. popped is false if the queue is empty or the page does not fit.
func (c *fetchCall) popPage(q *sourceQueue, r *PageRequest) (i int, slot []byte, popped bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for len(q.pages) > 0 {
		i = q.pages[0]
		w := &c.req.Pages[i]

		// The store's carrier takes the whole queue, and splits it by pack.
		fits := q.source.isStore() || r.fits(w.Hash, w.Part, w.Bytes, c.t.batchLimit())
		if !c.mu.pages[i].finished && !fits {
			return 0, nil, false
		}
		q.pages = q.pages[1:]

		// A page that finished while it was queued, for example through an abort, is skipped.
		if p := &c.mu.pages[i]; !p.finished {
			p.slotPending = p.slot == nil
			return i, p.slot, true
		}
	}

	// With an empty queue and an empty request, the worker is about to exit.
	q.running = r.Len() > 0
	return 0, nil, false
}

// errShortSlot indicates a bug in the sink.
var errShortSlot = errors.New("slot length differs from page length")

// requestSlot gets the slot for page i from the sink. It returns nil if the page finished instead.
// A result that arrives meanwhile is deferred, so the sink never reserves a slot after Done.
func (c *fetchCall) requestSlot(i int, w *WantedPage) []byte {
	slot, err := c.req.Sink.Slot(i)
	if err == nil && len(slot) != int(w.Bytes) {
		err = errShortSlot
	}

	// The page may have finished while the lock was not held, for example through an abort.
	c.mu.Lock()
	p := &c.mu.pages[i]
	p.slotPending = false
	deferred := p.deferred
	if deferred == nil && err == nil {
		p.slot = slot
		c.mu.Unlock()
		return slot
	}
	c.mu.Unlock()

	if deferred != nil {
		c.deliverResult(i, *deferred)
	} else {
		c.finishPage(i, Result{Err: &PageError{Reason: reasonOf(err)}})
	}
	return nil
}

// sendBatch waits for budget and sends a batch to its source.
func (c *fetchCall) sendBatch(source *remote, b *pageBatch) {
	if err := c.reserveCapacity(source, b); err != nil {
		if c.ctx.Err() != nil {
			return // abort fails the pages
		}

		// The source is overdue or could not be dialed, so try each page's next source.
		for i := range b.pages {
			if b.queue.ctx.Err() != nil {
				c.movePage(b.pages[i].index, source)
			} else {
				c.failOver(b.pages[i].index, paging.ReasonUnreachable, source.id)
			}
		}
		return
	}

	// Register the batch before sending it, so that abort and withdraw can cancel it.
	c.mu.Lock()
	aborted := c.mu.abortReason != paging.ReasonNone
	withdrawn := b.queue.ctx.Err() != nil && c.ctx.Err() == nil
	if !aborted {
		c.mu.batches[b] = struct{}{}
	}
	for i := range b.pages {
		c.mu.pages[b.pages[i].index].batch = b
	}
	c.mu.Unlock()

	deadline, _ := c.ctx.Deadline()
	if !aborted && !withdrawn && b.stream.send(b, time.Until(deadline)) {
		return
	}

	// The batch was not sent: the call, the queue or the connection has just ended.
	b.stream.unreserve(b)
	source.releaseBudget(c.user, b.cost())
	c.removeBatch(b)

	// Prefer the same source on a new connection, because one broken connection does not mean that
	// the peer has failed.
	for i := range b.pages {
		switch index := b.pages[i].index; {
		case !c.takePage(index, b):
		case withdrawn:
			c.movePage(index, source)
		default:
			c.retrySameSource(index, source)
		}
	}
}

// reserveCapacity acquires the peer budget, the global budget and a stream for a batch.
func (c *fetchCall) reserveCapacity(source *remote, b *pageBatch) error {
	cost := b.cost()

	// Take the peer's budget first, so that a batch waiting for a slow peer uses none of the budget
	// that all peers share.
	if cost > 0 {
		if err := source.inflight.acquireFor(b.queue.ctx, c.user, cost); err != nil {
			return err
		}
		if err := c.t.inflight.acquireFor(b.queue.ctx, c.user, cost); err != nil {
			source.inflight.releaseFor(c.user, cost)
			return err
		}
	}

	source.markUsed()
	var err error
	if b.stream, err = source.carrier.reserve(b.queue.ctx, b); err != nil {
		source.releaseBudget(c.user, cost)
	}
	return err
}
