package tier

import "sync"

// maxBufferedAccesses limits the hits waiting to be applied to the policies.
const maxBufferedAccesses = 8192

// accessRecord is a cache hit that has not been applied to the policies yet.
type accessRecord struct {
	id     blockID
	now    uint32 // Unix seconds
	length int32  // chain length of the request
}

// indexLock is the Hierarchy's mutex, with a buffer of cache hits.
//
// Updating a policy costs more than the hit itself, so Fetch only buffers its hits and the next
// Lock applies them. Code that uses Lock therefore always sees current policies. A buffered block
// cannot be removed: it is still pinned, and Release calls Lock before unpinning.
type indexLock struct {
	sync.Mutex
	accesses []accessRecord
	drain    func() // applies and clears accesses
}

// Lock acquires the mutex and applies buffered cache hits to the eviction policies.
func (l *indexLock) Lock() {
	l.Mutex.Lock()
	if len(l.accesses) > 0 {
		l.drain()
	}
}

// lockForHit acquires the mutex without draining the buffer. The caller may read the index and pin
// blocks, but must not use the policies.
func (l *indexLock) lockForHit() { l.Mutex.Lock() }

// drainAccessBufferLocked applies the buffered hits.
func (h *Hierarchy) drainAccessBufferLocked() {
	for _, u := range h.mu.accesses {
		b := h.mu.index.at(u.id)
		h.touchLocked(u.id, b, h.namespaceOf(b).tenant, int(u.length), u.now)
	}
	h.mu.accesses = h.mu.accesses[:0]
}
