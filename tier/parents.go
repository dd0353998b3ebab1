package tier

import (
	"cmp"
	"encoding/binary"
	"math/bits"
	"slices"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy"
)

// This file links each block to its parent, the block before it in its chain. The eviction policies use
// the links to shorten a prompt from its end.
//
// Parents are hints from clients. Writes and transfers name them, and every read of consecutive blocks
// fills in the missing ones. A link stays within one namespace and leads to an earlier position, so
// links cannot form a cycle. If pages span several blocks, only the blocks that end one are linked; see
// Layout.ChainStep.

// These stand for a parent that is not on this node, and resolve to nil.
var (
	evictedParent = blockRef{version: 1} // it was evicted before the block arrived
	parentOnPeer  = blockRef{version: 2} // the node has relied on a peer's copy
)

// maxAwaitedParents bounds index.awaitedParents.
const maxAwaitedParents = 1 << 16

// link makes parent, which may be nil, the parent of b, unless b has one or cannot follow it.
func (idx *index) link(b, parent *block) {
	step := uint32(idx.namespaceOf(b).step)
	follows := parent != nil && parent.ns == b.ns && parent.position+step == b.position && idx.isInChain(b)
	if !follows || idx.resolve(b.parent) != nil {
		return
	}

	b.parent = parent.ref()
	if !b.isPartial() {
		parent.child = b.id
		if parent.has(hadChild) {
			parent.flags |= forked
		}
		parent.flags |= hadChild
	}
	idx.onLink(b)
}

// isInChain reports whether b is at a position that is linked.
func (idx *index) isInChain(b *block) bool { return (int(b.position)+1)%idx.namespaceOf(b).step == 0 }

// childOf returns the block that was linked to b last, or nil if that has left the index.
func (idx *index) childOf(b *block) *block {
	if b.child == 0 {
		return nil
	}
	if child := idx.at(b.child); child.id != 0 && child.parent == b.ref() {
		return child
	}
	return nil
}

// isContinuedInRAM reports whether b is only on disk and its child only in RAM. The disks' policy then takes b
// for the end of its chain.
func (c *catalog) isContinuedInRAM(b *block) bool {
	child := c.index.childOf(b)
	return child != nil && b.ramCopy == 0 && child.ramCopy != 0 && child.diskCopy == 0
}

// orphanChild makes the child of b the next victim wherever evicting parts of b from l leaves it behind a gap.
// Evicting the child does the same for its own, so a cut-off tail goes before any more of the head.
//
// A policy cuts a chain only if it cannot evict its end, as while that waits for write-back.
func (c *catalog) orphanChild(l *level, b *block, parts paging.PartSet) {
	child := c.index.childOf(b)
	needed := parts.Intersect(l.parts(b)).Minus(c.index.namespaceOf(b).windowedParts)
	if child == nil || needed.IsEmpty() || b.state == keptByPeer || b.state == borrowed { // a peer's copy leaves no gap
		return
	}

	// The engine that has marked b is going to save it again, and the child should then be linked to it.
	if c.index.isMarked(b) {
		c.index.awaitParent(child, policyKey(c.index.namespaceOf(b), &b.hash))
		return
	}

	isLastCopy := !slices.ContainsFunc(c.levels, func(other *level) bool {
		return other != l && other.parts(b).Contains(needed)
	})
	for _, other := range c.levels {
		isCutOff := isLastCopy || (other == l && l == c.disk)
		if cp := other.copyOf(child); isCutOff && cp != nil && cp.has(inPolicy) {

			other.shareOf(child).policy.Orphan(policy.ID(other.copyID(child)))
		}
	}
}

// prefixOf tells the policies where the parent of a new block is.
func (idx *index) prefixOf(b *block) policy.Prefix {
	switch parent := idx.resolve(b.parent); {
	case b.parent == parentOnPeer || (parent != nil && parent.state == borrowed):
		return policy.PrefixOnPeer
	case idx.namespaceOf(b).hasExclusiveEngine():
		// Such an engine still holds the parent of each block that it saves, and saves that later.
	case parent == nil && b.parent != blockRef{}:
		return policy.PrefixLost
	}
	return policy.PrefixLocal
}

