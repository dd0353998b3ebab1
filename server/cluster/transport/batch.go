package transport

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file is the boundary between a fetch and the means by which pages travel. A fetch chooses
// sources, takes budgets and fails over. A carrier moves the bytes of a pageBatch, and reports the
// outcome through the batch's methods.

// carrier moves pages from one source. It must be safe for concurrent use.
type carrier interface {
	// split returns the batches in which to send the pages of b, which is usually b alone.
	split(b *pageBatch) []*pageBatch
	// reserve returns a stream with room for b. The caller must then call send or unreserve on it.
	reserve(ctx context.Context, b *pageBatch) (stream, error)
	// isUnhealthy reports whether the source cannot be reached at present.
	isUnhealthy() bool
	// check is called periodically to test the source. It must not block.
	check(now time.Time)
}

// stream is a carrier's place for a batch.
type stream interface {
	// send starts the transfer, which must end with b.close. If it returns false, nothing was started
	// and the caller must unreserve the batch.
	send(b *pageBatch, timeout time.Duration) bool
	// unreserve gives up the place of a batch that was not sent.
	unreserve(b *pageBatch)
	// cancel sets b.cancelled. When it returns, the batch's slots are no longer written.
	cancel(b *pageBatch)
}

// pageBatch is one request: some pages of one Fetch, from one source. Once it is sent, only the
// stream may call its methods, from one goroutine at a time.
type pageBatch struct {
	call  *fetchCall
	queue *sourceQueue
	req   *PageRequest
	pages []batchPage

	stream     stream
	cancelled  atomic.Bool
	id         uint64    // chosen by the stream
	sentAt     time.Time // constant once the request is open
	allowsRDMA bool      // likewise

	unreleasedBytes int64 // in-flight bytes of finished pages; see budgetReleaseBytes
}

// batchPage is one page of a pageBatch. The stream owns the fields after slot.
type batchPage struct {
	index    int // index in the FetchRequest
	slot     []byte
	received uint32 // bytes read so far
	hashed   uint32 // bytes hashed so far
	sum      uint64 // expected checksum
	lastUsed uint32
	hasher   *paging.Hasher
	done     bool // received or failed
}

// budgetReleaseBytes is how many bytes of finished pages accumulate before they are returned to the
// in-flight budgets. Returning them page by page would not help, because a waiting fetch needs room
// for a whole request.
const budgetReleaseBytes = maxBatchBytes / 4

func newBatch(c *fetchCall, q *sourceQueue) *pageBatch {
	req := &PageRequest{Namespace: c.req.Namespace, Generation: c.req.Generation, Terms: c.req.Terms}
	return &pageBatch{call: c, queue: q, req: req}
}

// add appends page i of the call, which must fit the request.
func (b *pageBatch) add(i int, slot []byte) {
	w := &b.call.req.Pages[i]
	b.req.add(w.Hash, w.Part, w.Bytes)
	b.pages = append(b.pages, batchPage{index: i, slot: slot})
}

// cost returns how much the batch counts against the in-flight budgets.
func (b *pageBatch) cost() (bytes int64) {
	for i := range b.pages {
		bytes += b.queue.source.cost(len(b.pages[i].slot))
	}
	return bytes
}

// finish marks a page as done and releases its share of the budgets. It reports whether the stream
// decides what happens to the page. Whoever cancels a batch handles its pages.
func (b *pageBatch) finish(p *batchPage) bool {
	p.done = true
	b.unreleasedBytes += b.queue.source.cost(len(p.slot))
	if b.unreleasedBytes >= budgetReleaseBytes {
		b.releaseBudget()
	}
	return !b.cancelled.Load() && b.call.takePage(p.index, b)
}

// releaseBudget returns the accumulated bytes of finished pages to the in-flight budgets.
func (b *pageBatch) releaseBudget() {
	if b.unreleasedBytes > 0 {
		b.queue.source.releaseBudget(b.call.user, b.unreleasedBytes)
		b.unreleasedBytes = 0
	}
}

// deliver completes a page whose slot has the checksum sum. If that is not the writer's checksum,
// it tries the next source and reports that the page was corrupt.
func (b *pageBatch) deliver(p *batchPage, sum uint64) (corrupt bool) {
	// Part of a cancelled batch may have been discarded, so its checksums mean nothing.
	if !b.finish(p) {
		return false
	}

	metrics, from := &b.call.t.metrics, b.queue.source.id
	if sum != p.sum {
		metrics.pagesCorrupt.Add(1)
		b.call.failOver(p.index, paging.ReasonCorrupt, from)
		return true
	}

	metrics.pagesReceived.Add(1)
	metrics.bytesReceived.Add(int64(len(p.slot)))
	b.call.finishPage(p.index, Result{Checksum: p.sum, From: from, LastUsed: p.lastUsed})
	return false
}

// fail gives up on a page at this source and tries the next one.
func (b *pageBatch) fail(p *batchPage, reason paging.Reason) {
	if b.finish(p) {
		b.call.failOver(p.index, reason, b.queue.source.id)
	}
}

// retry requests the outstanding pages from the same source again, after a fault that did not make
// it unreachable.
func (b *pageBatch) retry() {
	for i := range b.pages {
		if p := &b.pages[i]; !p.done && b.finish(p) {
			b.call.retrySameSource(p.index, b.queue.source)
		}
	}
}

// close ends the batch, and fails its outstanding pages for the given reason.
func (b *pageBatch) close(reason paging.Reason) {
	for i := range b.pages {
		if p := &b.pages[i]; !p.done {
			b.fail(p, reason)
		}
	}
	b.releaseBudget()
	b.call.removeBatch(b)
}
