package tier

import (
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy"
)

// Limits on Pin.
const (
	MaxPin   = 24 * time.Hour
	pinShare = 4 // pins may use a quarter of RAM and of the tenant's quota
)

// MaxPriority is the highest retention priority.
const MaxPriority = policy.MaxPriority

// retained holds the TTL of a block's priority.
type retained struct {
	until   uint32 // Unix seconds
	ttl     uint32 // seconds
	refresh bool   // a hit restarts the TTL
}

// timedPins holds pins that expire.
type timedPins struct {
	byBlock map[blockID]timedPin
	next    uint32 // lower bound on the earliest expiry, Unix seconds
}

type timedPin struct {
	until    uint32
	bytes    int64           // charged to the tenant's share
	prefetch *PrefetchHandle // owning prefetch, if any
	counted  bool            // counted in PrefetchBlocks
}

func (n *timedPins) set(id blockID, x timedPin) {
	if len(n.byBlock) == 0 || x.until < n.next {
		n.next = x.until
	}
	n.byBlock[id] = x
}

// due returns the blocks whose pins have expired.
func (n *timedPins) due(now uint32) (ids []blockID) {
	if len(n.byBlock) == 0 || now < n.next {
		return nil
	}

	n.next = ^uint32(0)
	for id, x := range n.byBlock {
		if x.until <= now {
			ids = append(ids, id)
		} else {
			n.next = min(n.next, x.until)
		}
	}
	return ids
}

// secondsOf rounds up, so that a short duration does not become 0.
func secondsOf(d time.Duration) uint32 {
	return uint32(min((max(d, 0)+time.Second-1)/time.Second, 1<<31))
}

// forEachStored calls do, under the lock, for every stored block in hashes. Other blocks get
// ItemMissing.
func (h *Hierarchy) forEachStored(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	do func(n *namespace, id blockID, b *block) paging.ItemOutcome,
) ([]paging.ItemOutcome, error) {
	h.mu.Lock()
	defer h.mu.Unlock()

	n, err := h.namespaceLocked(ns)
	if err != nil {
		return nil, err
	}
	if err := n.check(len(hashes), 0, paging.PartsOf(0)); err != nil {
		return nil, err
	}

	out := make([]paging.ItemOutcome, len(hashes))
	for i := range hashes {
		out[i] = paging.ItemMissing
		if id := h.mu.index.find(n.num, &hashes[i]); id != 0 {
			if b := h.mu.index.at(id); !h.storedLocked(id, b).IsEmpty() {
				out[i] = do(n, id, b)
			}
		}
	}
	return out, nil
}

// Retain sets the priority and TTL of blocks. Priorities above MaxPriority are clipped. Errors are
// those of Lookup.
func (h *Hierarchy) Retain(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	r paging.Retention,
) ([]paging.ItemOutcome, error) {
	now := h.nowSeconds()
	return h.forEachStored(ns, hashes, func(_ *namespace, id blockID, b *block) paging.ItemOutcome {
		h.retainLocked(id, b, r, now)
		if r.Priority > MaxPriority {
			return paging.ItemClipped
		}
		return paging.ItemAccepted
	})
}

// retainLocked replaces a block's retention.
func (h *Hierarchy) retainLocked(id blockID, b *block, r paging.Retention, now uint32) {
	b.priority = min(r.Priority, MaxPriority)
	delete(h.mu.retained, id)
	b.flags &^= hasTTL
	if r.TTL > 0 {
		ttl := secondsOf(r.TTL)
		h.mu.retained[id] = retained{until: now + ttl, ttl: ttl, refresh: r.RefreshOnHit}
		b.flags |= hasTTL
	}

	h.updatePolicyRetentionLocked(id, b)
	if b.priority >= urgentFlushPriority {
		h.scheduleUrgentFlushLocked(id, b)
	}
}

func (h *Hierarchy) updatePolicyRetentionLocked(id blockID, b *block) {
	t := h.namespaceOf(b).tenant
	expires := int64(h.mu.retained[id].until)
	if b.policyID != 0 {
		t.ramPolicy.Retain(policy.ID(b.policyID), b.priority, expires)
	}
	if b.flags.has(inDiskPolicy) {
		t.diskPolicy.Retain(policy.ID(id), b.priority, expires)
	}
	if d := h.mu.device.copies[id]; d != nil && d.frame != 0 {
		t.devicePolicy.Retain(policy.ID(d.frame), b.priority, expires)
	}
}

// refreshRetentionLocked handles a hit on a block with a TTL. It clears an expired retention, and
// restarts the TTL if RefreshOnHit was set.
func (h *Hierarchy) refreshRetentionLocked(id blockID, b *block, now uint32) {
	switch r := h.mu.retained[id]; {
	case r.until <= now:
		h.endRetentionLocked(id, b)
		h.updatePolicyRetentionLocked(id, b)
	case r.refresh && r.until != now+r.ttl:
		r.until = now + r.ttl
		h.mu.retained[id] = r
		h.updatePolicyRetentionLocked(id, b)
	}
}

