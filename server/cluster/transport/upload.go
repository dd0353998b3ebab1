package transport

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// upload is the serving side of a bulk connection; the fetching side is download. The reader
// goroutine receives requests and cancellations. The writer goroutine pins the pages and writes
// them, interleaving requests frame by frame so that a large request does not delay a small one.
//
// A request goes through these states:
//
//  1. Queued: it waits for room in Transport.serving, the budget of pinned bytes.
//  2. Active: it is admitted and its pages are pinned. Pages in RAM are exposed or sent in place,
//     and the others once the Source has loaded them. An end frame completes the request.
//  3. Awaiting acknowledgement: if pages were spliced or exposed, the kernel or the peer may still
//     read them, so they stay pinned until the peer releases them.
type upload struct {
	// Immutable.
	t      *Transport
	conn   *peer.Conn
	ctx    context.Context // ends with the connection
	cancel context.CancelFunc
	wake   chan struct{}    // capacity 1: there may be something to write
	cork   *peer.CorkedConn // nil without TLS
	rdma   rdmaServer

	mu struct {
		sync.Mutex
		queue []*servedRequest          // waiting for admission
		open  map[uint64]*servedRequest // queued, active, or awaiting acknowledgement
	}

	// Owned by the writer.
	active []*servedRequest // served round-robin
	turn   int              // index in active of the next request to serve
	batch  writeBatch
}

// servedRequest is the state of one incoming request.
type servedRequest struct {
	// Immutable after admission.
	id         uint64
	req        *PageRequest
	allowsRDMA bool
	ctx        context.Context
	cancel     context.CancelFunc
	pages      Pages // nil if Source.Open failed

	released atomic.Bool // by the peer
	buffers  lentBuffers

	// Guarded by upload.mu.
	loaded []loadedPage       // read from disk and not yet written
	ack    context.CancelFunc // ends awaitAck, if set

	// Owned by the writer.
	waiter       *waiter       // place in the queue of Transport.serving; nil once admitted
	budgetBytes  int64         // held in Transport.serveBudget once admitted
	endReason    paging.Reason // why the whole request failed
	unsentInRAM  []uint16      // indexes of the unsent pages that are in RAM
	missing      []byte        // unsent frameMissing payload
	lastUses     []byte        // unsent frameLastUses payload
	descriptors  []byte        // unsent frameDescriptor payload
	exposedBytes int64         // size of the pages in it
	exposed      bool          // the peer may read this request's pages
	pendingLoads int           // outstanding loads
	current      outgoingPage
	sending      bool            // current is set
	spliced      bool            // the kernel references this request's pages
	awaitAck     context.Context // if set, the pages stay pinned until it ends
}

// outgoingPage is the page being written.
type outgoingPage struct {
	index  uint32
	bytes  []byte
	offset uint32
	sum    uint64
	loaded bool // bytes is a buffer of Pages.Load, not a slot of the arena
}

// loadedPage is the result of a load.
type loadedPage struct {
	outgoingPage
	err error
}

// serveBulk serves an incoming bulk connection until it ends.
func (t *Transport) serveBulk(conn *peer.Conn) {
	u := &upload{t: t, conn: conn, wake: make(chan struct{}, 1), cork: peer.CorkedConnOf(conn.Conn)}
	u.ctx, u.cancel = context.WithCancel(t.ctx)
	u.mu.open = map[uint64]*servedRequest{}
	u.rdma.port = t.rdmaPortOf(conn)
	defer u.cancel()

	if !t.trackConn(conn) {
		return
	}
	defer t.untrackConn(conn)

	u.batch.splicer = newSpliceWriter(conn.Conn)
	if u.batch.splicer != nil {
		defer u.batch.splicer.close()
	}

	// This goroutine is the reader. When it ends, closing the connection unblocks the writer, which
	// releases all requests.
	var writer sync.WaitGroup
	writer.Go(u.writeLoop)
	t.metrics.recordClose(u.readRequests())
	u.cancel()
	closeQuietly(conn)
	writer.Wait()
	u.rdma.close()
}

