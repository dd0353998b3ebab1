package transport

import (
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/tier/speed"
)

// maxReadBytes is the most data read before hashing it, so that it is still in the CPU cache.
const maxReadBytes = 4 * paging.ChunkBytes

// download is the fetching side of a bulk connection, and a stream. Its reader goroutine writes page
// data straight into the destination slots, and its outbox sends requests and cancellations. Each
// request is a pageBatch. The serving side is upload.
//
// Once cancel returns, the batch's slots must never be written again, because the caller may reuse
// them. The reader therefore holds a batch (holdBatch) for only one socket read at a time. If
// cancel finds the batch held, it interrupts the read with an expired deadline and waits for the
// reader to release the batch.
type download struct {
	// Immutable.
	t       *Transport
	remote  *remote
	links   *peerLinks
	link    *link
	conn    *peer.Conn
	out     *outbox
	permits *budget // one permit per open request

	openBytes atomic.Int64 // size of the batches that are reserved or open
	abandoned atomic.Bool  // the link has closed the connection
	rdma      rdmaReader

	mu struct {
		sync.Mutex
		open          map[uint64]*pageBatch // unfinished requests, by ID
		nextID        uint64                // ID of the next request
		held          *pageBatch            // the batch whose slot the reader is writing
		released      *sync.Cond            // signalled when held is cleared
		interrupted   bool                  // cancel has expired the read deadline
		deadlineSetAt time.Time             // when the read deadline was set
		reusedIdle    bool                  // the connection was reused after being idle and has received nothing since
		ended         bool                  // the connection has closed
	}

	// Owned by the reader.
	in           *scatterReader
	scratch      [headerBytes]byte // the next header
	headerRead   int               // bytes of it that were read along with the previous frame
	payload      []byte            // reused for the payloads of other frames than framePage
	discard      []byte            // receives the data of cancelled batches
	freeHashers  []*paging.Hasher
	lastBatchEnd time.Time  // when the previous batch ended
	unreported   speed.Read // what has arrived since reportedAt; see recordSpeed
	reportedAt   time.Time
}

func newDownload(links *peerLinks, l *link, conn *peer.Conn) *download {
	if cork := peer.CorkedConnOf(conn.Conn); cork != nil {
		cork.ReadAhead()
	}

	d := &download{
		t:       links.t,
		remote:  links.remote,
		links:   links,
		link:    l,
		conn:    conn,
		in:      newScatterReader(conn.Conn),
		out:     newOutbox(conn.Conn, links.t.cfg.IOTimeout),
		permits: newBudget(maxOpenRequests),
	}

	d.mu.open = map[uint64]*pageBatch{}
	d.mu.released = sync.NewCond(&d.mu)
	d.lastBatchEnd = time.Now()
	return d
}

// unreserve implements stream.
func (d *download) unreserve(b *pageBatch) {
	d.openBytes.Add(-b.req.bytes)
	d.permits.release(1)
}

// send implements stream. It fails if the batch was cancelled or the connection has ended.
func (d *download) send(b *pageBatch, timeout time.Duration) bool {
	request := b.req.encode(timeout)
	d.mu.Lock()
	defer d.mu.Unlock()

	if b.cancelled.Load() || d.mu.ended {
		return false
	}

	b.id = d.mu.nextID
	b.sentAt = time.Now()

	// An idle connection may have been closed without this side noticing. Remember that it was
	// reused, so that failOpenBatches can retry instead of blaming the peer.
	first := len(d.mu.open) == 0
	if first {
		d.mu.reusedIdle = d.mu.nextID > 0
	}

	d.mu.nextID++
	d.mu.open[b.id] = b

	// Later requests must not extend the deadline of a source that is already stalled.
	if first {
		d.resetDeadlineLocked(b.sentAt)
	}
	h := header{kind: frameRequest, request: b.id}
	b.req.Terms.putIn(&h)
	currentUrgency(b.call.req.Urgency).putIn(&h, b.sentAt)
	if b.allowsRDMA {
		h.flags = requestAllowsRDMA
	}
	if err := d.out.send(h, request); err != nil {
		closeQuietly(d.conn) // the reader then fails all open batches
	}
	return true
}

