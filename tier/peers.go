package tier

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Peers gives access to blocks on other nodes. Its methods are called concurrently, and never with
// the Hierarchy's lock held.
type Peers interface {
	// Locate sets peerParts[i] to the parts of hashes[i] that reachable peers claim to have. It
	// does no I/O.
	Locate(ns paging.NamespaceID, hashes []paging.BlockHash, peerParts []paging.PartSet)
	// HasUnreachableHolder reports whether an unreachable peer claims part of a block. It does no
	// I/O.
	HasUnreachableHolder(ns paging.NamespaceID, hash paging.BlockHash) bool
	// FetchRemote reads each page from a peer into its Dst. It calls done exactly once per page,
	// from any goroutine, with the verified checksum or an error, and does not touch that Dst
	// afterwards. It returns when all pages are done, which is promptly once ctx ends.
	FetchRemote(ctx context.Context, ns paging.NamespaceID, pages []RemotePage, done func(i int, sum uint64, err error))
}

// RemotePage is a page to read from a peer.
type RemotePage struct {
	Hash paging.BlockHash
	Part int
	Dst  []byte // destination slot
}

// locateStep is the batch size for Locate. Batching lets a prefix lookup stop at its first gap.
const locateStep = 256

// locateOnPeersLocked looks up missing rows in the directory and replans. It releases h.mu during
// the lookup.
func (f *fetch) locateOnPeersLocked() {
	h := f.h
	if h.cfg.Peers == nil || f.req.Resident || f.req.Local || f.allLocalLocked() {
		return
	}

	f.peerParts = append(f.peerParts[:0], make([]paging.PartSet, len(f.req.Hashes))...)
	stopAtGap := f.ns.plain && f.req.Mode == ModePrefix
	at := 0
	if stopAtGap {
		at = f.usable // earlier rows are stored locally
	}

	absent := false
	for end := false; at < len(f.req.Hashes) && !end; at += locateStep {
		hashes := f.req.Hashes[at:min(at+locateStep, len(f.req.Hashes))]
		f.findLocked(at, at+len(hashes)) // earlier results may be stale after unlocking
		local := make([]paging.PartSet, len(hashes))
		for i := range hashes {
			local[i] = f.availableLocked(at + i)
		}

		remote := f.peerParts[at : at+len(hashes)]
		h.mu.Unlock()
		h.cfg.Peers.Locate(f.req.Namespace, hashes, remote)
		if !absent { // only the first missing block needs a precise reason
			for i := range remote {
				absent = remote[i].Union(local[i]).IsEmpty()
				if absent {
					if h.cfg.Peers.HasUnreachableHolder(f.req.Namespace, hashes[i]) {
						f.unreachableRow = at + i + 1
					}
					break
				}
			}
		}

		h.mu.Lock()
		for i := range remote {
			end = end || (stopAtGap && !remote[i].Union(local[i]).Contains(f.parts))
		}
	}
	f.findAllLocked()
	f.usable = f.planLocked()
}

// allLocalLocked reports whether this node stores every requested row.
func (f *fetch) allLocalLocked() bool {
	if f.req.Mode == ModePrefix {
		return f.usable == f.limit
	}
	for i := range f.req.Hashes {
		if !f.availableLocked(i).Contains(f.ns.pagesAt(f.position(i), f.parts)) {
			return false
		}
	}
	return true
}

// retryOnPeersLocked switches a row to peers after its local load failed, at most once. It reports
// whether a peer has the block. It releases h.mu during the lookup.
func (f *fetch) retryOnPeersLocked(i int) bool {
	h := f.h
	if h.cfg.Peers == nil || f.req.Resident || f.req.Local || f.localFailed[i] {
		return false
	}

	f.localFailed[i] = true
	var remote [1]paging.PartSet
	h.mu.Unlock()

	h.cfg.Peers.Locate(f.req.Namespace, f.req.Hashes[i:i+1], remote[:])
	h.mu.Lock()
	if f.peerParts == nil {
		f.peerParts = make([]paging.PartSet, len(f.req.Hashes))
	}
	f.peerParts[i] = remote[0]
	return remote[0].Overlaps(f.parts)
}

// fetchRemoteLocked reads pages from peers into their slots. It releases h.mu while waiting.
func (h *Hierarchy) fetchRemoteLocked(ctx context.Context, n *namespace, items []loadItem) {
	pages := make([]RemotePage, len(items))
	for i, it := range items {
		b := h.mu.index.at(it.l.id)
		pages[i] = RemotePage{Hash: b.hash, Part: it.part, Dst: h.cfg.Arena.Bytes(it.ram, n.bytes[it.part])}
	}

	h.mu.loads.remotePages += len(items)
	h.mu.Unlock()
	h.cfg.Peers.FetchRemote(ctx, n.id, pages, func(i int, sum uint64, err error) {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.mu.loads.remotePages--
		h.finishRemoteLoadLocked(items[i], sum, err)
	})
	h.mu.Lock()
}

// finishRemoteLoadLocked publishes a page received from a peer, or frees its slot on error.
func (h *Hierarchy) finishRemoteLoadLocked(it loadItem, sum uint64, err error) {
	b := h.mu.index.at(it.l.id)
	n := h.namespaceOf(b)
	m := &h.mu.metrics
	if err != nil {
		h.freeReservedLocked(n, it.part, it.ram)
		it.l.reason = reasonOfRemote(err)
		m.RemoteFailedPages++
		h.finishItemLocked(it)
		return
	}

	h.invalidateDiskCopyLocked(it.l.id, b, it.part, sum)
	if b.flags.has(dropped) {
		h.freeReservedLocked(n, it.part, it.ram)
		it.l.reason = paging.ReasonNotFound
	} else {
		n.tenant.reservedBytes -= n.slot[it.part]
		h.publishLocked(b, it.part, it.ram, sum)
		h.chargePinLocked(it.l.id, b)
		m.RemotePages++
		m.RemoteBytes += int64(n.bytes[it.part])
	}
	h.finishItemLocked(it)
}

func reasonOfRemote(err error) paging.Reason {
	switch {
	case errors.Is(err, paging.ErrCorrupt):
		return paging.ReasonCorrupt
	case errors.Is(err, paging.ErrNotFound):
		return paging.ReasonNotFound
	case errors.Is(err, paging.ErrExpired), errors.Is(err, context.DeadlineExceeded):
		return paging.ReasonTimeout
	case errors.Is(err, context.Canceled):
		return paging.ReasonCancelled
	case errors.Is(err, paging.ErrClosed):
		return paging.ReasonStopping
	case errors.Is(err, paging.ErrIO):
		return paging.ReasonIO
	}
	return paging.ReasonUnreachable
}

// maxRemotePrefetches limits the prefetches that read from peers concurrently.
const maxRemotePrefetches = 16

// prefetchRemoteLocked reads a prefetch's remote pages in the background.
func (h *Hierarchy) prefetchRemoteLocked(deadline time.Time, n *namespace, items []loadItem) {
	if len(items) == 0 {
		return
	}

	items = slices.Clone(items)
	h.mu.loads.remotePrefetches++

	// The goroutine exits at the deadline or when Close begins.
	h.workers.Go(func() {
		ctx, cancel := context.WithDeadline(h.acceptCtx, deadline)
		defer cancel()
		h.mu.Lock()
		defer h.mu.Unlock()
		h.fetchRemoteLocked(ctx, n, items)
		h.mu.loads.remotePrefetches--
	})
}
