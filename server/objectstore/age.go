package objectstore

import (
	"cmp"
	"context"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
)

// This file applies the tenants' limits on retention. The name of a pack has the oldest last use of its blocks, and
// the maximum age at its upload, so that it expires even if the leader lacks that setting. Reads do not renew it.

// packAge is zero for a pack whose tenant had no maximum age. Its last use is then unknown.
type packAge struct {
	lastUsed   uint32 // Unix seconds
	maxSeconds uint32
}

// lastUse returns lastUsed with a monotonic reading, so that setting the clock back does not renew the pack.
func (a packAge) lastUse() time.Time {
	now := time.Now()

	// The uploader's clock may be ahead of this one. A last use in the future counts as now.
	idle := max(0, now.Sub(time.Unix(int64(a.lastUsed), 0)))
	return now.Add(-idle)
}

// SetLimits replaces the tenants' limits; see tier.Hierarchy.Limits. s may be nil.
func (s *Store) SetLimits(limits map[string]tier.Limits) {
	if s == nil {
		return
	}

	x := &s.index
	x.mu.Lock()
	before := x.limits
	after := make(map[label]tenantLimits, len(limits))
	for name, l := range limits {
		// Unchanged limits keep their start, or every reload would reset the erasure lag.
		tenant := labelOf(name)
		if before[tenant].Limits == l {
			after[tenant] = before[tenant]
		} else {
			after[tenant] = tenantLimits{Limits: l, since: time.Now()}
		}
	}
	x.limits = after
	x.mu.Unlock()

	// New limits can make a pack readable or unreadable.
	x.each(func(p *pack) {
		if before[p.tenant].Limits != after[p.tenant].Limits {
			x.changed(p.anchor)
		}
	})
}

// tenantLimits says since when this process has applied a tenant's limits.
type tenantLimits struct {
	tier.Limits
	since time.Time
}

func (x *index) limitsOf(tenant label) tenantLimits {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.limits[tenant]
}

// expiry returns when p expires under its own limit and its tenant's, or false if it never does.
func (p *pack) expiry(l tenantLimits) (_ time.Time, expires bool) {
	// A RAM-only tenant must have no packs, so they all expired when it got that setting.
	if l.RAMOnly {
		return l.since, true
	}

	// The stricter of the two limits applies, where 0 means none.
	seconds := p.age.maxSeconds
	if seconds == 0 {
		seconds = l.MaxAgeSeconds
	} else if l.MaxAgeSeconds != 0 {
		seconds = min(seconds, l.MaxAgeSeconds)
	}
	return p.lastUse.Add(time.Duration(seconds) * time.Second), seconds != 0
}

// isExpired reports whether p has reached its expiry by either clock. The wall clock can be set back,
// and the monotonic one stops while a machine is suspended.
func (p *pack) isExpired(l tenantLimits) bool {
	at, expires := p.expiry(l)
	if !expires {
		return false
	}
	leftByMonotonicClock := time.Until(at)
	leftByWallClock := time.Until(at.Round(0))
	return min(leftByMonotonicClock, leftByWallClock) <= 0
}

// isExpired is pack.isExpired for a pack that need not be in the index.
func (x *index) isExpired(id *packID) bool {
	p := pack{packID: *id, lastUse: id.age.lastUse()}
	return p.isExpired(x.limitsOf(id.tenant))
}

// isWithinLimitsLocked reports whether this node may read p.
func (x *index) isWithinLimitsLocked(p *pack) bool {
	l := x.limits[p.tenant]

	// If the pack has a maximum age but this node has none for the tenant, a copy here would never expire.
	wouldKeepForever := p.age.maxSeconds != 0 && l.MaxAgeSeconds == 0
	if wouldKeepForever {
		return false
	}
	return !p.isExpired(l)
}

// expiryStep is how often expireLoop reports packs.
const expiryStep = 250 * time.Millisecond

// expireLoop reports each pack to Node.Changed as it expires. It makes no request, so it continues while the store
// hangs.
func (s *Store) expireLoop(ctx context.Context) {
	previousScan := time.Now()
	for ctx.Err() == nil {
		// A scan reads the whole index, so it runs only once per poll interval. It looks back to the
		// previous scan, because a pack that was indexed since then may have expired already.
		now := time.Now()
		nextScan := now.Add(max(s.cfg.PollInterval, expiryStep))
		expiring := s.index.expiringBetween(previousScan, nextScan)
		previousScan = now

		for time.Now().Before(nextScan) {
			if !sleep(ctx, expiryStep) {
				return
			}
			for anchor, at := range expiring {
				if time.Until(at) <= 0 {
					s.index.changed(anchor)
					delete(expiring, anchor)
				}
			}
		}
	}
}

// expiringBetween returns the expiries in a period, by anchor. Of several packs with one anchor, the
// last to expire counts.
func (x *index) expiringBetween(from, until time.Time) map[ids.BlockKey]time.Time {
	expiring := map[ids.BlockKey]time.Time{}
	x.each(func(p *pack) {
		at, expires := p.expiry(x.limitsOf(p.tenant))
		if !expires {
			return
		}
		isInPeriod := at.After(from) && !at.After(until)
		if isInPeriod && at.After(expiring[p.anchor]) {
			expiring[p.anchor] = at
		}
	})
	return expiring
}

// addExpired notes a pack that has expired under the given limits.
func (found *listing) addExpired(p *pack, l tenantLimits) {
	// A new limit can put the expiry far in the past. The deletion is late only since the limit was set.
	at, _ := p.expiry(l)
	overdue := min(time.Since(at), time.Since(l.since))
	found.erasureLag = max(found.erasureLag, overdue)

	// A later listing finds the packs that do not fit.
	if len(found.garbage) < maxDeletesPerPoll {
		found.garbage = append(found.garbage, bucket.Object{Name: p.name(), Bytes: p.bytes})
	}
}

// ErasureLag returns for how long the bucket may have held an expired pack, and why it may keep copies of
// deleted ones. s may be nil.
func (s *Store) ErasureLag() (lag time.Duration, warning string) {
	if s == nil {
		return 0, ""
	}
	s.index.mu.RLock()
	limits := s.index.limits
	s.index.mu.RUnlock()

	s.mu.Lock()
	defer s.mu.Unlock()

	// Copies of deleted packs matter only if some tenant has limits.
	if len(limits) > 0 {
		warning = s.purgeWarning
	}

	lag = s.listedLag
	isListingCurrent := s.listed && cmp.Or(s.pollErr, s.listErr) == nil
	if isListingCurrent {
		return lag, warning
	}

	// The store cannot be listed, so assume the worst: a pack expired right after the last listing.
	for _, l := range limits {
		// A RAM-only tenant uploads nothing. Once a listing has found none of its packs, it has none.
		wasSeenClean := s.listedLag <= 0 && !s.listedAt.Before(l.since)
		if l.RAMOnly && wasSeenClean {
			continue
		}
		unseenFor := min(time.Since(l.since), time.Since(s.listedAt))
		lag = max(lag, s.listedLag+unseenFor)
	}
	return lag, warning
}
