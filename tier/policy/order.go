package policy

// order ranks resident blocks for eviction. Policy initializes a node before insert. A hidden block
// keeps its weight and history but is never returned by next. hit and remove are only called for
// visible blocks.
type order interface {
	insert(id ID, a Access)
	hit(id ID, a Access)
	remove(id ID, evicted bool)
	next() (ID, bool)
	hide(id ID)
	show(id ID, newest bool) // unhide, at the newest or oldest end of its list
	resize(capacity int64)
}

// leveled adds retention priorities to an order. The inner order ranks priority 0. Blocks of higher
// priority are hidden in it and kept in one LRU list per level.
type leveled struct {
	order
	ns     *Blocks
	levels [MaxPriority + 1]list
}

func newLeveled(ns *Blocks, inner order) *leveled {
	l := &leveled{order: inner, ns: ns}
	for i := range l.levels {
		l.levels[i] = newList()
	}
	return l
}

func (l *leveled) insert(id ID, a Access) {
	l.order.insert(id, a)
	if level := l.ns.at(id).level; level > 0 {
		l.order.hide(id)
		l.ns.pushNewest(&l.levels[level], id)
	}
}

func (l *leveled) hit(id ID, a Access) {
	level := l.ns.at(id).level
	if level == 0 {
		l.order.hit(id, a)
		return
	}

	// Unhide briefly, so that the inner order counts the hit too.
	l.ns.unlink(&l.levels[level], id)
	l.order.show(id, true)
	l.order.hit(id, a)
	l.order.hide(id)
	l.ns.pushNewest(&l.levels[level], id)
}

func (l *leveled) remove(id ID, evicted bool) {
	if level := l.ns.at(id).level; level > 0 {
		l.ns.unlink(&l.levels[level], id)
		l.order.show(id, false)
	}
	l.order.remove(id, evicted)
}

func (l *leveled) next() (ID, bool) {
	if id, ok := l.order.next(); ok {
		return id, true
	}
	for i := 1; i < len(l.levels); i++ {
		if !l.levels[i].empty() {
			return l.levels[i].oldest, true
		}
	}
	return none, false
}

func (l *leveled) hide(id ID) {
	if level := l.ns.at(id).level; level > 0 {
		l.ns.unlink(&l.levels[level], id)
		return
	}
	l.order.hide(id)
}

func (l *leveled) show(id ID, newest bool) {
	if level := l.ns.at(id).level; level > 0 {
		l.ns.push(&l.levels[level], id, newest)
		return
	}
	l.order.show(id, newest)
}
