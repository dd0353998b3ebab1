package tier

import "github.com/kvtier/kvtier/paging"

// This file lets a copy of a tenant's index be kept outside the Hierarchy. Unlike the change feed,
// it never lags: the copy has a page before the call that stored it returns.

// Presence describes where the parts of a block are.
type Presence struct {
	ID      paging.BlockID
	All     paging.PartSet // the parts of its layout
	Stored  paging.PartSet // in any tier
	Memory  paging.PartSet // in RAM or HBM
	Devices paging.PartSet // in HBM
}

// PresenceWatcher follows the blocks of one tenant. Its methods are called with the Hierarchy's
// lock held, so they must be quick and must not call the Hierarchy.
type PresenceWatcher interface {
	// SetBlock reports the current state of a block.
	SetBlock(p Presence)
	// Invalidate reports that blocks have disappeared without a call of SetBlock.
	Invalidate()
}

// WatchPresence replaces a tenant's watcher, and reports all of the tenant's blocks to it.
func (h *Hierarchy) WatchPresence(tenant string, w PresenceWatcher) {
	h.mu.Lock()
	defer h.mu.Unlock()

	c, t := h.catalog, h.namespaces.ensureTenant(tenant)
	t.watcher = w
	h.eachBlockLocked(func(b *block) {
		if c.index.namespaceOf(b).tenant == t {
			c.reportPresence(b)
		}
	})
}

// BlocksByParts returns how many blocks a tenant has, by the number of parts in their layout.
func (h *Hierarchy) BlocksByParts(tenant string) map[int]int64 {
	h.mu.Lock()
	defer h.mu.Unlock()

	blocks := map[int]int64{}
	for _, n := range h.namespaces.byID {
		if n.tenant.name == tenant {
			blocks[n.numParts] += int64(n.blocks)
		}
	}
	return blocks
}

// ChargeIndex adds bytes to the tenant's use of Config.MaxIndexBytes.
func (h *Hierarchy) ChargeIndex(tenant string, bytes int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.catalog.index.charge(h.namespaces.ensureTenant(tenant), bytes)
}

// blockChanged notifies the change feed and the watcher after b has gained or lost pages.
func (c *catalog) blockChanged(b *block) {
	c.changes.record(c.index.namespaceOf(b), &b.hash)
	c.watchExpiry(b)
	c.reportPresence(b)
}

// reportPresence passes the current state of b's hash to its tenant's watcher, if there is one.
func (c *catalog) reportPresence(b *block) {
	n := c.index.namespaceOf(b)
	if n.tenant.watcher == nil {
		return
	}

	p := Presence{ID: paging.BlockID{Namespace: n.id, Hash: b.hash}, All: n.allParts}
	if !c.index.isVisible(b) {
		b = c.index.find(n.current(), &b.hash) // the block may have been written again
	}
	if b != nil {
		p.Devices = c.partsOnDevices(b)
		p.Memory = p.Devices.Union(c.ram.parts(b))
		p.Stored = p.Memory.Union(c.servedFromDisks(b))
	}
	n.tenant.watcher.SetBlock(p)
}

// RecordLookup has the effects of a Lookup that an engine has answered from a watcher's copy. seen
// is that answer, and has a valid tier for each block. It returns the errors of Lookup.
func (h *Hierarchy) RecordLookup(req FetchRequest, seen Prefix) error {
	f := h.newFetch(FetchRequest{
		Namespace: req.Namespace, Hashes: req.Hashes, FirstBlock: req.FirstBlock, Parts: req.Parts,
	})
	defer h.recycleFetch(f)

	h.mu.lockDeferringHits()
	defer h.mu.Unlock()
	if err := f.validateLocked(); err != nil {
		return err
	}

	// The report does not say how far the full-attention pages reach, here or on peers.
	if f.readsWindows() && seen.UsableBlocks < len(f.rows) {
		f.maxRows = len(f.rows)
		f.planWithPeersLocked()
	}

	// The engine may have computed and stored the missing blocks since, most of them without their windows or states.
	// They were misses anyway.
	f.plannedRows = seen.UsableBlocks
	everyBlockHas := f.parts.Minus(f.ns.windowedParts)
	for i := f.plannedRows; i < len(f.rows); i++ {
		f.maybeYieldLocked()
		b := f.blockLocked(i)
		isComplete := b != nil && h.catalog.servedParts(b).Contains(f.ns.pagesAt(f.position(i), everyBlockHas))
		if isComplete && seen.Tiers[i] == paging.TierNone {
			f.rows[i].reason = paging.ReasonNotFound
		}
	}
	if f.plannedRows > 0 {
		f.blockLocked(f.plannedRows - 1) // resolves the parent of the missing blocks
	}

	f.recordLookupLocked(&req, seen)
	return nil
}
