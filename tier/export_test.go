package tier

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file gives the external tests access to the Hierarchy's internals. Most of it is
// CheckInvariants, which recomputes every counter and cross-reference from the block records.

// CheckInvariants cross-checks the Hierarchy's internal state and panics on any inconsistency.
func (h *Hierarchy) CheckInvariants() {
	h.mu.Lock()
	defer h.mu.Unlock()

	c := h.catalog
	var blocks []*block
	for from := blockID(1); from != 0; {
		from = c.index.walk(from, func(b *block) { blocks = append(blocks, b) })
	}
	assertf(len(blocks) == c.index.blocks.Len(), "index: %d blocks, counted %d", c.index.blocks.Len(), len(blocks))

	for _, t := range h.namespaces.tenants {
		for id := range t.uploadHolds.All() {
			b := c.index.at(id)
			isHandedOver := t.handovers.Has(id)
			assertf(b.has(onHold) && !b.has(dropped) && !isHandedOver, "block %d left in an upload hold", id)
		}
		for id := range t.handovers.All() {
			b := c.index.at(id)
			assertf(
				b.has(onHold) && b.id == id && !b.has(dropped) && c.index.namespaceOf(b).tenant == t,
				"block %d left in a handover",
				id,
			)
		}
	}

	endBlocks := 0
	for _, ends := range h.windows.ends {
		for _, window := range ends.windows {
			endBlocks += len(window)
		}
	}
	assertf(endBlocks == h.windows.endBlocks, "windows: %d blocks, counted %d", h.windows.endBlocks, endBlocks)
	for id, reserved := range c.index.reserved {
		_, isOpen := h.reservations[reserved.latest]
		if res := reserved.latest; res != nil && !isOpen && res.ended {
			isCopying := slices.ContainsFunc(res.rows, func(r reservationRow) bool { return r.state == rowCopying })
			assertf(isCopying, "block %d keeps an ended reservation in memory", id)
		}
	}

	exclusiveEngines := map[*tenant]int{}
	for _, t := range c.index.engines {
		exclusiveEngines[t]++
	}
	for _, t := range h.namespaces.tenants {
		assertf(t.exclusiveEngines == exclusiveEngines[t], "tenant %s miscounts its exclusive engines", t.name)
	}

	// Check each block, and that the write-back queues hold exactly the dirty blocks that are not
	// being flushed.
	perNamespace := map[*namespace]int{}
	queued, charged := 0, int64(0)
	for _, b := range blocks {
		n := c.index.namespaceOf(b)
		perNamespace[n]++
		charged += c.index.bytesPerBlock(n)
		h.checkBlock(b)
		if cp := c.ram.copyOf(b); cp != nil && cp.dirty != notDirty && !cp.has(flushing) {
			assertf(c.dirty.queue(n.tenant, cp.dirty).Has(b.id), "block %d is dirty but not queued", b.id)
			queued++
		}
	}

	for _, q := range c.dirty.all() {
		queued -= q.Len()
	}
	assertf(queued == 0, "%d clean blocks are queued", -queued)
	assertf(charged == c.index.chargedBytes, "index: %d bytes charged, counted %d", c.index.chargedBytes, charged)
	assertf(h.cfg.MaxIndexBytes == 0 || charged <= h.cfg.MaxIndexBytes, "index: %d bytes exceed the limit", charged)
	for _, n := range h.namespaces.byID {
		assertf(n.blocks == perNamespace[n], "namespace: %d blocks, counted %d", n.blocks, perNamespace[n])
	}
	for _, l := range c.levels {
		h.checkLevel(l, blocks)
	}

	// Check the two identities that Metrics documents.
	m := &h.metrics
	assertf(m.RequestedBlocks == m.DeviceHitBlocks+m.RAMHitBlocks+m.DiskHitBlocks+m.RemoteHitBlocks+m.MissedBlocks,
		"hits and misses do not add up to the requested blocks: %+v", *m)

	pinnedByPrefetch := int64(0)
	for _, pin := range h.retention.prefetches.byCopy {
		if pin.counted {
			pinnedByPrefetch++
		}
	}
	assertf(m.PrefetchBlocks == m.PrefetchUseful+m.PrefetchLate+m.PrefetchWasted+pinnedByPrefetch,
		"prefetch outcomes and %d held blocks do not add up: %+v", pinnedByPrefetch, *m)
}

