package paging

import (
	"math"
	"sync/atomic"

	"github.com/kvtier/kvtier/internal/check"
)

// Buf is a reference-counted buffer. Ref and Release are safe for concurrent use. Any reference
// holder may read the bytes, but only a sole holder may write them.
type Buf struct {
	data []byte
	free func([]byte)
	refs atomic.Int64
}

// freedRefCount is a reference count so negative that further misuse after a recovered panic cannot
// revive the buffer.
const freedRefCount = math.MinInt64 / 2

// NewBuf wraps data in a Buf with one reference, owned by the caller. The last Release calls
// free(data), unless free is nil.
func NewBuf(data []byte, free func([]byte)) *Buf {
	b := &Buf{data: data, free: free}
	b.refs.Store(1)
	return b
}

// Bytes returns the buffer's memory, which is valid while the caller holds a reference.
func (b *Buf) Bytes() []byte {
	if check.Enabled {
		check.That(b.refs.Load() > 0, "Bytes called on a freed buffer")
	}
	return b.data
}

// Ref adds a reference, which the caller must release, and returns b.
func (b *Buf) Ref() *Buf {
	if b.refs.Add(1) <= 1 {
		b.refs.Store(freedRefCount)
		panic("paging: Ref called on a freed buffer")
	}
	return b
}

// Release drops one reference. It panics on a double release, because the memory may already have
// been reused.
func (b *Buf) Release() {
	switch n := b.refs.Add(-1); {
	case n > 0:
		return
	case n < 0:
		b.refs.Store(freedRefCount)
		panic("paging: buffer released more often than referenced")
	}

	data := b.data
	if check.Enabled {
		// Poison the memory to expose any use after free.
		for i := range data {
			data[i] = 0xdb
		}
		b.data = nil
	}

	if b.free != nil {
		b.free(data)
	}
}
