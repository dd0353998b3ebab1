package tier

import (
	"time"
)

// fifo is a first-in first-out queue; its storage is reused.
type fifo[T any] struct {
	items []T
	head  int
}

func (q *fifo[T]) len() int { return len(q.items) - q.head }

func (q *fifo[T]) push(v T) {
	// Compact once more than half of the slice has been consumed.
	if q.head > len(q.items)/2 {
		n := copy(q.items, q.items[q.head:])
		clear(q.items[n:])
		q.items = q.items[:n]
		q.head = 0
	}
	q.items = append(q.items, v)
}

// pop removes and returns the oldest item. The queue must not be empty.
func (q *fifo[T]) pop() T {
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

// front returns the oldest item. The queue must not be empty.
func (q *fifo[T]) front() T { return q.items[q.head] }

// blockList is a queue of distinct blocks that supports removal in constant time. It is a doubly
// linked list whose nodes are kept in a map by block id. It holds the write-back queues and the
// lists of spare window pages: sliding-window pages that are unlikely to be needed again. The zero
// value is ready to use.
type blockList struct {
	entries     map[blockID]listEntry
	front, back blockID // 0 if the list is empty
	bytes       int64   // sum over the entries
	created     time.Time
}

// listEntry is the node of one block in a blockList.
type listEntry struct {
	prev, next blockID
	bytes      int64
	added      time.Duration // since the list was created; negative if expedited
}

// has reports whether a block is listed.
func (l *blockList) has(id blockID) bool {
	_, listed := l.entries[id]
	return listed
}

// pushBack appends a block. If it is already listed, only its size is updated.
func (l *blockList) pushBack(id blockID, bytes int64) {
	if l.entries == nil {
		l.entries = make(map[blockID]listEntry)
		l.created = time.Now()
	}

	e, listed := l.entries[id]
	l.bytes += bytes - e.bytes
	e.bytes = bytes
	if !listed {
		e.added = time.Since(l.created)
		e.prev = l.back
		l.setNext(l.back, id)
		l.back = id
	}
	l.entries[id] = e
}

// remove takes a block off the list, if it is there.
func (l *blockList) remove(id blockID) {
	if e, listed := l.entries[id]; listed {
		l.setNext(e.prev, e.next)
		l.setPrev(e.next, e.prev)
		l.bytes -= e.bytes
		delete(l.entries, id)
	}
}

// expedite moves a listed block to the front.
func (l *blockList) expedite(id blockID) {
	bytes := l.entries[id].bytes
	l.remove(id)
	l.entries[id] = listEntry{next: l.front, bytes: bytes, added: -1}
	l.setPrev(l.front, id)
	l.front = id
	l.bytes += bytes
}

// frontExpedited reports whether the first block was moved there by expedite.
func (l *blockList) frontExpedited() bool { return l.entries[l.front].added < 0 }

// frontAge returns how long the first block has been listed.
func (l *blockList) frontAge(now time.Time) time.Duration {
	return now.Sub(l.created) - l.entries[l.front].added
}

// setNext makes next the successor of id, or the front of the list if id is 0.
func (l *blockList) setNext(id, next blockID) {
	if id == 0 {
		l.front = next
		return
	}
	e := l.entries[id]
	e.next = next
	l.entries[id] = e
}

// setPrev makes prev the predecessor of id, or the back of the list if id is 0.
func (l *blockList) setPrev(id, prev blockID) {
	if id == 0 {
		l.back = prev
		return
	}
	e := l.entries[id]
	e.prev = prev
	l.entries[id] = e
}
