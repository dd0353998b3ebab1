package transport

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/rdma"
)

// This file is the fetching side of RDMA; rdmaserve.go is the source's. The package comment describes
// the protocol.

const (
	// rdmaCheckInterval is how often a reader that waits for reads looks for a reason to stop.
	rdmaCheckInterval = 10 * time.Millisecond
	// rdmaCancelTimeout is how long the outstanding reads of a cancelled batch may take.
	rdmaCancelTimeout = 100 * time.Millisecond

	// After a failure, a link uses only TCP for a time that doubles with each failure in a row.
	minRDMABackoff = 10 * time.Second
	maxRDMABackoff = 10 * time.Minute
)

// rdmaError is a failure of RDMA, which says nothing about the TCP connection or the peer.
type rdmaError struct{ error }

// linkRDMA is the state of RDMA on a link. Guarded by peerLinks.mu.
type linkRDMA struct {
	port     rdma.Port // this node's end of the link; nil if it has no RDMA
	declined bool      // the peer's end has none
	err      error     // the latest failure, until a read succeeds
	backoff  time.Duration
	retryAt  time.Time
}

// mayTry reports whether requests may ask for RDMA.
func (r *linkRDMA) mayTry(now time.Time) bool { return r.port != nil && !now.Before(r.retryAt) }

// inUse reports whether pages are expected to move by RDMA.
func (r *linkRDMA) inUse() bool { return r.port != nil && !r.declined && r.err == nil }

// rdmaPortOf returns the RDMA port at this node's end of a connection, or nil.
func (t *Transport) rdmaPortOf(conn net.Conn) rdma.Port {
	if t.cfg.RDMA == nil {
		return nil
	}
	return t.cfg.RDMA.PortAt(conn.LocalAddr())
}

// updateRDMA changes a link's RDMA state under the lock.
func (ls *peerLinks) updateRDMA(l *link, update func(*linkRDMA)) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	update(&l.rdma)
}

// failRDMA moves the link of a connection to TCP for a while.
func (ls *peerLinks) failRDMA(d *download, err error) {
	// The link's other connections may be waiting for reads too. Closing them moves their pages now, and
	// keeps them from reporting the same fault.
	ls.mu.Lock()
	l := d.link
	isNew := slices.Contains(l.bulk, d)
	if isNew {
		l.rdma.backoff = min(max(2*l.rdma.backoff, minRDMABackoff), maxRDMABackoff)
		l.rdma.err, l.rdma.retryAt = err, time.Now().Add(l.rdma.backoff)
		l.closeBulkLocked()
	}
	ls.mu.Unlock()

	if isNew {
		ls.t.metrics.rdmaFailures.Add(1)
		ls.t.log.Warn("RDMA failed; pages use TCP", "node", ls.remote.id.Short(), "link", l.name(), "error", err)
	}
}

// medium names how pages travel. A peer's speed is judged only against peers of the same medium.
func (ls *peerLinks) medium() string {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if slices.ContainsFunc(ls.pageLinksLocked(), func(l *link) bool { return l.rdma.inUse() }) {
		return "rdma"
	}
	return "tcp"
}

// split implements carrier. If the links' RDMA devices are on several NUMA nodes, it divides a batch by
// the NUMA node of its slots, so that each page can arrive through a device next to it.
func (ls *peerLinks) split(b *pageBatch) (parts []*pageBatch) {
	ls.mu.Lock()
	var nodes []int
	for _, l := range ls.mu.advertised {
		if l.rdma.inUse() && !slices.Contains(nodes, l.rdma.port.NUMANode()) {
			nodes = append(nodes, l.rdma.port.NUMANode())
		}
	}
	ls.mu.Unlock()
	if len(nodes) < 2 {
		return []*pageBatch{b}
	}

	open := map[int]*pageBatch{}
	for _, p := range b.pages {
		node, w := ls.t.cfg.RDMA.NUMANode(p.slot), &b.call.req.Pages[p.index]
		if open[node] == nil || !open[node].req.fits(w.Hash, w.Part, w.Bytes, maxBatchBytes) {
			open[node] = newBatch(b.call, b.queue)
			parts = append(parts, open[node])
		}
		open[node].add(p.index, p.slot)
	}
	return parts
}

