package pagestream

import (
	"sync"
)

// BufferPool recycles page buffers, because new memory must be zeroed and faulted in before use. Free
// buffers plus leased bytes stay within Limit.
type BufferPool struct {
	Limit int64 // in bytes

	mu        sync.Mutex
	free      map[uint64][][]byte // by length
	freeBytes int64               // total size of the buffers in free
}

// Get returns an uninitialized buffer of n bytes. leasedBytes is the number of bytes held or
// reserved by leases, including this buffer.
func (b *BufferPool) Get(n uint64, leasedBytes int64) []byte {
	b.mu.Lock()
	defer b.mu.Unlock()
	if free := b.free[n]; len(free) > 0 {
		page := free[len(free)-1]
		free[len(free)-1] = nil
		b.free[n] = free[:len(free)-1]
		b.freeBytes -= int64(n)
		return page
	}
	b.trimLocked(b.Limit - leasedBytes)
	return make([]byte, n)
}

// Put recycles the pages of a finished lease. leasedBytes is the number of bytes held by other
// leases.
func (b *BufferPool) Put(pages []Page, leasedBytes int64) {
	b.mu.Lock()
	defer b.mu.Unlock()

	if b.free == nil {
		b.free = map[uint64][][]byte{}
	}

	for _, p := range pages {
		if n := uint64(len(p.Data)); n > 0 {
			b.free[n] = append(b.free[n], p.Data)
			b.freeBytes += int64(n)
		}
	}
	b.trimLocked(b.Limit - leasedBytes)
}

// trimLocked drops free buffers until at most limit bytes remain.
func (b *BufferPool) trimLocked(limit int64) {
	for n, free := range b.free {
		for b.freeBytes > limit && len(free) > 0 {
			free[len(free)-1] = nil
			free = free[:len(free)-1]
			b.freeBytes -= int64(n)
		}
		b.free[n] = free
		if len(free) == 0 {
			delete(b.free, n)
		}
	}
}
