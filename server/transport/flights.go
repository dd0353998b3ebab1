package transport

import (
	"sync"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
)

// flightGroup deduplicates concurrent fetches of a page. The first call leads and the others wait
// for its result.
type flightGroup struct {
	mu        sync.Mutex
	followers map[flight][]follower
}

// flight identifies a page and its expected length.
type flight struct {
	page  paging.PageID
	bytes uint32
}

// follower is page i of a call that waits for the leader.
type follower struct {
	c *fetchCall
	i int
}

func newFlightGroup() *flightGroup { return &flightGroup{followers: map[flight][]follower{}} }

// lead reports whether c is the first to fetch the page. Otherwise it registers c for onLeaderDone.
func (f *flightGroup) lead(id flight, c *fetchCall, i int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	waiting, inFlight := f.followers[id]
	if inFlight {
		f.followers[id] = append(waiting, follower{c, i})
		return false
	}
	f.followers[id] = nil
	return true
}

// finish passes the leader's result, and the sources that it tried, to the followers.
func (f *flightGroup) finish(id flight, owners []placement.NodeID, r Result) {
	f.mu.Lock()
	waiting := f.followers[id]
	delete(f.followers, id)
	f.mu.Unlock()
	for _, w := range waiting {
		w.c.onLeaderDone(w.i, owners, r)
	}
}
