package state

import (
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A node announces a namespace with a PutNamespace command. The recorded time of the announcement
// is renewed at most once per namespaceRenewInterval.
const namespaceRenewInterval = time.Hour

// namespaceTotals tracks the number and size of namespaces, for enforcing each tenant's share. It
// is derived from the namespace records, so snapshots omit it.
type namespaceTotals struct {
	all      paging.NamespaceUsage
	byTenant map[string]paging.NamespaceUsage
}

// add counts n more namespaces of a tenant. n may be negative.
func (t *namespaceTotals) add(tenant string, n int64, encoded []byte) {
	if t.byTenant == nil {
		t.byTenant = map[string]paging.NamespaceUsage{}
	}

	own := t.byTenant[tenant]
	own.Add(n, int64(len(encoded)))
	t.all.Add(n, int64(len(encoded)))
	t.byTenant[tenant] = own
	if own.Count == 0 {
		delete(t.byTenant, tenant)
	}
}

// admits reports whether another namespace fits the tenant's share.
func (t *namespaceTotals) admits(tenant string, encoded []byte) bool {
	return t.all.Admits(t.byTenant[tenant], int64(len(encoded)), paging.MaxNamespaces)
}

// PutNamespaceCommand returns the command that announces ns. Its result is Full if the tenant has
// used up its share of the directory's namespaces.
func PutNamespaceCommand(ns *paging.Namespace) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_PutNamespace{
		PutNamespace: &kvtierv1.PutNamespace{Namespace: paging.EncodeNamespace(ns)},
	}}
}

// AdmitsNamespace reports whether announcing ns would succeed.
func (s *State) AdmitsNamespace(ns *paging.Namespace) bool {
	_, known := s.namespaces[ns.ID()]
	return known || s.namespaceTotals.admits(ns.Tenant, paging.EncodeNamespace(ns))
}

// putNamespace adds a namespace, or renews the announcement time of a known one.
func (s *State) putNamespace(c *kvtierv1.PutNamespace) Result {
	ns, err := paging.DecodeNamespace(c.GetNamespace())
	if err != nil || len(c.GetNamespace()) > paging.MaxNamespaceBytes {
		return Invalid
	}

	id := ns.ID()
	if rec, known := s.namespaces[id]; known {
		if s.nowMillis-rec.GetSinceUnixMs() >= namespaceRenewInterval.Milliseconds() {
			s.namespaces[id] = &kvtierv1.NamespaceRecord{Namespace: rec.GetNamespace(), SinceUnixMs: s.nowMillis}
		}
		return OK
	}
	if !s.namespaceTotals.admits(ns.Tenant, c.GetNamespace()) {
		return Full
	}

	s.namespaces[id] = &kvtierv1.NamespaceRecord{Namespace: slices.Clone(c.GetNamespace()), SinceUnixMs: s.nowMillis}
	s.namespaceTotals.add(ns.Tenant, 1, c.GetNamespace())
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
		s.namespaceTotals.add(ns.Tenant, -1, rec.GetNamespace())
	}
	return OK
}
