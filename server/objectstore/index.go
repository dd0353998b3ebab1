package objectstore

import (
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// PackIndexBytes is about the memory that the index needs for one pack.
const PackIndexBytes = 512

// index lists a bounded number of packs by anchor. It is safe for concurrent use.
type index struct {
	limit   int
	changed func(anchor ids.BlockKey) // called without the lock

	mu       sync.RWMutex
	byAnchor map[ids.BlockKey][]*pack
	count    int
}

// add records that a pack exists. It returns false if the index is full.
func (x *index) add(id *packID, bytes int64, modified time.Time, listed bool) bool {
	x.mu.Lock()
	for _, p := range x.byAnchor[id.anchor] {
		if p.packID == *id {
			p.seen, p.listed = time.Now(), p.listed || listed
			x.mu.Unlock()
			return true
		}
	}

	hasRoom := x.count < x.limit
	if hasRoom {
		p := &pack{packID: *id, bytes: bytes, used: modified, seen: time.Now(), listed: listed}
		x.byAnchor[id.anchor] = append(x.byAnchor[id.anchor], p)
		x.count++
	}
	x.mu.Unlock()

	if hasRoom {
		x.changed(id.anchor)
	}
	return hasRoom
}

// remove forgets a pack, if the index has it.
func (x *index) remove(id *packID) {
	x.mu.Lock()
	before := x.byAnchor[id.anchor]
	rest := slices.DeleteFunc(before, func(p *pack) bool { return p.packID == *id })
	x.count -= len(before) - len(rest)
	if x.byAnchor[id.anchor] = rest; len(rest) == 0 {
		delete(x.byAnchor, id.anchor)
	}
	x.mu.Unlock()
	x.changed(id.anchor)
}

// wasListed reports whether a listing has shown a pack.
func (x *index) wasListed(id *packID) bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return slices.ContainsFunc(x.byAnchor[id.anchor], func(p *pack) bool { return p.listed && p.packID == *id })
}

// markBad hides a pack from readers, and reports whether it was visible.
func (x *index) markBad(p *pack) bool {
	x.mu.Lock()
	wasVisible := !p.bad
	p.bad = true
	x.mu.Unlock()
	x.changed(p.anchor)
	return wasVisible
}

// touch records a use of the packs under an anchor.
func (x *index) touch(anchor ids.BlockKey, now time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, p := range x.byAnchor[anchor] {
		p.used = now
	}
}

// each calls f with a copy of each pack, without holding the lock. The index may change meanwhile, as a
// map may.
func (x *index) each(f func(*pack)) {
	var copies []pack
	x.mu.RLock()
	for _, packs := range x.byAnchor {
		copies = copies[:0]
		for _, p := range packs {
			copies = append(copies, *p)
		}

		x.mu.RUnlock()
		for i := range copies {
			f(&copies[i])
		}
		x.mu.RLock()
	}
	x.mu.RUnlock()
}

func (x *index) len() int {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.count
}

// in returns a view of the readable packs of one generation of a namespace.
func (x *index) in(ns paging.NamespaceID, generation uint64) runs.Index[*pack] {
	return func(anchor *ids.BlockKey, out []runs.Listing[*pack]) []runs.Listing[*pack] {
		x.mu.RLock()
		defer x.mu.RUnlock()
		for _, p := range x.byAnchor[*anchor] {
			if !p.bad && p.namespace == ns && p.generation == generation {
				out = append(out, runs.Listing[*pack]{Holder: p, Run: &p.run})
			}
		}
		return out
	}
}

// reach returns reach with the runs under an anchor.
func (x *index) reach(anchor ids.BlockKey, reach runs.Reach) runs.Reach {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, p := range x.byAnchor[anchor] {
		if !p.bad {
			reach = reach.With(&p.run)
		}
	}
	return reach
}
