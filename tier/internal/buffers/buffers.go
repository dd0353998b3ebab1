// Package buffers provides aligned buffers for disk reads that bypass the RAM tier.
package buffers

import (
	"cmp"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// Pools provides buffers from a fixed region while that has room, and
// otherwise from the heap. It is safe for concurrent use.
type Pools struct {
	byCapacity sync.Map // a *sync.Pool of heap buffers for each capacity
	region     []byte

	mu    sync.Mutex
	free  []byteRange // of region; sorted, and never adjacent
	taken map[*[]byte]byteRange
}

type byteRange struct{ start, end int }

// NewPools returns pools that own region, which may be empty.
func NewPools(region []byte) *Pools {
	return &Pools{region: region, free: []byteRange{{0, len(region)}}, taken: map[*[]byte]byteRange{}}
}

// Get returns a buffer of n bytes that is aligned for direct I/O. Its contents are undefined. The caller
// must pass it to Put.
func (p *Pools) Get(n int) *[]byte {
	capacity := (n + paging.UnitBytes - 1) / paging.UnitBytes * paging.UnitBytes
	b := p.takeFromRegion(capacity)
	if b == nil {
		b, _ = p.poolFor(capacity).Get().(*[]byte)
	}
	if b == nil {
		return new(shm.AlignedBytes(n))
	}
	*b = (*b)[:n]
	return b
}

// takeFromRegion returns the first n consecutive free bytes of the region, or nil.
func (p *Pools) takeFromRegion(n int) *[]byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	i := slices.IndexFunc(p.free, func(r byteRange) bool { return r.end-r.start >= n })
	if i < 0 {
		return nil
	}

	r := byteRange{p.free[i].start, p.free[i].start + n}
	p.free[i].start = r.end
	if p.free[i].end == r.end {
		p.free = slices.Delete(p.free, i, i+1)
	}
	b := new(p.region[r.start:r.end:r.end])
	p.taken[b] = r
	return b
}

// Put frees a buffer, which may hold another tenant's page right afterwards.
func (p *Pools) Put(b *[]byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	r, inRegion := p.taken[b]
	if !inRegion {
		p.poolFor(cap(*b)).Put(b)
		return
	}
	delete(p.taken, b)

	// Merge the range with its free neighbors.
	from, _ := slices.BinarySearchFunc(p.free, r, func(a, b byteRange) int { return cmp.Compare(a.start, b.start) })
	to := from
	if from > 0 && p.free[from-1].end == r.start {
		from--
		r.start = p.free[from].start
	}
	if to < len(p.free) && p.free[to].start == r.end {
		r.end = p.free[to].end
		to++
	}
	p.free = slices.Replace(p.free, from, to, r)
}

func (p *Pools) poolFor(capacity int) *sync.Pool {
	pool, ok := p.byCapacity.Load(capacity)
	if !ok {
		pool, _ = p.byCapacity.LoadOrStore(capacity, new(sync.Pool))
	}
	return pool.(*sync.Pool)
}
