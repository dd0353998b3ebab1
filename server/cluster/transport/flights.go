package transport

import (
	"sync"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

// flightGroup deduplicates concurrent fetches of a page, like x/sync/singleflight but without
// blocking. The first call to ask for a page is its leader and fetches it. Later calls are
// followers: they receive the leader's result through fetchCall.onLeaderDone.
type flightGroup struct {
	mu        sync.Mutex
	followers map[flightKey][]follower // has an entry, possibly empty, for each page being fetched
}

// flightKey identifies a page and its expected length.
type flightKey struct {
	page  paging.PageID
	bytes uint32
}

// follower is a page of a call that waits for the leader's result.
type follower struct {
	call  *fetchCall
	index int // in the call's FetchRequest.Pages
}

func newFlightGroup() *flightGroup { return &flightGroup{followers: map[flightKey][]follower{}} }

// leadOrFollow reports whether call becomes the leader for the page. Otherwise it registers call as
// a follower. index is the position of the page in the call's request.
func (f *flightGroup) leadOrFollow(key flightKey, call *fetchCall, index int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	waiting, inFlight := f.followers[key]
	if inFlight {
		f.followers[key] = append(waiting, follower{call, index})
		return false
	}
	f.followers[key] = nil
	return true
}

// finish passes the leader's result, and its candidate sources, to the followers.
func (f *flightGroup) finish(key flightKey, holders []ids.NodeID, r Result) {
	f.mu.Lock()
	waiting := f.followers[key]
	delete(f.followers, key)
	f.mu.Unlock()
	for _, w := range waiting {
		w.call.onLeaderDone(w.index, holders, r)
	}
}
