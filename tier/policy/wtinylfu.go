package policy

const window uint8 = 2 // node.queue value, after slru's two

// wtinylfu implements W-TinyLFU (Einziger et al., 2017) with exact counts. New blocks pass through
// a small LRU window. The window's oldest block only enters the main segmented LRU if it is more
// frequent than the block it would replace.
type wtinylfu struct {
	ns           *Blocks
	window       list
	windowWeight int64 // hidden members included
	windowCap    int64
	main         *slru
	mainWeight   int64
	mainCap      int64
	counts       map[uint64]uint32 // halved after accesses worth 10 times the capacity
	accessed     int64
	capacity     int64
}

func newWTinyLFU(ns *Blocks, capacity int64) *wtinylfu {
	o := &wtinylfu{ns: ns, window: newList(), main: newSLRU(ns, 0), counts: make(map[uint64]uint32)}
	o.resize(capacity)
	return o
}

// count records an access. Aging treats all keys alike, so map order does not affect the result.
func (o *wtinylfu) count(n *node) {
	o.counts[n.key]++
	o.accessed += n.weight
	if o.accessed < 10*o.capacity {
		return
	}

	o.accessed = 0
	for k, c := range o.counts {
		if c > 1 {
			o.counts[k] = c / 2
		} else {
			delete(o.counts, k)
		}
	}
}

func (o *wtinylfu) insert(id ID, _ Access) {
	n := o.ns.at(id)
	o.count(n)
	n.queue = window
	o.windowWeight += n.weight
	o.ns.pushNewest(&o.window, id)
	o.spill()
}

// spill moves blocks from an overfull window to main while they fit.
func (o *wtinylfu) spill() {
	for o.windowWeight > o.windowCap && !o.window.empty() {
		id := o.window.oldest
		n := o.ns.at(id)
		if o.mainWeight+n.weight > o.mainCap {
			return
		}
		o.ns.unlink(&o.window, id)
		o.windowWeight -= n.weight
		o.mainWeight += n.weight
		o.main.insert(id, Access{})
	}
}

func (o *wtinylfu) hit(id ID, a Access) {
	n := o.ns.at(id)
	o.count(n)
	if n.queue != window {
		o.main.hit(id, a)
		return
	}
	o.ns.unlink(&o.window, id)
	o.ns.pushNewest(&o.window, id)
}

func (o *wtinylfu) remove(id ID, evicted bool) {
	n := o.ns.at(id)
	if n.queue == window {
		o.windowWeight -= n.weight
		o.ns.unlink(&o.window, id)
		return
	}
	o.mainWeight -= n.weight
	o.main.remove(id, evicted)
	o.spill()
}

func (o *wtinylfu) next() (ID, bool) {
	victim, ok := o.main.next()
	if o.window.empty() {
		return victim, ok
	}

	candidate := o.window.oldest
	if !ok {
		return candidate, true
	}

	// Admission test: the less frequent of the two is evicted.
	if o.windowWeight > o.windowCap && o.counts[o.ns.at(candidate).key] <= o.counts[o.ns.at(victim).key] {
		return candidate, true
	}
	return victim, true
}

func (o *wtinylfu) hide(id ID) {
	if o.ns.at(id).queue == window {
		o.ns.unlink(&o.window, id)
		return
	}
	o.main.hide(id)
}

func (o *wtinylfu) show(id ID, newest bool) {
	if o.ns.at(id).queue == window {
		o.ns.push(&o.window, id, newest)
		return
	}
	o.main.show(id, newest)
}

func (o *wtinylfu) resize(capacity int64) {
	o.capacity = capacity
	o.windowCap = max(1, int64(.01*float64(capacity)))
	o.mainCap = max(1, capacity-o.windowCap)
	o.main.resize(o.mainCap)
	o.spill()
}
