package policy

// window is the node.queue value of blocks in the window. The values 0 and 1 belong to slru.
const window uint8 = 2

// wtinylfu implements W-TinyLFU (Einziger et al., 2017) with exact counts. New blocks pass through
// a small LRU window. The window's oldest block only enters the main segmented LRU if it is more
// frequent than the block it would replace.
type wtinylfu struct {
	blocks         *Blocks
	window         list
	windowWeight   int64 // including hidden blocks (see order)
	windowCap      int64
	main           *slru
	mainWeight     int64
	mainCap        int64
	counts         map[uint64]uint32 // accesses per key; halved when accessedWeight reaches 10 times the capacity
	accessedWeight int64
	capacity       int64
}

func newWTinyLFU(blocks *Blocks, capacity int64) *wtinylfu {
	o := &wtinylfu{blocks: blocks, window: newList(), main: newSLRU(blocks, 0), counts: make(map[uint64]uint32)}
	o.resize(capacity)
	return o
}

// recordAccess counts an access, and periodically halves all counts. Halving treats all keys alike,
// so map order does not affect the result.
func (o *wtinylfu) recordAccess(n *node) {
	o.counts[n.key]++
	o.accessedWeight += int64(n.weight)
	if o.accessedWeight < 10*o.capacity {
		return
	}

	o.accessedWeight = 0
	for k, c := range o.counts {
		if c > 1 {
			o.counts[k] = c / 2
		} else {
			delete(o.counts, k)
		}
	}
}

func (o *wtinylfu) insert(id ID, _ Access) {
	n := o.blocks.at(id)
	o.recordAccess(n)
	n.queue = window
	o.windowWeight += int64(n.weight)
	o.blocks.pushNewest(&o.window, id)
	o.shrinkWindow()
}

// shrinkWindow moves blocks from an overfull window to main while they fit.
func (o *wtinylfu) shrinkWindow() {
	for o.windowWeight > o.windowCap && !o.window.empty() {
		id := o.window.oldest
		n := o.blocks.at(id)
		if o.mainWeight+int64(n.weight) > o.mainCap {
			return
		}
		o.blocks.unlink(&o.window, id)
		o.windowWeight -= int64(n.weight)
		o.mainWeight += int64(n.weight)
		o.main.insert(id, Access{})
	}
}

func (o *wtinylfu) hit(id ID, a Access) {
	n := o.blocks.at(id)
	o.recordAccess(n)
	if n.queue != window {
		o.main.hit(id, a)
		return
	}
	o.blocks.unlink(&o.window, id)
	o.blocks.pushNewest(&o.window, id)
}

func (o *wtinylfu) remove(id ID, evicted bool) {
	n := o.blocks.at(id)
	if n.queue == window {
		o.windowWeight -= int64(n.weight)
		o.blocks.unlink(&o.window, id)
		return
	}
	o.mainWeight -= int64(n.weight)
	o.main.remove(id, evicted)
	o.shrinkWindow()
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
	if o.windowWeight > o.windowCap && o.counts[o.blocks.at(candidate).key] <= o.counts[o.blocks.at(victim).key] {
		return candidate, true
	}
	return victim, true
}

func (o *wtinylfu) hide(id ID) {
	if o.blocks.at(id).queue == window {
		o.blocks.unlink(&o.window, id)
		return
	}
	o.main.hide(id)
}

func (o *wtinylfu) unhide(id ID, newest bool) {
	if o.blocks.at(id).queue == window {
		o.blocks.push(&o.window, id, newest)
		return
	}
	o.main.unhide(id, newest)
}

func (o *wtinylfu) resize(capacity int64) {
	o.capacity = capacity
	o.windowCap = max(1, int64(.01*float64(capacity)))
	o.mainCap = max(1, capacity-o.windowCap)
	o.main.resize(o.mainCap)
	o.shrinkWindow()
}