// preferNearLocked returns those of links whose RDMA device is on the NUMA node of a batch, or all if there
// is none.
func (ls *peerLinks) preferNearLocked(links []*link, b *pageBatch) []*link {
	if ls.t.cfg.RDMA == nil {
		return links
	}

	node := ls.t.cfg.RDMA.NUMANode(b.pages[0].slot)
	isFar := func(l *link) bool { return !l.rdma.inUse() || l.rdma.port.NUMANode() != node }
	if near := slices.DeleteFunc(slices.Clone(links), isFar); len(near) > 0 && node != rdma.UnknownNUMANode {
		return near
	}
	return links
}

// rdmaReader is the queue pair of a download. Any goroutine may create it. Only the download's reader
// uses and closes it.
type rdmaReader struct {
	mu     sync.Mutex
	pair   rdma.QueuePair // nil until it is offered, and once it is closed
	closed bool

	connected bool // the source has accepted the offer; owned by the reader
}

func (r *rdmaReader) queuePair() rdma.QueuePair {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.pair
}

// close destroys the queue pair. When it returns, no read can land any more.
func (r *rdmaReader) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pair != nil {
		r.pair.Close()
	}
	r.pair, r.closed, r.connected = nil, true, false
}

// offerRDMA reports whether a batch may be read by RDMA. The first time, it offers the source a queue pair.
// It need not wait for the answer, which precedes the source's response to any later request.
func (d *download) offerRDMA(b *pageBatch, port rdma.Port) (bool, error) {
	for i := range b.pages {
		if _, registered := port.Locate(b.pages[i].slot); !registered {
			return false, nil
		}
	}

	r := &d.rdma
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pair != nil || r.closed {
		return !r.closed, nil
	}

	pair, err := port.NewQueuePair(rdma.Reader)
	if err != nil {
		return false, err
	}
	r.pair = pair
	if d.out.send(header{kind: frameOffer}, pair.Endpoint()) != nil {
		closeQuietly(d.conn)
	}
	return true, nil
}

// handleAnswerFrame connects the offered queue pair, or closes it if the source has no RDMA.
func (d *download) handleAnswerFrame(h *header) (err error) {
	if d.payload, err = readPayload(d.conn, h, d.payload); err != nil {
		return err
	}
	pair := d.rdma.queuePair()
	if pair == nil || d.rdma.connected {
		return fmt.Errorf("answer without an offer: %w", paging.ErrInvalid)
	}

	switch {
	case h.flags == answerFailed:
		return rdmaError{fmt.Errorf("the source reports %q", d.payload)}
	case len(d.payload) == 0:
		d.rdma.close()
		d.links.updateRDMA(d.link, func(r *linkRDMA) { *r = linkRDMA{port: r.port, declined: true} })
		return nil
	}

	if err := pair.Connect(d.payload, d.t.cfg.rdmaTimeout()); err != nil {
		return rdmaError{err}
	}
	d.rdma.connected = true
	return nil
}

// handleDescriptorFrame reads the pages that the source has exposed. It returns only when no read is
// outstanding or the queue pair is destroyed, so the next frame finds the slots at rest.
func (d *download) handleDescriptorFrame(h *header) (err error) {
	if d.payload, err = readPayload(d.conn, h, d.payload); err != nil {
		return err
	}
	b, err := d.lookupBatch(h.request)
	if err != nil {
		return err
	}
	descriptors, err := decodeDescriptors(d.payload)
	if err != nil {
		return err
	}

	// A page that is exposed twice could be written after it was delivered.
	for _, desc := range descriptors {
		isOpen := int(desc.index) < len(b.pages) && !b.pages[desc.index].done && b.pages[desc.index].received == 0
		if !isOpen || !b.allowsRDMA || !d.rdma.connected {
			return fmt.Errorf("unexpected descriptor of page %d: %w", desc.index, paging.ErrInvalid)
		}
		p := &b.pages[desc.index]
		p.received, p.sum = uint32(len(p.slot)), desc.sum
	}

	if err := d.readUnlessCancelled(b, descriptors); err != nil {
		return err
	}
	d.recordSpeedIfOverdue(b)
	if wantsReceipt := h.index != 0; wantsReceipt {
		return d.out.send(header{kind: frameReceipt, request: h.request, index: h.index}, nil)
	}
	return nil
}

