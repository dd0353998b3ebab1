package nvme

import (
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// bounceBytes is the size of a bounce buffer.
const bounceBytes = 1 << 20

// bouncePool caches bounce buffers: aligned scratch memory through which data is copied when
// O_DIRECT cannot use the caller's memory. That applies to the partial last 4 KiB unit of a page,
// and to pages in unaligned memory. At most maxIdleBounces idle buffers are kept.
type bouncePool struct {
	reads, writes atomic.Int64 // number of pages that were copied because their memory is unaligned

	mu     sync.Mutex
	free   [][]byte
	closed bool
}

const maxIdleBounces = 16

// get returns a buffer of bounceBytes with arbitrary contents.
func (p *bouncePool) get() []byte {
	p.mu.Lock()
	defer p.mu.Unlock()

	if n := len(p.free); n > 0 {
		b := p.free[n-1]
		p.free = p.free[:n-1]
		return b
	}

	b, err := unix.Mmap(-1, 0, bounceBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS)
	if err != nil {
		// Large heap objects are page-aligned too. Munmap will reject this one, and the garbage
		// collector frees it.
		return make([]byte, bounceBytes)
	}
	return b
}

// put returns a buffer to the pool, or unmaps it if the pool is full or closed.
func (p *bouncePool) put(b []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.free) < maxIdleBounces && !p.closed {
		p.free = append(p.free, b)
		return
	}
	_ = unix.Munmap(b)
}

// close frees the idle buffers.
func (p *bouncePool) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, b := range p.free {
		_ = unix.Munmap(b)
	}
	p.free = nil
	p.closed = true
}
