package tier

import (
	"slices"

	"github.com/kvtier/kvtier/paging"
)

// windowTracker finds the sliding-window pages that no request is likely to need.
//
// Reusing a prefix takes the full-attention pages of all its blocks, but the window pages of only
// the last few. Window pages are therefore useful where a later request may stop matching:
//
//   - at the end of a chain, where the next turn of a conversation resumes;
//   - at a branch point, such as the end of a shared system prompt;
//   - at regular checkpoints, which limit the loss when a request branches somewhere new.
//
// All other blocks are marked as interior. Their window pages are spare, and the levels evict those
// first. A wrong guess only costs a miss, which reveals the branch point.
//
// Layouts in which every part has a window are not tracked. Their interior blocks would disappear
// entirely, and with them the evidence of a branch. Guarded by the indexLock.
type windowTracker struct {
	catalog *catalog
	ends    []chainEnd // most recent last
}

// chainEnd is where a recent write or fetch ended. Engines write a chain in steps and do not name
// the parent block, so a write is taken to continue the latest chain that ended where it begins.
type chainEnd struct {
	ns      *namespace
	length  int
	blocks  []blockRef // the last window, in chain order
	fetched bool       // keep this window for one more turn, in case the turn is regenerated
}

const (
	maxChainEnds = 1024

	// A checkpoint is kept every checkpointWindows windows, but no more often than every
	// minCheckpointBlocks blocks.
	checkpointWindows   = 16
	minCheckpointBlocks = 128
)

// recordWrite notes that parts of consecutive blocks are being written from position first on.
// blocks has a zero entry for each one that is not stored.
func (w *windowTracker) recordWrite(n *namespace, first int, parts paging.PartSet, blocks []blockRef) {
	// Each rank writes the same blocks. Follow only one of them.
	if !parts.Has(n.windowed.PartAt(0)) {
		return
	}

	length := first + len(blocks)
	for i, end := range slices.Backward(w.ends) {
		if end.ns != n || end.length != first {
			continue
		}

		w.ends = slices.Delete(w.ends, i, i+1)
		if !end.fetched {
			blocks = append(end.blocks, blocks...)
		} else if b := w.catalog.index.resolve(end.blocks[0]); b != nil {
			b.flags |= continued
		}
		break
	}

	lastWindow := max(0, len(blocks)-n.windowBlocks)
	for i, ref := range blocks {
		b := w.catalog.index.resolve(ref)
		if b == nil {
			continue
		}
		if i < len(blocks)-1 {
			b.flags |= continued
		}
		w.setInterior(b, i < lastWindow)
	}
	w.addEnd(chainEnd{ns: n, length: length, blocks: slices.Clone(blocks[lastWindow:])})
}

// recordMatch notes that a request matched a stored chain up to the given length, judging by its
// full-attention pages. last is the final matching block. It reports whether the request branches
// off there.
func (w *windowTracker) recordMatch(n *namespace, length int, last *block) (branches bool) {
	w.addEnd(chainEnd{ns: n, length: length, blocks: []blockRef{last.ref()}, fetched: true})
	return last.has(continued)
}

func (w *windowTracker) addEnd(end chainEnd) {
	if len(w.ends) == maxChainEnds {
		w.ends = slices.Delete(w.ends, 0, maxChainEnds/4)
	}
	w.ends = append(w.ends, end)
}

// setInterior records whether b is further than a window from the end of its chain.
func (w *windowTracker) setInterior(b *block, isInterior bool) {
	window := w.catalog.index.namespaceOf(b).windowBlocks
	interval := max(checkpointWindows*window, minCheckpointBlocks)
	beforeCheckpoint := int(b.position)%interval >= interval-window
	if beforeCheckpoint || b.has(beforeBranch) {
		isInterior = false
	}
	if isInterior == b.has(interior) {
		return
	}

	b.flags ^= interior
	for _, l := range w.catalog.levels {
		l.updateSpare(b)
	}
}