// cancel implements stream. It asks the source to stop sending the batch.
func (d *download) cancel(b *pageBatch) {
	d.mu.Lock()
	defer d.mu.Unlock()

	b.cancelled.Store(true)

	// The request stays open until the source's end frame arrives, because data for it may be in
	// flight.
	if d.mu.open[b.id] == b && !d.mu.ended {
		if err := d.out.send(header{kind: frameCancel, request: b.id}, nil); err != nil {
			closeQuietly(d.conn)
		}
	}

	// If the reader is writing to one of the batch's slots, interrupt its read with a deadline in
	// the past and wait until it has released the batch.
	for d.mu.held == b {
		if !d.mu.interrupted {
			d.mu.interrupted = d.conn.SetReadDeadline(time.Unix(1, 0)) == nil
		}
		d.mu.released.Wait()
	}
}

// resetDeadlineLocked sets the read deadline: short while requests are open, long when idle.
func (d *download) resetDeadlineLocked(now time.Time) {
	d.mu.deadlineSetAt = now
	wait := d.t.cfg.IdleTimeout
	if len(d.mu.open) > 0 {
		wait = d.t.cfg.StallTimeout
	}
	if d.conn.SetReadDeadline(now.Add(wait)) != nil {
		closeQuietly(d.conn)
	}
}

// holdBatch gives the reader access to a batch's slots. It returns false if the batch was
// cancelled.
func (d *download) holdBatch(b *pageBatch) bool {
	now := time.Now()
	d.mu.Lock()
	defer d.mu.Unlock()

	// Setting a deadline has a cost, so refresh it only after an eighth of the timeout has passed.
	if d.mu.interrupted || now.Sub(d.mu.deadlineSetAt) > d.t.cfg.StallTimeout/8 {
		d.mu.interrupted = false
		d.resetDeadlineLocked(now)
	}
	if b.cancelled.Load() {
		return false
	}
	d.mu.held = b
	return true
}

// releaseBatch ends the access that holdBatch gave, and wakes a cancel that waits for it.
func (d *download) releaseBatch() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.mu.held != nil {
		d.mu.held = nil
		d.mu.released.Broadcast()
	}
}

// resumeAfterInterrupt reports whether err was caused only by a cancellation, and if so restores
// the deadline.
func (d *download) resumeAfterInterrupt(err error) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.mu.interrupted || !errors.Is(err, os.ErrDeadlineExceeded) {
		return false
	}
	d.mu.interrupted = false
	d.resetDeadlineLocked(time.Now())
	return true
}

// run reads until the connection ends.
func (d *download) run() {
	err := d.readFrames()
	d.rdma.close()
	if errors.As(err, new(rdmaError)) {
		d.links.failRDMA(d, err)
	}
	closeQuietly(d.conn)
	d.out.close()
	d.failOpenBatches(err)
}

// readFrames dispatches incoming frames, and returns the error that ends the connection.
func (d *download) readFrames() error {
	for {
		// Reset the deadline if a cancellation has expired it, if the long idle timeout now
		// applies, or if the last refresh was a while ago.
		d.mu.Lock()
		idle := len(d.mu.open) == 0
		refreshDue := time.Since(d.mu.deadlineSetAt) > d.t.cfg.StallTimeout/8
		if d.mu.interrupted || idle || refreshDue {
			d.mu.interrupted = false
			d.resetDeadlineLocked(time.Now())
		}
		d.mu.Unlock()

		h, err := readHeader(d.conn, bulkFetcher, d.scratch[:], d.headerRead)
		if err != nil {
			return err
		}

		d.headerRead = 0
		d.markActive()
		switch h.kind {
		case framePage:
			err = d.handlePageFrame(&h)
		case frameMissing:
			err = d.handleMissingFrame(&h)
		case frameLastUses:
			err = d.handleLastUsesFrame(&h)
		case frameAnswer:
			err = d.handleAnswerFrame(&h)
		case frameDescriptor:
			err = d.handleDescriptorFrame(&h)
		case frameEnd:
			err = d.handleEndFrame(&h)
		case frameHeartbeat: // only keeps the read deadline from expiring
		}
		if err != nil {
			return err
		}
	}
}

// markActive records that a frame arrived, which proves that a reused connection still works.
func (d *download) markActive() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mu.reusedIdle = false
}

// lookupBatch returns the open request with the given ID. An unknown ID is a protocol error.
func (d *download) lookupBatch(id uint64) (*pageBatch, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	b := d.mu.open[id]
	if b == nil {
		return nil, fmt.Errorf("frame for unknown request %d: %w", id, paging.ErrInvalid)
	}
	return b, nil
}

