package policy

// none marks the end of a list.
const none = ID(1<<32 - 1)

// nodeState identifies the list that a block is in.
type nodeState uint8

const (
	absent  nodeState = iota
	ordered           // in the eviction order
	parked            // skipped by Victim; rechecked by later calls
)

// node is the per-block state: 32 bytes, without pointers. A block is in one list at a time, so all
// lists share its links.
type node struct {
	key        uint64
	weight     int64
	prev, next ID     // prev is towards the oldest end
	tick       uint32 // reuse: time of last use
	queue      uint8  // list index, or class in reuse
	uses       uint8  // s3fifo: counter; reuse: number of uses, saturating
	level      uint8  // retention priority
	state      nodeState
}

// list is a doubly linked list over nodes, oldest end first.
type list struct{ oldest, newest ID }

func newList() list { return list{none, none} }

func (l *list) empty() bool { return l.oldest == none }

const (
	chunkBits = 12 // allocating 128 KiB chunks avoids copying on growth
	chunkSize = 1 << chunkBits
)

// Blocks stores per-block policy state, indexed by ID. The policies of one tier can share it, which
// keeps the cost at 32 bytes per ID for any number of tenants. Policies that share it must not be
// used concurrently. The zero value is ready to use.
type Blocks struct{ chunks []*[chunkSize]node }

func (ns *Blocks) at(id ID) *node { return &ns.chunks[id>>chunkBits][id%chunkSize] }

// lookup returns the node for id, or nil if its chunk was never allocated.
func (ns *Blocks) lookup(id ID) *node {
	if c := int(id >> chunkBits); c >= len(ns.chunks) || ns.chunks[c] == nil {
		return nil
	}
	return ns.at(id)
}

// ensure returns the node for id, allocating its chunk if needed.
func (ns *Blocks) ensure(id ID) *node {
	c := int(id >> chunkBits)
	for c >= len(ns.chunks) {
		ns.chunks = append(ns.chunks, nil)
	}
	if ns.chunks[c] == nil {
		ns.chunks[c] = new([chunkSize]node)
	}
	return ns.at(id)
}

func (ns *Blocks) pushNewest(l *list, id ID) {
	n := ns.at(id)
	n.prev = l.newest
	n.next = none
	if l.newest == none {
		l.oldest = id
	} else {
		ns.at(l.newest).next = id
	}
	l.newest = id
}

func (ns *Blocks) pushOldest(l *list, id ID) {
	n := ns.at(id)
	n.prev = none
	n.next = l.oldest
	if l.oldest == none {
		l.newest = id
	} else {
		ns.at(l.oldest).prev = id
	}
	l.oldest = id
}

// push links id at the newest or the oldest end.
func (ns *Blocks) push(l *list, id ID, newest bool) {
	if newest {
		ns.pushNewest(l, id)
	} else {
		ns.pushOldest(l, id)
	}
}

func (ns *Blocks) unlink(l *list, id ID) {
	n := ns.at(id)
	if n.prev == none {
		l.oldest = n.next
	} else {
		ns.at(n.prev).next = n.next
	}
	if n.next == none {
		l.newest = n.prev
	} else {
		ns.at(n.next).prev = n.prev
	}
}
