package transport

import (
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// loader reads pages from disk for peers, using a fixed pool of workers and a bounded set of
// buffers outside the arena. It serves connections round-robin and caps the buffers of each, so
// that a slow peer cannot starve the others.
type loader struct {
	limit        int64 // total buffer bytes
	perConnLimit int64 // buffer bytes per connection
	workers      sync.WaitGroup

	mu               sync.Mutex
	ready            *sync.Cond // signalled on new work, freed buffers and close
	closed           bool
	ring             []*upload        // connections with queued loads, served round-robin
	turn             int              // index in ring of the connection that was considered last
	mappedBytes      int64            // bytes of all buffers
	quarantinedBytes int64            // bytes that abandoned disk reads may still write to
	closing          chan struct{}    // closed by close
	free             map[int][][]byte // free buffers by length
}

// loadItem is one page to load.
type loadItem struct {
	request *servedRequest
	index   int // of the page in the request
}

// loadedPage is the result of a load.
type loadedPage struct {
	index int
	buf   []byte // the whole buffer; may be nil on error
	sum   uint64
	err   error
}

func newLoader(limit int64) *loader {
	l := &loader{limit: limit, perConnLimit: max(limit/4, 1), free: map[int][][]byte{}, closing: make(chan struct{})}
	l.ready = sync.NewCond(&l.mu)
	for range loadWorkers {
		l.workers.Go(l.run)
	}
	return l
}

// enqueue adds loads for a connection.
func (l *loader) enqueue(u *upload, items []loadItem) {
	l.mu.Lock()
	defer l.mu.Unlock()

	// A connection is in the ring exactly while it has queued loads.
	if len(u.loads.queue) == 0 {
		l.ring = append(l.ring, u)
	}
	u.loads.queue = append(u.loads.queue, items...)
	l.ready.Broadcast()
}

// release returns a connection's buffer to the pool.
func (l *loader) release(u *upload, buf []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	u.loads.bytes -= int64(len(buf))
	l.free[len(buf)] = append(l.free[len(buf)], buf)
	l.ready.Broadcast()
}

// quarantine keeps a buffer out of use until done signals that an abandoned read has finished. The
// buffer still counts against the total limit, but not against the connection.
func (l *loader) quarantine(u *upload, buf []byte, done <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()

	u.loads.bytes -= int64(len(buf))
	l.quarantinedBytes += int64(len(buf))
	l.ready.Broadcast()
	l.workers.Go(func() {
		select {
		case <-done:
		case <-l.closing:
			return // the memory stays mapped: the disk may write to it until the process ends
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.quarantinedBytes -= int64(len(buf))
		l.free[len(buf)] = append(l.free[len(buf)], buf)
		l.ready.Broadcast()
	})
}

// wakeWorkers lets the workers discard the loads of a request that has ended.
func (l *loader) wakeWorkers() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.ready.Broadcast()
}

// close waits for running loads and frees the buffers. All connections must have ended.
func (l *loader) close() error {
	l.mu.Lock()
	l.closed = true
	close(l.closing)
	l.ready.Broadcast()
	l.mu.Unlock()

	l.workers.Wait()
	l.mu.Lock()
	defer l.mu.Unlock()

	if err := l.trimLocked(0); err != nil {
		return err
	}
	if l.mappedBytes != l.quarantinedBytes {
		return fmt.Errorf("transport: leaked %d bytes of load buffers", l.mappedBytes-l.quarantinedBytes)
	}
	return nil
}

// run is a worker. It loads pages until the loader is closed.
func (l *loader) run() {
	for {
		u, item, buf, err := l.nextLoad()
		if u == nil {
			return
		}

		_, _, length := item.request.req.At(item.index)
		page := loadedPage{index: item.index, buf: buf, err: err}
		if err == nil {
			page.sum, page.err = item.request.pages.Load(item.request.ctx, item.index, buf[:length])

			// The load was abandoned, but the disk may still write to the buffer.
			if done := paging.PendingIO(page.err); done != nil {
				page.buf = nil
				l.quarantine(u, buf, done)
			}
			u.t.metrics.recordLoad(int64(length), page.err)
		}
		u.onLoaded(item.request, page)
	}
}

// nextLoad blocks until a load and a buffer for it are available. It returns a nil upload after
// close, and an error if the allocation failed or the request has ended.
func (l *loader) nextLoad() (*upload, loadItem, []byte, error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for {
		// Give each connection one turn, and take the first load that can get a buffer. A connection
		// without buffers is always within its limit, so even an oversized page is served.
		for range l.ring {
			l.turn = (l.turn + 1) % len(l.ring)
			u := l.ring[l.turn]
			item := u.loads.queue[0]
			_, _, length := item.request.req.At(item.index)
			size := int64(length+paging.UnitBytes-1) &^ (paging.UnitBytes - 1)

			// Loads of ended requests need no buffer and are returned immediately.
			err := item.request.ctx.Err()
			overConnLimit := u.loads.bytes > 0 && u.loads.bytes+size > l.perConnLimit
			if err == nil && overConnLimit {
				continue
			}

			var buf []byte
			if err == nil {
				if buf, err = l.allocLocked(size); buf == nil && err == nil {
					continue // no room yet
				}
			}
			if err == nil {
				u.loads.bytes += size
			}
			l.popLocked(u)
			return u, item, buf, err
		}

		// Exit only when the queues are empty, because every queued load has a reference to its
		// request that must be dropped.
		if l.closed && len(l.ring) == 0 {
			return nil, loadItem{}, nil, nil
		}
		l.ready.Wait()
	}
}

// popLocked removes the first queued load of u, which must be ring[turn]. A connection without
// further loads leaves the ring.
func (l *loader) popLocked(u *upload) {
	u.loads.queue[0] = loadItem{}
	u.loads.queue = u.loads.queue[1:]
	if len(u.loads.queue) == 0 {
		u.loads.queue = nil
		l.ring = slices.Delete(l.ring, l.turn, l.turn+1)
		l.turn = max(l.turn-1, 0)
	}
}

// allocLocked returns a buffer aligned to paging.UnitBytes, or nil without an error if there is no
// room yet. A page larger than the limit gets a buffer once all other buffers are gone.
func (l *loader) allocLocked(size int64) ([]byte, error) {
	if free := l.free[int(size)]; len(free) > 0 {
		l.free[int(size)] = free[:len(free)-1]
		return free[len(free)-1], nil
	}

	// Make room by unmapping free buffers of other sizes.
	if err := l.trimLocked(max(l.limit-size, 0)); err != nil {
		return nil, err
	}
	if l.mappedBytes > 0 && l.mappedBytes+size > l.limit {
		return nil, nil
	}

	buf, err := unix.Mmap(-1, 0, int(size), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return nil, fmt.Errorf("map %d-byte buffer: %w: %w", size, paging.ErrNoSpace, err)
	}
	l.mappedBytes += size
	return buf, nil
}

// trimLocked unmaps free buffers until at most target bytes are mapped.
func (l *loader) trimLocked(target int64) error {
	for size, free := range l.free {
		for l.mappedBytes > target && len(free) > 0 {
			if err := unix.Munmap(free[len(free)-1]); err != nil {
				return fmt.Errorf("unmap %d-byte buffer: %w", size, err)
			}
			free = free[:len(free)-1]
			l.mappedBytes -= int64(size)
		}
		l.free[size] = free
		if len(free) == 0 {
			delete(l.free, size)
		}
	}
	return nil
}

// heldBytes returns the total size of all buffers.
func (l *loader) heldBytes() int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mappedBytes
}