// handlePageFrame receives one fragment of a page.
func (d *download) handlePageFrame(frame *header) error {
	batch, err := d.lookupBatch(frame.request)
	if err != nil {
		return err
	}
	if int(frame.index) >= len(batch.pages) {
		return fmt.Errorf("page index %d out of range (%d pages): %w", frame.index, len(batch.pages), paging.ErrInvalid)
	}

	page := &batch.pages[frame.index]

	// Fragments must be contiguous, fit the slot and come from the same copy of the page.
	fits := frame.length > 0 && frame.offset == page.received && frame.length <= uint32(len(page.slot))-page.received
	sameCopy := page.received == 0 || page.sum == frame.value
	if page.done || !fits || !sameCopy {
		return fmt.Errorf("bad fragment of page %d: offset %d, %d bytes; want offset %d of %d: %w",
			frame.index, frame.offset, frame.length, page.received, len(page.slot), paging.ErrInvalid)
	}

	// The page is hashed as its fragments arrive, while the data is still in the CPU cache.
	page.sum = frame.value
	if page.hasher == nil {
		page.hasher = d.getHasher()
	}
	if err := d.readIntoSlot(batch, page, frame.length); err != nil {
		return err
	}

	d.unreported.Bytes += int64(frame.length)
	d.recordSpeedIfOverdue(batch)

	if int(page.received) == len(page.slot) {
		d.unreported.Pages++
		d.verifyPage(batch, int(frame.index))
	}
	return nil
}

// recordSpeedIfOverdue reports the progress of a slow request, which may take long to end even if it is
// cancelled.
func (d *download) recordSpeedIfOverdue(b *pageBatch) {
	if now := time.Now(); now.Sub(b.sentAt) >= speed.OverdueAfter && now.Sub(d.reportedAt) >= speed.OverdueAfter {
		d.recordSpeed(b, 0)
	}
}

// readIntoSlot reads and hashes n bytes of a page. Data for a cancelled batch is discarded.
func (d *download) readIntoSlot(b *pageBatch, p *batchPage, n uint32) error {
	for n > 0 {
		// A cancelled batch's data must still be read, or the following frames would be misaligned.
		held := d.holdBatch(b)
		var dst []byte
		if held {
			dst = p.slot[p.received:]
		} else {
			if d.discard == nil {
				d.discard = make([]byte, maxReadBytes)
			}
			dst = d.discard
		}

		dst = dst[:min(len(dst), int(n), maxReadBytes)]

		// The last read also picks up the next header, which saves a system call per frame.
		var header []byte
		if len(dst) == int(n) {
			header = d.scratch[:]
		}

		got, err := d.in.readInto(dst, header)

		// Bytes beyond dst are the start of the next header.
		if got > len(dst) {
			got, d.headerRead = len(dst), got-len(dst)
		}

		p.received += uint32(got)
		n -= uint32(got)

		// Hash before releasing the batch, because the caller may reuse the slot afterwards.
		if held {
			p.hashReceived()
			d.releaseBatch()
		}

		switch {
		case err == nil || n == 0 || d.resumeAfterInterrupt(err): // not a failure
		case errors.Is(err, io.EOF):
			return io.ErrUnexpectedEOF
		default:
			return err
		}
	}
	return nil
}

// hashReceived hashes newly received data, in whole chunks until the page is complete.
func (p *batchPage) hashReceived() {
	end := p.received
	if int(end) < len(p.slot) {
		end &^= paging.ChunkBytes - 1
	}
	if end > p.hashed {
		_, _ = p.hasher.Write(p.slot[p.hashed:end]) // never fails
		p.hashed = end
	}
}

// verifyPage checks a fully received page and reports the result.
func (d *download) verifyPage(b *pageBatch, i int) {
	p := &b.pages[i]
	sum := p.hasher.Sum64()
	p.hasher.Reset()
	d.freeHashers, p.hasher = append(d.freeHashers, p.hasher), nil

	// Tell the source about a mismatch, so that it verifies its copy.
	if corrupt := b.deliver(p, sum); corrupt {
		block, part, _ := b.req.At(i)
		d.links.reportCorruption(d.link, paging.PageID{
			BlockID: paging.BlockID{Namespace: b.req.Namespace, Hash: b.req.Blocks[block].Hash}, Part: part,
		})
	}
}

