package tier

import (
	"slices"

	"github.com/kvtier/kvtier/paging"
)

// windowTracker finds the sliding-window pages that no request is likely to need.
//
// Some models mix full-attention layers with sliding-window layers, which only attend to the last
// few blocks (the window). Each kind is stored in its own pages. Reusing a prefix takes the
// full-attention pages of all its blocks, but the window pages of only the last few. Window pages
// are therefore useful where a later request may stop matching:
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
}

const (
	// A checkpoint is kept every checkpointWindows windows, but no more often than every
	// minCheckpointBlocks blocks.
	checkpointWindows   = 16
	minCheckpointBlocks = 128
)

// recordWrite notes that parts of consecutive blocks are being written from position first on.
// blocks has a zero entry for each one that is not stored.
func (w *windowTracker) recordWrite(n *namespace, first int, parts paging.PartSet, blocks []blockRef) {
	// Each rank writes the same blocks. Follow only one of them.
	if !parts.Has(n.windowedParts.PartAt(0)) {
		return
	}

	index, end := w.catalog.index, first+len(blocks)
	classify := func(b *block) {
		successors := end - 1 - int(b.position)
		if successors > 0 {
			b.flags |= continued
		}
		w.setInterior(b, successors >= n.windowBlocks)
	}

	// The last window of the previous step is no longer at an end. The previous turn, which has had a hit,
	// keeps its window until the next fetch, in case this turn is regenerated.
	var earlier []*block
	for b := index.resolve(blocks[0]); b != nil && len(earlier) < min(n.windowBlocks, maxHoldCost); {
		if b = index.resolve(b.parent); b == nil {
			break
		}
		b.flags |= continued
		if b.hits > 0 {
			break
		}
		earlier = append(earlier, b)
	}
	for _, b := range slices.Backward(earlier) {
		classify(b)
	}

	for _, ref := range blocks {
		if b := index.resolve(ref); b != nil {
			classify(b)
		}
	}
}

// setInterior records whether b is further than a window from the end of its chain. Blocks just
// before a checkpoint or a branch point never become interior.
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
