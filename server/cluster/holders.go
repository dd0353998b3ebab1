package cluster

import (
	"slices"
	"sync"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// This file finds the holders of blocks in the directory, which lists runs. A block is found through
// its neighbors in the list that is looked up, through its ancestors on this node, or where an earlier
// lookup found it or its parent.

const (
	// locateChunk limits the lookups per hold of the directory lock.
	locateChunk = 512

	// maxCachedPlaces is the least number of blocks that a placeCache remembers, and half the most.
	maxCachedPlaces = 1 << 18

	// maxLookupEnds is the number of recent lookups that another can continue. Each that is tried can
	// mistake a block for the next one of its run, so a lone block, which no neighbor confirms, tries few.
	maxLookupEnds     = 128
	maxLoneLookupEnds = 4
)

// ClaimKey returns a block's key in the directory.
func ClaimKey(ns paging.NamespaceID, hash paging.BlockHash) ids.BlockKey {
	return ids.KeyOfBlock(paging.BlockID{Namespace: ns, Hash: hash})
}

// ClaimKeys returns the ClaimKey of each block.
func ClaimKeys(ns paging.NamespaceID, hashes []paging.BlockHash) []ids.BlockKey {
	keys := make([]ids.BlockKey, len(hashes))
	for i := range hashes {
		keys[i] = ClaimKey(ns, hashes[i])
	}
	return keys
}

// Claimants are the nodes whose claims list a block. A claim is a hint, and no proof of the block.
type Claimants struct {
	Up   []dirstate.Holder // up or draining, though perhaps unreachable; sorted by ID
	Down []dirstate.Holder

	places []runs.Place // where peers list the block, other than as an anchor
}

// FindClaimants looks blocks up in the local replica. They may be in any order, but a block that this
// node lacks should come with the blocks around it.
func (n *Node) FindClaimants(keys []ids.BlockKey) []Claimants {
	found := make([]Claimants, len(keys))
	add := func(i int, at runs.Place, h dirstate.Holder, isDown bool) {
		c := &found[i]
		if isDown {
			c.Down = dirstate.AddHolder(c.Down, h)
		} else {
			c.Up = dirstate.AddHolder(c.Up, h)
		}
		if at.Offset > 0 && h.Node != n.cfg.ID && !slices.Contains(c.places, at) {
			c.places = append(c.places, at)
		}
	}

	for from := 0; from < len(keys); from += locateChunk {
		n.Directory().Read(func(s *dirstate.State) { s.Find(keys, from, min(from+locateChunk, len(keys)), add) })
	}

	// Try the other places. Those of a local block are many, so skip them if a peer's run was found.
	var places []runs.Place
	for i := range keys {
		places = append(places[:0], n.places.get(keys[i])...)
		if len(found[i].places) == 0 {
			places = n.claims.placesOf(keys[i], places)
		}
		if len(places) == 0 {
			continue
		}

		n.Directory().Read(func(s *dirstate.State) {
			for _, at := range places {
				s.FindAt(at, &keys[i], func(h dirstate.Holder, isDown bool) { add(i, at, h, isDown) })
			}
		})
	}
	return found
}

// findToFetch is FindClaimants for blocks that may be fetched next, in any order and grouping.
func (n *Node) findToFetch(keys []ids.BlockKey) []Claimants {
	found := n.FindClaimants(keys)
	for i := range found {
		if len(found[i].places) > 0 {
			n.places.put(keys[i], found[i].places)
		}
	}
	return found
}

// continueLookup finds the first of keys where an earlier lookup ended, for a caller that reads a run in
// pieces. It leaves their places in the cache.
func (n *Node) continueLookup(keys []ids.BlockKey) {
	if len(n.places.get(keys[0])) > 0 {
		return
	}

	ends := n.places.recentEnds()
	if len(keys) == 1 {
		ends = ends[max(len(ends)-maxLoneLookupEnds, 0):]
	}

	places := make([][]runs.Place, min(len(keys), paging.RunBlocks))
	n.Directory().Read(func(s *dirstate.State) {
		for _, end := range ends {
			if end.Anchor.Tenant() != keys[0].Tenant() {
				continue
			}
			if listed := s.CountAfter(end, keys); listed >= min(len(keys), 2) {
				for i := range listed {
					end.Offset++
					places[i] = append(places[i], end)
				}
			}
		}
	})

	for i := 0; i < len(places) && len(places[i]) > 0; i++ {
		n.places.put(keys[i], places[i])
	}
}

// Holders calls f with the nodes that claim each block in the local replica, including unreachable
// ones, and the sources of running pulls. See FindClaimants.
func (n *Node) Holders(ns paging.NamespaceID, hashes []paging.BlockHash, f func(i int, holders []dirstate.Holder)) {
	keys := ClaimKeys(ns, hashes)
	for i, c := range n.FindClaimants(keys) {
		f(i, n.pullSources.prepend(keys[i], c.Up))
	}
}

// placeCache remembers in which runs lookups have recently found blocks. The directory is still
// consulted for each use, so an outdated place finds nothing. The zero value is empty.
type placeCache struct {
	mu            sync.RWMutex
	recent, older map[ids.BlockKey][]runs.Place
	ends          []runs.Place // of the last blocks of lookups, oldest first
}

// get returns a block's places, which the caller must not modify.
func (c *placeCache) get(k ids.BlockKey) []runs.Place {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if places, ok := c.recent[k]; ok {
		return places
	}
	return c.older[k]
}

func (c *placeCache) put(k ids.BlockKey, places []runs.Place) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.recent == nil || len(c.recent) >= maxCachedPlaces {
		c.older, c.recent = c.recent, map[ids.BlockKey][]runs.Place{}
	}
	c.recent[k] = places
}

// recentEnds returns the places passed to putEnd, oldest first. The caller must not modify them.
func (c *placeCache) recentEnds() []runs.Place {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.ends
}

// putEnd records that a lookup ended with block k, which a peer has.
func (c *placeCache) putEnd(k ids.BlockKey) {
	places := c.get(k)
	if len(places) == 0 {
		places = []runs.Place{{Anchor: k}}
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	ends := slices.DeleteFunc(slices.Clone(c.ends), func(at runs.Place) bool { return slices.Contains(places, at) })
	ends = append(ends, places...)
	c.ends = ends[max(len(ends)-maxLookupEnds, 0):]
}
