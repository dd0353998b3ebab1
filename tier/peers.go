package tier

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file implements the requesting side of a read between nodes. On a local miss, a fetch looks
// up the missing blocks in the cluster directory, and adds those that peers claim to have to the
// blocks that it will return.

// Peers gives access to blocks on other nodes. Its methods are called concurrently, and never with
// the Hierarchy's lock held.
type Peers interface {
	// Locate sets peerParts[i] to the parts of hashes[i] that reachable peers claim to have. It
	// does no I/O.
	Locate(ns paging.NamespaceID, hashes []paging.BlockHash, peerParts []paging.PartSet)
	// HasUnreachableHolder reports whether an unreachable peer claims part of a block. It does no I/O.
	HasUnreachableHolder(ns paging.NamespaceID, hash paging.BlockHash) bool
	// AskToKeep offers the blocks of a save to the peers that claim them, and returns those that a healthy peer has
	// promised to keep before ctx ended. The offer may exceed MaxOfferBlocks. It may also be a pass or a hit,
	// which gets no promises.
	AskToKeep(ctx context.Context, o Offer) []paging.BlockHash
	// Forecast finds the peer from which a load would read each block, and asks those peers how long it would wait for
	// their disks. It returns within a fraction of a second.
	Forecast(ctx context.Context, ns paging.NamespaceID, hashes []paging.BlockHash, due time.Time) PeerForecast
	// FetchRemote reads each page from a peer into its Dst. It calls done exactly once per page,
	// from any goroutine, with the verified checksum or an error, and does not touch that Dst
	// afterwards. It returns when all pages are done, which is promptly once ctx ends.
	FetchRemote(ctx context.Context, ns paging.NamespaceID, pages []RemotePage, done func(i int, sum uint64, err error))
}

// PeerID identifies a peer. The zero value stands for none.
type PeerID [16]byte

// PeerForecast is the result of Peers.Forecast. The zero value says that nothing is known.
type PeerForecast struct {
	Holders []PeerID                 // for each block
	Waits   map[PeerID]time.Duration // see Hierarchy.ForecastPeerLoad
}

// Store describes an object store, whose pages Peers.FetchRemote reads if no peer delivers them. Its methods
// do no I/O and are called concurrently. Only Locate is never called with the Hierarchy's lock held.
type Store interface {
	// Locate is like Peers.Locate.
	Locate(ns paging.NamespaceID, hashes []paging.BlockHash, parts []paging.PartSet)
	// Estimate predicts the wait for the first byte of a load, and then for the rest. Each is 0 if unknown.
	Estimate(blocks int, bytes int64) (latency, transfer time.Duration)
	// Probe asks for a new measurement in the background, because a load was not worth its time.
	Probe()
}

// RemotePage is a page to read from a peer.
type RemotePage struct {
	Hash paging.BlockHash
	Part int
	Dst  []byte // destination slot

	IsCopy bool     // for a prefetch or a migration; the same in all pages of a call
	Due    *DueTime // likewise; may be nil

	// FromStore is set by FetchRemote, before it reports the page, if the object store has delivered it.
	FromStore bool
	// From is set likewise, if a peer has delivered it.
	From PeerID
	// LastUsed is set likewise, if the tenant has a maximum age: the last use of the source's copy, in Unix seconds.
	LastUsed uint32
}

// DueTime says when the pages of one Peers.FetchRemote call are due.
//
// Requests share transfers, so an earlier load may come to wait for some of the pages. The call then inherits that
// load's time, or the load would wait for the turn of the later one. The inheritance ends once the shared pages have
// arrived, because the rest of a long prompt must not overtake other loads on account of a common prefix.
type DueTime struct {
	own       time.Time                 // of the call's own load, or zero
	inherited atomic.Pointer[time.Time] // nil while shared is 0
	shared    int                       // unfinished transfers that have an earlier waiter; guarded by the indexLock
}

// Get returns the current time, or zero if no load waits for the pages. It is safe for concurrent use, and d may be nil.
func (d *DueTime) Get() time.Time {
	if d == nil {
		return time.Time{}
	}
	if inherited := d.inherited.Load(); inherited != nil {
		return *inherited
	}
	return d.own
}

// inheritDueLocked notes that a flow waits for t. It has no effect unless t is being read from a peer.
func (t *transfer) inheritDueLocked(f *flow) {
	d, due := t.due, f.load.Due
	if d == nil || !isEarlier(due, d.own) {
		return
	}
	if isEarlier(due, d.Get()) {
		d.inherited.Store(new(due))
	}
	if !t.hasEarlierWaiter {
		t.hasEarlierWaiter = true
		d.shared++
	}
}

// endInheritanceLocked undoes inheritDueLocked for a transfer that has ended.
func (t *transfer) endInheritanceLocked() {
	if !t.hasEarlierWaiter {
		return
	}
	t.hasEarlierWaiter = false
	t.due.shared--
	if t.due.shared == 0 {
		t.due.inherited.Store(nil)
	}
}

// isEarlier reports whether due time a comes before b. The zero time stands for no load, and comes last.
func isEarlier(a, b time.Time) bool { return !a.IsZero() && (b.IsZero() || a.Before(b)) }

// locateBatchSize is the batch size for Locate. Batching lets a prefix lookup stop at its first gap.
const locateBatchSize = 256