// checkBlock checks that the flags and copies of b agree with the components that track them.
func (h *Hierarchy) checkBlock(b *block) {
	c, id := h.catalog, b.id
	n := c.index.namespaceOf(b)
	assertf(b.has(dropped) || c.index.find(n, &b.hash) == b, "block %d is not found by its hash", id)
	assertf(b.ramCopy != 0 || b.diskCopy != 0 || b.devices != 0 || hasKey(c.index.reserved, id),
		"block %d has no copy", id)
	assertf(b.has(hasTTL) == hasKey(c.index.ttls, id), "block %d: the TTL flag disagrees with index.ttls", id)
	assertf((b.has(incomplete) && !b.has(dropped)) == hasKey(h.retention.incomplete, id),
		"block %d: the incomplete flag disagrees with retention.incomplete", id)

	assertf(!b.has(engineHeld) || !b.has(sharedUse), "block %d is marked although others rely on it", id)
	if b.state == borrowed {
		isInPolicy := slices.ContainsFunc(
			c.levels,
			func(l *level) bool { return l.copyID(b) != 0 && l.copyOf(b).has(inPolicy) },
		)
		assertf(c.index.rank(b).rank == RankLow && !isInPolicy,
			"block %d is borrowed, but is treated as the node's own", id)
	}

	reserved, loading := c.index.reserved[id].parts, h.scheduler.arrivingPartsLocked(c.ram, b)
	assertf(!reserved.Overlaps(c.ram.parts(b)), "block %d: a resident part is reserved", id)
	assertf(!reserved.Overlaps(loading), "block %d: a reserved part is being loaded", id)
	if cp := c.ram.copyOf(b); cp != nil {
		pinnedAndDirty := cp.pins > 0 && cp.dirty != notDirty
		assertf(!cp.has(flushing) || pinnedAndDirty, "block %d is flushing but unpinned or clean", id)
		assertf(cp.dirty == notDirty || !cp.has(unwritten), "block %d is dirty but its write-back was skipped", id)
		assertf(cp.dirty == notDirty || c.disk.copyOf(b).pins > 0, "block %d is dirty but has no disk copy", id)
	}
}