// readRequests reads the peer's frames until the connection ends.
func (u *upload) readRequests() error {
	var scratch [headerBytes]byte
	var payload []byte
	for {
		if err := u.conn.SetReadDeadline(time.Now().Add(u.t.serverIdleTimeout())); err != nil {
			return err
		}

		h, err := readHeader(u.conn, bulkSource, scratch[:], 0)
		if err != nil {
			return err
		}
		if h.kind == frameCancel || h.kind == frameRelease || h.kind == frameReceipt {
			u.updateRequest(&h)
			continue
		}

		// The idle timeout applied only to the header. The payload must follow promptly.
		if err := u.conn.SetReadDeadline(time.Now().Add(u.t.cfg.IOTimeout)); err != nil {
			return err
		}
		if payload, err = readPayload(u.conn, &h, payload); err != nil {
			return err
		}

		if h.kind == frameOffer {
			if err := u.rdma.accept(payload, u.t.cfg.rdmaTimeout()); err != nil {
				return err
			}
			wake(u.wake)
			continue
		}

		req, err := decodeRequest(payload)
		if err != nil {
			return err
		}
		req.Terms = termsIn(&h)
		req.Urgency = urgencyIn(&h, time.Now())
		if err := u.enqueue(
			&servedRequest{id: h.request, req: req, allowsRDMA: h.flags == requestAllowsRDMA},
		); err != nil {
			return err
		}
	}
}

// enqueue queues a request for admission. A duplicate ID or too many open requests is a protocol
// error.
func (u *upload) enqueue(s *servedRequest) error {
	id, req := s.id, s.req
	u.mu.Lock()
	defer u.mu.Unlock()

	if _, duplicate := u.mu.open[id]; duplicate || len(u.mu.open) >= maxOpenRequests {
		return fmt.Errorf("request %d is a duplicate or over the limit (%d open): %w",
			id, len(u.mu.open), paging.ErrInvalid)
	}

	u.mu.open[id] = s
	u.mu.queue = append(u.mu.queue, s)
	u.t.metrics.backlog.Add(req.bytes)

	// The request's own timeout applies here too, so that work ends when the fetching node has
	// given up.
	s.ctx, s.cancel = context.WithTimeout(u.ctx, min(req.timeout, maxServeTime))
	wake(u.wake)
	return nil
}

// updateRequest records a receipt, cancels a request that has not ended, or releases one that has. A
// cancellation may cross the end frame. It then has no effect, because the peer may still be reading the pages.
func (u *upload) updateRequest(h *header) {
	u.mu.Lock()
	defer u.mu.Unlock()

	switch s := u.mu.open[h.request]; {
	case s == nil:
	case h.kind == frameReceipt:
		s.buffers.confirmed.Store(h.index)
		wake(u.wake)
	case h.kind == frameCancel:
		s.cancel()
		wake(u.wake)
	case s.ack != nil:
		s.released.Store(true)
		s.ack()
		delete(u.mu.open, s.id)
	}
}

// startLoads asks the Source for the pages of a request that are not in RAM. Their results are queued
// for the writer.
func (u *upload) startLoads(s *servedRequest, indexes []int) {
	s.pendingLoads = len(indexes)
	s.pages.Load(indexes, func(i int, data []byte, sum uint64, err error) {
		u.t.metrics.recordLoad(int64(len(data)), err)
		u.mu.Lock()
		s.loaded = append(
			s.loaded,
			loadedPage{outgoingPage{index: uint32(i), bytes: data, sum: sum, loaded: true}, err},
		)
		u.mu.Unlock()
		wake(u.wake)
	})

	// The request must end on time even if the disk never responds.
	context.AfterFunc(s.ctx, func() { wake(u.wake) })
}

// unpin ends the loads of a request and releases its pages.
func (u *upload) unpin(s *servedRequest) {
	// A slot may be reused at once, so a peer that has not confirmed the end of its reads must first lose
	// its queue pair.
	if s.exposed && !s.released.Load() {
		u.rdma.close()
	}
	if s.pages != nil {
		s.pages.Close()
		u.t.serveBudget.release(s.budgetBytes)
	}
}