// endRetentionLocked resets a block to priority 0.
func (h *Hierarchy) endRetentionLocked(id blockID, b *block) {
	delete(h.mu.retained, id)
	b.flags &^= hasTTL
	b.priority = 0
}

// priorityOfLocked returns a block's priority, or 0 if its TTL has expired.
func (h *Hierarchy) priorityOfLocked(id blockID, b *block, now uint32) uint8 {
	if b.flags.has(hasTTL) && h.mu.retained[id].until <= now {
		return 0
	}
	return b.priority
}

// clearSideTablesLocked deletes a block's retention and incomplete entries.
func (h *Hierarchy) clearSideTablesLocked(id blockID, b *block) {
	if b.flags.has(hasTTL) {
		delete(h.mu.retained, id)
	}
	if b.flags.has(incomplete) {
		delete(h.mu.incomplete, id)
	}
	b.flags &^= hasTTL | incomplete
}

// Pin keeps blocks in RAM for ttl, up to MaxPin. A ttl of 0 unpins them. Errors are those of
// Lookup.
//
// ItemDeferred means that the block is still being loaded, and ItemRejected that there was no space
// to load it. ItemClipped means that ttl was shortened, or that the block was not pinned because
// pins already use a quarter of RAM or of the tenant's quota. Parts added later are pinned too; if
// they exceed that limit, the block is unpinned.
func (h *Hierarchy) Pin(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	ttl time.Duration,
) ([]paging.ItemOutcome, error) {
	now := h.nowSeconds()
	until := now + secondsOf(min(ttl, MaxPin))
	allocFailures := 0
	return h.forEachStored(ns, hashes, func(n *namespace, id blockID, b *block) paging.ItemOutcome {
		if ttl <= 0 {
			h.endPinLocked(id, b)
			return paging.ItemAccepted
		}
		if allocFailures >= maxAllocFailures && !b.flags.has(userPinned) &&
			!h.notLoadingLocked(id, h.storedLocked(id, b).Minus(b.ram)).IsEmpty() {
			return paging.ItemRejected
		}

		out := h.pinUntilLocked(n, id, b, until)
		switch {
		case out == paging.ItemRejected:
			allocFailures++
		case out == paging.ItemAccepted && ttl > MaxPin:
			return paging.ItemClipped
		}
		return out
	})
}

func (h *Hierarchy) pinUntilLocked(n *namespace, id blockID, b *block, until uint32) paging.ItemOutcome {
	if b.flags.has(userPinned) {
		x := h.mu.pinned.byBlock[id]
		x.until = until
		h.mu.pinned.set(id, x)
		return paging.ItemAccepted
	}

	stored := h.storedLocked(id, b)
	bytes := n.slotsOf(stored)
	if !h.mayPinLocked(n, bytes) {
		return paging.ItemClipped
	}

	out := paging.ItemAccepted
	if missing := stored.Minus(b.ram); !missing.IsEmpty() {
		missing = h.notLoadingLocked(id, missing)
		if !missing.IsEmpty() {
			if _, r := h.startLoadLocked(id, b, missing, paging.PartSet{}, nil); r != paging.ReasonNone {
				return paging.ItemRejected
			}
		}
		h.keepLoadsLocked(id)
		out = paging.ItemDeferred
	}

	h.pinLocked(b)
	b.flags |= userPinned
	n.tenant.pinned += bytes
	h.mu.pinned.set(id, timedPin{until: until, bytes: bytes})
	return out
}

// mayPinLocked reports whether the pin limits allow another bytes.
func (h *Hierarchy) mayPinLocked(n *namespace, bytes int64) bool {
	var all int64
	for _, t := range h.mu.tenantList {
		all += t.pinned
	}
	return all+bytes <= h.mu.ramBytes/pinShare && n.tenant.pinned+bytes <= h.ramLimit(n.tenant)/pinShare
}

// chargePinLocked charges newly added parts to a block's Pin, or ends the Pin if they exceed the
// limit. The caller must hold its own pin on b.
func (h *Hierarchy) chargePinLocked(id blockID, b *block) {
	if !b.flags.has(userPinned) {
		return
	}

	n := h.namespaceOf(b)
	x := h.mu.pinned.byBlock[id]
	more := n.slotsOf(b.ram.Union(b.disk)) - x.bytes
	switch {
	case more <= 0:
	case h.mayPinLocked(n, more):
		n.tenant.pinned += more
		x.bytes += more
		h.mu.pinned.set(id, x)
	default:
		h.endPinLocked(id, b)
	}
}

// endPinLocked undoes pinUntilLocked. This may remove the block.
func (h *Hierarchy) endPinLocked(id blockID, b *block) {
	if b.flags.has(userPinned) {
		h.namespaceOf(b).tenant.pinned -= h.mu.pinned.byBlock[id].bytes
		delete(h.mu.pinned.byBlock, id)
		b.flags &^= userPinned
		h.unpinLocked(id, b)
	}
}