// checkLevel recomputes the usage of a level (RAM, a device or the disks) from the copies that
// blocks have in it, and compares that with the level's counters.
func (h *Hierarchy) checkLevel(lvl *level, blocks []*block) {
	catalog := h.catalog
	counted := make([]tenantShare, len(lvl.shares))
	policyEntries := make([]int, len(lvl.shares))
	var pages, nonEmptyCopies int64
	var bytesByState [ownershipCount]int64
	priorityBytes := map[uint32]int64{}
	for _, b := range blocks {
		ns := catalog.index.namespaceOf(b)
		blockCopy, share := lvl.copyOf(b), &counted[ns.tenant.num]
		arriving := h.scheduler.arrivingPartsLocked(lvl, b)
		if lvl == catalog.ram {
			share.reserved += ns.slotBytesOf(catalog.index.reserved[b.id].parts)
			pages += int64(catalog.index.reserved[b.id].parts.Len())
		}
		if blockCopy == nil {
			assertf(arriving.IsEmpty(), "block %d: pages are arriving in %v without a copy", b.id, lvl.kind)
			continue
		}

		var present paging.PartSet
		for part, ref := range lvl.refsOf(b) {
			if ref != 0 {
				present = present.With(part)
			}
		}

		label := fmt.Sprintf("block %d in %v", b.id, lvl.kind)
		assertf(blockCopy.block == b.id && blockCopy.bytes() == ns.slotBytesOf(present),
			"%s: %+v with parts %v", label, *blockCopy, present)
		assertf(!present.Overlaps(arriving), "%s: a present part is arriving", label)
		assertf(blockCopy.has(prefetched) == hasKey(h.retention.prefetches.byCopy, copyKey{b.id, lvl}),
			"%s: the prefetched flag is wrong", label)
		if blockCopy.pins == 0 {
			assertf(blockCopy.units > 0 && arriving.IsEmpty() && !blockCopy.has(hidden) && !b.has(dropped),
				"%s is unpinned, but is empty, loading, hidden or dropped", label)
			assertf(
				blockCopy.has(inPolicy) || lvl.rank(b) == RankLow ||
					h.recovery.hasUnorderedBlocks || h.catalog.disks.anyInState(storage.Loading),
				"%s is unpinned but not in the policy",
				label,
			)
		}

		checkPlace(lvl, b, label)
		assertf(!lvl.isOutgoing(b) || !blockCopy.has(inPolicy), "%s is outgoing, but in the policy", label)
		bytesByState[b.state] += blockCopy.bytes()
		if b.priority > 0 && blockCopy.units > 0 {
			priorityBytes[catalog.index.ttls[b.id].until] += blockCopy.bytes()
		}
		*share.counter(blockCopy) += blockCopy.bytes()
		share.reserved += ns.slotBytesOf(arriving)
		pages += int64(present.Len() + arriving.Len())
		nonEmptyCopies += int64(min(blockCopy.units, 1))
		if blockCopy.has(inPolicy) {
			policyEntries[ns.tenant.num]++
		}
	}

	// Compare the totals with each tenant's counters.
	for i, share := range lvl.shares {
		for step := range stepPolicy {
			var pinned int64
			for id := range share.lists[step].All() {
				b := catalog.index.at(id)
				assertf(lvl.copyID(b) != 0 && lvl.shareOf(b) == share, "block %d is left in list %d", id, step)
				if !lvl.evictable(b) {
					pinned += share.lists[step].BytesOf(id)
				}
			}
			assertf(share.pinnedInLists[step] == pinned, "list %d miscounts its %d pinned bytes", step, pinned)
		}

		got := counted[i]
		assertf(share.pinned == got.pinned && share.dirty == got.dirty && share.clean == got.clean,
			"%v: %+v, counted %+v", lvl.kind, *share, got)
		assertf(lvl == catalog.disk || share.reserved == got.reserved,
			"%v: %d reserved, counted %d", lvl.kind, share.reserved, got.reserved)
		assertf(share.policy.Len() == policyEntries[i],
			"%v: %d in the policy, counted %d", lvl.kind, share.policy.Len(), policyEntries[i])
		assertf(lvl != catalog.disk || share.quota == 0 || share.used() <= share.quota,
			"tenant %d exceeds its disk quota", i)
	}
	assertf(lvl.bytesByState == bytesByState, "%v: %v by state, counted %v", lvl.kind, lvl.bytesByState, bytesByState)
	assertf(maps.Equal(lvl.priorityBytes, priorityBytes), "%v miscounts the bytes with a priority", lvl.kind)
	assertf(lvl.blocks == nonEmptyCopies, "%v: %d blocks, counted %d", lvl.kind, lvl.blocks, nonEmptyCopies)

	// Compare the level with the disks' running writes, or with its arena.
	if lvl == catalog.disk {
		writing := lvl.used()
		for _, share := range lvl.shares {
			writing -= share.stored()
		}
		for _, d := range catalog.disks {
			writing -= d.writingBytes
		}
		assertf(writing == 0, "the tenants and the disks disagree on %d bytes being written", writing)
	} else if u := lvl.arena.Usage(); u.State == storage.Ready {
		assertf(u.Pages == pages, "%v: the arena has %d pages, the index %d", lvl.kind, u.Pages, pages)
	}
}