// writeLoop sends responses until the connection ends.
func (u *upload) writeLoop() {
	defer u.abortAll()

	heartbeat := time.NewTimer(u.t.cfg.heartbeatInterval())
	defer heartbeat.Stop()

	for u.ctx.Err() == nil {
		if err := u.releaseBuffers(); err != nil {
			u.t.metrics.recordClose(err)
			closeQuietly(u.conn)
			return
		}

		// The answer to an offer must precede the descriptors of the requests that were just admitted.
		waiting := u.admitRequests()
		u.rdma.addAnswer(&u.batch)
		u.fillBatch()

		// With nothing to send, wait for work. The wait may itself add a heartbeat to the batch.
		if u.batch.empty() {
			if !u.waitForWork(heartbeat, waiting) {
				return
			}
			if u.batch.empty() {
				continue // a spurious wake-up must not postpone the heartbeat
			}
		}

		// Anything written shows the peer that this node is alive, so it postpones the next
		// heartbeat.
		if err := u.flush(); err != nil {
			u.t.metrics.recordClose(err)
			closeQuietly(u.conn)
			return
		}
		heartbeat.Reset(u.t.cfg.heartbeatInterval())
	}
}

// releaseBuffers frees the load buffers that have been written or read. It fails if a receipt is overdue.
func (u *upload) releaseBuffers() error {
	for _, s := range u.active {
		if s.buffers.release(s.pages) > ackTimeoutFactor*u.t.cfg.IOTimeout {
			return context.DeadlineExceeded
		}
	}
	return nil
}

// waitForWork blocks until there may be something to send. While requests are open, it adds a
// heartbeat to the batch when one is due. It returns false once the connection has ended.
func (u *upload) waitForWork(heartbeat *time.Timer, waiting bool) bool {
	// With no open request, no heartbeats are needed.
	if len(u.active) == 0 && !waiting {
		select {
		case <-u.wake:
			return true
		case <-u.ctx.Done():
			return false
		}
	}

	select {
	case <-u.wake:
	case <-heartbeat.C:
		u.batch.addFrame(header{kind: frameHeartbeat}, nil)
	case <-u.ctx.Done():
		return false
	}
	return true
}

// admitRequests opens queued requests as the pin budget allows, in arrival order across all
// connections. It reports whether any are still waiting.
func (u *upload) admitRequests() (waiting bool) {
	for {
		u.mu.Lock()
		if len(u.mu.queue) == 0 {
			u.mu.Unlock()
			return false
		}

		// The first queued request joins the budget's queue, and later ones wait behind it.
		s := u.mu.queue[0]
		unexpired := s.ctx.Err() == nil
		if unexpired && s.waiter == nil {
			s.waiter = u.t.serveBudget.enqueue(u.t.serveBudget.capToLimit(s.req.bytes), u.wake)
		}
		if unexpired && !s.waiter.isServed() {
			u.mu.Unlock()
			return true
		}

		u.mu.queue[0] = nil
		u.mu.queue = u.mu.queue[1:]
		u.mu.Unlock()

		// An expired request also becomes active, but only to send its end frame.
		if unexpired {
			s.waiter = nil
			u.pinPages(s)
		}
		u.active = append(u.active, s)
	}
}

