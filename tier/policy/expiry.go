package policy

import "github.com/kvtier/kvtier/tier/policy/internal/minheap"

// expiry is a min-heap of TTL deadlines. Blocks without a TTL cost nothing.
type expiry struct {
	heap minheap.Heap[deadline]
	slot map[ID]int // position in heap
}

// deadline is the time at which a block's TTL expires.
type deadline struct {
	at int64
	id ID
}

func newExpiry() *expiry {
	e := &expiry{slot: make(map[ID]int)}
	e.heap.Less = func(a, b *deadline) bool { return a.at < b.at || (a.at == b.at && a.id < b.id) }
	e.heap.Moved = func(d *deadline, slot int) { e.slot[d.id] = slot }
	return e
}

// set updates a block's deadline; 0 removes it.
func (e *expiry) set(id ID, at int64) {
	slot, ok := e.slot[id]
	switch {
	case at == 0 && ok:
		delete(e.slot, id)
		e.heap.Remove(slot)
	case at == 0:
	case ok:
		e.heap.Replace(slot, deadline{at, id})
	default:
		e.heap.Push(deadline{at, id})
	}
}

// hasExpired reports whether a block's deadline has expired.
func (e *expiry) hasExpired(id ID, now int64) bool {
	slot, ok := e.slot[id]
	return ok && e.heap.Keys[slot].at <= now
}

// first returns the earliest deadline, or false if there is none.
func (e *expiry) first() (deadline, bool) {
	if len(e.heap.Keys) == 0 {
		return deadline{}, false
	}
	return e.heap.Keys[0], true
}
