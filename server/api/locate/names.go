package locate

import (
	"slices"

	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// AliasesOf returns the other names of the model of ns, whose ID is id, that any node has recorded.
func (l *Locator) AliasesOf(id paging.NamespaceID, ns *paging.Namespace) []string {
	aliases := slices.Clone(l.Aliases.Of(ns))
	if l.Cluster.Node() != nil {
		l.Cluster.Node().Directory().Read(func(s *dirstate.State) { aliases = append(aliases, s.Aliases(id)...) })
	}
	slices.Sort(aliases)
	return slices.Compact(aliases)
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

	for id, ns := range l.Namespaces() {
		inTenant := s.Tenant == "" || s.Tenant == ns.Tenant
		if !inTenant || ns.Layout.Model == s.Model || !l.HasName(id, ns, s.Model) {
			continue
		}
		resolved := paging.Selector{Tenant: ns.Tenant, Model: ns.Layout.Model, Namespace: s.Namespace}
		if !slices.Contains(selection, resolved) {
			selection = append(selection, resolved)
		}
	}
	return selection
}
