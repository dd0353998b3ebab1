package objectstore

import (
	"fmt"
	"slices"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/aliases"
)

// A purge of aliases.SharedPath must cover every model at that path. The bucket outlives the nodes that know those
// models' names, and a label does not reveal a name. Their labels therefore begin with a mark, and the purge selects
// the marked packs by their namespace IDs.

const (
	sharedPathMark = "/mnt"

	// maxUnnamedNamespaces keeps one purge from filling the list of purges.
	maxUnnamedNamespaces = paging.MaxPurges / 4
)

// marked returns l with its first bytes replaced by the mark.
func (l label) marked() label {
	copy(l[:], sharedPathMark)
	return l
}

// modelLabelOf returns the label of a model, which has the mark if the model is at the shared path.
func modelLabelOf(model string) label {
	if aliases.IsAtSharedPath(model) {
		return labelOf(model).marked()
	}
	return labelOf(model)
}

// isAtPathOf reports whether selector names the shared path, and means s by that.
func (s *scope) isAtPathOf(selector paging.Selector) bool {
	anyModel := paging.Selector{Tenant: selector.Tenant, Namespace: selector.Namespace}
	return selector.Model == aliases.SharedPath && s.model == s.model.marked() && s.isSelectedBy(anyModel)
}

// UnnamedAtSharedPath returns a selector for each stored namespace that requested means by the shared path, and
// that named does not select. With an error, there may be more than those returned. s may be nil.
func (s *Store) UnnamedAtSharedPath(requested paging.Selector, named paging.Selection) (paging.Selection, error) {
	if s == nil || requested.Model != aliases.SharedPath {
		return nil, nil
	}

	// Ask first, because a listing that ends during the scan may add packs behind it.
	isIncomplete := s.isContentUnknown()
	scopes := map[scope]bool{}
	s.index.each(func(p *pack) { scopes[p.scope] = true })

	var unnamed paging.Selection
	for stored := range scopes {
		if !stored.isAtPathOf(requested) || slices.ContainsFunc(named, stored.isSelectedBy) {
			continue
		}
		if len(unnamed) == maxUnnamedNamespaces {
			return unnamed, fmt.Errorf("the object store has over %d namespaces at %s that no node knows; "+
				"purge their tenants instead: %w", maxUnnamedNamespaces, aliases.SharedPath, paging.ErrNoSpace)
		}
		unnamed = append(unnamed, paging.Selector{Tenant: requested.Tenant, Namespace: stored.namespace})
	}
	if isIncomplete {
		return unnamed, fmt.Errorf("the object store may have further models at %s; "+
			"repeat the purge once the node has listed it: %w", aliases.SharedPath, paging.ErrUnavailable)
	}
	return unnamed, nil
}
