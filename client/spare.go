package client

import "sync"

// BufferPool recycles page buffers, because new memory must be zeroed and faulted in before use. Free
// buffers plus leased bytes stay within Limit.
type BufferPool struct {
	Limit int64 // in bytes

	mu    sync.Mutex
	free  map[uint64][][]byte // by length
	bytes int64               // total size of free
}

// Get returns an uninitialized buffer of n bytes. leased is the number of bytes held or reserved
// by leases, including this buffer.
func (s *BufferPool) Get(n uint64, leased int64) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	if free := s.free[n]; len(free) > 0 {
		page := free[len(free)-1]
		free[len(free)-1] = nil
		s.free[n] = free[:len(free)-1]
		s.bytes -= int64(n)
		return page
	}
	s.trimLocked(s.Limit - leased)
	return make([]byte, n)
}

// Put recycles the pages of a finished lease. leased is the number of bytes held by other leases.
func (s *BufferPool) Put(pages []Page, leased int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.free == nil {
		s.free = map[uint64][][]byte{}
	}
	for _, p := range pages {
		if n := uint64(len(p.Data)); n > 0 {
			s.free[n] = append(s.free[n], p.Data)
			s.bytes += int64(n)
		}
	}
	s.trimLocked(s.Limit - leased)
}

// trimLocked drops free buffers until at most limit bytes remain.
func (s *BufferPool) trimLocked(limit int64) {
	for n, free := range s.free {
		for s.bytes > limit && len(free) > 0 {
			free[len(free)-1] = nil
			free = free[:len(free)-1]
			s.bytes -= int64(n)
		}
		if s.free[n] = free; len(free) == 0 {
			delete(s.free, n)
		}
	}
}
