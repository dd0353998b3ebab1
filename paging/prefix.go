package paging

import (
	"slices"
)

// This file decides how long a prefix of a chain of blocks an engine can reuse. In the simplest
// layout, every block needs one page of each part. Two kinds of part need fewer: a sliding-window
// part (LastBlocks) needs only its pages at the end of the prefix, and a sparse part
// (BlocksPerPage) has one page for several blocks.

// AllParts returns the set of all parts of the layout.
func (l *Layout) AllParts() PartSet { return AllParts(len(l.Parts)) }

// BytesOf returns the total page size of the given parts, which must exist in the layout.
func (l *Layout) BytesOf(parts PartSet) (bytes uint64) {
	for _, part := range parts.All() {
		bytes += l.Parts[part].PageBytes
	}
	return bytes
}

// PartsOfRanks returns the parts read by any of ranks, which must be ascending. An empty list
// selects all parts.
func (l *Layout) PartsOfRanks(ranks []uint32) PartSet {
	if len(ranks) == 0 {
		return l.AllParts()
	}
	var set PartSet
	for i := range l.Parts {
		if len(l.Parts[i].Ranks) == 0 || intersects(l.Parts[i].Ranks, ranks) {
			set = set.With(i)
		}
	}
	return set
}

// intersects reports whether two sorted lists share an element.
func intersects(a, b []uint32) bool {
	if len(a) > len(b) {
		a, b = b, a
	}
	for _, x := range a {
		if _, found := slices.BinarySearch(b, x); found {
			return true
		}
	}
	return false
}

// PagesAt returns the subset of parts that have a page at the given zero-based chain position. A
// page that covers several blocks is stored with the last of them.
func (l *Layout) PagesAt(block int, parts PartSet) PartSet {
	subset := parts.Intersect(l.AllParts())
	for _, i := range subset.All() {
		if b := l.Parts[i].BlocksPerPage; b > 1 && (uint64(block)+1)%uint64(b) != 0 {
			subset = subset.Without(i)
		}
	}
	return subset
}

// NeededParts returns the subset of parts whose page at position block is required to reuse a prefix
// that is usable blocks long.
func (l *Layout) NeededParts(usable, block int, parts PartSet) PartSet {
	if block < 0 || block >= usable {
		return PartSet{}
	}
	subset := l.PagesAt(block, parts)
	for _, i := range subset.All() {
		if last := l.Parts[i].LastBlocks; last > 0 && uint64(usable-block) > uint64(last) {
			subset = subset.Without(i)
		}
	}
	return subset
}

// WithinWindow returns the subset of parts whose sliding window, if any, spans more than the given
// number of blocks. A window is extended by BlocksPerPage-1 blocks, because it may start anywhere
// in a page.
func (l *Layout) WithinWindow(blocks int, parts PartSet) PartSet {
	for _, i := range parts.All() {
		if p := &l.Parts[i]; p.LastBlocks > 0 && blocks >= int(p.LastBlocks)+int(p.BlocksPerPage)-1 {
			parts = parts.Without(i)
		}
	}
	return parts
}

// UsablePrefix returns how many of the blocks starting at chain position first an engine can reuse.
// Earlier blocks are assumed present. A prefix is usable if it ends on a page boundary of every
// requested part and all its NeededParts are present.
//
// have returns the stored parts of a block, indexed from first. It is called in order, at most once
// per block. The scan stops at the first gap that rules out every longer prefix.
func (l *Layout) UsablePrefix(first, blocks int, parts PartSet, have func(block int) PartSet) int {
	parts = parts.Intersect(l.AllParts())
	if parts.IsEmpty() {
		return 0
	}

	step := l.prefixGranularity(parts)
	unwindowed, sparse := l.classifyParts(parts)
	usable := 0

	// A missing sliding-window page at index i only rules out prefixes of i+1 to i+window blocks.
	// minLength is the shortest prefix that is clear of all gaps seen so far.
	minLength := 0
	expected := parts
	for block, nextBoundary := 0, step-first%step; block < blocks; block++ {
		if !sparse.IsEmpty() {
			expected = parts.Minus(sparse).Union(l.PagesAt(first+block, sparse))
		}
		if missing := expected.Minus(have(block)); !missing.IsEmpty() {
			if missing.Overlaps(unwindowed) {
				break
			}
			for _, part := range missing.All() {
				window := int(l.Parts[part].LastBlocks)
				minLength = max(minLength, block+window+1)
			}
		}

		// A prefix can only end where every part ends a page.
		if block+1 == nextBoundary {
			nextBoundary += step
			if block+1 >= minLength {
				usable = block + 1
			}
		}
	}
	return usable
}

// TrailingParts returns the parts that engines store only where a request can resume: the sliding windows and
// recurrent states of a layout that also has full attention. It is empty for other layouts.
func (l *Layout) TrailingParts() PartSet {
	fullAttention, _ := l.classifyParts(l.AllParts())
	if fullAttention.IsEmpty() {
		return PartSet{}
	}
	return l.AllParts().Minus(fullAttention)
}

// PrefixStep returns the number of blocks of which the length of every usable prefix is a multiple.
func (l *Layout) PrefixStep() int { return l.prefixGranularity(l.AllParts()) }

// ChainStep returns the distance from a block to its parent: the fewest blocks per page among the parts of which
// engines store every page. The positions in between have pages at most now and then, so a chain that ran through
// them would have gaps.
//
// Those are the full-attention parts. In a layout without any, they are the parts whose window spans a PrefixStep.
func (l *Layout) ChainStep() int {
	fullAttention, _ := l.classifyParts(l.AllParts())
	prefixStep := l.PrefixStep()
	step := prefixStep
	for i := range l.Parts {
		p := &l.Parts[i]
		hasEveryPage := fullAttention.Has(i) || (fullAttention.IsEmpty() && int(p.LastBlocks) >= prefixStep)
		if hasEveryPage {
			step = min(step, int(max(1, p.BlocksPerPage)))
		}
	}
	return step
}

// classifyParts returns the parts without a sliding window, and the parts whose pages span several
// blocks.
func (l *Layout) classifyParts(parts PartSet) (unwindowed, sparse PartSet) {
	for _, i := range parts.All() {
		if l.Parts[i].LastBlocks == 0 {
			unwindowed = unwindowed.With(i)
		}
		if l.Parts[i].BlocksPerPage > 1 {
			sparse = sparse.With(i)
		}
	}
	return unwindowed, sparse
}

// prefixGranularity returns the number of blocks of which every usable prefix is a multiple. That
// is the least common multiple of the parts' BlocksPerPage, saturating at MaxBlocksPerPage+1.
func (l *Layout) prefixGranularity(parts PartSet) int {
	step := uint64(1)
	for _, part := range parts.All() {
		b := uint64(max(1, l.Parts[part].BlocksPerPage))
		step = step / gcd(step, b) * b
		if step > MaxBlocksPerPage {
			return MaxBlocksPerPage + 1
		}
	}
	return int(step)
}

func gcd(a, b uint64) uint64 {
	for b != 0 {
		a, b = b, a%b
	}
	return a
}
