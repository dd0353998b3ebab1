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
	var h minheap.Heap[use]
	h.Less = func(a, b *use) bool {
		if a.next != b.next {
			return a.next > b.next
		}
		if a.position != b.position {
			return a.position > b.position
		}
		return a.key < b.key
	}

	h.Moved = func(u *use, slot int) { cached[u.key] = slot }
	i := 0
	for r := range t.Requests {
		q := &t.Requests[r]
		chain := t.chain(q)
		hits, prefix := int64(0), true
		for j, key := range chain {
			u := use{next[i+j], int32(j), key}
			slot, ok := cached[key]
			if ok {
				res.Any++
				h.Replace(slot, u)
			} else {
				h.Push(u)
			}

			prefix = prefix && ok
			if prefix {
				hits++
			}
		}

		i += len(chain)
		res.count(&t, q, chain, hits)
		for int64(len(h.Keys)) > capacity {
			delete(cached, h.Keys[0].key)
			h.Remove(0)
			res.Evicted++
		}
	}
	return res
}

// use records the index of the next request that needs a cached block.
type use struct {
	next     int32
	position int32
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
