package tier

import (
	"math"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file drops the blocks that their tenant's Limits no longer allow, and age_erase.go erases their bytes.
//
// A request drops an expired block when it finds it, so it does not depend on timely ticks. Tick drops the others.
// It visits only the groups of walkBlocks records in which one may be due.

const (
	// maxGroupsPerTick keeps a lowered age from delaying the other work of Tick.
	maxGroupsPerTick = 512

	// expiryLeadSeconds is how early Tick drops a block, so that no presence table lists an expired one.
	expiryLeadSeconds = 1

	never = math.MaxUint32
)

// Limits is what a Quota says about retention. The zero value limits nothing.
type Limits struct {
	MaxAgeSeconds uint32
	RAMOnly       bool
}

func (q Quota) limits() Limits { return Limits{uint32(q.MaxAge / time.Second), q.RAMOnly} }

// Satisfies reports whether l is at least as strict as other.
func (l Limits) Satisfies(other Limits) bool {
	return l.expiry(0, false) <= other.expiry(0, false) && (l.RAMOnly || !other.RAMOnly)
}

// expiry returns the Unix time from which a copy with the given last use must not be served.
func (l Limits) expiry(lastUsed uint32, isOnDisk bool) uint32 {
	switch {
	case l.RAMOnly && isOnDisk:
		return 0
	case l.MaxAgeSeconds == 0:
		return never
	}
	return lastUsed + l.MaxAgeSeconds
}

// Limits returns the limits of the tenants that have any.
func (h *Hierarchy) Limits() map[string]Limits {
	h.mu.Lock()
	defer h.mu.Unlock()

	limits := map[string]Limits{}
	for name, q := range h.namespaces.quotas {
		if q.limits() != (Limits{}) {
			limits[name] = q.limits()
		}
	}
	return limits
}

// LimitsOf returns the tenant of a registered namespace, and its limits.
func (h *Hierarchy) LimitsOf(id paging.NamespaceID) (tenant string, l Limits) {
	h.mu.lockDeferringHits()
	defer h.mu.Unlock()
	if n := h.namespaces.byID[id]; n != nil {
		return n.tenant.name, n.tenant.quota.limits()
	}
	return "", l
}

// expirySchedule says where Tick must look for expired blocks. Guarded by the indexLock.
type expirySchedule struct {
	due      []uint32 // by group: no block expires before this time; a use does not update it
	tickedAt time.Time

	disksChanged bool // the disks may have freed pages of a tenant with limits
}

func (c *catalog) expiryOf(b *block) uint32 {
	return c.index.namespaceOf(b).tenant.quota.limits().expiry(b.lastUsed, b.diskCopy != 0)
}

// isExpired reports whether b expires within leadSeconds from now.
func (c *catalog) isExpired(b *block, now, leadSeconds uint32) bool {
	return c.expiryOf(b) <= now+leadSeconds
}

// watchExpiry is called when b has gained or lost pages. Only then does its last use move backward.
func (c *catalog) watchExpiry(b *block) {
	if at := c.expiryOf(b); at != never {
		c.expiry.disksChanged = true
		if group := int(b.id-1) / walkBlocks; group < len(c.expiry.due) {
			c.expiry.due[group] = min(c.expiry.due[group], at)
		}
	}
}

// inheritLastUse is called before b receives a page from a disk, a peer or the object store. It keeps the creation of
// b's record from counting as a use.
func (c *catalog) inheritLastUse(b *block, lastUsed uint32) {
	if c.index.namespaceOf(b).tenant.quota.MaxAge == 0 {
		return
	}
	if lastUsed > b.lastUsed || c.storedParts(b).IsEmpty() {
		b.lastUsed = min(lastUsed, nowSeconds())
	}
}

// findLocked is index.find for requests. If the block has expired by now, it drops it and returns nil.
func (h *Hierarchy) findLocked(n *namespace, hash *paging.BlockHash, now uint32) *block {
	c := h.catalog
	b := c.index.find(n, hash)
	if b == nil || n.tenant.quota.limits() == (Limits{}) || !c.isExpired(b, now, 0) {
		return b
	}

	if h.mu.applyHits(); !c.isExpired(b, now, 0) {
		return b
	}
	h.dropExpiredLocked(b)
	return nil
}

func (h *Hierarchy) dropExpiredLocked(b *block) {
	h.metrics.ExpiredBlocks++
	h.mu.costSinceAcquire += allocCost
	h.catalog.drop(b)
}

// expireBlocksLocked drops the blocks that are due. It releases the lock periodically.
func (h *Hierarchy) expireBlocksLocked() {
	c, schedule, now := h.catalog, &h.catalog.expiry, time.Now()
	last := schedule.tickedAt
	schedule.tickedAt = now
	if step := now.Sub(last) - now.Round(0).Sub(last); step >= time.Second {
		h.followClockLocked(secondsOf(step))
	}

	for len(schedule.due)*walkBlocks < int(c.index.blocks.Last) {
		schedule.due = append(schedule.due, 0)
	}
	seconds, visited := uint32(now.Unix()), 0
	for group := 0; group < len(schedule.due) && visited < maxGroupsPerTick && !h.lifecycle.closed; group++ {
		if schedule.due[group] > seconds+expiryLeadSeconds {
			continue
		}

		visited++
		schedule.due[group] = never
		c.index.walk(blockID(1+group*walkBlocks), func(b *block) {
			if !c.isExpired(b, seconds, expiryLeadSeconds) {
				schedule.due[group] = min(schedule.due[group], c.expiryOf(b))
			} else if !b.has(dropped) {
				h.dropExpiredLocked(b)
			}
			h.mu.maybeYield(lookupCost)
		})
	}
}

// followClockLocked keeps the ages of blocks after the wall clock was set back. It releases the lock periodically.
func (h *Hierarchy) followClockLocked(seconds uint32) {
	c := h.catalog
	h.eachBlockLocked(func(b *block) {
		if c.index.namespaceOf(b).tenant.quota.MaxAge > 0 {
			b.lastUsed -= min(b.lastUsed, seconds)
			c.persistMeta(b)
			c.watchExpiry(b)
		}
	})
}
