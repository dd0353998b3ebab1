package tier

import (
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy"
)

// This file ranks partial blocks: the unfinished attention page and the recurrent states at the end of a prompt.
// An engine stores one as a leaf of the prompt's chain, and the next turn of the conversation supersedes it.
//
// A partial block is many times the size of what a turn adds to the chain, and losing it costs at most one page
// of prefill. So it is not written back, spilled or uploaded, and it becomes low-value once it is superseded. It
// is not part of its chain either: it makes no fork, and the states before it do not become spare.

// partialSuffix ends the hash of every partial block; see docs/reference/formats.md.
const partialSuffix = "\x00partial"

// isPartial reports whether b is a partial block.
func (b *block) isPartial() bool { return IsPartialHash(&b.hash) }

// IsPartialHash reports whether a hash names a partial block.
func IsPartialHash(hash *paging.BlockHash) bool {
	return string(hash[len(hash)-len(partialSuffix):]) == partialSuffix
}

// partialValue is the prefill that a partial block saves per byte, relative to a whole attention page. On average
// it saves half a page, and with its states it takes the space of about four. Half of that ratio did better in
// replays, because a chain that loses its last whole page also loses the states that make the rest usable.
const partialValue = 1.0 / 16

// valueInPolicy implements policy.Blocks.Value.
func (l *level) valueInPolicy(id policy.ID) float32 {
	if l.index.at(l.copies.At(uint32(id)).block).isPartial() {
		return partialValue
	}
	return 1
}

// mayLower reports whether b has had too few hits to withstand a low-value hint. The one hit that a partial
// block may have is that of the turn that supersedes it.
func (b *block) mayLower() bool { return b.hits == 0 || (b.hits == 1 && b.isPartial()) }

// movePartial lowers a partial block that a peer is reading. The peer keeps its copy, because only its engine
// knows when the block is superseded. This copy must last until that engine's other ranks have read their parts.
func (c *catalog) movePartial(b *block) {
	c.index.upcoming[b.id] = time.Now().Add(sameRequestSeconds * time.Second)
	c.lower(b)
}
