package runs

import (
	"slices"
	"sync"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

const (
	// maxCachedPlaces is the least number of blocks that a PlaceCache remembers, and half the most.
	maxCachedPlaces = 1 << 18

	// maxLookupEnds is the number of recent lookups that another can continue. Each that is tried can
	// mistake a block for the next one of its run, so a lone block, which no neighbor confirms, tries few.
	maxLookupEnds     = 128
	maxLoneLookupEnds = 4
)

// PlaceCache remembers in which runs lookups have recently found blocks. The Index is still consulted for
// each use, so an outdated place finds nothing. The zero value is empty. It is safe for concurrent use.
type PlaceCache struct {
	mu            sync.RWMutex
	recent, older map[ids.BlockKey][]Place
	ends          []Place // of the last blocks of lookups, oldest first
}

// Get returns a block's places, which the caller must not modify.
func (c *PlaceCache) Get(k ids.BlockKey) []Place {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if places, ok := c.recent[k]; ok {
		return places
	}
	return c.older[k]
}

// Put replaces a block's places.
func (c *PlaceCache) Put(k ids.BlockKey, places []Place) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.recent == nil || len(c.recent) >= maxCachedPlaces {
		c.older, c.recent = c.recent, map[ids.BlockKey][]Place{}
	}
	c.recent[k] = places
}

// PutEnd records that a lookup ended with block k, which it found.
func (c *PlaceCache) PutEnd(k ids.BlockKey) {
	places := c.Get(k)
	if len(places) == 0 {
		places = []Place{{Anchor: k}}
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	ends := slices.DeleteFunc(slices.Clone(c.ends), func(at Place) bool { return slices.Contains(places, at) })
	ends = append(ends, places...)
	c.ends = ends[max(len(ends)-maxLookupEnds, 0):]
}

// Continue finds the first of keys where an earlier lookup ended, for a caller that reads a run in pieces. It
// leaves their places in the cache. countAfter returns how many of keys a run lists after a place.
func (c *PlaceCache) Continue(keys []ids.BlockKey, countAfter func(Place, []ids.BlockKey) int) {
	if len(c.Get(keys[0])) > 0 {
		return
	}

	c.mu.RLock()
	ends := c.ends
	c.mu.RUnlock()
	if len(keys) == 1 {
		ends = ends[max(len(ends)-maxLoneLookupEnds, 0):]
	}

	places := make([][]Place, min(len(keys), paging.RunBlocks))
	for _, end := range ends {
		if end.Anchor.Tenant() != keys[0].Tenant() {
			continue
		}
		if listed := countAfter(end, keys); listed >= min(len(keys), 2) {
			for i := range listed {
				end.Offset++
				places[i] = append(places[i], end)
			}
		}
	}

	for i := 0; i < len(places) && len(places[i]) > 0; i++ {
		c.Put(keys[i], places[i])
	}
}