// Demote moves blocks from HBM or RAM (the default) to a lower tier. ItemDeferred means that the
// block leaves once it is copied and unpinned. ItemRejected means that there is no lower tier or no
// space in it. Errors are those of Lookup, and paging.ErrInvalid for any other tier.
func (h *Hierarchy) Demote(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	from paging.Tier,
) ([]paging.ItemOutcome, error) {
	if from != paging.TierNone && from != paging.TierRAM && from != paging.TierHBM {
		return nil, fmt.Errorf("cannot demote from tier %v; use HBM or RAM: %w", from, paging.ErrInvalid)
	}

	allocFailures := 0
	return h.forEachStored(ns, hashes, func(_ *namespace, id blockID, b *block) paging.ItemOutcome {
		switch {
		case from == paging.TierHBM && allocFailures >= maxAllocFailures && !h.notLoadingLocked(id, h.onlyOnDeviceLocked(id, b)).IsEmpty():
			return paging.ItemRejected
		case from == paging.TierHBM:
			out := h.demoteDeviceLocked(id, b)
			if out == paging.ItemRejected {
				allocFailures++
			}
			return out
		case h.cfg.Durable == nil:
			return paging.ItemRejected
		case b.ram.IsEmpty():
			return paging.ItemAccepted
		}

		b.flags |= demotePending
		h.scheduleUrgentFlushLocked(id, b)
		if b.pins > 0 || !b.disk.Contains(b.ram) {
			return paging.ItemDeferred
		}
		h.onUnpinnedLocked(id, b)
		return paging.ItemAccepted
	})
}

// Drop removes blocks from every tier. ItemDeferred means that the block is no longer visible, but
// a lease still holds its memory. Errors are those of Lookup.
func (h *Hierarchy) Drop(ns paging.NamespaceID, hashes []paging.BlockHash) ([]paging.ItemOutcome, error) {
	return h.forEachStored(ns, hashes, func(_ *namespace, id blockID, b *block) paging.ItemOutcome {
		h.mu.metrics.DroppedBlocks++
		if h.dropLocked(id, b) {
			return paging.ItemAccepted
		}
		return paging.ItemDeferred
	})
}

// incompleteBlock tracks a block that is waiting for more parts.
type incompleteBlock struct {
	want  paging.PartSet
	since uint32 // arrival of the first part, Unix seconds
}

// updateCompletenessLocked records whether a block now has all its expected parts.
func (h *Hierarchy) updateCompletenessLocked(id blockID, b *block, want paging.PartSet, now uint32) {
	a, tracked := h.mu.incomplete[id]
	if !tracked {
		a.since = now
	}

	a.want = a.want.Union(want)
	complete := h.storedLocked(id, b).Contains(a.want)
	if (complete && !tracked) || b.flags.has(dropped) {
		return
	}
	if complete {
		delete(h.mu.incomplete, id)
		b.flags &^= incomplete
	} else {
		h.mu.incomplete[id] = a
		b.flags |= incomplete
	}
}

// dropIncompleteLocked drops blocks whose parts did not arrive in time.
func (h *Hierarchy) dropIncompleteLocked(now uint32) {
	for id, a := range h.mu.incomplete {
		b := h.mu.index.at(id)

		// A dropped block keeps its entry while it is leased.
		if a.since+secondsOf(h.cfg.IncompleteTimeout) <= now && !b.flags.has(dropped) {
			h.mu.metrics.IncompleteBlocks++
			h.dropLocked(id, b)
		}
	}
}

// Tick expires reservations, incomplete blocks, pins, prefetches and idle namespaces. Call it a few
// times per second. Commit enforces reservation deadlines even without it.
func (h *Hierarchy) Tick() {
	t := time.Now()
	now := uint32(t.Unix())
	h.mu.Lock()
	if h.mu.closed {
		h.mu.Unlock()
		return
	}

	h.expireReservationsLocked(t)
	h.dropIncompleteLocked(now)
	for _, id := range h.mu.pinned.due(now) {
		h.endPinLocked(id, h.mu.index.at(id))
	}

	for _, id := range h.mu.prefetchPins.due(now) {
		h.unpinUnusedPrefetchLocked(id, h.mu.index.at(id))
	}

	writes := h.expireNamespacesLocked(now)
	h.mu.Unlock()
	for _, write := range writes {
		if err := write(); err != nil {
			h.log.Warn("failed to delete an expired namespace from disk", "error", err)
		}
	}
}

// namespaceIdle is how long an empty, unused namespace stays registered.
const namespaceIdle = 24 * 60 * 60 // seconds

// expireNamespacesLocked removes idle namespaces from the Hierarchy and the disk driver in one
// step, so that a concurrent registration is new to both. The caller runs the returned functions
// after unlocking to persist the removals.
func (h *Hierarchy) expireNamespacesLocked(now uint32) (writes []func() error) {
	if now < h.mu.nextIdleCheck {
		return nil
	}

	h.mu.nextIdleCheck = now + 60
	for num, n := range h.mu.namespaces {
		if n == nil || n.blocks > 0 || n.refs > 0 || n.used+namespaceIdle > now {
			continue
		}
		h.mu.namespaces[num] = nil
		delete(h.mu.byID, n.id)
		h.mu.namespaceExpired = true
		if h.cfg.Durable != nil {
			writes = append(writes, h.cfg.Durable.DropNamespace(n.id))
		}
	}
	return writes
}
