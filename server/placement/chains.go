package placement

import (
	"encoding/binary"
	"slices"
	"sort"

	"github.com/kvtier/kvtier/paging"
)

// Chains finds out what the sessions of a node have in common: forks what is before they
// part, others a prompt with which all begin. The zero value has no session. Not safe for
// concurrent use.
//
// The name of a block stands for all that is before it. So chains that have one in common are
// the same up to there, and together they are a tree of runs.
type Chains struct {
	runs []ChainRun
	ends []chainEnd
	at   map[paging.NamespaceID]map[uint64]int // by the begin of a block's name: the last run of the session that came with it
	room int                                   // blocks that may be entered in at; 0: it is not made
}

// chainEnd says which run a session ends with, which came with it.
type chainEnd struct {
	session string
	run     int
}

// maxChainBlocks bounds the memory that is used, to 150 MB. What comes after so many blocks
// is compared with these only.
const maxChainBlocks = 4 << 20

// ChainRun is a run of blocks that sessions have in common, or that one has alone.
type ChainRun struct {
	Before   int // the run that it goes on from; -1: it is a begin
	Bytes    TierBytes
	Tip      paging.BlockID // its last block
	Sessions []string       // that have it, and no later run that is shared

	first, end int // positions in a chain
}

// Add enters a session with the names of its blocks. bytes tells what the node has of those
// from position from to to.
func (c *Chains) Add(session string, ns paging.NamespaceID, names []paging.BlockHash, bytes func(from, to int) TierBytes) {
	if c.at == nil {
		c.at, c.room = map[paging.NamespaceID]map[uint64]int{}, maxChainBlocks
	}
	at := c.at[ns]
	if at == nil {
		at = map[uint64]int{}
		c.at[ns] = at
	}
	key := func(i int) uint64 { return binary.LittleEndian.Uint64(names[i][:]) }
	common := sort.Search(len(names), func(i int) bool { _, known := at[key(i)]; return !known })
	x := ChainRun{Before: -1, first: common, end: len(names)}
	if common > 0 {
		x.Before = c.part(at[key(common-1)], common, paging.BlockID{Namespace: ns, Hash: names[common-1]}, bytes)
	}
	x.Bytes = bytes(common, len(names))
	if len(names) > 0 {
		x.Tip = paging.BlockID{Namespace: ns, Hash: names[len(names)-1]}
	}
	c.ends = append(c.ends, chainEnd{session, len(c.runs)})
	for i := common; i < len(names) && c.room > 0; i++ {
		at[key(i)] = len(c.runs)
		c.room--
	}
	c.runs = append(c.runs, x)
}

// part returns the run that ends at a position of the chain whose last run is i, and has it
// end there if it goes on.
func (c *Chains) part(i, end int, tip paging.BlockID, bytes func(from, to int) TierBytes) int {
	for c.runs[i].first >= end {
		i = c.runs[i].Before
	}
	x := &c.runs[i]
	if x.end <= end {
		return i
	}
	head := ChainRun{Before: x.Before, Bytes: bytes(x.first, end), Tip: tip, first: x.first, end: end}
	for t := range head.Bytes {
		head.Bytes[t] = min(head.Bytes[t], x.Bytes[t]) // blocks may have changed their tier since
	}
	x.Before, x.first, x.Bytes = len(c.runs), end, x.Bytes.minus(head.Bytes)
	c.runs = append(c.runs, head)
	return x.Before
}

// Bytes is what all sessions have together, each block once.
func (c *Chains) Bytes() (sum TierBytes) {
	for i := range c.runs {
		sum = sum.plus(c.runs[i].Bytes)
	}
	return sum
}

// Shared are at most so many runs that several sessions have, each after the one that it
// goes on from. Before counts in them.
func (c *Chains) Shared(most int) (out []ChainRun) {
	goesOn := make([]bool, len(c.runs))
	for i := range c.runs {
		if before := c.runs[i].Before; before >= 0 {
			goesOn[before] = true
		}
	}
	var shared []int
	for i, yes := range goesOn {
		if yes {
			shared = append(shared, i)
		}
	}
	slices.SortStableFunc(shared, func(a, b int) int { return c.runs[a].first - c.runs[b].first })
	told := map[int]int{-1: -1}
	for _, i := range shared[:min(len(shared), most)] {
		x := c.runs[i]
		x.Before = told[x.Before]
		told[i] = len(out)
		out = append(out, x)
	}
	for _, e := range c.ends {
		i, known := told[e.run]
		for run := e.run; !known; i, known = told[run] {
			run = c.runs[run].Before
		}
		if i >= 0 {
			out[i].Sessions = append(out[i].Sessions, e.session)
		}
	}
	return out
}
