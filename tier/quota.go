package tier

import (
	"fmt"
	"maps"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy"
)

// Quota is a tenant's share of each tier, in bytes of allocated slots. It is both a limit and a
// guarantee. Tenants whose quota is 0 share the remaining space equally.
type Quota struct {
	RAMBytes    int64
	DiskBytes   int64 // on all disks together
	DeviceBytes int64 // per device

	MaxAge  time.Duration // of a copy, from its last use; 0 means unlimited
	RAMOnly bool          // the blocks never reach a disk or the object store
}

// inTier returns the quota in one tier.
func (q Quota) inTier(kind paging.Tier) int64 {
	switch kind {
	case paging.TierRAM:
		return q.RAMBytes
	case paging.TierHBM:
		return q.DeviceBytes
	}
	return q.DiskBytes
}

// quotasIn returns each tenant's quota in the tier l, in the form that an Arena takes.
func quotasIn(l *level, quotas map[string]Quota) map[string]int64 {
	bytes := make(map[string]int64, len(quotas))
	for name, q := range quotas {
		bytes[name] = q.inTier(l.kind)
	}
	return bytes
}

// CheckQuotas returns paging.ErrInvalid if some tier cannot guarantee the quotas. quotas must list
// every tenant, including those with a zero Quota.
func (h *Hierarchy) CheckQuotas(quotas map[string]Quota) error {
	c := h.catalog
	for _, l := range c.levels {
		if l.arena == nil {
			continue
		}
		if err := l.arena.CheckQuotas(quotasIn(l, quotas)); err != nil {
			return err
		}
	}

	// The disks have no arena, so check their total here.
	unassigned := c.disk.budget
	for _, q := range quotas {
		unassigned -= q.DiskBytes
		if q.DiskBytes < 0 || (unassigned < 0 && len(c.disks) > 0) {
			return fmt.Errorf("NVMe tier: cannot guarantee quotas that total more than its %v; "+
				"lower them or enlarge the tier: %w", units.Size(c.disk.budget), paging.ErrInvalid)
		}
	}
	return nil
}

// SetQuotas replaces the tenants' quotas in every tier. If CheckQuotas fails, it returns that error
// and changes nothing.
//
// No block is evicted at once. A tenant above its new share shrinks when it writes, or when another
// tenant needs the space. A tenant that is no longer listed keeps its Limits.
func (h *Hierarchy) SetQuotas(quotas map[string]Quota) error {
	if err := h.CheckQuotas(quotas); err != nil {
		return err
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	before, after := h.namespaces.quotas, map[string]Quota{}
	for name, q := range before {
		if q.limits() != (Limits{}) {
			after[name] = Quota{MaxAge: q.MaxAge, RAMOnly: q.RAMOnly}
		}
	}
	maps.Copy(after, quotas)
	for name, q := range after {
		if !before[name].limits().Satisfies(q.limits()) {
			clear(h.catalog.expiry.due)
			h.catalog.expiry.disksChanged = true
		}
	}

	h.namespaces.quotas = after
	h.catalog.disks.shareWriteBudgets(quotas)
	hasNewLastLevel := false
	for _, t := range h.namespaces.tenants {
		previous := h.catalog.lastLevelOf(t)
		t.quota = after[t.name]
		if h.catalog.lastLevelOf(t) != previous {
			hasNewLastLevel = true
			previous.shares[t.num].spareShare = policy.SpareShare{} // nothing would shrink it any more
		}
	}
	for _, l := range h.catalog.levels {
		for _, t := range h.namespaces.tenants {
			l.setQuota(l.shares[t.num], t.quota.inTier(l.kind))
		}
		if l.arena != nil {
			_ = l.arena.SetQuotas(quotasIn(l, quotas)) // checked above
		}
	}

	// The last level decides where an engine's mark applies.
	if c := h.catalog; hasNewLastLevel {
		h.eachBlockLocked(func(b *block) {
			if !c.acceptsMarks(c.index.namespaceOf(b).tenant) {
				c.clearMark(b)
			}
			c.place(b)
		})
	}
	return nil
}
