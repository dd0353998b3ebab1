package tier

import (
	"context"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file reads blocks again that a node has borrowed and already evicted, once a session or a priority relies
// on them. Engines name those after a request's load, and by then the request's own writes have usually replaced
// the copies.
//
// A refetch is no prefetch, because queued requests may hold the whole budget for those. It pins one window at a
// time instead, and each tenant runs one at a time.

// refetchTimeout limits each window of a refetch.
const refetchTimeout = time.Minute

// refetchQueue holds a tenant's refetches. Guarded by the indexLock.
type refetchQueue struct {
	chains  []FetchRequest       // the first one is running
	blocks  int                  // in all chains; at most maxBorrowRecords, plus one chain
	waiting map[uint64]onArrival // by policyKey
}

// onArrival is what a block gets once it has been read again.
type onArrival struct {
	retention paging.Retention
	mirrored  bool // it needs a hold, because the policy would take it first, and the pool would rely on its source
}

// refetchBorrowed queues the blocks of a chain that the tenant remembers having borrowed, and no longer has.
func (h *Hierarchy) refetchBorrowed(ns paging.NamespaceID, hashes []paging.BlockHash, mirrored bool) {
	h.mu.Lock()
	defer h.mu.Unlock()

	// With a full queue, the blocks stay in the history for the next call.
	n, err := h.namespaceLocked(ns)
	if err != nil || n.tenant.borrows.clock == 0 || n.tenant.refetches.blocks >= maxBorrowRecords {
		return
	}

	queue := &n.tenant.refetches
	if queue.waiting == nil {
		queue.waiting = map[uint64]onArrival{}
	}
	first, end, position := 0, 0, 0
	for i := range hashes {
		h.mu.maybeYield(2 * lookupCost)
		key := policyKey(n, &hashes[i])
		if earlier, isWaiting := queue.waiting[key]; isWaiting && mirrored {
			queue.waiting[key] = onArrival{earlier.retention, true}
		}
		read, found := n.tenant.borrows.find(key)
		if !found {
			continue
		}
		if b := h.catalog.index.find(n, &hashes[i]); b != nil && !h.catalog.storedParts(b).IsEmpty() {
			continue
		}

		if end == 0 {
			first, position = i, int(read.position)
		} else if int(read.position) != position+i-first {
			break // the hashes are not one chain
		}
		end = i + 1
		n.tenant.borrows.forget(key)
		queue.waiting[key] = onArrival{mirrored: mirrored}
	}

	// The lock was released above, so the hierarchy may have closed.
	if first == end || h.lifecycle.closed {
		return
	}
	queue.blocks += end - first
	queue.chains = append(queue.chains, FetchRequest{
		Namespace: ns, Hashes: slices.Clone(hashes[first:end]), FirstBlock: position, Migration: true,
	})
	if len(queue.chains) == 1 {
		h.lifecycle.workers.Go(func() { h.runRefetches(queue) })
	}
}

// retainRefetched records a Retain for the blocks that are waiting to be read again, and returns
// their indexes.
func (h *Hierarchy) retainRefetched(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	r paging.Retention,
	mode RetainMode,
) (accepted []int) {
	h.mu.Lock()
	defer h.mu.Unlock()

	n, err := h.namespaceLocked(ns)
	if err != nil || len(n.tenant.refetches.waiting) == 0 {
		return nil
	}
	for i := range hashes {
		h.mu.maybeYield(lookupCost)
		key := policyKey(n, &hashes[i])
		if have, isWaiting := n.tenant.refetches.waiting[key]; isWaiting {
			accepted = append(accepted, i)
			if next, changes := mode.apply(r, have.retention); changes {
				n.tenant.refetches.waiting[key] = onArrival{next, have.mirrored}
			}
		}
	}
	return accepted
}

// runRefetches works through a queue until it is empty.
func (h *Hierarchy) runRefetches(queue *refetchQueue) {
	h.mu.Lock()
	defer h.mu.Unlock()

	for len(queue.chains) > 0 {
		req := queue.chains[0]
		if n, err := h.namespaceLocked(req.Namespace); err == nil {
			h.refetchLocked(n, req)
		}
		queue.blocks -= len(req.Hashes)
		queue.chains = slices.Delete(queue.chains, 0, 1)
	}
}

// refetchLocked reads one chain, up to its first block that no peer delivers. It releases the lock for each read.
func (h *Hierarchy) refetchLocked(n *namespace, chain FetchRequest) {
	// Only the parts that every block needs can be read in windows.
	rest := chain
	rest.Parts, rest.Windowed = n.allParts.Minus(n.windowedParts), true
	for len(rest.Hashes) > 0 && !rest.Parts.IsEmpty() {
		read := h.refetchWindowLocked(n, rest)
		if read == 0 {
			break
		}
		rest.Hashes, rest.FirstBlock = rest.Hashes[read:], rest.FirstBlock+read
	}
	if !n.windowedParts.IsEmpty() {
		chain.Parts = n.windowedParts
		h.refetchWindowLocked(n, chain)
	}

	for i := range chain.Hashes {
		h.mu.maybeYield(lookupCost)
		delete(n.tenant.refetches.waiting, policyKey(n, &chain.Hashes[i]))
	}
}

// refetchWindowLocked fetches blocks without the lock, and gives them their settings before it unpins them. It
// returns how many have arrived.
//
//nolint:contextcheck,nolintlint // a refetch outlives the call that has queued it
func (h *Hierarchy) refetchWindowLocked(n *namespace, req FetchRequest) int {
	h.mu.Unlock()
	defer h.mu.Lock()

	// An error leaves the blocks on their peers, where engines can still read them.
	ctx, cancel := context.WithTimeout(h.lifecycle.requestCtx, refetchTimeout)
	defer cancel()
	pinned, err := h.Fetch(ctx, req)
	if err != nil {
		return 0
	}
	defer pinned.Release()

	now := nowSeconds()
	var mirrored []paging.BlockHash
	_ = h.forEachBlock(req.Namespace, req.Hashes[:pinned.UsableBlocks], func(_ int, b *block) {
		have, _ := h.retention.settingsOf(b, now)
		want := n.tenant.refetches.waiting[policyKey(n, &b.hash)]
		if want.retention.Priority > 0 && outranks(want.retention, have.Retention) {
			h.retention.retain(b, want.retention, now)
		}
		if want.mirrored {
			mirrored = append(mirrored, b.hash)
		}
	})
	_ = h.HoldMirrored(req.Namespace, mirrored, true /* displace */)
	return pinned.UsableBlocks
}