// pinPages opens a request at the Source and classifies each page as in RAM, to be loaded or
// missing.
func (u *upload) pinPages(s *servedRequest) {
	pages, err := u.t.cfg.Source.Open(s.ctx, u.conn.Node, s.req)

	// With s.pages unset, unpin will not return the request's share of the budget, so do it here.
	if err != nil {
		u.t.serveBudget.release(u.t.serveBudget.capToLimit(s.req.bytes))
		s.endReason = reasonOf(err)
		return
	}

	s.pages, s.lastUses = pages, encodeLastUses(s.req, pages)
	var toLoad []int
	var bytesInRAM int64
	for i := range s.req.Len() {
		_, _, length := s.req.At(i)
		switch c := pages.Page(i); {
		case c.Reason != paging.ReasonNone:
			s.missing = appendMissing(s.missing, missingPage{uint32(i), c.Reason})
		case c.Stored:
			toLoad = append(toLoad, i)
		case len(c.Bytes) != int(length):
			s.missing = appendMissing(s.missing, missingPage{uint32(i), ReasonMismatch})
		default:
			if !u.tryExpose(s, uint32(i), c.Bytes, c.Checksum) {
				s.unsentInRAM = append(s.unsentInRAM, uint16(i))
			}
			bytesInRAM += int64(length)
		}
	}

	// Only pages in RAM count against the budget, so that a slow disk cannot hold it. The Source bounds
	// the buffers of the others.
	s.budgetBytes = u.t.serveBudget.capToLimit(bytesInRAM)
	u.t.serveBudget.release(u.t.serveBudget.capToLimit(s.req.bytes) - s.budgetBytes)

	if len(toLoad) > 0 {
		u.startLoads(s, toLoad)
	}
}

// tryExpose queues a descriptor if the peer can read the page by RDMA.
func (u *upload) tryExpose(s *servedRequest, index uint32, page []byte, sum uint64) bool {
	if !s.allowsRDMA {
		return false
	}
	region, ok := u.rdma.locate(page)
	if ok {
		s.descriptors = appendDescriptor(s.descriptors, descriptor{index: index, region: region, sum: sum})
		s.exposedBytes += int64(len(page))
	}
	return ok
}

// fillBatch adds frames from the active requests, round-robin, until the batch is full or no
// request has a frame ready.
func (u *upload) fillBatch() {
	// notReady counts consecutive requests without a frame. A full round of them ends the loop.
	for notReady := 0; len(u.active) > 0 && notReady < len(u.active) && !u.batch.full(); {
		if u.turn >= len(u.active) {
			u.turn = 0
		}

		s := u.active[u.turn]
		sent, done := u.addNextFrame(s)
		switch {
		case done:
			u.active = append(u.active[:u.turn], u.active[u.turn+1:]...)
			u.batch.done = append(u.batch.done, s)
			notReady = 0
		case sent:
			u.turn++
			notReady = 0
		default:
			u.turn++
			notReady++
		}
	}
}

// addNextFrame adds a request's next frame to the batch. sent reports whether a frame was ready,
// and done whether it was the request's last.
func (u *upload) addNextFrame(s *servedRequest) (sent, done bool) {
	// A request that was cancelled, has expired or could not be opened gets only its end frame.
	if err := s.ctx.Err(); err != nil || s.pages == nil {
		if s.endReason == paging.ReasonNone {
			s.endReason = reasonOf(err)
		}
		u.addEndFrame(s)
		return true, true
	}
	if !s.sending {
		u.selectNextPage(s)
	}

	// Report missing pages first, so that the peer can try another source without delay.
	switch {
	case len(s.missing) > 0:
		u.batch.addFrame(header{kind: frameMissing, request: s.id}, s.missing)
		s.missing = nil
	case len(s.lastUses) > 0:
		u.batch.addFrame(header{kind: frameLastUses, request: s.id}, s.lastUses)
		s.lastUses = nil
	case len(s.descriptors) > 0:
		u.batch.addFrame(header{kind: frameDescriptor, request: s.id, index: s.buffers.exposed}, s.descriptors)
		u.t.metrics.pagesSent.Add(int64(len(s.descriptors) / descriptorBytes))
		u.t.metrics.bytesSent.Add(s.exposedBytes)
		s.descriptors, s.exposedBytes, s.exposed = nil, 0, true
	case s.sending:
		u.batch.addPageFragment(s)
	case s.pendingLoads > 0: // wait for the Source
		return false, false
	default:
		u.addEndFrame(s)
		return true, true
	}
	return true, false
}