// checkPlace checks that the lists and the policy agree with the rank of b's copy, in both directions.
func checkPlace(l *level, b *block, label string) {
	c, s := l.copyOf(b), l.shareOf(b)
	want, bytes := l.stepOf(b)
	isLow := want == stepLowValue || want == stepUnplaced
	assertf(isLow == (l.rank(b) == RankLow), "%s has rank %d, but belongs to step %d", label, l.rank(b), want)
	assertf(c.pins > 0 || !c.has(needsPlace), "%s is unpinned, but still set aside", label)

	for step := range stepPolicy {
		listed := s.lists[step].BytesOf(b.id)
		if step != want {
			assertf(!s.lists[step].Has(b.id), "%s is in list %d, but belongs to step %d", label, step, want)
		} else if !c.has(needsPlace) {
			assertf(listed == bytes, "%s has %d bytes in list %d, want %d", label, listed, step, bytes)
		}
	}

	// The policy notices the end of a TTL by itself, at its next search.
	hasExpired := b.has(hasTTL) && l.index.ttls[b.id].until <= nowSeconds()
	if c.has(inPolicy) && !hasExpired {
		priority := s.policy.Priority(policy.ID(l.copyID(b)))
		assertf(isLow || Rank(priority) == l.rank(b), "%s has rank %d, but priority %d", label, l.rank(b), priority)
	}
}

// hasKey reports whether m contains key.
func hasKey[K comparable, V any](m map[K]V, key K) bool {
	_, ok := m[key]
	return ok
}

// assertf panics with the formatted message unless ok is true.
func assertf(ok bool, format string, args ...any) {
	if !ok {
		panic(fmt.Sprintf(format, args...))
	}
}

// Resident returns a block's parts in RAM and on disk.
func (h *Hierarchy) Resident(id paging.BlockID) (ram, disk paging.PartSet) {
	return h.partsIn(h.catalog.ram, id), h.partsIn(h.catalog.disk, id)
}

// OnDevice returns a block's parts in the HBM of one device.
func (h *Hierarchy) OnDevice(device int, id paging.BlockID) paging.PartSet {
	return h.partsIn(h.catalog.devices[device], id)
}

// partsIn returns a block's parts in one level.
func (h *Hierarchy) partsIn(l *level, id paging.BlockID) paging.PartSet {
	h.mu.Lock()
	defer h.mu.Unlock()
	if b := h.catalog.index.find(h.namespaces.byID[id.Namespace], &id.Hash); b != nil {
		return l.parts(b)
	}
	return paging.PartSet{}
}

// CorruptInRAM flips a bit in the RAM copy of a block's first page.
func (h *Hierarchy) CorruptInRAM(id paging.BlockID) {
	_ = h.forEachBlock(id.Namespace, []paging.BlockHash{id.Hash}, func(_ int, b *block) {
		h.cfg.Arena.Bytes(h.catalog.ram.ref(b, 0), 1)[0] ^= 1
	})
}

// Hits returns the number of requests that have reused a block.
func (h *Hierarchy) Hits(ns paging.NamespaceID, hash paging.BlockHash) (hits int) {
	_ = h.forEachBlock(ns, []paging.BlockHash{hash}, func(_ int, b *block) { hits = int(b.hits) })
	return hits
}

// LockCost returns the estimated cost of all work under the lock so far.
func (h *Hierarchy) LockCost() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.mu.totalCost
}

// RestoreOrder does what write-back does before it evicts from a disk.
func (h *Hierarchy) RestoreOrder() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.recovery.restoreOrderLocked()
}

// FollowClock does what Tick does when it finds that the wall clock was set back, which fake time cannot be.
func (h *Hierarchy) FollowClock(seconds uint32) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.followClockLocked(seconds)
}

