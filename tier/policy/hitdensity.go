package policy

import (
	"math"
	"math/bits"
)

// hitDensity is the default eviction order. Like LHD (Beckmann et al., NSDI 2018), it evicts the
// block with the lowest hit density: the fewest expected hits per unit of time in the cache.
//
// Blocks are grouped into classes. Reused blocks, which belong to ongoing conversations or shared
// prompts, are classified by the logarithm of their use count. The count survives eviction (see
// history). Blocks used once are classified by request length. A request's last block gets its own
// class, because in traces it is usually partial and never reused.
//
// A sampler estimates each class's reuse probability by age. Each class is an LRU list, and the
// victim is whichever list's oldest block has the lowest density. Until there are enough samples,
// all densities are equal and the policy is plain LRU.
//
// Size is ignored, on the assumption that a larger block saves proportionally more work. Time is
// measured in accesses rather than seconds, because only other accesses push a block out of the
// cache.
type hitDensity struct {
	blocks     *Blocks
	lists      []list // one list per class for each priority in use
	byPriority [MaxPriority + 1]priorityLists
	accesses   uint64 // total so far; the policy's clock
	resident   int    // number of resident blocks, including hidden ones (see order)
	history    history
	sampler    sampler

	// The previous access and its block's use count. Requests are reported tail first, so that
	// block is normally the child (the successor in the chain) of the next one.
	child     Access
	childUses uint8
}

// priorityLists locates the lists of one retention priority.
type priorityLists struct {
	lists   int // 1 + the index of its first list in hitDensity.lists; 0 if it has none yet
	visible int // blocks that are not hidden
}

// Class numbering: two single-use classes per length bucket, then the reuse classes.
const (
	numLengthBuckets = 9 // length buckets: unknown, 1, 2–3, … 128 and more
	lastOfRequest    = 1 // added to the class of a request's last block
	numReusedClasses = 6 // 2–3 uses, 4–7, … 64 and more
	firstReusedClass = 2 * numLengthBuckets
	numClasses       = firstReusedClass + numReusedClasses
)

// classOf returns the class of a block with the given use count.
func classOf(uses uint8, a Access) uint8 {
	if uses > 1 {
		return uint8(firstReusedClass + min(bits.Len8(uses), numReusedClasses+1) - 2)
	}

	// Each length bucket has two classes: one for the last block of a request, one for the others.
	c := 2 * min(bits.Len32(uint32(max(a.Length, 0))), numLengthBuckets-1)
	if a.Length > 0 && a.Position == a.Length-1 {
		c += lastOfRequest
	}
	return uint8(c)
}

// tickShift makes one tick 16 accesses. The 32-bit tick wraps after about 70 days at 10,000
// accesses per second; older blocks then look young.
const tickShift = 4

func newHitDensity(b *Blocks) *hitDensity { return &hitDensity{blocks: b, child: Access{Position: -1}} }

func (o *hitDensity) tick() uint32 { return uint32(o.accesses >> tickShift) }

// queue returns the list for a block's priority and class. It creates a priority's lists on first
// use.
func (o *hitDensity) queue(n *node) *list {
	entry := &o.byPriority[n.priority]
	if entry.lists == 0 {
		entry.lists = len(o.lists) + 1
		for range numClasses {
			o.lists = append(o.lists, newList())
		}
	}
	return &o.lists[entry.lists-1+int(n.queue)]
}

func (o *hitDensity) insert(id ID, a Access) {
	n := o.blocks.at(id)
	n.uses = o.history.pop(n.key)
	o.resident++
	o.recordAccess(id, n, a)
}

func (o *hitDensity) hit(id ID, a Access) {
	o.hide(id)
	o.recordAccess(id, o.blocks.at(id), a)
}

// recordAccess reclassifies a hidden block and makes it visible.
func (o *hitDensity) recordAccess(id ID, n *node, a Access) {
	o.accesses++
	if n.uses < math.MaxUint8 {
		n.uses++
	}

	// A block is used at least as often as its child. Enforcing that repairs gaps in the history,
	// which could otherwise get the middle of a chain evicted.
	if a.Position+1 == o.child.Position && a.Length == o.child.Length {
		n.uses = max(n.uses, o.childUses)
	}

	o.child = a
	o.childUses = n.uses
	n.queue = classOf(n.uses, a)
	requestBlocks := max(a.Length, a.Position+1, 1)
	o.sampler.record(sample{key: hashKey(n.key), tick: o.tick(), class: n.queue}, float64(requestBlocks), o.resident)
	o.unhide(id, true /* newest */)
}

func (o *hitDensity) remove(id ID, evicted bool) {
	o.hide(id)
	o.resident--
	if evicted {
		n := o.blocks.at(id)
		o.history.put(n.key, n.uses, o.resident)
	}
}

// next returns the victim from the lowest non-empty priority.
func (o *hitDensity) next() (ID, bool) {
	for priority := range o.byPriority {
		if o.byPriority[priority].visible > 0 {
			return o.lowestDensity(o.lists[o.byPriority[priority].lists-1:][:numClasses]), true
		}
	}
	return noID, false
}

// lowestDensity compares the oldest block of each class. Ties go to the older block, then to the
// lower class.
func (o *hitDensity) lowestDensity(lists []list) ID {
	best := noID
	bestDensity := 0.0
	bestAge := uint32(0)
	for c := range lists {
		id := lists[c].oldest
		if id == noID {
			continue
		}
		age := o.tick() - o.blocks.at(id).tick
		d := o.sampler.density[c][ageBucket(age)]
		if best == noID || d < bestDensity || (d == bestDensity && age > bestAge) {
			best = id
			bestDensity = d
			bestAge = age
		}
	}
	return best
}

func (o *hitDensity) hide(id ID) {
	n := o.blocks.at(id)
	o.byPriority[n.priority].visible--
	o.blocks.unlink(o.queue(n), id)
}

func (o *hitDensity) unhide(id ID, newest bool) {
	n := o.blocks.at(id)
	if newest {
		n.tick = o.tick()
	}
	o.blocks.push(o.queue(n), id, newest)
	o.byPriority[n.priority].visible++
}

func (o *hitDensity) resize(int64) {}