// addEndFrame adds the last frame of a request to the batch, and removes the request's bytes from
// the backlog.
func (u *upload) addEndFrame(s *servedRequest) {
	end := header{kind: frameEnd, flags: uint8(s.endReason), request: s.id}
	if s.pages != nil && s.pages.WasContended() {
		end.offset = endWasContended
	}
	u.mu.Lock()

	// Spliced and exposed pages must stay pinned until the peer has read them. Ask for an acknowledgement.
	if s.spliced || s.exposed {
		s.awaitAck, s.ack = context.WithTimeout(u.ctx, ackTimeoutFactor*u.t.cfg.IOTimeout)
		end.index = 1 // see frameEnd
	} else {
		delete(u.mu.open, s.id)
	}
	u.mu.Unlock()

	end.value = uint64(max(u.t.metrics.backlog.Add(-s.req.bytes), 0))
	u.batch.addFrame(end, nil)
}

// nextLoaded takes the oldest result of a request's loads, if there is one.
func (u *upload) nextLoaded(s *servedRequest) (p loadedPage, ok bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(s.loaded) == 0 {
		return p, false
	}
	p = s.loaded[0]
	s.loaded[0] = loadedPage{}
	s.loaded = s.loaded[1:]
	s.pendingLoads--
	return p, true
}

// selectNextPage exposes the loaded pages that it can, and selects the next page to send. Loaded pages go
// first, to free their buffers.
func (u *upload) selectNextPage(s *servedRequest) {
	p, loaded := u.nextLoaded(s)
	for loaded && p.err == nil && u.tryExpose(s, p.index, p.bytes, p.sum) {
		s.buffers.sent++
		s.buffers.exposed = s.buffers.sent
		p, loaded = u.nextLoaded(s)
	}

	switch {
	case loaded && p.err != nil:
		// A failed load turns into a missing page, and the rest of the request continues.
		s.missing = appendMissing(s.missing, missingPage{p.index, reasonOf(p.err)})
	case loaded:
		s.current = p.outgoingPage
		s.sending = true
	case len(s.unsentInRAM) > 0:
		i := int(s.unsentInRAM[0])
		s.unsentInRAM = s.unsentInRAM[1:]
		c := s.pages.Page(i)
		s.current = outgoingPage{index: uint32(i), bytes: c.Bytes, sum: c.Checksum}
		s.sending = true
	}
}

// flush writes the batch and releases its resources.
func (u *upload) flush() error {
	if err := u.conn.SetWriteDeadline(time.Now().Add(u.t.cfg.IOTimeout)); err != nil {
		return err
	}

	pages := u.batch.pages
	bytes := u.batch.pageBytes
	if err := u.batch.writeTo(u.conn.Conn, u.cork); err != nil {
		return err
	}

	u.t.metrics.pagesSent.Add(int64(pages))
	u.t.metrics.bytesSent.Add(bytes)
	u.releaseBatch()
	return nil
}

// releaseBatch releases the batch's finished requests, whether or not it was written.
func (u *upload) releaseBatch() {
	for _, s := range u.batch.done {
		s.buffers.release(s.pages)
		u.releaseRequest(s)
	}
	u.batch.reset()
}

// releaseRequest ends a request that the writer has finished with.
func (u *upload) releaseRequest(s *servedRequest) {
	s.cancel()
	if s.waiter != nil { // it was never admitted
		u.t.serveBudget.cancelWaiter(s.waiter)
	}

	s.current = outgoingPage{}
	s.sending = false
	s.waiter = nil
	if s.awaitAck == nil {
		u.unpin(s)
		return
	}

	// Keep the pins until the acknowledgement arrives. On a timeout, close the connection before
	// unpinning.
	u.t.running.Add(1)
	context.AfterFunc(s.awaitAck, func() {
		defer u.t.running.Done()
		if err := s.awaitAck.Err(); errors.Is(err, context.DeadlineExceeded) {
			u.t.metrics.recordClose(err)
			closeQuietly(u.conn)
		}
		u.unpin(s)
	})
}

