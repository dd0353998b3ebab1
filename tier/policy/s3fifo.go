package policy

// Values of node.queue for s3fifo.
const (
	small uint8 = iota
	main
	entering // not in a queue yet
)

// s3fifo implements S3-FIFO (Yang et al., SOSP 2023). New blocks enter a small FIFO. Those that are
// reused, or found in the ghost queue, move to a main FIFO with second chances. The algorithm
// evicts before it inserts, so a new block is only queued by the operation after its evictions.
type s3fifo struct {
	ns       *Blocks
	queues   [2]list
	weight   [2]int64 // hidden members included
	smallCap int64
	entrant  ID
	ghost    ghost
}

func newS3FIFO(ns *Blocks, capacity int64) *s3fifo {
	o := &s3fifo{ns: ns, queues: [2]list{newList(), newList()}, entrant: none}
	o.ghost.at = make(map[uint64]int)
	o.resize(capacity)
	return o
}

func (o *s3fifo) insert(id ID, _ Access) {
	o.queueEntrant()
	n := o.ns.at(id)
	n.queue = entering
	n.uses = 0
	o.entrant = id
}

// queueEntrant queues the most recently inserted block.
func (o *s3fifo) queueEntrant() {
	id := o.entrant
	if id == none {
		return
	}
	o.entrant = none
	q := small
	if o.ghost.remove(o.ns.at(id).key) {
		q = main
	}
	o.enter(id, q)
}

func (o *s3fifo) enter(id ID, q uint8) {
	n := o.ns.at(id)
	n.queue = q
	n.uses = 0
	o.weight[q] += n.weight
	o.ns.pushNewest(&o.queues[q], id)
}

func (o *s3fifo) exit(id ID) {
	n := o.ns.at(id)
	o.weight[n.queue] -= n.weight
	o.ns.unlink(&o.queues[n.queue], id)
}

func (o *s3fifo) hit(id ID, _ Access) {
	o.queueEntrant()
	n := o.ns.at(id)
	n.uses = min(3, n.uses+1)
}

func (o *s3fifo) remove(id ID, evicted bool) {
	if id == o.entrant {
		o.queueEntrant()
	}
	n := o.ns.at(id)
	o.exit(id)
	if evicted && n.queue == small {
		o.ghost.put(n.key, n.weight)
	}
}

// next grants second chances until a block has none left. Each uses up an earlier hit, so the cost
// is amortized constant.
func (o *s3fifo) next() (ID, bool) {
	for {
		if s := &o.queues[small]; !s.empty() && (o.weight[small] >= o.smallCap || o.queues[main].empty()) {
			id := s.oldest
			if o.ns.at(id).uses <= 1 {
				return id, true
			}
			o.exit(id)
			o.enter(id, main)
			continue
		}

		m := &o.queues[main]
		if m.empty() {
			return o.entrant, o.entrant != none
		}

		id := m.oldest
		if o.ns.at(id).uses == 0 {
			return id, true
		}

		o.ns.at(id).uses--
		o.ns.unlink(m, id)
		o.ns.pushNewest(m, id)
	}
}

func (o *s3fifo) hide(id ID) {
	o.queueEntrant()
	o.ns.unlink(&o.queues[o.ns.at(id).queue], id)
}

func (o *s3fifo) show(id ID, newest bool) {
	o.queueEntrant()
	o.ns.push(&o.queues[o.ns.at(id).queue], id, newest)
}

func (o *s3fifo) resize(capacity int64) {
	o.smallCap = max(1, capacity/10)
	o.ghost.resize(capacity - o.smallCap)
}

// ghost is a FIFO of evicted keys with a total weight of at most limit.
type ghost struct {
	at     map[uint64]int // key -> sequence number
	fifo   []ghostEntry   // may contain stale entries; see live
	first  int            // sequence number of fifo[0]
	weight int64
	limit  int64
}

type ghostEntry struct {
	key    uint64
	weight int64
}

func (g *ghost) put(key uint64, weight int64) {
	g.remove(key)
	g.at[key] = g.first + len(g.fifo)
	g.fifo = append(g.fifo, ghostEntry{key, weight})
	g.weight += weight
	g.trim()
	if len(g.fifo) > 2*len(g.at)+64 {
		g.compact()
	}
}

func (g *ghost) remove(key uint64) bool {
	i, ok := g.at[key]
	if ok {
		g.weight -= g.fifo[i-g.first].weight
		delete(g.at, key)
	}
	return ok
}

func (g *ghost) resize(limit int64) {
	g.limit = limit
	g.trim()
}

func (g *ghost) trim() {
	for g.weight > g.limit && len(g.fifo) > 0 {
		if e := g.fifo[0]; g.live(0) {
			g.weight -= e.weight
			delete(g.at, e.key)
		}
		g.fifo = g.fifo[1:]
		g.first++
	}
}

// live reports whether fifo[i] is still current.
func (g *ghost) live(i int) bool {
	at, ok := g.at[g.fifo[i].key]
	return ok && at == g.first+i
}

// compact drops the stale entries.
func (g *ghost) compact() {
	live := make([]ghostEntry, 0, 2*len(g.at)+64)
	for i, e := range g.fifo {
		if g.live(i) {
			live = append(live, e)
		}
	}
	g.fifo = live
	g.first = 0
	for i, e := range live {
		g.at[e.key] = i
	}
}
