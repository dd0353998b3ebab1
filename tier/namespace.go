package tier

import (
	"fmt"
	"slices"

	"github.com/kvtier/kvtier/paging"
)

// namespace is a registered namespace, with values precomputed from its layout.
type namespace struct {
	// Immutable.

	id       paging.NamespaceID
	ns       *paging.Namespace
	num      uint32
	tenant   *tenant
	parts    int
	all      paging.PartSet
	plain    bool     // one page per block and part, and no sliding window
	bytes    []uint32 // page size by part
	slot     []int64  // slot size by part
	allSlots int64    // sum of slot

	// Guarded by Hierarchy.mu.
	blocks int    // index records, including dropped blocks that are still pinned
	used   uint32 // last use, Unix seconds
	refs   int    // references from KeepNamespaces
}

func newNamespace(ns *paging.Namespace, id paging.NamespaceID, num uint32, t *tenant) *namespace {
	n := &namespace{
		id:     id,
		ns:     ns,
		num:    num,
		tenant: t,
		parts:  len(ns.Layout.Parts),
		all:    ns.Layout.AllParts(),
		plain:  true,
	}

	for i := range ns.Layout.Parts {
		p := &ns.Layout.Parts[i]
		n.bytes = append(n.bytes, uint32(p.PageBytes))
		n.slot = append(n.slot, slotBytes(uint32(p.PageBytes)))
		n.allSlots += n.slot[i]
		n.plain = n.plain && p.LastBlocks == 0 && p.BlocksPerPage == 1
	}
	return n
}

// slotBytes rounds a page size up to its slot size.
func slotBytes(pageBytes uint32) int64 {
	return (int64(pageBytes) + paging.UnitBytes - 1) &^ (paging.UnitBytes - 1)
}

// slotsOf returns the total slot size of parts.
func (n *namespace) slotsOf(parts paging.PartSet) int64 {
	if parts == n.all {
		return n.allSlots
	}
	var sum int64
	for i, b := range n.slot {
		if parts.Has(i) {
			sum += b
		}
	}
	return sum
}

// bytesOf returns the total page size of parts.
func (n *namespace) bytesOf(parts paging.PartSet) int64 {
	var sum int64
	for i, b := range n.bytes {
		if parts.Has(i) {
			sum += int64(b)
		}
	}
	return sum
}

// hasSlot reports whether any of parts has the given slot size.
func (n *namespace) hasSlot(parts paging.PartSet, slot int64) bool {
	for part, s := range n.slot {
		if s == slot && parts.Has(part) {
			return true
		}
	}
	return false
}

// pagesAt is Layout.PagesAt with a fast path for plain layouts.
func (n *namespace) pagesAt(position int, parts paging.PartSet) paging.PartSet {
	if n.plain {
		return parts
	}
	return n.ns.Layout.PagesAt(position, parts)
}

// needed is Layout.Needed with a fast path for plain layouts.
func (n *namespace) needed(usable, position int, parts paging.PartSet) paging.PartSet {
	if n.plain {
		if position < usable {
			return parts
		}
		return paging.PartSet{}
	}
	return n.ns.Layout.Needed(usable, position, parts)
}

// usable is Layout.UsablePrefix with a fast path for plain layouts.
func (n *namespace) usable(first, blocks int, parts paging.PartSet, have func(row int) paging.PartSet) int {
	if n.plain {
		for i := range blocks {
			if !have(i).Contains(parts) {
				return i
			}
		}
		return blocks
	}
	return n.ns.Layout.UsablePrefix(first, blocks, parts, have)
}

// maxPosition bounds positions in a chain.
const maxPosition = 1 << 30

// check validates a request's block count, start position and parts.
func (n *namespace) check(blocks, first int, parts paging.PartSet) error {
	switch {
	case blocks == 0 || blocks > paging.MaxCallBlocks:
		return fmt.Errorf("%d block hashes, want 1 to %d: %w", blocks, paging.MaxCallBlocks, paging.ErrInvalid)
	case !n.all.Contains(parts):
		return fmt.Errorf("part set %v is invalid for a layout with %d parts: %w",
			parts, n.parts, paging.ErrInvalid)
	case blocks*parts.Len() > paging.MaxCallPages:
		return fmt.Errorf("%d blocks of %d parts, want at most %d pages: %w",
			blocks, parts.Len(), paging.MaxCallPages, paging.ErrInvalid)
	case first < 0 || first > maxPosition-blocks:
		return fmt.Errorf("first block %d, want 0 to %d: %w", first, maxPosition-blocks, paging.ErrInvalid)
	}
	return nil
}

