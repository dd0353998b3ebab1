package policy

import (
	"cmp"

	"github.com/kvtier/kvtier/tier/policy/internal/minheap"
)

// rank is a block's LFU sort key. The smallest is evicted first.
type rank struct {
	major int64  // frequency, plus the cache age in LFUDA
	seq   uint64 // sequence number of the last access
	minor int32  // negated chain position if byDepth, otherwise 0
	id    ID
}

// lfu evicts the block with the smallest (major, minor, seq).
type lfu struct {
	heap    minheap.Heap[rank]
	members []member // by ID
	seq     uint64
	age     int64 // lfuda: major of the last eviction
	byDepth bool  // on a tie, evict the block that is deeper in its chain
	dynamic bool  // LFU with dynamic aging (LFUDA)
}

type member struct {
	rank
	freq int32
	slot int32 // in heap, unless hidden
}

func newLFU(byDepth, dynamic bool) *lfu {
	o := &lfu{byDepth: byDepth, dynamic: dynamic}
	o.heap.Less = func(a, b *rank) bool {
		return cmp.Or(cmp.Compare(a.major, b.major), cmp.Compare(a.minor, b.minor), cmp.Compare(a.seq, b.seq)) < 0
	}
	o.heap.Moved = func(r *rank, slot int) { o.members[r.id].slot = int32(slot) }
	return o
}

func (o *lfu) insert(id ID, a Access) {
	for int(id) >= len(o.members) {
		o.members = append(o.members, member{})
	}
	o.members[id] = member{rank: rank{id: id}}
	o.heap.Push(o.rerank(id, a))
}

func (o *lfu) hit(id ID, a Access) {
	r := o.rerank(id, a)
	o.heap.Replace(int(o.members[id].slot), r)
}

// rerank counts an access and returns the block's new key.
func (o *lfu) rerank(id ID, a Access) rank {
	m := &o.members[id]
	o.seq++
	m.freq++
	m.seq = o.seq
	m.major = int64(m.freq)
	if o.dynamic {
		m.major += o.age
	}

	if o.byDepth {
		m.minor = -a.Position
	}
	return m.rank
}

func (o *lfu) remove(id ID, evicted bool) {
	if evicted {
		o.age = o.members[id].major
	}
	o.hide(id)
}

func (o *lfu) next() (ID, bool) {
	if len(o.heap.Keys) == 0 {
		return none, false
	}
	return o.heap.Keys[0].id, true
}

func (o *lfu) hide(id ID)         { o.heap.Remove(int(o.members[id].slot)) }
func (o *lfu) show(id ID, _ bool) { o.heap.Push(o.members[id].rank) }
func (o *lfu) resize(int64)       {}
