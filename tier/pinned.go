package tier

import (
	"sync/atomic"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// PinnedPages is the result of Fetch: a matrix of pages, with a row for each block and a column for
// each requested part. Its pages stay in place until Release. Callers must not modify its fields.
type PinnedPages struct {
	UsableBlocks int            // length of the usable prefix; in ModeSet, the number of complete blocks
	UsableTokens uint64         // tokens in the usable prefix; 0 in ModeSet
	Parts        paging.PartSet // the part of each column, ascending
	Columns      int            // Parts.Len()
	// Slots is a row-major [rows][Columns] matrix, with one row per returned block (per requested
	// block in ModeSet). A zero Slot means no page.
	Slots  []paging.Slot
	Tiers  []paging.Tier // source tier per row; TierNone for a miss
	Misses []paging.MissRange

	h     *Hierarchy
	level *level        // RAM or a device
	ids   []blockID     // per row; 0 if not pinned
	refs  []storage.Ref // parallel to Slots

	released atomic.Bool
}

// newPinnedPages returns a result of the given shape that holds no pages yet.
func newPinnedPages(h *Hierarchy, l *level, parts paging.PartSet, rows int) *PinnedPages {
	columns := parts.Len()
	return &PinnedPages{
		Parts:   parts,
		Columns: columns,
		Slots:   make([]paging.Slot, rows*columns),
		Tiers:   make([]paging.Tier, rows),
		h:       h,
		level:   l,
		ids:     make([]blockID, rows),
		refs:    make([]storage.Ref, rows*columns),
	}
}

// Page returns the bytes of one page, or nil. They are read-only and valid until Release.
func (pinned *PinnedPages) Page(row, column int) []byte {
	i := row*pinned.Columns + column
	if pinned.refs[i] == 0 {
		return nil
	}
	return pinned.level.arena.Bytes(pinned.refs[i], pinned.Slots[i].Bytes)
}

// Intact reports whether no slot has been reused since Fetch. Call it before Release.
func (pinned *PinnedPages) Intact() bool {
	for i, r := range pinned.refs {
		if r != 0 && pinned.level.arena.Slot(r, pinned.Slots[i].Bytes, 0).Generation != pinned.Slots[i].Generation {
			return false
		}
	}
	return true
}

// Release unpins the pages and reports whether they stayed intact (see Intact). It is idempotent.
func (pinned *PinnedPages) Release() (intact bool) {
	if pinned.released.Swap(true) {
		return true // the extents may be gone
	}

	// Check the slots before unpinning them, because they may be reused immediately afterwards.
	h := pinned.h
	intact = pinned.Intact()
	h.mu.Lock()
	defer h.mu.Unlock()

	ids := pinned.ids
	if ids == nil {
		return intact
	}
	pinned.ids = nil

	// Unpin the head first; see level.makeEvictable.
	for _, id := range ids {
		if id != 0 {
			h.catalog.unpin(pinned.level, h.catalog.index.at(id))
			h.mu.maybeYield(lookupCost)
		}
	}
	h.metrics.PinnedSets--
	h.catalog.loadEnded.notify()
	return intact
}

// MarkRevoked records that the engine's lease was revoked, so that History can explain a later
// eviction. Call it before Release.
func (pinned *PinnedPages) MarkRevoked() {
	h, c := pinned.h, pinned.h.catalog
	h.mu.Lock()
	defer h.mu.Unlock()

	for _, id := range pinned.ids {
		if id != 0 {
			b := c.index.at(id)
			c.history.append(c.index.hash(b.ns, &b.hash), RemovalLeaseLost)
			h.mu.maybeYield(lookupCost)
		}
	}
}
