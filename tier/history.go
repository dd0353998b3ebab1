package tier

import (
	"errors"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/internal/container"
)

// This file keeps a log of recently removed blocks, so that an operator can find out why a block
// missed. Entries hold only a 64-bit hash of the block, and History scans them linearly.

// RemovalReason explains why a block is no longer on this node.
type RemovalReason uint8

// Removal reasons.
const (
	RemovalUnknown    RemovalReason = iota // not in the history
	RemovalEvicted                         // evicted to free space
	RemovalDropped                         // dropped on request, or corrupt
	RemovalIncomplete                      // some parts did not arrive in time
	RemovalLeaseLost                       // evicted after its lease was revoked
	RemovalPending                         // not removed: still being written
	RemovalKeptByPeer                      // evicted after a peer had promised to keep it
)

// String returns the name used in CLI output.
func (c RemovalReason) String() string {
	return [...]string{"unknown", "evicted", "dropped", "unfinished", "lease lost", "being written", "kept by a peer"}[c]
}

// RemovalRecord describes when and why a block last left this node, and what is stored now.
type RemovalRecord struct {
	Reason RemovalReason
	At     time.Time
	Block  BlockState
}

// historySize is the number of removals remembered.
const historySize = 1_000_000

// history records recent removals, at 16 bytes each. Guarded by the indexLock.
type history struct {
	// A slice would be copied under the lock whenever it grows, which takes up to tens of milliseconds.
	entries container.Table[historyEntry] // a ring buffer once full
	newest  uint32                        // row of the latest entry
}

// historyEntry records one removal, or one lease revocation if cause is RemovalLeaseLost.
type historyEntry struct {
	key   uint64 // index.hash of the block
	at    uint32 // Unix seconds
	cause RemovalReason
}

// removalReasonOf explains why b has lost its last page.
func removalReasonOf(b *block, evicted bool) RemovalReason {
	switch {
	case b.has(incomplete):
		return RemovalIncomplete
	case evicted && b.state == keptByPeer:
		return RemovalKeptByPeer
	case evicted:
		return RemovalEvicted
	}
	return RemovalDropped
}

// append adds an entry, overwriting the oldest if the history is full.
func (h *history) append(key uint64, cause RemovalReason) {
	if h.entries.Len() < historySize {
		h.entries.Alloc()
	}
	h.newest = h.newest%historySize + 1
	*h.entries.At(h.newest) = historyEntry{key: key, at: nowSeconds(), cause: cause}
}

// historyBatchSize is the number of entries that History scans per lock hold.
const historyBatchSize = 1 << 16

// History returns when and why each block last left this node, or a zero record if that is unknown.
// If complete is true, the history reaches back to startup, so a block without a record was never
// removed. The only error is paging.ErrClosed.
func (h *Hierarchy) History(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
) (records []RemovalRecord, complete bool, err error) {
	h.mu.Lock()
	n, err := h.namespaceLocked(ns)
	anyExpired := h.namespaces.anyExpired
	h.mu.Unlock()

	// An unknown namespace never had blocks here, unless it was one that expired.
	if errors.Is(err, paging.ErrUnknownNamespace) {
		return make([]RemovalRecord, len(hashes)), !anyExpired, nil
	}
	if err != nil {
		return nil, false, err
	}

	// Collect the entries of the requested blocks, in batches that keep lock holds short.
	historyByKey := make(map[uint64]*blockHistory, len(hashes))
	for i := range hashes {
		historyByKey[h.catalog.index.hashWithoutLock(n.num, &hashes[i])] = &blockHistory{}
	}

	entries := &h.catalog.history.entries
	for start, end := 0, 1; start < end; start += historyBatchSize {
		h.mu.Lock()
		end = entries.Len()
		complete = end < historySize
		for i := start; i < min(start+historyBatchSize, end); i++ {
			e := *entries.At(uint32(i + 1))
			if summary, ok := historyByKey[e.key]; ok {
				summary.add(e)
			}
		}
		h.mu.Unlock()
	}

	// Add the current state of each block.
	out := make([]RemovalRecord, len(hashes))
	h.mu.Lock()
	defer h.mu.Unlock()

	for i := range hashes {
		out[i] = historyByKey[h.catalog.index.hash(n.num, &hashes[i])].record()
		switch b := h.catalog.index.find(n, &hashes[i]); {
		case b == nil:
		case h.catalog.storedParts(b).IsEmpty() && h.isInFlightLocked(b):
			out[i] = RemovalRecord{Reason: RemovalPending, At: time.Unix(int64(nowSeconds()), 0)}
		default:
			out[i].Block = h.catalog.blockState(b)
		}
		h.mu.maybeYield(2 * lookupCost)
	}
	return out, complete, nil
}

// blockHistory summarizes one block's entries: its last two removals and its last lease revocation,
// in Unix seconds (0 for never).
type blockHistory struct {
	cause                               RemovalReason
	removedAt, prevRemovedAt, revokedAt uint32
}

// add merges an entry. Entries may come in any order.
func (bh *blockHistory) add(e historyEntry) {
	switch {
	case e.cause == RemovalLeaseLost:
		bh.revokedAt = max(bh.revokedAt, e.at)
	case e.at >= bh.removedAt:
		bh.cause, bh.removedAt, bh.prevRemovedAt = e.cause, e.at, bh.removedAt
	default:
		bh.prevRemovedAt = max(bh.prevRemovedAt, e.at)
	}
}

// record returns the block's last removal, or a zero record if there is none.
func (bh *blockHistory) record() RemovalRecord {
	if bh.cause == RemovalUnknown {
		return RemovalRecord{}
	}

	// A revocation only explains the eviction if it came after the previous removal.
	cause := bh.cause
	if cause == RemovalEvicted && bh.revokedAt >= bh.prevRemovedAt && bh.revokedAt > 0 {
		cause = RemovalLeaseLost
	}
	return RemovalRecord{Reason: cause, At: time.Unix(int64(bh.removedAt), 0)}
}
