package policy

import (
	"cmp"

	"github.com/kvtier/kvtier/tier/policy/internal/minheap"
)

// rank is a block's LFU sort key. The smallest is evicted first.
type rank struct {
	score    int64  // frequency, plus the cache age in LFUDA
	seq      uint64 // sequence number of the last access
	tieBreak int32  // negated chain position if byDepth, otherwise 0
	id       ID
}

// lfu is a least-frequently-used eviction order. It evicts the block with the smallest (score,
// tieBreak, seq).
type lfu struct {
	heap     minheap.Heap[rank]
	entries  []lfuEntry // by ID
	seq      uint64
	cacheAge int64 // score of the last evicted block; used if dynamic is set
	lfuOptions
}

// lfuOptions selects a variant of LFU.
type lfuOptions struct {
	byDepth bool // on a tie, evict the block that is deeper in its chain
	dynamic bool // LFU with dynamic aging (LFUDA)
}

// lfuEntry is the state of one block. It is kept while the block is hidden, that is, out of the
// heap.
type lfuEntry struct {
	rank
	freq int32
	slot int32 // position in the heap, unless hidden
}

func newLFU(options lfuOptions) *lfu {
	o := &lfu{lfuOptions: options}
	o.heap.Less = func(a, b *rank) bool {
		return cmp.Or(cmp.Compare(a.score, b.score), cmp.Compare(a.tieBreak, b.tieBreak), cmp.Compare(a.seq, b.seq)) < 0
	}
	o.heap.Moved = func(r *rank, slot int) { o.entries[r.id].slot = int32(slot) }
	return o
}

func (o *lfu) insert(id ID, a Access) {
	for int(id) >= len(o.entries) {
		o.entries = append(o.entries, lfuEntry{})
	}
	o.entries[id] = lfuEntry{rank: rank{id: id}}
	o.heap.Push(o.rerank(id, a))
}

func (o *lfu) hit(id ID, a Access) {
	r := o.rerank(id, a)
	o.heap.Replace(int(o.entries[id].slot), r)
}

// rerank counts an access and returns the block's new key.
func (o *lfu) rerank(id ID, a Access) rank {
	entry := &o.entries[id]
	o.seq++
	entry.freq++
	entry.seq = o.seq
	entry.score = int64(entry.freq)
	if o.dynamic {
		entry.score += o.cacheAge
	}

	if o.byDepth {
		entry.tieBreak = -a.Position
	}
	return entry.rank
}

func (o *lfu) remove(id ID, evicted bool) {
	if evicted {
		o.cacheAge = o.entries[id].score
	}
	o.hide(id)
}

func (o *lfu) next() (ID, bool) {
	if len(o.heap.Keys) == 0 {
		return noID, false
	}
	return o.heap.Keys[0].id, true
}

func (o *lfu) hide(id ID)           { o.heap.Remove(int(o.entries[id].slot)) }
func (o *lfu) unhide(id ID, _ bool) { o.heap.Push(o.entries[id].rank) }
func (o *lfu) resize(int64)         {}
