package tier

import (
	"fmt"

	"github.com/kvtier/kvtier/paging"
)

// namespace is the Hierarchy's state for one registered namespace: a tenant, a cache salt and a
// layout. The layout divides each block into parts, such as one per tensor-parallel rank, and each
// part is stored as one page. The values that the hit path needs are precomputed from the layout.
type namespace struct {
	// Immutable.

	id         paging.NamespaceID
	ns         *paging.Namespace
	generation uint64 // raised by a purge
num uint32 // position in index.namespaces
	tenant     *tenant
	parts      int
	all        paging.PartSet
	plain      bool     // one page per block and part, and no sliding window
	bytes      []uint32 // page size by part
	slot       []int64  // slot size by part: the page size rounded up to 4 KiB
	allSlots   int64    // sum of slotBytes

	// The parts with a sliding window, and the longest window. They are only set if the layout also
	// has full-attention parts.
	windowed     paging.PartSet
	windowBlocks int

	// Guarded by the indexLock.
	blocks int    // index records, including dropped blocks that are still pinned
	used   uint32 // last use, Unix seconds
	refs   int    // references from KeepNamespaces

	counters    *Traffic // shared by the namespaces of its model; nil until the first read or write
	reads       NamespaceReads
	prefillRate float64 // tokens per second, as an engine last reported it; 0 if unknown

	misses missLog

	// successor is set once a purge has retired the namespace. It then accepts no new blocks.
	successor *namespace
}

// current returns the generation that has replaced n, or n itself.
func (n *namespace) current() *namespace {
	for n.successor != nil {
		n = n.successor
	}
	return n
}

// newNamespace precomputes the sizes and part sets of a namespace.
func newNamespace(ns *paging.Namespace, id paging.NamespaceID, num uint32, t *tenant) *namespace {
	n := &namespace{
		id:     id,
		ns:     ns,
		num:    num,
		tenant: t,
		parts:  len(ns.Layout.Parts),
		all:    ns.Layout.AllParts(),
		plain:  true,
		reads:  NamespaceReads{Namespace: ns},
	}

	for i := range ns.Layout.Parts {
		p := &ns.Layout.Parts[i]
		n.bytes = append(n.bytes, uint32(p.PageBytes))
		n.slot = append(n.slot, slotBytes(uint32(p.PageBytes)))
		n.allSlots += n.slot[i]
		n.plain = n.plain && p.LastBlocks == 0 && p.BlocksPerPage == 1
		if p.LastBlocks > 0 {
			n.windowed = n.windowed.With(i)
			n.windowBlocks = max(n.windowBlocks, int(p.LastBlocks))
		}
	}
	if n.windowed == n.all {
		n.windowed, n.windowBlocks = paging.PartSet{}, 0
	}
	return n
}

// orAll returns parts, or all parts of the layout if it is empty.
func (n *namespace) orAll(parts paging.PartSet) paging.PartSet {
	if parts.IsEmpty() {
		return n.all
	}
	return parts
}

// spareParts returns the parts of b that no request is likely to need; see windowTracker.
func (n *namespace) spareParts(b *block) paging.PartSet {
	if b.has(interior) {
		return n.windowed
	}
	return paging.PartSet{}
}

// slotBytes rounds a page size up to its slot size.
func slotBytes(pageBytes uint32) int64 {
	return (int64(pageBytes) + paging.UnitBytes - 1) &^ (paging.UnitBytes - 1)
}

// slotsOf returns the total slot size of parts.
func (n *namespace) slotsOf(parts paging.PartSet) int64 {
	if parts == n.all {
		return n.allSlots
	}
	var sum int64
	for i, b := range n.slot {
		if parts.Has(i) {
			sum += b
		}
	}
	return sum
}

// bytesOf returns the total page size of parts.
func (n *namespace) bytesOf(parts paging.PartSet) int64 {
	var sum int64
	for i, b := range n.bytes {
		if parts.Has(i) {
			sum += int64(b)
		}
	}
	return sum
}

// hasSlot reports whether any of parts has the given slot size.
func (n *namespace) hasSlot(parts paging.PartSet, slot int64) bool {
	for part, s := range n.slot {
		if s == slot && parts.Has(part) {
			return true
		}
	}
	return false
}

// pagesAt returns those of parts that have a page at the given chain position. It is Layout.PagesAt with a fast path for simple layouts.
func (n *namespace) pagesAt(position int, parts paging.PartSet) paging.PartSet {
	if n.plain {
		return parts
	}
	return n.ns.Layout.PagesAt(position, parts)
}

// needed returns those of parts that a prefix of usable blocks needs at the given position. It is Layout.Needed with a fast path for simple layouts.
func (n *namespace) needed(usable, position int, parts paging.PartSet) paging.PartSet {
	if n.plain {
		if position < usable {
			return parts
		}
		return paging.PartSet{}
	}
	return n.ns.Layout.Needed(usable, position, parts)
}

// usable returns how many of the blocks from position first on form a usable prefix, given the parts that each has. It is Layout.UsablePrefix with a fast path for simple layouts.
func (n *namespace) usable(first, blocks int, parts paging.PartSet, have func(row int) paging.PartSet) int {
	if n.plain {
		for i := range blocks {
			if !have(i).Contains(parts) {
				return i
			}
		}
		return blocks
	}
	return n.ns.Layout.UsablePrefix(first, blocks, parts, have)
}

// maxPosition bounds positions in a chain.
const maxPosition = 1 << 30

// check validates a request's block count, start position and parts.
func (n *namespace) check(blocks, first int, parts paging.PartSet) error {
	switch {
	case blocks == 0 || blocks > paging.MaxCallBlocks:
		return fmt.Errorf("%d block hashes, want 1 to %d: %w", blocks, paging.MaxCallBlocks, paging.ErrInvalid)
	case !n.all.Contains(parts):
		return fmt.Errorf("part set %v is invalid for a layout with %d parts: %w",
			parts, n.parts, paging.ErrInvalid)
	case blocks*parts.Len() > paging.MaxCallPages:
		return fmt.Errorf("%d blocks of %d parts, want at most %d pages: %w",
			blocks, parts.Len(), paging.MaxCallPages, paging.ErrInvalid)
	case first < 0 || first > maxPosition-blocks:
		return fmt.Errorf("first block %d, want 0 to %d: %w", first, maxPosition-blocks, paging.ErrInvalid)
	}
	return nil
}