// RegisterNamespace registers ns and returns its id. It is idempotent. ns is retained and must not
// be modified afterwards.
//
// It returns paging.ErrBadLayout (including for pages larger than an extent), paging.ErrInvalid,
// paging.ErrNoSpace (MaxNamespaces reached) or paging.ErrClosed. A failure to persist the namespace
// is only logged; write-back retries it.
func (h *Hierarchy) RegisterNamespace(ns *paging.Namespace) (paging.NamespaceID, error) {
	if err := ns.Validate(); err != nil {
		return paging.NamespaceID{}, err
	}

	id := ns.ID()
	previous, err := h.addNamespace(ns, id)
	if err != nil {
		return id, err
	}

	// An accidental layout change looks like a cold cache, so point it out.
	if previous != nil {
		if differs := paging.DiffLayouts(&previous.Layout, &ns.Layout); differs != "" {
			h.log.Info(
				"model registered with a different layout; it shares no pages with the earlier namespace",
				"namespace",
				id.Short(),
				"before",
				previous.ID().Short(),
				"model",
				ns.Layout.Model,
				"tenant",
				ns.Tenant,
				"differs",
				differs,
			)
		}
	}

	if h.cfg.Durable == nil {
		return id, nil
	}
	if err := h.cfg.Durable.PutNamespace(ns); err != nil {
		h.log.Warn("failed to persist namespace", "namespace", id.Short(), "error", err)
	}
	return id, nil
}

// addNamespace adds ns to the table. For a new namespace, it returns the most recently used one
// with the same tenant and model, if any.
func (h *Hierarchy) addNamespace(ns *paging.Namespace, id paging.NamespaceID) (previous *paging.Namespace, err error) {
	for i := range ns.Layout.Parts {
		if p := &ns.Layout.Parts[i]; h.cfg.MaxPageBytes > 0 && int64(p.PageBytes) > h.cfg.MaxPageBytes {
			return nil, fmt.Errorf(
				"%w: part %q has pages of %d bytes, but this node's limit is %d; increase the RAM budget or the maximum page size",
				paging.ErrBadLayout,
				p.Name,
				p.PageBytes,
				h.cfg.MaxPageBytes,
			)
		}
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	if h.mu.closed {
		return nil, paging.ErrClosed
	}
	if n, known := h.mu.byID[id]; known {
		n.used = h.nowSeconds()
		return nil, nil
	}
	if len(h.mu.byID) >= h.cfg.MaxNamespaces {
		return nil, fmt.Errorf("limit of %d namespaces reached: %w", len(h.mu.byID), paging.ErrNoSpace)
	}

	num := slices.Index(h.mu.namespaces, nil)
	if num < 0 {
		num = len(h.mu.namespaces)
		h.mu.namespaces = append(h.mu.namespaces, nil)
	}

	t, err := h.tenantOfLocked(ns.Tenant)
	if err != nil {
		return nil, err
	}

	previous = h.sameModelLocked(t, ns.Layout.Model)
	n := newNamespace(ns, id, uint32(num), t)
	n.used = h.nowSeconds()
	h.mu.namespaces[num] = n
	h.mu.byID[id] = n
	return previous, nil
}

// KeepNamespaces adds delta (1 or -1) to the namespaces' reference counts. A referenced namespace
// never expires. Unknown ids are ignored.
func (h *Hierarchy) KeepNamespaces(delta int, ids ...paging.NamespaceID) {
	now := h.nowSeconds()
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, id := range ids {
		if n, ok := h.mu.byID[id]; ok {
			n.refs += delta
			n.used = now
		}
	}
}

// sameModelLocked returns the tenant's most recently used namespace for a model, or nil.
func (h *Hierarchy) sameModelLocked(t *tenant, model string) *paging.Namespace {
	var last *namespace
	for _, n := range h.mu.namespaces {
		if n != nil && n.tenant == t && n.ns.Layout.Model == model && (last == nil || n.used >= last.used) {
			last = n
		}
	}
	if last == nil {
		return nil
	}
	return last.ns
}

// Namespace looks up a registered namespace. The caller must not modify it.
func (h *Hierarchy) Namespace(id paging.NamespaceID) (*paging.Namespace, bool) {
	h.mu.lockForHit()
	defer h.mu.Unlock()
	n, ok := h.mu.byID[id]
	if !ok {
		return nil, false
	}
	return n.ns, true
}

// Namespaces returns all registered namespaces, unordered. The caller must not modify them.
func (h *Hierarchy) Namespaces() []*paging.Namespace {
	h.mu.lockForHit()
	defer h.mu.Unlock()
	var out []*paging.Namespace
	for _, n := range h.mu.byID {
		out = append(out, n.ns)
	}
	return out
}

// namespaceLocked looks up a namespace. It fails if the Hierarchy is closed.
func (h *Hierarchy) namespaceLocked(id paging.NamespaceID) (*namespace, error) {
	if h.mu.closed {
		return nil, paging.ErrClosed
	}
	n, ok := h.mu.byID[id]
	if !ok {
		return nil, fmt.Errorf("namespace %s: %w", id.Short(), paging.ErrUnknownNamespace)
	}
	return n, nil
}
