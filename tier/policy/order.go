package policy

// order is an eviction algorithm, such as LRU. It ranks the resident blocks.
//
// A block can be hidden, which temporarily excludes it from eviction. A hidden block keeps its weight
// and history. hit and remove are only called for blocks that are not hidden.
type order interface {
	// insert adds a block whose node Policy has initialized.
	insert(id ID, a Access)
	// hit records an access to a block.
	hit(id ID, a Access)
	// remove deletes a block. evicted is true if it was removed to free space.
	remove(id ID, evicted bool)
	// next returns the block to evict, without removing it. It never returns a hidden block.
	next() (ID, bool)
	// hide excludes a block from eviction.
	hide(id ID)
	// unhide returns a hidden block to the newest or the oldest end of its list.
	unhide(id ID, newest bool)
	// evictions returns the history of the evicted blocks that have not returned.
	evictions() *history
	// mode implements Policy.Mode.
	mode() Mode
}

// prioritized adds retention priorities to an order. The inner order ranks priority 0. Blocks of
// higher priority are hidden in it and kept in one LRU list per priority.
type prioritized struct {
	order
	blocks     *Blocks
	byPriority [MaxPriority + 1]list
}

func newPrioritized(blocks *Blocks, inner order) *prioritized {
	l := &prioritized{order: inner, blocks: blocks}
	for i := range l.byPriority {
		l.byPriority[i] = newList()
	}
	return l
}

func (l *prioritized) insert(id ID, a Access) {
	l.order.insert(id, a)
	if priority := l.blocks.at(id).priority; priority > 0 {
		l.order.hide(id)
		l.blocks.pushNewest(&l.byPriority[priority], id)
	}
}

func (l *prioritized) hit(id ID, a Access) {
	priority := l.blocks.at(id).priority
	if priority == 0 {
		l.order.hit(id, a)
		return
	}

	// Unhide briefly, so that the inner order counts the hit too.
	l.blocks.unlink(&l.byPriority[priority], id)
	l.order.unhide(id, true /* newest */)
	l.order.hit(id, a)
	l.order.hide(id)
	l.blocks.pushNewest(&l.byPriority[priority], id)
}

func (l *prioritized) remove(id ID, evicted bool) {
	if priority := l.blocks.at(id).priority; priority > 0 {
		l.blocks.unlink(&l.byPriority[priority], id)
		l.order.unhide(id, false /* newest */)
	}
	l.order.remove(id, evicted)
}

func (l *prioritized) next() (ID, bool) {
	if id, ok := l.order.next(); ok {
		return id, true
	}
	for i := 1; i < len(l.byPriority); i++ {
		if !l.byPriority[i].empty() {
			return l.byPriority[i].oldest, true
		}
	}
	return noID, false
}

func (l *prioritized) hide(id ID) {
	if priority := l.blocks.at(id).priority; priority > 0 {
		l.blocks.unlink(&l.byPriority[priority], id)
		return
	}
	l.order.hide(id)
}

func (l *prioritized) unhide(id ID, newest bool) {
	if priority := l.blocks.at(id).priority; priority > 0 {
		l.blocks.push(&l.byPriority[priority], id, newest)
		return
	}
	l.order.unhide(id, newest)
}
