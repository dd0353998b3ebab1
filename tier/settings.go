package tier

import (
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file exports and imports the retention priorities and pins of blocks, so that they follow
// the blocks when those move to another node.

// BlockSettings is what Retain and Pin have set on a block, in a form that another node can apply.
type BlockSettings struct {
	Hash paging.BlockHash
	// Retention.TTL is the remaining time, or the full TTL if hits refresh it.
	Retention paging.Retention
	Pin       time.Duration // remaining time; 0 if the block is not pinned
}

// settingsOf returns the settings of b, or false if it has none.
func (r *retention) settingsOf(b *block, now uint32) (BlockSettings, bool) {
	remaining := func(until uint32) time.Duration { return time.Duration(until-min(until, now)) * time.Second }

	s := BlockSettings{Hash: b.hash}
	if standing := r.catalog.index.rankOf(b, now); standing.priority > 0 {
		ttl := standing.ttl
		s.Retention = paging.Retention{
			Priority: standing.priority, TTL: remaining(ttl.until), RefreshOnHit: ttl.refresh,
		}
		if ttl.refresh {
			s.Retention.TTL = time.Duration(ttl.seconds) * time.Second
		}
	}
	if pin, held := r.pins.get(r.catalog.ram, b); held {
		s.Pin = remaining(pin.until)
	}
	return s, s.Retention.Priority > 0 || s.Pin > 0
}

// Settings returns the settings of the given blocks, omitting blocks that have none. It returns the
// errors of Lookup.
func (h *Hierarchy) Settings(ns paging.NamespaceID, hashes []paging.BlockHash) (found []BlockSettings, err error) {
	now := nowSeconds()
	err = h.forEachBlock(ns, hashes, func(_ int, b *block) {
		if s, ok := h.retention.settingsOf(b, now); ok {
			found = append(found, s)
		}
	})
	return found, err
}

// AllSettings returns the settings of all blocks that have any, by namespace.
func (h *Hierarchy) AllSettings() map[paging.NamespaceID][]BlockSettings {
	h.mu.Lock()
	defer h.mu.Unlock()

	now := nowSeconds()
	index := h.catalog.index
	found := map[paging.NamespaceID][]BlockSettings{}
	h.eachBlockLocked(func(b *block) {
		if s, ok := h.retention.settingsOf(b, now); ok && index.isVisible(b) {
			id := index.namespaceOf(b).id
			found[id] = append(found[id], s)
		}
	})
	return found
}

// MergeSettings applies settings without weakening any that a block already has. applied[i] is
// false if that block is not stored, or its pin exceeds the limits of Pin. It returns the errors of
// Lookup.
func (h *Hierarchy) MergeSettings(ns paging.NamespaceID, settings []BlockSettings) (applied []bool, err error) {
	hashes := make([]paging.BlockHash, len(settings))
	for i := range settings {
		hashes[i] = settings[i].Hash
	}

	catalog := h.catalog
	now := nowSeconds()
	loads := backgroundLoads{evictor: h.evictor}
	applied = make([]bool, len(settings))
	err = h.forEachBlock(ns, hashes, func(i int, b *block) {
		if catalog.storedParts(b).IsEmpty() {
			return
		}

		want := &settings[i]
		have, _ := h.retention.settingsOf(b, now)
		if outranks(want.Retention, have.Retention) {
			h.retention.retain(b, want.Retention, now)
		}
		if want.Pin > have.Pin {
			if !h.retention.pin(b, now+secondsOf(min(want.Pin, MaxPinTTL))) {
				return
			}
			if !loads.startLocked(b, catalog.servedParts(b).Minus(catalog.ram.parts(b))) {
				h.retention.unpin(b)
				return
			}
		}
		applied[i] = true
	})
	return applied, err
}

// outranks reports whether a has a higher priority than b, or the same one for longer.
func outranks(a, b paging.Retention) bool {
	if a.Priority != b.Priority {
		return a.Priority > b.Priority
	}
	return b.TTL != 0 && (a.TTL == 0 || a.TTL >= b.TTL)
}