// planWithPeersLocked makes a new plan from the local pages, and extends it with those that the directory lists.
// It releases the lock during the lookup.
func (f *fetch) planWithPeersLocked() {
	f.peerParts, f.storeParts, f.unreachableRow = nil, nil, 0
	f.plannedRows = f.planLocked(f.maxRows)

	peers := f.h.cfg.Peers
	if peers == nil || f.req.ResidentOnly || f.allLocalLocked() {
		return
	}

	// If every block has a page of every part and there is no sliding window, a prefix ends at the
	// first block that no node has, so the search can stop there.
	localRows := 0
	stopAtGap := f.ns.simpleLayout && f.req.Mode == ModePrefix
	if stopAtGap {
		localRows = f.plannedRows
	}

	var local [locateBatchSize]paging.PartSet
	var sawMissingBlock, prefixEnded bool
	for start := localRows; start < len(f.rows) && !prefixEnded; start += locateBatchSize {
		hashes := f.req.Hashes[start:min(start+locateBatchSize, len(f.rows))]
		for i := range hashes {
			local[i] = f.availablePartsLocked(start + i)
		}

		f.h.mu.Unlock()
		if f.peerParts == nil {
			f.peerParts = make([]paging.PartSet, len(f.rows)) // up to 32 MiB, so not under the lock
		}
		remote := f.peerParts[start : start+len(hashes)]
		f.locateRows(start, remote)
		for i := range hashes {
			availableParts := local[i].Union(remote[i])
			prefixEnded = prefixEnded || (stopAtGap && !availableParts.Contains(f.parts))

			// Only the first missing block needs a precise reason.
			if availableParts.IsEmpty() && !sawMissingBlock {
				sawMissingBlock = true
				if peers.HasUnreachableHolder(f.req.Namespace, hashes[i]) {
					// Store the index plus one, because 0 means that no row is unreachable.
					f.unreachableRow = start + i + 1
				}
			}
		}
		f.h.mu.Lock()
	}
	f.plannedRows = f.planLocked(f.maxRows)

	// The local rows are not pinned yet, so some may have been evicted during the lookup.
	if f.plannedRows < localRows {
		f.h.mu.Unlock()
		f.locateRows(0, f.peerParts[:localRows])
		f.h.mu.Lock()
		f.plannedRows = f.planLocked(f.maxRows)
	}
}

// locateRows fills peerParts for the rows from start on.
func (f *fetch) locateRows(start int, peerParts []paging.PartSet) {
	hashes := f.req.Hashes[start : start+len(peerParts)]
	f.h.cfg.Peers.Locate(f.req.Namespace, hashes, peerParts)
	if f.h.cfg.Store == nil {
		return
	}

	found := make([]paging.PartSet, len(hashes))
	f.h.cfg.Store.Locate(f.req.Namespace, hashes, found)
	for i, stored := range found {
		if only := stored.Minus(peerParts[i]); !only.IsEmpty() {
			if f.storeParts == nil {
				f.storeParts = make([]paging.PartSet, len(f.rows))
			}
			f.storeParts[start+i], peerParts[i] = only, peerParts[i].Union(only)
		}
	}
}

// allLocalLocked reports whether this node stores every requested block.
func (f *fetch) allLocalLocked() bool {
	if f.req.Mode == ModePrefix {
		return f.plannedRows == f.maxRows
	}
	for i := range f.req.Hashes {
		f.h.mu.maybeYield(lookupCost)
		if !f.availablePartsLocked(i).Contains(f.ns.pagesAt(f.position(i), f.parts)) {
			return false
		}
	}
	return true
}

// retryOnPeersLocked switches a row to peers after its disk read failed, and reports whether a peer
// has the block. It releases the lock during the lookup.
func (f *fetch) retryOnPeersLocked(i int) bool {
	if f.h.cfg.Peers == nil {
		return false
	}

	if !f.rows[i].skipDisk {
		f.rows[i].skipDisk = true
		f.h.mu.Unlock()
		if f.peerParts == nil {
			f.peerParts = make([]paging.PartSet, len(f.rows))
		}
		f.locateRows(i, f.peerParts[i:i+1])
		f.h.mu.Lock()
	}
	return f.peerParts[i].Overlaps(f.parts)
}

// arrival is the result of reading one RemotePage.
type arrival struct {
	index int
	sum   uint64
	err   error
	at    time.Time
}

// arrivalBuffer collects the results of one Peers.FetchRemote call, so that one hold of the indexLock
// publishes many pages. It is safe for concurrent use.
type arrivalBuffer struct {
	mu           *indexLock
	finishLocked func(arrival)

	pendingMu sync.Mutex // acquired after mu
	pending   []arrival
	timer     *time.Timer // runs while pending is not empty
}

// A page waits for others until there are maxArrivals, or for arrivalDelay. The end of the call publishes
// the rest at once.
const (
	maxArrivals  = 64
	arrivalDelay = 5 * time.Millisecond
)

// add records a result. A failure is reported at once, because it changes the plan of the fetch.
func (b *arrivalBuffer) add(index int, sum uint64, err error) {
	b.pendingMu.Lock()
	b.pending = append(b.pending, arrival{index: index, sum: sum, err: err, at: time.Now()})
	isDue := err != nil || len(b.pending) >= maxArrivals
	if !isDue && b.timer == nil {
		b.timer = time.AfterFunc(arrivalDelay, b.drain)
	}
	b.pendingMu.Unlock()

	if isDue {
		b.drain()
	}
}

func (b *arrivalBuffer) drain() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.drainLocked()
}

func (b *arrivalBuffer) drainLocked() {
	b.pendingMu.Lock()
	defer b.pendingMu.Unlock()

	if b.timer != nil {
		b.timer.Stop()
		b.timer = nil
	}
	for _, a := range b.pending {
		b.finishLocked(a)
	}
	b.pending = b.pending[:0]
}
