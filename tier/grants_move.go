package tier

import (
	"slices"

	"github.com/kvtier/kvtier/paging"
)

// This file lets a drain and the object store take responsibility for granted blocks.

// SetDraining makes the node refuse all grants, its engines' and its peers', or accept them again. It takes no lock.
func (h *Hierarchy) SetDraining(isDraining bool) { h.isDraining.Store(isDraining) }

// SetStopping makes the node refuse all grants for good, whatever SetDraining says later. It takes no lock.
func (h *Hierarchy) SetStopping() { h.isStopping.Store(true) }

// GrantedBlocks returns all blocks that have a grant. Parts is empty for those that cannot be served in full,
// usually because their engine has not stored them yet.
func (h *Hierarchy) GrantedBlocks() (blocks []BlockState) {
	h.mu.Lock()
	defer h.mu.Unlock()

	c := h.catalog
	for id := range c.index.grants {
		if b := c.index.at(id); c.index.isVisible(b) {
			state, required := c.blockState(b), c.index.namespaceOf(b).requiredParts(b)
			if !state.Parts.Contains(required) {
				state.Parts = paging.PartSet{}
			}
			if !state.Parts.Union(required).IsEmpty() { // a block outside every window needs no page
				blocks = append(blocks, state)
			}
		}
		h.mu.maybeYield(4 * lookupCost)
	}
	return blocks
}

// Grants is like Settings, but omits the blocks without a grant.
func (h *Hierarchy) Grants(ns paging.NamespaceID, hashes []paging.BlockHash) []BlockSettings {
	settings, _ := h.Settings(ns, hashes) // fails only if no block is here
	return slices.DeleteFunc(settings, func(s BlockSettings) bool { return s.Grant == 0 })
}

// EndGrants ends the grants of blocks, because another node or the object store has taken them over.
func (h *Hierarchy) EndGrants(blocks []paging.BlockID) { h.forEachID(blocks, h.catalog.endGrant) }

// CountBrokenGrants adds the granted tokens that were lost with another node to this one's GrantUsage.
func (cl Cluster) CountBrokenGrants(tokensByTenant map[string]int64) {
	cl.h.mu.Lock()
	defer cl.h.mu.Unlock()
	for name, tokens := range tokensByTenant {
		cl.h.namespaces.ensureTenant(name).grants.countBroken(tokens)
	}
}

// StoreState says what the object store does for a granted block.
type StoreState uint8

// The states.
const (
	StoreUnknown StoreState = iota // the store has not answered
	StorePending                   // the upload must be repeated
	StoreRefused                   // the store has no room for the grant
	StoreKept                      // until the grant ends
)

// TakeNewGrants returns up to limit of a tenant's blocks whose grant has begun or been renewed, or must be
// uploaded again. The caller passes each to SetStoreState.
func (up Uploads) TakeNewGrants(tenant string, limit int) []paging.BlockID {
	return up.h.takeGrants(&up.h.catalog.uploads.newGrants, tenant, limit)
}

// TakeSettledGrants is like TakeNewGrants for the blocks that the store has kept or refused the longest ago.
func (up Uploads) TakeSettledGrants(tenant string, limit int) []paging.BlockID {
	return up.h.takeGrants(&up.h.catalog.uploads.settledGrants, tenant, limit)
}

func (h *Hierarchy) takeGrants(q *uploadQueue, tenant string, limit int) (blocks []paging.BlockID) {
	h.mu.Lock()
	defer h.mu.Unlock()

	idx := h.catalog.index
	for i, t := range h.namespaces.tenants {
		for t.name == tenant && len(blocks) < limit && q.byTenant[i].Len() > 0 {
			b := q.pop(idx, i)
			if b != nil && idx.grants[b.id].arrived && idx.isVisible(b) && !h.catalog.storedParts(b).IsEmpty() {
				blocks = append(blocks, paging.BlockID{Namespace: idx.namespaceOf(b).id, Hash: b.hash})
			}
			h.mu.maybeYield(lookupCost)
		}
	}
	return blocks
}

// SetStoreState records the state of blocks, unless it is unknown, and queues them again.
func (up Uploads) SetStoreState(blocks []paging.BlockID, state StoreState) {
	c, q := up.h.catalog, &up.h.catalog.uploads.settledGrants
	if state == StoreUnknown || state == StorePending {
		q = &c.uploads.newGrants
	}

	up.h.forEachID(blocks, func(b *block) {
		if g := c.index.grants[b.id]; g.arrived {
			if state != StoreUnknown && state != g.store {
				g.store = state
				c.updateGrant(b, g)
			}
			c.uploads.push(q, c.index, b)
		}
	})
}

// TenantCount returns the number of tenants, including those that have stored nothing yet.
func (up Uploads) TenantCount() int {
	h := up.h
	h.mu.Lock()
	defer h.mu.Unlock()
	return max(1, len(h.namespaces.quotas), len(h.namespaces.tenants))
}