// abortAll releases all requests after the connection has ended.
func (u *upload) abortAll() {
	u.cancel()
	u.releaseBatch()
	u.mu.Lock()
	queued := u.mu.queue
	u.mu.queue = nil
	u.mu.Unlock()
	for _, s := range append(u.active, queued...) {
		u.t.metrics.backlog.Add(-s.req.bytes)
		u.releaseRequest(s)
	}
	u.active = nil
}

// ackTimeoutFactor is the time, in IOTimeouts, that a peer has to release pages: one
// for the last write and two for data in the socket buffers.
const ackTimeoutFactor = 3

// Limits of a writeBatch.
const (
	maxBatchFrames = 64
	maxWriteBytes  = 1 << 20
)

// writeBatch collects frames for one vectored write. It references page data in place.
type writeBatch struct {
	headers    [maxBatchFrames * headerBytes]byte
	frames     int
	vec        [2 * maxBatchFrames][]byte // backing array of out: a header and a payload per frame
	out        net.Buffers                // the data to write
	splicer    *spliceWriter              // nil if splicing is unavailable
	spliced    [2 * maxBatchFrames]bool   // which elements of out to splice
	anySpliced bool
	pages      int // pages whose last fragment is in this batch
	pageBytes  int64
	done       []*servedRequest // requests that end with this batch
}

func (b *writeBatch) empty() bool { return b.frames == 0 }

func (b *writeBatch) full() bool { return b.frames == maxBatchFrames || b.pageBytes >= maxWriteBytes }

// addHeader encodes a frame header into the batch's own storage and appends it to the output.
func (b *writeBatch) addHeader(h *header) {
	encoded := b.headers[b.frames*headerBytes:][:headerBytes]
	h.put(encoded)
	if b.frames == 0 {
		b.out = b.vec[:0]
	}
	b.out = append(b.out, encoded)
	b.frames++
}

// addFrame adds a non-page frame.
func (b *writeBatch) addFrame(h header, payload []byte) {
	h.length = uint32(len(payload))
	if len(payload) > 0 {
		h.value = paging.Checksum(payload)
	}
	b.addHeader(&h)
	if len(payload) > 0 {
		b.out = append(b.out, payload)
	}
}

// addPageFragment adds the next fragment of the page that s is sending.
func (b *writeBatch) addPageFragment(s *servedRequest) {
	page := &s.current
	piece := page.bytes[page.offset:]
	piece = piece[:min(len(piece), framePageBytes)]
	b.addHeader(&header{
		kind:    framePage,
		length:  uint32(len(piece)),
		request: s.id,
		index:   page.index,
		offset:  page.offset,
		value:   page.sum,
	})

	// Load buffers are reused right after the write, so only arena pages can be spliced.
	if b.splicer != nil && !page.loaded && len(piece) >= minSpliceBytes {
		b.spliced[len(b.out)] = true
		b.anySpliced = true
		s.spliced = true
	}

	b.out = append(b.out, piece)
	b.pageBytes += int64(len(piece))

	// The batch references the page's bytes in place, so a load buffer is released only after the
	// write.
	page.offset += uint32(len(piece))
	if int(page.offset) == len(page.bytes) {
		b.pages++
		if page.loaded {
			s.buffers.sent++
		}
		s.current = outgoingPage{}
		s.sending = false
	}
}

// writeTo writes the batch with as few system calls as the connection allows.
func (b *writeBatch) writeTo(w io.Writer, cork *peer.CorkedConn) error {
	if b.anySpliced {
		return b.splicer.write(b.out, b.spliced[:])
	}
	if cork == nil {
		_, err := b.out.WriteTo(w)
		return err
	}
	cork.Cork()
	_, err := b.out.WriteTo(w)
	return errors.Join(err, cork.Uncork())
}

// reset empties the batch and drops its references to page data.
func (b *writeBatch) reset() {
	clear(b.vec[:])
	clear(b.done)
	clear(b.spliced[:])
	b.out = nil
	b.frames = 0
	b.pages = 0
	b.pageBytes = 0
	b.done = b.done[:0]
	b.anySpliced = false
}
