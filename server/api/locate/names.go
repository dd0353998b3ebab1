package locate

import (
	"slices"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/aliases"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// AliasesOf returns the other names of the model of ns, whose ID is id, that any node has recorded.
func (l *Locator) AliasesOf(id paging.NamespaceID, ns *paging.Namespace) []string {
	names := slices.Clone(l.Aliases.Of(ns))
	if l.Cluster.Node() != nil {
		l.Cluster.Node().Directory().Read(func(s *dirstate.State) { names = append(names, s.Aliases(id)...) })
	}

	// Recorded aliases can be displaced by newer ones, but a purge of the path must always find the model.
	if aliases.IsAtSharedPath(ns.Layout.Model) {
		names = append(names, aliases.SharedPath)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// HasName reports whether name is the model of ns, whose ID is id, or one of its aliases.
func (l *Locator) HasName(id paging.NamespaceID, ns *paging.Namespace, name string) bool {
	return ns.Layout.Model == name || slices.Contains(l.AliasesOf(id, ns), name)
}

// Resolve returns s, followed by a selector for each model that a selected tenant knows under the
// alias s.Model.
func (l *Locator) Resolve(s paging.Selector) paging.Selection {
	selection := paging.Selection{s}
	if s.Model == "" {
		return selection
	}

	add := func(tenant, model string) {
		resolved := paging.Selector{Tenant: tenant, Model: model, Namespace: s.Namespace}
		if !slices.Contains(selection, resolved) {
			selection = append(selection, resolved)
		}
	}
	for id, ns := range l.Namespaces() {
		inTenant := s.Tenant == "" || s.Tenant == ns.Tenant
		if inTenant && ns.Layout.Model != s.Model && l.HasName(id, ns, s.Model) {
			add(ns.Tenant, ns.Layout.Model)
		}
	}

	// Like any checkpoint's name, the path must also select pages that are only in the object store or on an
	// offline disk. The node no longer knows their namespaces.
	if s.Model == aliases.SharedPath {
		for _, recorded := range l.Aliases.AtSharedPath(s.Tenant) {
			add(recorded.Tenant, recorded.Model)
		}
	}
	return selection
}