// getHasher returns a hasher from the free list, or a new one.
func (d *download) getHasher() *paging.Hasher {
	if n := len(d.freeHashers); n > 0 {
		h := d.freeHashers[n-1]
		d.freeHashers = d.freeHashers[:n-1]
		return h
	}
	return new(paging.Hasher)
}

// handleMissingFrame fails the pages that the source cannot send.
func (d *download) handleMissingFrame(h *header) (err error) {
	if d.payload, err = readPayload(d.conn, h, d.payload); err != nil {
		return err
	}

	b, err := d.lookupBatch(h.request)
	if err != nil {
		return err
	}

	return forEachMissing(d.payload, func(m missingPage) error {
		if int(m.index) >= len(b.pages) || b.pages[m.index].done {
			return fmt.Errorf("the peer reports page %d as missing in a batch of %d: %w",
				m.index, len(b.pages), paging.ErrInvalid)
		}
		b.fail(&b.pages[m.index], m.reason)
		return nil
	})
}

// handleEndFrame completes a request.
func (d *download) handleEndFrame(h *header) error {
	b, err := d.lookupBatch(h.request)
	if err != nil {
		return err
	}

	// Count the bytes that arrived, and the pages that the source neither sent nor reported
	// missing.
	var bytes int64
	unanswered := 0
	for i := range b.pages {
		if p := &b.pages[i]; !p.done {
			unanswered++
		} else if int(p.received) == len(p.slot) {
			bytes += int64(p.received)
		}
	}

	d.mu.Lock()
	delete(d.mu.open, b.id)
	cancelled := b.cancelled.Load()
	sentAt := b.sentAt

	// A source that spliced or exposed pages keeps them pinned until they are released.
	if wantsRelease := h.index != 0; wantsRelease {
		if err := d.out.send(header{kind: frameRelease, request: b.id}, nil); err != nil {
			closeQuietly(d.conn)
		}
	}
	d.mu.Unlock()

	// The source may leave pages unanswered only if it gives a reason or the batch was cancelled.
	endReason := paging.Reason(h.flags)
	if unanswered > 0 && endReason == paging.ReasonNone && !cancelled {
		d.closeBatch(b, paging.ReasonUnreachable)
		return fmt.Errorf("request ended with %d pages not answered: %w", unanswered, paging.ErrInvalid)
	}

	if h.offset&endWasContended != 0 {
		d.remote.excuseSlowness()
	}
	d.recordSpeed(b, int64(h.value))

	// Requests are pipelined. For the throughput estimate, exclude time spent on the previous one.
	now := time.Now()
	if d.lastBatchEnd.After(sentAt) {
		sentAt = d.lastBatchEnd
	}

	d.lastBatchEnd = now
	d.closeBatch(b, endReason)
	d.links.recordSuccess(d.link)
	d.remote.recordResponse(bytes, now.Sub(sentAt), int64(h.value))
	return nil
}

// closeBatch fails the outstanding pages of a batch that is no longer open and frees its permit.
func (d *download) closeBatch(b *pageBatch, reason paging.Reason) {
	d.unreserve(b)
	b.close(reason)
}

// failOpenBatches retries or fails every open request after the connection has ended with err.
func (d *download) failOpenBatches(err error) {
	d.mu.Lock()
	d.mu.ended = true
	open := d.mu.open
	d.mu.open = map[uint64]*pageBatch{}

	// If an idle connection breaks as soon as it is reused, it was probably closed earlier and the
	// peer is fine: retry on a new one. Protocol errors and stalls do count against the peer.
	stalled := isTimeout(err) && time.Since(d.mu.deadlineSetAt) >= d.t.cfg.StallTimeout
	stale := d.mu.reusedIdle && !isProtocolError(err) && !stalled
	d.mu.Unlock()

	// The pages stay with this source if it has another link that works.
	d.links.onBulkClosed(d, err, len(open) > 0 && !stale)
	retry := !d.links.isUnhealthy()

	// During shutdown, fail the pages without retrying.
	reason := paging.ReasonUnreachable
	if d.t.ctx.Err() != nil {
		reason = paging.ReasonStopping
		retry = false
	}

	for _, b := range open {
		if retry {
			b.retry()
		} else {
			d.recordSpeed(b, 0)
		}
		d.closeBatch(b, reason)
	}
}
