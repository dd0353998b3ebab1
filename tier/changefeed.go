package tier

import (
	"context"
	"errors"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// maxChanges limits the undelivered changes. Beyond it they are dropped and Changes reports the
// overflow.
const maxChanges = 1 << 17

// changeLog records blocks that were added, changed or removed. Guarded by Hierarchy.mu.
type changeLog struct {
	signal chan struct{} // holds a token while items is not empty
	items  []changedBlock
	spare  []changedBlock // recycled buffer for items
	missed bool
}

type changedBlock struct {
	hash paging.BlockHash
	ns   *namespace
}

// HeldBlock describes which parts of a block this node stores.
type HeldBlock struct {
	ID       paging.BlockID
	Parts    paging.PartSet // parts in any tier; 0 if the block was removed
	Disk     paging.PartSet // parts on disk
	Used     uint32         // last use, Unix seconds
	Position uint32         // position in its chain
}

// recordChangeLocked adds a block to the change feed.
func (h *Hierarchy) recordChangeLocked(n *namespace, hash *paging.BlockHash) {
	if !h.cfg.TrackChanges {
		return
	}

	c := &h.mu.changes
	if len(c.items) >= maxChanges {
		c.missed = true
		return
	}

	// A block's parts usually change back to back; one entry covers them all.
	if last := len(c.items) - 1; last >= 0 && c.items[last].ns == n && c.items[last].hash == *hash {
		return
	}

	c.items = append(c.items, changedBlock{hash: *hash, ns: n})
	select {
	case c.signal <- struct{}{}:
	default:
	}
}

// Changes waits for blocks to be added, changed or removed, and appends their current state to out.
// If missed is true, the feed overflowed and the caller must resynchronize with HeldBlocks.
//
// It requires Config.TrackChanges and supports a single consumer. The only error is ctx's.
func (h *Hierarchy) Changes(ctx context.Context, out []HeldBlock) (_ []HeldBlock, missed bool, err error) {
	select {
	case <-h.mu.changes.signal:
	case <-ctx.Done():
		return out, false, ctx.Err()
	}

	h.mu.Lock()
	c := &h.mu.changes
	items := c.items
	missed, c.missed = c.missed, false
	c.items = c.spare
	c.spare = nil
	h.mu.Unlock()

	// Read the current state in batches to keep lock holds short. A block that changes in the
	// meantime is reported again by the next call.
	for left := items; len(left) > 0; {
		n := min(len(left), changeStep)
		h.mu.Lock()
		for i := range left[:n] {
			out = append(out, h.currentStateLocked(&left[i]))
		}
		h.mu.Unlock()
		left = left[n:]
	}

	if cap(items) <= 1<<14 {
		h.mu.Lock()
		c.spare = items[:0]
		h.mu.Unlock()
	}
	return out, missed, nil
}

// changeStep is the number of changes resolved per lock hold, which takes well under 1 ms.
const changeStep = 1024

// currentStateLocked returns the current state of a changed block.
func (h *Hierarchy) currentStateLocked(x *changedBlock) HeldBlock {
	held := HeldBlock{ID: paging.BlockID{Namespace: x.ns.id, Hash: x.hash}}
	if id := h.mu.index.find(x.ns.num, &x.hash); id != 0 && h.namespaceOf(h.mu.index.at(id)) == x.ns {
		held = h.describeHeldLocked(id, h.mu.index.at(id))
	}
	return held
}

// heldStep is the number of blocks that HeldBlocks visits per lock hold.
const heldStep = 4096

// HeldBlocks calls f for every stored block, without holding the lock. A block that changes during
// the scan may appear in either state, or twice; Changes reports it again.
func (h *Hierarchy) HeldBlocks(f func(HeldBlock)) {
	step := make([]HeldBlock, 0, heldStep)
	for at := blockID(1); at != 0; {
		step = step[:0]
		h.mu.Lock()
		at = h.mu.index.walk(at, heldStep, func(id blockID, b *block) {
			if !h.storedLocked(id, b).IsEmpty() && !b.flags.has(dropped) {
				step = append(step, h.describeHeldLocked(id, b))
			}
		})
		h.mu.Unlock()
		for _, held := range step {
			f(held)
		}
	}
}

func (h *Hierarchy) describeHeldLocked(id blockID, b *block) HeldBlock {
	return HeldBlock{
		ID:       paging.BlockID{Namespace: h.namespaceOf(b).id, Hash: b.hash},
		Parts:    h.storedLocked(id, b),
		Disk:     b.disk,
		Used:     b.lastUsed,
		Position: b.position,
	}
}

// RemovalReason explains why a block is no longer on this node.
type RemovalReason uint8

// Removal reasons.
const (
	RemovalUnknown RemovalReason = iota // not in the history
	Evicted                             // evicted to free space
	Dropped                             // dropped on request, or corrupt
	Unfinished                          // some parts did not arrive in time
	LeaseLost                           // evicted after its lease was revoked
	NotYet                              // not removed: still being written
)

// String returns the name used in CLI output.
func (c RemovalReason) String() string {
	return [...]string{"unknown", "evicted", "dropped", "unfinished", "lease lost", "being written"}[c]
}

// RemovalRecord describes when and why a block last left this node, and what is stored now.
type RemovalRecord struct {
	Reason RemovalReason
	At     time.Time
	Held   HeldBlock
}

// historySize is the number of removals remembered.
const historySize = 1_000_000

// history records recent removals, at 16 bytes each. Guarded by Hierarchy.mu.
type history struct {
	entries []historyEntry // a ring buffer once full
	next    int
}

type historyEntry struct {
	key   uint64 // index.hash of the block
	at    uint32 // Unix seconds
	cause RemovalReason
}

// recordIfRemovedLocked adds b to the history if no tier holds it any more.
func (h *Hierarchy) recordIfRemovedLocked(b *block, evicted bool) {
	if !b.ram.Union(b.disk).IsEmpty() || b.flags.has(onDevice) {
		return
	}
	cause := Dropped
	switch {
	case b.flags.has(incomplete):
		cause = Unfinished
	case evicted:
		cause = Evicted
	}
	h.appendHistoryLocked(b, cause)
}

// appendHistoryLocked adds an entry, overwriting the oldest if the history is full.
func (h *Hierarchy) appendHistoryLocked(b *block, cause RemovalReason) {
	x := &h.mu.history
	e := historyEntry{key: h.mu.index.hash(b.ns, &b.hash), at: h.nowSeconds(), cause: cause}
	if len(x.entries) < historySize {
		x.entries = append(x.entries, e)
		return
	}
	x.entries[x.next] = e
	x.next = (x.next + 1) % historySize
}

// historyStep is the number of entries that History scans per lock hold.
const historyStep = 1 << 16

// History returns when and why each block last left this node, or a zero record if that is unknown.
// If complete is true, the history reaches back to startup, so a block without a record was never
// removed. The only error is paging.ErrClosed.
func (h *Hierarchy) History(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
) (records []RemovalRecord, complete bool, err error) {
	h.mu.Lock()
	n, err := h.namespaceLocked(ns)
	forgot := h.mu.namespaceExpired
	h.mu.Unlock()

	// An unknown namespace never had blocks here, unless it was one that expired.
	if errors.Is(err, paging.ErrUnknownNamespace) {
		return make([]RemovalRecord, len(hashes)), !forgot, nil
	}
	if err != nil {
		return nil, false, err
	}

	wanted := make(map[uint64]*blockHistory, len(hashes))
	for i := range hashes {
		wanted[h.mu.index.hash(n.num, &hashes[i])] = &blockHistory{}
	}

	for at, end := 0, 1; at < end; at += historyStep {
		h.mu.Lock()
		end = len(h.mu.history.entries)
		complete = end < historySize
		for _, e := range h.mu.history.entries[min(at, end):min(at+historyStep, end)] {
			if p, ok := wanted[e.key]; ok {
				p.add(e)
			}
		}
		h.mu.Unlock()
	}

	out := make([]RemovalRecord, len(hashes))
	h.mu.Lock()
	defer h.mu.Unlock()

	for i := range hashes {
		out[i] = wanted[h.mu.index.hash(n.num, &hashes[i])].record()
		if id := h.mu.index.find(n.num,
			&hashes[i]); id != 0 && h.storedLocked(id, h.mu.index.at(id)).IsEmpty() &&
			h.mu.index.at(id).flags.has(busy) {
			out[i] = RemovalRecord{Reason: NotYet, At: time.Unix(int64(h.nowSeconds()), 0)}
		} else if id != 0 {
			out[i].Held = h.describeHeldLocked(id, h.mu.index.at(id))
		}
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
func (p *blockHistory) add(e historyEntry) {
	switch {
	case e.cause == LeaseLost:
		p.revokedAt = max(p.revokedAt, e.at)
	case e.at >= p.removedAt:
		p.cause, p.removedAt, p.prevRemovedAt = e.cause, e.at, p.removedAt
	default:
		p.prevRemovedAt = max(p.prevRemovedAt, e.at)
	}
}

func (p *blockHistory) record() RemovalRecord {
	if p.cause == RemovalUnknown {
		return RemovalRecord{}
	}

	// A revocation only explains the eviction if it came after the previous removal.
	cause := p.cause
	if cause == Evicted && p.revokedAt >= p.prevRemovedAt && p.revokedAt > 0 {
		cause = LeaseLost
	}
	return RemovalRecord{Reason: cause, At: time.Unix(int64(p.removedAt), 0)}
}
