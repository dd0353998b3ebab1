package tier

import (
	"errors"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file deals with granted pages that are so scattered that no eviction leaves a gap for a larger page. On a
// disk, which all tenants share, they are moved. In RAM, engines read them in place, so the larger grant is refused.

const (
	displaceTimeout      = 5 * time.Second // for reading the blocks of one gap
	displacePollInterval = time.Millisecond
)

// strandedBytes estimates how much of the space between the tenant's granted pages may be too small for those of n.
func (t *tenantGrants) strandedBytes(n *namespace) (bytes int64) {
	needed := slices.Max(n.slotBytes)
	for size, pages := range t.pagesByLargestSlot {
		if size < needed {
			bytes += pages * needed
		}
	}
	return bytes
}

// storeDisplacing is store, but moves other blocks out of the way of granted pages that find no space.
func (f *flusher) storeDisplacing(batch *flushBatch) error {
	err := f.store(batch)
	for range batch.pages {
		if !errors.Is(err, paging.ErrNoSpace) || paging.PendingIO(err) != nil {
			break
		}
		pinned, hasGap := f.displace(batch)
		if hasGap {
			err = batch.storeRemaining(f.lifecycle.ioCtx)
		}

		// Queue the displaced blocks only after the granted pages are stored, or write-back could put them back in the gap.
		f.mu.Lock()
		for _, b := range pinned {
			f.catalog.markDirty(b, flushSoon)
			f.catalog.unpin(f.catalog.ram, b)
		}
		f.mu.Unlock()
		if !hasGap {
			break
		}
	}
	return err
}

// displace makes a gap for the batch's next page, if that is granted, by moving blocks to RAM. It pins them there.
func (f *flusher) displace(batch *flushBatch) (pinned []*block, hasGap bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	c, d, next := f.catalog, batch.disk, slices.Index(batch.refs, 0)
	isUsable := func() bool { return d.driver == batch.driver && d.state == storage.Ready && !f.lifecycle.closed }
	if !isUsable() || !c.index.at(batch.owners[next]).has(granted) {
		return nil, false
	}

	// A granted block yields only to a larger page, so moves cannot form a cycle.
	size := batch.pages[next].Bytes
	owners, hasGap := batch.driver.Reclaim(size, func(owner uint32) bool {
		if owner == 0 {
			return false
		}
		b := c.index.at(owner)
		cp := c.disk.copyOf(b)
		isOnlyGranted := cp != nil && cp.has(holdsGrant) && cp.pins == 1
		return c.disk.evictable(b) || (isOnlyGranted && slices.Max(c.index.namespaceOf(b).pageBytes) < size)
	})
	for _, owner := range owners {
		pinned = append(pinned, c.index.at(owner))
		c.ram.pin(c.index.at(owner))
	}

	deadline := time.Now().Add(displaceTimeout)
	for _, b := range pinned {
		for !c.ram.parts(b).Contains(c.partsOnDisk(d, b)) {
			if !isUsable() || time.Now().After(deadline) {
				return pinned, false
			}
			f.startLoad(b, c.partsOnDisk(d, b).Minus(c.ram.parts(b)))
			f.mu.wait(f.lifecycle.ioCtx, nil, displacePollInterval)
		}

		n, parts := c.index.namespaceOf(b), c.partsOnDisk(d, b)
		if !isUsable() || (b.has(granted) && !d.withinBudget(time.Now(), n.tenant, n.slotBytesOf(parts), flushNow)) {
			return pinned, false
		}
		c.removePages(c.disk, b, parts, false /* evicted */)
		if b.has(granted) {
			c.updateGrant(b, c.index.grants[b.id]) // sets its write aside
		}
	}
	return pinned, hasGap
}
