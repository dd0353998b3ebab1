package state

import (
	"bytes"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A node announces a namespace with a PutNamespace command. The recorded time of the announcement
// is renewed at most once per namespaceRenewInterval.
const namespaceRenewInterval = time.Hour

// namespaceTotals tracks the number and size of namespaces, for enforcing each tenant's share, and
// which of them are siblings. It is derived from the namespace records, so snapshots omit it.
type namespaceTotals struct {
	all           paging.NamespaceUsage
	byTenant      map[string]paging.NamespaceUsage
	byTag         map[paging.TenantTag][]string   // the keys of byTenant
	families      map[paging.NamespaceID][][]byte // the members' encodings, by paging.Namespace.Family
	familyChanges map[string]uint64               // by tenant
}

// add counts a namespace if n is 1, and removes it if n is -1.
func (t *namespaceTotals) add(ns *paging.Namespace, n int64, encoded []byte) {
	if t.byTenant == nil {
		t.byTenant = map[string]paging.NamespaceUsage{}
		t.byTag = map[paging.TenantTag][]string{}
		t.families = map[paging.NamespaceID][][]byte{}
		t.familyChanges = map[string]uint64{}
	}

	if ns.Layout.ReshardFormat != "" {
		t.familyChanges[ns.Tenant]++
		family := ns.Family()
		members := slices.DeleteFunc(t.families[family], func(b []byte) bool { return bytes.Equal(b, encoded) })
		if n > 0 {
			members = append(members, encoded)
		}
		t.families[family] = members
		if len(members) == 0 {
			delete(t.families, family)
		}
	}

	tenant := ns.Tenant
	own := t.byTenant[tenant]
	own.Add(n, int64(len(encoded)))
	t.all.Add(n, int64(len(encoded)))
	t.byTenant[tenant] = own

	tag := paging.TagOfTenant(tenant)
	t.byTag[tag] = slices.DeleteFunc(t.byTag[tag], func(name string) bool { return name == tenant })
	if own.Count > 0 {
		t.byTag[tag] = append(t.byTag[tag], tenant)
		return
	}
	delete(t.byTenant, tenant)
	if len(t.byTag[tag]) == 0 {
		delete(t.byTag, tag)
	}
}

// admits reports whether another namespace fits the tenant's share.
func (t *namespaceTotals) admits(tenant string, encoded []byte) bool {
	return t.all.Admits(t.byTenant[tenant], int64(len(encoded)), paging.MaxNamespaces)
}

// PutNamespaceCommand returns the command that announces ns. Its result is Full if the tenant has
// used up its share of the directory's namespaces.
func PutNamespaceCommand(ns *paging.Namespace, aliases ...string) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_PutNamespace{
		PutNamespace: &kvtierv1.PutNamespace{Namespace: paging.EncodeNamespace(ns), Aliases: aliases},
	}}
}

// Aliases returns the other names of a namespace's model. The caller must not modify them.
func (s *State) Aliases(id paging.NamespaceID) []string { return s.namespaces[id].GetAliases() }

// Family returns the encodings of a family's first namespaces. The caller must not modify them.
func (s *State) Family(family paging.NamespaceID) [][]byte {
	members := s.namespaceTotals.families[family]
	return slices.Clone(members[:min(len(members), 1+paging.MaxSiblings)])
}

// FamilyChanges counts how often this replica has added or removed a tenant's reshardable namespaces.
func (s *State) FamilyChanges(tenant string) uint64 { return s.namespaceTotals.familyChanges[tenant] }

// SharesTag reports whether another tenant with this tenant's tag has a namespace.
func (s *State) SharesTag(tenant string, tag paging.TenantTag) bool {
	names := s.namespaceTotals.byTag[tag]
	return slices.ContainsFunc(names, func(name string) bool { return name != tenant })
}

// AdmitsNamespace reports whether announcing ns would succeed.
func (s *State) AdmitsNamespace(ns *paging.Namespace) bool {
	_, known := s.namespaces[ns.ID()]
	return known || s.namespaceTotals.admits(ns.Tenant, paging.EncodeNamespace(ns))
}

// putNamespace adds a namespace, or renews the announcement time and the aliases of a known one.
func (s *State) putNamespace(c *kvtierv1.PutNamespace) Result {
	ns, err := paging.DecodeNamespace(c.GetNamespace())
	if err != nil || len(c.GetNamespace()) > paging.MaxNamespaceBytes || paging.ValidateAliases(c.GetAliases()) != nil {
		return Invalid
	}

	id := ns.ID()
	if rec, known := s.namespaces[id]; known {
		since := rec.GetSinceUnixMs()
		if s.nowMillis-since >= namespaceRenewInterval.Milliseconds() {
			since = s.nowMillis
		}
		s.namespaces[id] = &kvtierv1.NamespaceRecord{
			Namespace:   rec.GetNamespace(),
			SinceUnixMs: since,
			Aliases:     paging.MergeAliases(rec.GetAliases(), c.GetAliases()),
		}
		return OK
	}
	if !s.namespaceTotals.admits(ns.Tenant, c.GetNamespace()) {
		return Full
	}

	encoded := slices.Clone(c.GetNamespace())
	s.namespaces[id] = &kvtierv1.NamespaceRecord{
		Namespace:   encoded,
		SinceUnixMs: s.nowMillis,
		Aliases:     paging.MergeAliases(nil, c.GetAliases()),
	}
	s.namespaceTotals.add(ns, 1, encoded)
	return OK
}

// removeNamespace deletes a namespace, unless it was announced after the command's cutoff time.
func (s *State) removeNamespace(c *kvtierv1.RemoveNamespace) Result {
	var id paging.NamespaceID
	if len(c.GetNamespaceId()) != len(id) {
		return Invalid
	}
	copy(id[:], c.GetNamespaceId())

	rec, known := s.namespaces[id]
	if !known {
		return OK
	}
	if c.GetPutBeforeUnixMs() != 0 && rec.GetSinceUnixMs() >= c.GetPutBeforeUnixMs() {
		return Stale // announced again in the meantime
	}

	delete(s.namespaces, id)
	if ns, err := paging.DecodeNamespace(rec.GetNamespace()); err == nil { // it was decoded when it was added
		s.namespaceTotals.add(ns, -1, rec.GetNamespace())
	}
	return OK
}
