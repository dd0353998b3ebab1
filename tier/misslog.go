package tier

import (
	"time"

	"github.com/kvtier/kvtier/paging"
)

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

// add records a miss. A repeated one, such as a fetch after a lookup, replaces its predecessor.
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

// recordMissLocked logs the first row that the request could not deliver, which must exist.
func (f *fetch) recordMissLocked() {
	if f.req.Uncounted {
		return // the call serves no prompt, or repeats another call
	}

	reason := f.rows[f.usable].reason
	switch {
	case reason != paging.ReasonNone:
	case f.unreachableRow == f.usable+1:
		reason = paging.ReasonUnreachable
	default:
		reason = paging.ReasonNotFound
	}

	f.ns.misses.add(PromptMiss{
		Block:        paging.BlockID{Namespace: f.ns.id, Hash: f.req.Hashes[f.usable]},
		Namespace:    f.ns.ns,
		At:           time.Unix(int64(f.now), 0),
		Position:     f.req.First + f.usable,
		PromptBlocks: f.req.First + len(f.rows),
		Reason:       reason,
	})
}

// RecentMisses returns the last misses of each selected namespace, in no particular order.
func (h *Hierarchy) RecentMisses(s paging.Selector) (all []PromptMiss) {
	h.mu.Lock()
	defer h.mu.Unlock()

	for id, n := range h.namespaces.byID {
		if s.Matches(id, n.ns) {
			all = append(all, n.misses.entries...)
		}
	}
	return all
}