// RefetchBacklog returns the sum of the refetch queues' counts, which is 0 when they are idle.
func (h *Hierarchy) RefetchBacklog() (count int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, t := range h.namespaces.tenants {
		count += t.refetches.blocks + len(t.refetches.ready) + len(t.refetches.waiting)
	}
	return count
}

// Damaged discards a pinned page, as a failed verification does.
func (pinned *PinnedPages) Damaged(row, column int) {
	h := pinned.h
	h.mu.Lock()
	defer h.mu.Unlock()
	h.catalog.discardPage(pinned.level, h.catalog.index.at(pinned.ids[row]), pinned.Parts.PartAt(column))
}

// Bookkeeping returns the number of blocks that the windowTracker remembers, which count against no budget.
func (h *Hierarchy) Bookkeeping() (entries int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.windows.endBlocks
}

// Waiters returns how many rows wait for the transfer of a block to RAM.
func (h *Hierarchy) Waiters(ns paging.NamespaceID, hash paging.BlockHash) (rows int) {
	_ = h.forEachBlock(ns, []paging.BlockHash{hash}, func(_ int, b *block) {
		rows = len(h.scheduler.firstArrivingLocked(h.catalog.ram, b).waiters)
	})
	return rows
}

// Victim describes an eviction by EvictNext.
type Victim struct {
	Hash   paging.BlockHash
	Reason EvictionReason
}

// EvictNext evicts the next victim of a namespace's tenant from a tier, and reports whether there was one.
func (h *Hierarchy) EvictNext(ns paging.NamespaceID, kind paging.Tier) (Victim, bool) {
	h.mu.Lock()
	defer h.mu.Unlock()

	c := h.catalog
	l := c.levels[slices.IndexFunc(c.levels, func(l *level) bool { return l.kind == kind })]
	v, found := l.nextVictim(l.shares[h.namespaces.byID[ns].tenant.num], victimFilter{})
	if !found {
		return Victim{}, false
	}
	evicted := Victim{v.block.hash, v.reason}
	c.evict(l, v.block, v.parts, v.reason)
	return evicted, true
}

// OfferDuplicates begins an offer of those of the blocks that ColdBlocks may return, on a node that need not be full.
func (h *Hierarchy) OfferDuplicates(ns paging.NamespaceID, hashes []paging.BlockHash) (blocks []OfferedBlock) {
	_ = h.forEachBlock(ns, hashes, func(_ int, b *block) {
		if slices.Contains(h.coldPieceLocked(b, preciseTimeOf(time.Now()), 0), b.ref()) {
			blocks = append(blocks, OfferedBlock{ref: b.ref()})
		}
	})
	h.Cluster().BeginOffer(blocks)
	return blocks
}

// LeaveUnplaced treats those of the blocks that TakeVictims may make outgoing as victims that no peer has taken.
func (h *Hierarchy) LeaveUnplaced(ns paging.NamespaceID, hashes []paging.BlockHash) {
	_ = h.forEachBlock(ns, hashes, func(_ int, b *block) {
		if last := h.catalog.lastLevel(); last.evictable(b) && last.rank(b) == 0 {
			h.catalog.transition(b, onVictim)
		}
	})
}

// EvictableSpareSurplus returns by how much a tenant's unpinned spare pages in its last level exceed their share.
func (h *Hierarchy) EvictableSpareSurplus(ns paging.NamespaceID) (bytes int64) {
	h.mu.Lock()
	defer h.mu.Unlock()

	t := h.namespaces.byID[ns].tenant
	l := h.catalog.lastLevelOf(t)
	list := &l.shares[t.num].lists[stepSpare]
	for id := range list.All() {
		if l.evictable(l.index.at(id)) {
			bytes += list.BytesOf(id)
		}
	}
	return bytes - l.shares[t.num].spareLimit()
}