// readUnlessCancelled holds a batch while it reads its descriptors. It destroys the queue pair after an error.
func (d *download) readUnlessCancelled(b *pageBatch, descriptors []descriptor) error {
	if !d.holdBatch(b) {
		return nil
	}
	defer d.releaseBatch()

	// A cancellation returns the slots once the batch is released, so the queue pair must go first.
	if err := d.readDescriptors(b, descriptors); err != nil {
		d.rdma.close()
		return rdmaError{err}
	}
	if !b.cancelled.Load() {
		d.links.updateRDMA(d.link, func(r *linkRDMA) { *r = linkRDMA{port: r.port} })
	}
	return nil
}

// descriptorCursor is a position in the bytes of a list of descriptors.
type descriptorCursor struct{ descriptor, offset int }

// advance returns the part of a slot that the next read fills, and moves past it.
func (c *descriptorCursor) advance(b *pageBatch, descriptors []descriptor) (dst []byte, endsPage bool) {
	slot := b.pages[descriptors[c.descriptor].index].slot
	dst = slot[c.offset:min(c.offset+framePageBytes, len(slot))]
	if c.offset += len(dst); c.offset == len(slot) {
		*c = descriptorCursor{descriptor: c.descriptor + 1}
	}
	return dst, c.offset == 0
}

// readDescriptors reads and delivers exposed pages. It verifies each page while the next ones arrive. After an
// error, reads may be outstanding.
func (d *download) readDescriptors(b *pageBatch, descriptors []descriptor) error {
	pair := d.rdma.queuePair()
	var started, completed descriptorCursor
	for outstanding := 0; ; {
		for ; outstanding < rdma.MaxReads && started.descriptor < len(descriptors) && !b.cancelled.Load(); outstanding++ {
			from := descriptors[started.descriptor].region
			from.Address += uint64(started.offset)
			dst, _ := started.advance(b, descriptors)
			if err := pair.Read(dst, from); err != nil {
				return err
			}
		}
		if outstanding == 0 {
			return nil
		}

		n, err := d.awaitReads(pair, b, outstanding)
		if err != nil {
			return err
		}

		outstanding -= n
		for range n {
			p := &b.pages[descriptors[completed.descriptor].index]
			dst, endsPage := completed.advance(b, descriptors)
			d.unreported.Bytes += int64(len(dst))
			if !endsPage {
				continue
			}

			// Either the fabric or the source's copy may be at fault. Asking again over TCP tells which.
			if paging.Checksum(p.slot) != p.sum {
				return errors.New("a page failed its checksum")
			}
			d.unreported.Pages++
			d.t.metrics.rdmaBytesReceived.Add(int64(len(p.slot)))
			b.deliver(p, p.sum)
		}
	}
}

// awaitReads waits for some of the outstanding reads and returns their number. Once the batch is cancelled,
// it waits for all of them, but only briefly.
func (d *download) awaitReads(pair rdma.QueuePair, b *pageBatch, outstanding int) (completed int, _ error) {
	start := time.Now()
	deadline, draining := start.Add(d.t.cfg.rdmaTimeout()), false
	for {
		n, err := pair.Wait(rdmaCheckInterval)
		completed += n
		if !draining && b.cancelled.Load() {
			deadline, draining = time.Now().Add(rdmaCancelTimeout), true
		}

		switch {
		case err != nil:
			return 0, err
		case completed == outstanding || (completed > 0 && !draining):
			return completed, nil
		case d.abandoned.Load():
			return 0, net.ErrClosed
		case time.Now().After(deadline):
			return 0, fmt.Errorf("reads did not complete in %v", time.Since(start).Round(time.Millisecond))
		}
	}
}