// linkByHash links b to the block with the given hash, now or when that arrives. A zero hash does nothing.
func (c *catalog) linkByHash(b *block, hash *paging.BlockHash) {
	idx := c.index
	if *hash == (paging.BlockHash{}) || idx.resolve(b.parent) != nil || !idx.isInChain(b) {
		return
	}

	n := idx.namespaceOf(b)
	parent := idx.find(n, hash)
	key := policyKey(n, hash)
	switch _, wasBorrowed := n.tenant.borrows.Find(key); {
	// A borrowed copy may well be evicted for b's own write, which must not make b an orphan. A parent that was borrowed
	// lately is on a peer too, even if this node once evicted a copy of its own.
	case (parent != nil && parent.state == borrowed) || (parent == nil && wasBorrowed):
		b.parent = parentOnPeer
	case parent != nil:
		if idx.link(b, parent); !c.storedParts(parent).IsEmpty() {
			return
		}
	case c.wasEvicted(n, hash):
		b.parent = evictedParent
	}
	idx.awaitParent(b, key)
}

// awaitParent makes adoptChild link b to the block with the given policyKey.
func (idx *index) awaitParent(b *block, key uint64) {
	// Bound the map by clearing it. The next read of a forgotten child links it.
	if len(idx.awaitedParents) >= maxAwaitedParents {
		clear(idx.awaitedParents)
	}
	idx.awaitedParents[key] = b.ref()
}

// adoptChild links the block that arrived before b, if there is one. b has just entered the policy.
func (l *level) adoptChild(b *block, key uint64) {
	if child := l.index.resolve(l.index.awaitedParents[key]); child != nil {
		l.index.link(child, b)
		l.linkInPolicy(child)
	}
}

// linkInPolicy makes the policy look for b's parent again.
func (l *level) linkInPolicy(b *block) {
	if c := l.copyOf(b); c != nil && c.has(inPolicy) {
		l.shareOf(b).policy.Link(policy.ID(l.copyID(b)))
	}
}

// parentInPolicy implements policy.Blocks.Parent.
func (l *level) parentInPolicy(id policy.ID) (policy.ID, bool) {
	parent := l.index.resolve(l.index.at(l.copies.At(uint32(id)).block).parent)
	if parent == nil {
		return 0, false
	}
	copyID := l.copyID(parent)
	return policy.ID(copyID), copyID != 0 && l.copies.At(copyID).has(inPolicy)
}

// Parents returns the parent of each block, or a zero hash if the block or its parent is not on this node.
// It returns the errors of Lookup.
func (cl Cluster) Parents(ns paging.NamespaceID, hashes []paging.BlockHash) ([]paging.BlockHash, error) {
	parents := make([]paging.BlockHash, len(hashes))
	err := cl.h.forEachBlock(ns, hashes, func(i int, b *block) {
		if parent := cl.h.catalog.index.resolve(b.parent); parent != nil {
			parents[i] = parent.hash
		}
	})
	return parents, err
}

// fingerprint shortens a block hash to the value of Page.Parent.
func fingerprint(hash *paging.BlockHash) (sum uint64) {
	for word := range slices.Chunk(hash[:], 8) {
		sum = bits.RotateLeft64(sum*goldenRatio, 29) + binary.LittleEndian.Uint64(word)
	}
	return sum
}

// promptKey hashes a block for the table of prompts. A collision only loses an entry, so it needs no secret
// seed, and the same requests always cause the same evictions.
func promptKey(n *namespace, hash *paging.BlockHash) uint64 {
	return bits.RotateLeft64((fingerprint(hash)+uint64(n.num))*goldenRatio, 29)
}

// fingerprinted pairs a block with its own fingerprint, or that of its parent.
type fingerprinted struct {
	block       blockRef
	ns          uint32
	fingerprint uint64
}

func compareFingerprints(a, b fingerprinted) int {
	return cmp.Or(cmp.Compare(a.fingerprint, b.fingerprint), cmp.Compare(a.ns, b.ns))
}

// findParents returns the parent of each child among blocks, or a zero blockRef. It sorts blocks.
func findParents(children, blocks []fingerprinted) []blockRef {
	slices.SortFunc(blocks, compareFingerprints)
	parents := make([]blockRef, len(children))
	for i, child := range children {
		if at, found := slices.BinarySearchFunc(blocks, child, compareFingerprints); found {
			parents[i] = blocks[at].block
		}
	}
	return parents
}
