package policy

import "math/bits"

// reuse is the default policy. Like LHD (Beckmann et al., NSDI 2018), it evicts the block with the
// lowest hit density: the fewest expected hits per unit of time in the cache.
//
// Blocks are grouped into classes. Reused blocks, which belong to ongoing conversations or shared
// prompts, are classed by the logarithm of their use count. The count survives eviction (see
// history). Blocks used once are classed by request length. A request's last block gets its own
// class, because in traces it is usually partial and never reused.
//
// A sampler estimates each class's reuse probability by age. Each class is an LRU list, and the
// victim is the list tail with the lowest density. Until there are enough samples, all densities
// are equal and the policy is tail-first LRU.
//
// Size is ignored, on the assumption that a larger block saves proportionally more work. Time is
// measured in accesses rather than seconds, because cache pressure is what ages a block.
type reuse struct {
	blocks   *Blocks
	lists    []list // one list per class for each priority in use
	levels   [MaxPriority + 1]level
	accesses uint64
	members  int
	history  history
	sampler  sampler

	// The previous access, which in tail-first order is the block's child.
	child     Access
	childUses uint8
}

type level struct {
	lists   int // start in lists, plus one
	visible int
}

// Class numbering: two single-use classes per length bucket, then the reuse classes.
const (
	lengths       = 9 // length buckets: unknown, 1, 2–3, … 128 and more
	lastOfRequest = 1 // the odd class
	turns         = 6 // 2–3 uses, 4–7, … 64 and more
	turnClass     = 2 * lengths
	classes       = turnClass + turns
)

func class(uses uint8, a Access) uint8 {
	if uses > 1 {
		return uint8(turnClass + min(bits.Len8(uses), turns+1) - 2)
	}
	c := 2 * min(bits.Len32(uint32(max(a.Length, 0))), lengths-1)
	if a.Length > 0 && a.Position == a.Length-1 {
		c += lastOfRequest
	}
	return uint8(c)
}

// tickShift makes one tick 16 accesses. The 32-bit tick wraps after about 70 days at 10,000
// accesses per second; older blocks then look young.
const tickShift = 4

func newReuse(b *Blocks) *reuse { return &reuse{blocks: b, child: Access{Position: -1}} }

func (o *reuse) tick() uint32 { return uint32(o.accesses >> tickShift) }

// queue returns the list for a block's priority and class.
func (o *reuse) queue(n *node) *list {
	level := &o.levels[n.level]
	if level.lists == 0 {
		level.lists = len(o.lists) + 1
		for range classes {
			o.lists = append(o.lists, newList())
		}
	}
	return &o.lists[level.lists-1+int(n.queue)]
}

func (o *reuse) insert(id ID, a Access) {
	n := o.blocks.at(id)
	n.uses = o.history.pop(n.key)
	o.members++
	o.recordAccess(id, n, a)
}

func (o *reuse) hit(id ID, a Access) {
	o.hide(id)
	o.recordAccess(id, o.blocks.at(id), a)
}

// recordAccess reclassifies a hidden block and makes it visible.
func (o *reuse) recordAccess(id ID, n *node, a Access) {
	o.accesses++
	if n.uses < 255 {
		n.uses++
	}

	// A block is used at least as often as its child. Enforcing that repairs gaps in the history,
	// which could otherwise get the middle of a chain evicted.
	if a.Position+1 == o.child.Position && a.Length == o.child.Length {
		n.uses = max(n.uses, o.childUses)
	}

	o.child = a
	o.childUses = n.uses
	n.queue = class(n.uses, a)
	blocks := max(a.Length, a.Position+1, 1)
	o.sampler.record(sample{mix(n.key), o.tick(), n.queue}, float64(blocks), o.members)
	o.show(id, true)
}

func (o *reuse) remove(id ID, evicted bool) {
	o.hide(id)
	o.members--
	if evicted {
		n := o.blocks.at(id)
		o.history.put(n.key, n.uses, o.members)
	}
}

// next returns the victim from the lowest non-empty priority.
func (o *reuse) next() (ID, bool) {
	for l := range o.levels {
		if o.levels[l].visible > 0 {
			return o.lowestDensity(o.lists[o.levels[l].lists-1:][:classes]), true
		}
	}
	return none, false
}

// lowestDensity compares the oldest block of each class. Ties go to the older block, then to the
// lower class.
func (o *reuse) lowestDensity(lists []list) ID {
	best := none
	bestDensity := 0.0
	bestAge := uint32(0)
	for c := range lists {
		id := lists[c].oldest
		if id == none {
			continue
		}
		age := o.tick() - o.blocks.at(id).tick
		d := o.sampler.density[c][ageOf(age)]
		if best == none || d < bestDensity || (d == bestDensity && age > bestAge) {
			best = id
			bestDensity = d
			bestAge = age
		}
	}
	return best
}

func (o *reuse) hide(id ID) {
	n := o.blocks.at(id)
	o.levels[n.level].visible--
	o.blocks.unlink(o.queue(n), id)
}

func (o *reuse) show(id ID, newest bool) {
	n := o.blocks.at(id)
	if newest {
		n.tick = o.tick()
	}
	o.blocks.push(o.queue(n), id, newest)
	o.levels[n.level].visible++
}

func (o *reuse) resize(int64) {}
