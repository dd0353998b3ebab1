package state

import (
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

// ClaimWatcher is called after a node has gained or lost the changed parts of a block. It may read
// s, and must be quick.
type ClaimWatcher func(s *State, k ids.BlockKey, changed paging.PartSet)

// WatchClaims makes Apply call w, and reports whether s had no watcher before. It may run
// concurrently with reads, but not with Apply or itself.
func (s *State) WatchClaims(w ClaimWatcher) (isFirst bool) {
	isFirst = s.watcher == nil
	s.watcher = w
	return isFirst
}

// ReplayClaims calls w with a tenant's claims in one shard, as if they had just been made.
func (s *State) ReplayClaims(shard int, tenant paging.TenantTag, w ClaimWatcher) {
	for _, c := range s.claims.shards[shard].slots {
		if c.tag != 0 && c.key.Tenant() == tenant {
			_, word := splitTag(c.tag)
			w(s, c.key, paging.PartSet{}.WithWord(word, c.parts))
		}
	}
}

// ClaimedByOthers returns the parts of a block that nodes other than self claim, in whatever state.
func (s *State) ClaimedByOthers(self ids.NodeID, k ids.BlockKey) (parts paging.PartSet) {
	s.claims.each(&k, func(tag uint16, mask uint64) {
		if number, word := splitTag(tag); s.nodesByNumber[number].ID != self {
			parts = parts.WithWord(word, parts.Word(word)|mask)
		}
	})
	return parts
}
