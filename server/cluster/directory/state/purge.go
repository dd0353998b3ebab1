package state

import (
	"fmt"
	"slices"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A purge invalidates the pages of the namespaces that match a selector, by raising their
// generation. The directory keeps the list of purges, and each node enforces it on its own tiers.

// EncodeSelector returns the wire form of s.
func EncodeSelector(s paging.Selector) *kvtierv1.NamespaceSelector {
	m := &kvtierv1.NamespaceSelector{Tenant: s.Tenant, Model: s.Model}
	if s.Namespace != (paging.NamespaceID{}) {
		m.NamespaceId = s.Namespace[:]
	}
	return m
}

// DecodeSelector is the inverse of EncodeSelector. It returns paging.ErrInvalid for a malformed
// selector.
func DecodeSelector(m *kvtierv1.NamespaceSelector) (paging.Selector, error) {
	s := paging.Selector{Tenant: m.GetTenant(), Model: m.GetModel()}
	if len(s.Tenant) > paging.MaxTenantBytes || len(s.Model) > paging.MaxNameBytes {
		return s, fmt.Errorf("tenant exceeds %d bytes, or model %d: %w",
			paging.MaxTenantBytes, paging.MaxNameBytes, paging.ErrInvalid)
	}

	// An ID of zeros would select everything.
	id := m.GetNamespaceId()
	copy(s.Namespace[:], id)
	if len(id) != 0 && (len(id) != len(s.Namespace) || s.Namespace == paging.NamespaceID{}) {
		return s, fmt.Errorf("namespace_id is not a namespace id of 32 bytes: %w", paging.ErrInvalid)
	}
	return s, nil
}

// EncodePurges returns the wire form of list.
func EncodePurges(list paging.PurgeList) (records []*kvtierv1.PurgeRecord) {
	for _, p := range list {
		records = append(records, &kvtierv1.PurgeRecord{
			Selector: EncodeSelector(p.Selector), Generation: p.Generation, AdoptedAs: p.AdoptedAs,
		})
	}
	return records
}

// DecodePurges is the inverse of EncodePurges. It returns paging.ErrCorrupt for a malformed list.
func DecodePurges(records []*kvtierv1.PurgeRecord) (list paging.PurgeList, err error) {
	for _, r := range records {
		selector, err := DecodeSelector(r.GetSelector())
		p := paging.Purge{Selector: selector, Generation: r.GetGeneration(), AdoptedAs: r.GetAdoptedAs()}
		if err != nil || p.Sequence() <= list.Latest() || len(list) == paging.MaxPurges {
			return nil, fmt.Errorf("purge record: %w", paging.ErrCorrupt)
		}
		list = append(list, p)
	}
	return list, nil
}

// Purges returns the purges in force.
func (s *State) Purges() paging.PurgeList { return s.purges }

// HasApplied reports whether a recent command with this request ID has been applied.
func (s *State) HasApplied(id RequestID) bool {
	_, done := s.requests.results[id]
	return done
}

// purgeNamespaces records a purge and closes the sessions of the selected namespaces. Each node
// removes its own pages and claims when it sees the new list.
func (s *State) purgeNamespaces(c *kvtierv1.PurgeNamespaces) Result {
	selector, err := DecodeSelector(c.GetSelector())
	if err != nil {
		return Invalid
	}
	if c.GetReinstated() {
		p := paging.Purge{Selector: selector, Generation: c.GetGeneration(), AdoptedAs: c.GetAdoptedAs()}
		s.ReinstatePurges(paging.PurgeList{p})
		return OK
	}

	list, err := s.purges.With(selector, max(s.nowMillis, int64(c.GetGeneration())))
	if err != nil {
		return Full
	}
	s.purges = list
	s.closePurgedSessions(c.GetRequester(), "purge", list[len(list)-1])
	return OK
}

// ReinstatePurges adds the purges that the directory lacks, because a restore or a recovery has
// dropped them.
func (s *State) ReinstatePurges(list paging.PurgeList) {
	for _, p := range list {
		if !s.purges.Includes(p) {
			s.purges = s.purges.Merge(paging.PurgeList{p})
			s.closePurgedSessions(clusterRequester, "purge reinstated", p)
		}
	}
}

// closePurgedSessions closes the sessions that p selects and that were opened before it, and audits
// the purge.
func (s *State) closePurgedSessions(requester, action string, p paging.Purge) {
	// Find the selected sessions first, and remove them after the scan. Cache each namespace's
	// model, so that it is decoded only once.
	var toClose []string
	models := map[paging.NamespaceID]string{}
	s.EachSession(func(rec *Session) bool {
		id := paging.NamespaceID(rec.GetNamespaceId())
		if _, cached := models[id]; !cached {
			models[id] = s.modelOf(id)
		}

		// A generation is at least the directory's time at the purge.
		selected := p.Covers(paging.Selector{Tenant: TenantOf(rec.GetSession()), Model: models[id], Namespace: id})
		if selected && uint64(rec.GetOpenedUnixMs()) <= p.Generation {
			toClose = append(toClose, rec.GetSession())
		}
		return true
	})

	// The scan order is random, so sort the names to make every replica remove them in the same
	// order.
	slices.Sort(toClose)
	for _, name := range toClose {
		s.sessions.remove(name)
	}

	s.audit(requester, action, p.String(),
		fmt.Sprintf("generation %d, closed sessions: %d", p.Generation, len(toClose)))
}

// modelOf returns the model of a namespace, or "" if it is unknown.
func (s *State) modelOf(id paging.NamespaceID) string {
	ns, err := paging.DecodeNamespace(s.namespaces[id].GetNamespace())
	if err != nil {
		return ""
	}
	return ns.Layout.Model
}
