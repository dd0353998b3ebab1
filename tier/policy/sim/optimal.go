package sim

import (
	"math"

	"github.com/kvtier/kvtier/tier/policy/internal/minheap"
)

// Optimal replays a trace with Belady's algorithm, an upper bound for any policy. After each
// request it keeps the blocks whose next use is soonest, evicting deeper blocks first on a tie.
func Optimal(capacity int64, t Trace) Result {
	var res Result

	// The heap's top is the block whose next use is furthest away.
	next := nextUses(&t)
	cached := make(map[uint64]int) // block -> position in the heap
	var h minheap.Heap[cachedBlock]
	h.Less = func(a, b *cachedBlock) bool {
		if a.next != b.next {
			return a.next > b.next
		}
		if a.position != b.position {
			return a.position > b.position
		}
		return a.key < b.key
	}

	h.Moved = func(u *cachedBlock, slot int) { cached[u.key] = slot }

	// Admit every block of a request with its next use, and evict only afterwards. A new block can
	// thus be its own victim, which amounts to not caching it.
	firstAccess := 0 // index in next of the current request's first block
	for r := range t.Requests {
		request := &t.Requests[r]
		chain := t.chain(request)
		hits, inPrefix := int64(0), true
		for j, key := range chain {
			u := cachedBlock{next[firstAccess+j], int32(j), key}
			slot, ok := cached[key]
			if ok {
				res.CachedBlocks++
				h.Replace(slot, u)
			} else {
				h.Push(u)
			}

			inPrefix = inPrefix && ok
			if inPrefix {
				hits++
			}
		}

		firstAccess += len(chain)
		res.addRequest(&t, request, chain, hits, hits*t.BlockTokens)
		for int64(len(h.Keys)) > capacity {
			delete(cached, h.Keys[0].key)
			h.Remove(0)
			res.Evicted++
		}
	}
	return res
}

// cachedBlock is a heap entry: a block and the time of its next use.
type cachedBlock struct {
	next     int32 // index of the next request that needs the block
	position int32 // in its chain
	key      uint64
}

// nextUses returns, for every block access in the trace, the index of the next request with that
// block.
func nextUses(t *Trace) []int32 {
	var next []int32
	last := make(map[uint64]int) // block -> index in next
	for r := range t.Requests {
		for _, key := range t.chain(&t.Requests[r]) {
			if at, ok := last[key]; ok {
				next[at] = int32(r)
			}
			last[key] = len(next)
			next = append(next, math.MaxInt32)
		}
	}
	return next
}
