package tier

import (
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file remembers the block at which each recent prompt stopped hitting the cache, so that
// operators can have those misses explained.

// missLogSize is the number of misses remembered per namespace. Each namespace has its own log, so
// that a busy engine cannot displace a quiet engine's misses.
const missLogSize = 8

// PromptMiss is the block at which a prompt's usable prefix ended.
type PromptMiss struct {
	Block        paging.BlockID
	Namespace    *paging.Namespace // must not be modified
	At           time.Time         // to the second
	Position     int               // of the block in its chain
	PromptBlocks int
	Reason       paging.Reason
}

// missLog is a ring buffer of a namespace's last misses. Guarded by the indexLock.
type missLog struct {
	entries []PromptMiss
	newest  int
}

// add records a miss. If the newest entry is for the same block, as when a fetch follows a lookup,
// the miss replaces that entry.
func (l *missLog) add(m PromptMiss) {
	switch {
	case len(l.entries) > 0 && l.entries[l.newest].Block == m.Block:
	case len(l.entries) < missLogSize:
		l.newest = len(l.entries)
		l.entries = append(l.entries, m)
	default:
		l.newest = (l.newest + 1) % missLogSize
	}
	l.entries[l.newest] = m
}

// logMiss logs the first miss of a request. The indexLock must be held.
func (n *namespace) logMiss(req *FetchRequest, first paging.MissRange, now uint32) {
	n.misses.add(PromptMiss{
		Block:        paging.BlockID{Namespace: n.id, Hash: req.Hashes[first.Block]},
		Namespace:    n.spec,
		At:           time.Unix(int64(now), 0),
		Position:     req.FirstBlock + first.Block,
		PromptBlocks: req.FirstBlock + len(req.Hashes),
		Reason:       first.Reason,
	})
}

// RecentMisses returns up to limit misses of the selected namespaces, newest first.
func (h *Hierarchy) RecentMisses(s paging.Selection, limit int) (misses []PromptMiss) {
	keepNewest := func() {
		slices.SortStableFunc(misses, func(a, b PromptMiss) int { return b.At.Compare(a.At) })
		misses = misses[:min(len(misses), limit)]
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	for id, n := range h.namespaces.byID {
		if s.Matches(id, n.spec) {
			misses = append(misses, n.misses.entries...)
		}
		if len(misses) > 2*limit {
			keepNewest()
		}
		h.mu.maybeYield(missLogSize * lookupCost)
	}
	keepNewest()
	return misses
}
