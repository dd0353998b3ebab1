package policy

// Values of node.queue for s3fifo.
const (
	small uint8 = iota
	main
	unqueued // not in a queue yet
)

// s3fifo implements S3-FIFO (Yang et al., SOSP 2023). New blocks enter a small FIFO. Those that are
// reused, or found in the ghost queue, move to a main FIFO with second chances.
//
// The published algorithm evicts before it inserts, but callers may insert first. To get the same
// result, a new block stays pending, outside both queues, until the next access.
type s3fifo struct {
	blocks   *Blocks
	queues   [2]list
	weight   [2]int64 // per queue, including hidden blocks (see order)
	smallCap int64
	pending  ID // the most recently inserted block if it is not queued yet, or noID
	ghost    ghost
}

func newS3FIFO(blocks *Blocks, capacity int64) *s3fifo {
	o := &s3fifo{blocks: blocks, queues: [2]list{newList(), newList()}, pending: noID}
	o.ghost.seqByKey = make(map[uint64]int)
	o.resize(capacity)
	return o
}

func (o *s3fifo) insert(id ID, _ Access) {
	o.enqueuePending()
	n := o.blocks.at(id)
	n.queue = unqueued
	n.uses = 0
	o.pending = id
}

// enqueuePending queues the pending block: in main if its key is in the ghost queue, and otherwise
// in small.
func (o *s3fifo) enqueuePending() {
	id := o.pending
	if id == noID {
		return
	}
	o.pending = noID
	q := small
	if o.ghost.remove(o.blocks.at(id).key) {
		q = main
	}
	o.enqueue(id, q)
}

func (o *s3fifo) enqueue(id ID, q uint8) {
	n := o.blocks.at(id)
	n.queue = q
	n.uses = 0
	o.weight[q] += int64(n.weight)
	o.blocks.pushNewest(&o.queues[q], id)
}

func (o *s3fifo) dequeue(id ID) {
	n := o.blocks.at(id)
	o.weight[n.queue] -= int64(n.weight)
	o.blocks.unlink(&o.queues[n.queue], id)
}

func (o *s3fifo) hit(id ID, _ Access) {
	o.enqueuePending()
	n := o.blocks.at(id)
	n.uses = min(3, n.uses+1) // a 2-bit counter, as in the paper
}

func (o *s3fifo) remove(id ID, evicted bool) {
	if id == o.pending {
		o.enqueuePending()
	}
	n := o.blocks.at(id)
	o.dequeue(id)
	if evicted && n.queue == small {
		o.ghost.put(n.key, int64(n.weight))
	}
}

// next returns the block to evict. On the way, it promotes reused blocks from small to main, and
// gives those in main a second chance. Each such move consumes an earlier hit, so the cost is
// amortized constant.
func (o *s3fifo) next() (ID, bool) {
	for {
		// Evict from small while it has its share of the capacity, or main is empty. A block with at
		// least two hits is promoted instead.
		if s := &o.queues[small]; !s.empty() && (o.weight[small] >= o.smallCap || o.queues[main].empty()) {
			id := s.oldest
			if o.blocks.at(id).uses <= 1 {
				return id, true
			}
			o.dequeue(id)
			o.enqueue(id, main)
			continue
		}

		// Otherwise evict from main, where a block is requeued once for each hit that it has had. The
		// pending block is evicted only if both queues are empty.
		m := &o.queues[main]
		if m.empty() {
			return o.pending, o.pending != noID
		}

		id := m.oldest
		if o.blocks.at(id).uses == 0 {
			return id, true
		}

		o.blocks.at(id).uses--
		o.blocks.unlink(m, id)
		o.blocks.pushNewest(m, id)
	}
}

func (o *s3fifo) hide(id ID) {
	o.enqueuePending()
	o.blocks.unlink(&o.queues[o.blocks.at(id).queue], id)
}

func (o *s3fifo) unhide(id ID, newest bool) {
	o.enqueuePending()
	o.blocks.push(&o.queues[o.blocks.at(id).queue], id, newest)
}

func (o *s3fifo) resize(capacity int64) {
	o.smallCap = max(1, capacity/10)
	o.ghost.resize(capacity - o.smallCap)
}

// ghost is a FIFO of evicted keys with a total weight of at most limit.
type ghost struct {
	seqByKey map[uint64]int // sequence number of each live key
	fifo     []ghostEntry   // may contain stale entries; see isLive
	first    int            // sequence number of fifo[0]
	weight   int64
	limit    int64
}

type ghostEntry struct {
	key    uint64
	weight int64
}

func (g *ghost) put(key uint64, weight int64) {
	g.remove(key)
	g.seqByKey[key] = g.first + len(g.fifo)
	g.fifo = append(g.fifo, ghostEntry{key, weight})
	g.weight += weight
	g.trim()

	// Compact once stale entries outnumber live ones, which bounds the memory.
	if len(g.fifo) > 2*len(g.seqByKey)+64 {
		g.compact()
	}
}

func (g *ghost) remove(key uint64) bool {
	i, ok := g.seqByKey[key]
	if ok {
		g.weight -= g.fifo[i-g.first].weight
		delete(g.seqByKey, key)
	}
	return ok
}

func (g *ghost) resize(limit int64) {
	g.limit = limit
	g.trim()
}

// trim drops the oldest entries until the weight is within the limit.
func (g *ghost) trim() {
	for g.weight > g.limit && len(g.fifo) > 0 {
		if e := g.fifo[0]; g.isLive(0) {
			g.weight -= e.weight
			delete(g.seqByKey, e.key)
		}
		g.fifo = g.fifo[1:]
		g.first++
	}
}

// isLive reports whether fifo[i] is still current, that is, its key has been neither removed nor
// added again.
func (g *ghost) isLive(i int) bool {
	at, ok := g.seqByKey[g.fifo[i].key]
	return ok && at == g.first+i
}

// compact drops the stale entries.
func (g *ghost) compact() {
	live := make([]ghostEntry, 0, 2*len(g.seqByKey)+64)
	for i, e := range g.fifo {
		if g.isLive(i) {
			live = append(live, e)
		}
	}
	g.fifo = live
	g.first = 0
	for i, e := range live {
		g.seqByKey[e.key] = i
	}
}
