package placement

import (
	"encoding/binary"
	"slices"
	"sort"

	"github.com/kvtier/kvtier/paging"
)

// Chains finds the prefixes that a node's sessions share. A session's chain is its sequence of block
// hashes. A hash covers everything before it, so the chains form a radix tree whose edges are runs
// of consecutive blocks. The zero value is empty. It is not safe for concurrent use.
type Chains struct {
	runs []ChainRun
	ends []chainEnd

	// index maps the first 8 bytes of a block's hash to the last run of the session that added it.
	index      map[paging.NamespaceID]map[uint64]int
	indexSpace int // blocks that can still be added to index
}

// chainEnd links a session to its last run.
type chainEnd struct {
	session string
	run     int
}

// maxChainBlocks limits the index to about 150 MB. Later blocks are matched against it but not
// added.
const maxChainBlocks = 4 << 20

// ChainRun is an edge of the tree: consecutive blocks that belong to the same sessions.
type ChainRun struct {
	Parent   int // index of the parent run, or -1
	Bytes    TierBytes
	Tip      paging.BlockID // its last block
	Sessions []string       // sessions whose last shared run this is

	first, end int // the run covers chain positions [first, end)
}

// Add inserts a session's chain. sizeOf returns the local size of the blocks in [from, to).
func (c *Chains) Add(
	session string,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	sizeOf func(from, to int) TierBytes,
) {
	if c.index == nil {
		c.index = map[paging.NamespaceID]map[uint64]int{}
		c.indexSpace = maxChainBlocks
	}

	index := c.index[ns]
	if index == nil {
		index = map[uint64]int{}
		c.index[ns] = index
	}

	// The known blocks form a prefix of the chain, so a binary search finds where it branches off.
	key := func(i int) uint64 { return binary.LittleEndian.Uint64(hashes[i][:]) }
	commonBlocks := sort.Search(len(hashes), func(i int) bool { _, known := index[key(i)]; return !known })
	run := ChainRun{Parent: -1, first: commonBlocks, end: len(hashes)}
	if commonBlocks > 0 {
		tip := paging.BlockID{Namespace: ns, Hash: hashes[commonBlocks-1]}
		run.Parent = c.splitAt(index[key(commonBlocks-1)], commonBlocks, tip, sizeOf)
	}

	run.Bytes = sizeOf(commonBlocks, len(hashes))
	if len(hashes) > 0 {
		run.Tip = paging.BlockID{Namespace: ns, Hash: hashes[len(hashes)-1]}
	}

	// Add the rest of the chain as a new run, and index its blocks for later sessions to branch from.
	c.ends = append(c.ends, chainEnd{session, len(c.runs)})
	for i := commonBlocks; i < len(hashes) && c.indexSpace > 0; i++ {
		index[key(i)] = len(c.runs)
		c.indexSpace--
	}
	c.runs = append(c.runs, run)
}

// splitAt returns the ancestor of run i that ends at position end, splitting a run if necessary.
func (c *Chains) splitAt(i, end int, tip paging.BlockID, sizeOf func(from, to int) TierBytes) int {
	for c.runs[i].first >= end {
		i = c.runs[i].Parent
	}

	run := &c.runs[i]
	if run.end <= end {
		return i
	}

	// The position falls inside this run. Split off its head as the new parent, so that the indexes
	// of existing runs stay valid.
	head := ChainRun{Parent: run.Parent, Bytes: sizeOf(run.first, end), Tip: tip, first: run.first, end: end}
	for t := range head.Bytes {
		head.Bytes[t] = min(head.Bytes[t], run.Bytes[t]) // blocks may have changed their tier since
	}

	run.Parent, run.first, run.Bytes = len(c.runs), end, run.Bytes.minus(head.Bytes)
	c.runs = append(c.runs, head)
	return run.Parent
}

// Bytes returns the total size, counting each block once.
func (c *Chains) Bytes() (sum TierBytes) {
	for i := range c.runs {
		sum = sum.plus(c.runs[i].Bytes)
	}
	return sum
}

// Shared returns up to limit shared runs, parents first. Parent indexes refer to the result.
func (c *Chains) Shared(limit int) (out []ChainRun) {
	// A run is shared exactly if another run continues it.
	hasChild := make([]bool, len(c.runs))
	for i := range c.runs {
		if parent := c.runs[i].Parent; parent >= 0 {
			hasChild[parent] = true
		}
	}

	var shared []int
	for i, isParent := range hasChild {
		if isParent {
			shared = append(shared, i)
		}
	}

	// A parent starts before its children, so this order puts parents first, and the limit never
	// keeps a run whose parent was cut.
	slices.SortStableFunc(shared, func(a, b int) int { return c.runs[a].first - c.runs[b].first })
	outIndex := map[int]int{-1: -1}
	for _, i := range shared[:min(len(shared), limit)] {
		sharedRun := c.runs[i]
		sharedRun.Parent = outIndex[sharedRun.Parent]
		outIndex[i] = len(out)
		out = append(out, sharedRun)
	}

	// Attach each session to its deepest run that made it into the result.
	for _, e := range c.ends {
		i, known := outIndex[e.run]
		for run := e.run; !known; i, known = outIndex[run] {
			run = c.runs[run].Parent
		}
		if i >= 0 {
			out[i].Sessions = append(out[i].Sessions, e.session)
		}
	}
	return out
}
