package tier

import (
	"slices"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/internal/prompts"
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
	ends    map[chainKey]chainEnds
}

// chainKey identifies the end of a chain, though not always uniquely. Engines write a chain in steps
// and need not name the parent block, so a write is matched to its chain by position and prompt.
type chainKey struct {
	ns     *namespace
	length int    // in whole steps, because writers skip the blocks in between
	prompt uint32 // number in the prompts.Table; 0 if unknown, as during decoding
}

func newChainKey(n *namespace, blocks int) chainKey { return chainKey{ns: n, length: blocks / n.step} }

// chainEnds holds the last windows of the chains with one key. The chains cannot be told apart, so
// none of these blocks becomes spare until all the chains have been continued.
type chainEnds struct {
	chains int
	blocks []blockRef
}

const (
	maxChainKeys    = 1024
	maxBlocksPerKey = 4096

	// A checkpoint is kept every checkpointWindows windows, but no more often than every
	// minCheckpointBlocks blocks.
	checkpointWindows   = 16
	minCheckpointBlocks = 128
)

// recordWrite notes that parts of consecutive blocks of prompt p, which may be nil, are being written
// from position first on. blocks has a zero entry for each one that is not stored.
func (w *windowTracker) recordWrite(
	n *namespace,
	first int,
	parts paging.PartSet,
	blocks []blockRef,
	p *prompts.Prompt[blockRef],
) {
	// Each TP rank writes the same blocks. Follow only one of them.
	if !parts.Has(n.windowedParts.PartAt(0)) {
		return
	}

	index, end := w.catalog.index, first+len(blocks)
	startKey, endKey := newChainKey(n, first), newChainKey(n, end)
	if p != nil {
		startKey.prompt = p.Number
		if endKey.length < int(p.Length)/n.step {
			endKey.prompt = p.Number
		}

		// The previous turn keeps its window until the next fetch, in case this turn is regenerated.
		if parent := index.resolve(p.Parent); parent != nil {
			parent.flags |= continued
		}
	}

	// This write continues one of the chains that end at its first position. If that is the last
	// such chain, their final windows are no longer at an end and are reclassified too.
	ends, head := w.ends[startKey], index.resolve(blocks[0])
	switch {
	case head != nil && head.parent != blockRef{} && len(ends.blocks) > 0 && !slices.Contains(ends.blocks, head.parent):
		// Its parent shows that it belongs to another chain.
	case ends.chains > 1:
		w.ends[startKey] = chainEnds{chains: ends.chains - 1, blocks: ends.blocks}
	default:
		blocks = slices.Concat(ends.blocks, blocks)
		delete(w.ends, startKey)
	}

	// Blocks within one window of the new end keep their window pages. The others are interior.
	var lastWindow []blockRef
	for _, ref := range blocks {
		b := index.resolve(ref)
		if b == nil {
			continue
		}

		successors := endKey.length*n.step - 1 - int(b.position)
		if successors > 0 {
			b.flags |= continued
		}
		if successors < n.windowBlocks {
			lastWindow = append(lastWindow, ref)
		}
		w.setInterior(b, successors >= n.windowBlocks)
	}
	w.addEnd(endKey, lastWindow)
}

// addEnd records one more chain that a write may continue.
func (w *windowTracker) addEnd(key chainKey, lastWindow []blockRef) {
	// Bound the map by clearing it. The only cost is that the forgotten chains keep their window
	// pages until their next fetch.
	if w.ends == nil || len(w.ends) >= maxChainKeys {
		w.ends = make(map[chainKey]chainEnds)
	}

	ends := w.ends[key]
	ends.chains++
	if len(ends.blocks) < maxBlocksPerKey {
		ends.blocks = append(ends.blocks, lastWindow...)
	}
	w.ends[key] = ends
}

// setInterior records whether b is further than a window from the end of its chain. Blocks just
// before a checkpoint or a branch point never become interior.
func (w *windowTracker) setInterior(b *block, isInterior bool) {
	n := w.catalog.index.namespaceOf(b)
	window := max(n.windowBlocks, n.step)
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
