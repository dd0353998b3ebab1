package container

import (
	"iter"
	"maps"
	"time"
)

// FIFO is a first-in first-out queue; its storage is reused.
type FIFO[T any] struct {
	items []T
	head  int
}

// Len returns the number of items.
func (q *FIFO[T]) Len() int { return len(q.items) - q.head }

// Push appends an item.
func (q *FIFO[T]) Push(v T) {
	// Compact once more than half of the slice has been consumed.
	if q.head > len(q.items)/2 {
		n := copy(q.items, q.items[q.head:])
		clear(q.items[n:])
		q.items = q.items[:n]
		q.head = 0
	}
	q.items = append(q.items, v)
}

// Pop removes and returns the oldest item. The queue must not be empty.
func (q *FIFO[T]) Pop() T {
	var zero T
	v := q.items[q.head]
	q.items[q.head] = zero
	q.head++
	if q.head == len(q.items) {
		q.items = q.items[:0]
		q.head = 0
	}
	return v
}

// Front returns the oldest item. The queue must not be empty.
func (q *FIFO[T]) Front() T { return q.items[q.head] }

// List is a queue of distinct blocks that supports removal in constant time. It is a doubly
// linked list whose nodes are kept in a map by block id. It holds the write-back queues and the
// lists of the eviction order. The zero value is ready to use, and the exported fields are read-only.
type List struct {
	entries     map[uint32]listEntry
	Front, Back uint32 // 0 if the list is empty
	Bytes       int64  // sum over the entries
	created     time.Time
}

// listEntry is the node of one block in a List.
type listEntry struct {
	prev, next uint32
	bytes      int64
	added      time.Duration // since the list was created; negative if expedited
}

// Has reports whether a block is listed.
func (l *List) Has(id uint32) bool {
	_, listed := l.entries[id]
	return listed
}

// Len returns the number of blocks.
func (l *List) Len() int { return len(l.entries) }

// All yields the blocks in no particular order.
func (l *List) All() iter.Seq[uint32] { return maps.Keys(l.entries) }

// Prev returns the block before a listed one, or 0.
func (l *List) Prev(id uint32) uint32 { return l.entries[id].prev }

// Next returns the block after a listed one, or 0.
func (l *List) Next(id uint32) uint32 { return l.entries[id].next }

// BytesOf returns the size of a block, or 0 if it is not listed.
func (l *List) BytesOf(id uint32) int64 { return l.entries[id].bytes }

// MoveToBack makes a listed block the newest.
func (l *List) MoveToBack(id uint32) {
	bytes := l.entries[id].bytes
	l.Remove(id)
	l.PushBack(id, bytes)
}

// PushBack appends a block. If it is already listed, only its size is updated.
func (l *List) PushBack(id uint32, bytes int64) {
	if l.entries == nil {
		l.entries = make(map[uint32]listEntry)
		l.created = time.Now()
	}

	e, listed := l.entries[id]
	l.Bytes += bytes - e.bytes
	e.bytes = bytes
	if !listed {
		e.added = time.Since(l.created)
		e.prev = l.Back
		l.setNext(l.Back, id)
		l.Back = id
	}
	l.entries[id] = e
}

// Remove takes a block off the list, if it is there.
func (l *List) Remove(id uint32) {
	if e, listed := l.entries[id]; listed {
		l.setNext(e.prev, e.next)
		l.setPrev(e.next, e.prev)
		l.Bytes -= e.bytes
		delete(l.entries, id)
	}
}

// Expedite moves a listed block to the front.
func (l *List) Expedite(id uint32) {
	bytes := l.entries[id].bytes
	l.Remove(id)
	l.entries[id] = listEntry{next: l.Front, bytes: bytes, added: -1}
	l.setPrev(l.Front, id)
	l.Front = id
	l.Bytes += bytes
}

// FrontExpedited reports whether the first block was moved there by Expedite.
func (l *List) FrontExpedited() bool { return l.entries[l.Front].added < 0 }

// FrontAge returns how long the first block has been listed.
func (l *List) FrontAge(now time.Time) time.Duration {
	return now.Sub(l.created) - l.entries[l.Front].added
}

// setNext makes next the successor of id, or the front of the list if id is 0.
func (l *List) setNext(id, next uint32) {
	if id == 0 {
		l.Front = next
		return
	}
	e := l.entries[id]
	e.next = next
	l.entries[id] = e
}

// setPrev makes prev the predecessor of id, or the back of the list if id is 0.
func (l *List) setPrev(id, prev uint32) {
	if id == 0 {
		l.Back = prev
		return
	}
	e := l.entries[id]
	e.prev = prev
	l.entries[id] = e
}
