package state

import (
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// ClaimWatcher is called after a node's claim under an anchor has changed. It may read s, and must be
// quick.
type ClaimWatcher func(s *State, anchor ids.BlockKey)

// WatchClaims makes Apply call w, and reports whether s had no watcher before. It may run
// concurrently with reads, but not with Apply or itself.
func (s *State) WatchClaims(w ClaimWatcher) (isFirst bool) {
	isFirst = s.watcher == nil
	s.watcher = w
	return isFirst
}

// ReplayClaims calls w with a tenant's claims in one shard, as if they had just been made.
func (s *State) ReplayClaims(shard int, tenant paging.TenantTag, w ClaimWatcher) {
	slots := s.claims.shards[shard].slots
	for i := range slots {
		if c := &slots[i]; c.tag != 0 && c.key.Tenant() == tenant {
			w(s, c.key)
		}
	}
}

// RunsOfOthers returns the runs that nodes other than self, in whatever state, claim under an anchor.
// They are valid until s changes.
func (s *State) RunsOfOthers(self ids.NodeID, anchor ids.BlockKey) (out []*runs.Members) {
	s.claims.each(&anchor, func(c *claim) {
		if number, _ := splitTag(c.tag); s.nodesByNumber[number].ID != self {
			out = append(out, &c.run)
		}
	})
	return out
}
