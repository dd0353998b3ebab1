package sim

import "github.com/kvtier/kvtier/tier/policy"

// borrowedBlocks holds the copies in a node's RAM that a peer owns. As in the daemon, neither the policy nor other
// nodes know them, and the latest is evicted first.
type borrowedBlocks struct {
	history  policy.BorrowHistory
	resident map[uint64]bool
	order    []uint64 // the latest last; may list blocks that have since been adopted
}

// evict removes the latest block, and reports whether there was one.
func (b *borrowedBlocks) evict() bool {
	before := len(b.resident)
	for len(b.order) > 0 && len(b.resident) == before {
		delete(b.resident, b.order[len(b.order)-1])
		b.order = b.order[:len(b.order)-1]
	}
	return len(b.resident) < before
}

// adopts records a request's hit on a block that the node does not own, and reports whether the node now keeps it.
func (c *cache) adopts(key uint64, promptBlocks int) bool {
	isRepeated := c.borrowed.history.Add(key, policy.Borrow{Length: int32(promptBlocks)}, 1, c.capacity)
	return isRepeated || c.borrowed.resident[key]
}

// borrow loads blocks into RAM in windows. On a full node, each window replaces the one before.
func (n nodeCaches) borrow(keys []uint64, promptBlocks int) {
	ram := n[0]
	for len(keys) > 0 {
		window := ram.capacity / policy.WindowDivisor
		if len(n) == 1 {
			window = policy.BorrowWindow(int64(promptBlocks), 1, ram.room(), ram.capacity)
		}
		window = min(max(window, 1), int64(len(keys)))

		ram.ensureRoom(window)
		for _, key := range keys[:window] {
			ram.borrowed.resident[key] = true
			ram.borrowed.order = append(ram.borrowed.order, key)
		}
		keys = keys[window:]
	}
}
