package tier

import (
	"slices"

	"github.com/kvtier/kvtier/paging"
)

// makeSpace evicts in policy order until about the given bytes are freed on the batch's disk, and
// reports whether it evicted anything. Victims on other disks make space for their next batches.
//
// fragmented says that doing so has repeatedly failed to free slots of the right size. The driver
// then chooses the victims.
func (f *flusher) makeSpace(batch *flushBatch, bytes int64, fragmented bool) (evicted bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.restoreOrder()
	c := f.catalog
	if batch.disk.driver != batch.driver {
		return false
	}

	unwritten := slices.Index(batch.refs, 0)
	if fragmented && f.reclaimLocked(batch.driver, batch.pages[unwritten].Bytes, bytes) {
		return true
	}

	// If this disk holds only hot blocks, stop before the others are emptied.
	allowance := int64(len(c.disks)) * max(bytes, batch.disk.BudgetBytes/64)
	writer := c.disk.shareOf(c.index.at(batch.owners[unwritten]))
	for bytes > 0 && allowance > 0 {
		victim, parts := c.disk.victim(f.donorLocked(writer))
		if victim == nil {
			break
		}

		bytes -= c.index.namespaceOf(victim).slotsOf(c.partsOnDisk(batch.disk, victim).Intersect(parts))
		allowance -= c.evict(c.disk, victim, parts)
		evicted = true
		f.mu.yield(workPerAlloc)
	}
	return evicted
}

// reclaimLocked evicts the blocks that a driver selects to free slots for pages of one size.
func (f *flusher) reclaimLocked(driver Durable, pageBytes uint32, bytes int64) (evicted bool) {
	c := f.catalog
	for bytes > 0 {
		owners, _ := driver.Reclaim(pageBytes, func(owner uint32) bool {
			return owner != 0 && c.disk.evictable(c.index.at(owner))
		})
		if len(owners) == 0 {
			break
		}

		for _, owner := range owners {
			if b := c.index.at(owner); c.disk.evictable(b) {
				bytes -= c.evict(c.disk, b, paging.AllParts(paging.MaxParts))
			}
		}
		evicted = true
		f.mu.yield(workPerHold)
	}
	return evicted
}

// evictForQuotaLocked evicts a tenant's own blocks until another bytes fit in its disk quota, and
// reports whether they do.
func (f *flusher) evictForQuotaLocked(s *share, bytes int64) bool {
	c := f.catalog
	for tries := 0; s.quota > 0 && s.used()+bytes > s.quota; tries++ {
		victim, parts := c.disk.victim(s)
		if victim == nil || tries == maxEvictions {
			return false
		}
		c.evict(c.disk, victim, parts)
	}
	return true
}

// donorLocked picks the tenant to evict from: the writer if it has its fair share of the disks, and
// otherwise the largest user.
func (f *flusher) donorLocked(writer *share) *share {
	var total, users int64
	for _, s := range f.catalog.disk.shares {
		total += s.stored()
		if s.stored() > 0 || s == writer {
			users++
		}
	}

	if writer.stored() >= total/users {
		return writer
	}
	return f.catalog.disk.largestShare()
}
