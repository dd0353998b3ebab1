package objectstore

import (
	"context"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
)

// This file applies the tenants' limits on retention. The name of a pack has the oldest last use of its blocks, and
// the maximum age at its upload, so that it expires even if the leader lacks that setting. Reads do not renew it.
//
// To keep granted blocks for longer, a node uploads them again after a later use; see packAge.outlasts. The
// leader admits a younger pack, readers prefer it, and the old one is deleted when it expires.

// packAge is zero for a pack whose tenant had no maximum age. Its last use is then unknown.
type packAge struct {
	lastUsed   uint32 // Unix seconds
	maxSeconds uint32
}

// lastUse returns lastUsed with a monotonic reading, so that setting the clock back does not renew the pack.
func (a packAge) lastUse() time.Time {
	now := time.Now()
	return now.Add(min(0, time.Unix(int64(a.lastUsed), 0).Sub(now)))
}

// SetLimits replaces the tenants' limits; see tier.Hierarchy.Limits. s may be nil.
func (s *Store) SetLimits(limits map[string]tier.Limits) {
	if s == nil {
		return
	}

	x := &s.index
	x.mu.Lock()
	before, after := x.limits, make(map[label]tenantLimits, len(limits))
	for name, l := range limits {
		tenant := labelOf(name)
		if after[tenant] = before[tenant]; before[tenant].Limits != l {
			after[tenant] = tenantLimits{l, time.Now()}
		}
	}
	x.limits = after
	x.mu.Unlock()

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
	if l.RAMOnly {
		return l.since, true
	}
	seconds := p.age.maxSeconds
	if seconds == 0 || (l.MaxAgeSeconds != 0 && l.MaxAgeSeconds < seconds) {
		seconds = l.MaxAgeSeconds
	}
	return p.lastUse.Add(time.Duration(seconds) * time.Second), seconds != 0
}

// isExpired also consults the wall clock, because the monotonic one stops while a machine is suspended.
func (p *pack) isExpired(l tenantLimits) bool {
	at, expires := p.expiry(l)
	return expires && min(time.Until(at), time.Until(at.Round(0))) <= 0
}

// isExpired is pack.isExpired for a pack that need not be in the index.
func (x *index) isExpired(id *packID) bool {
	p := pack{packID: *id, lastUse: id.age.lastUse()}
	return p.isExpired(x.limitsOf(id.tenant))
}

// isWithinLimitsLocked reports whether p may be read. A node that would keep its blocks forever may not.
func (x *index) isWithinLimitsLocked(p *pack) bool {
	l := x.limits[p.tenant]
	return !p.isExpired(l) && (p.age.maxSeconds == 0 || l.MaxAgeSeconds != 0)
}

// expiryStep is how often expireLoop reports packs.
const expiryStep = 250 * time.Millisecond

// expireLoop reports each pack to Node.Changed as it expires. It makes no request, so it continues while the store
// hangs.
func (s *Store) expireLoop(ctx context.Context) {
	for from := time.Now(); ctx.Err() == nil; {
		start, expiring := time.Now(), map[ids.BlockKey]time.Time{}
		until := start.Add(max(s.cfg.PollInterval, expiryStep))
		s.index.each(func(p *pack) {
			at, expires := p.expiry(s.index.limitsOf(p.tenant))
			if expires && at.After(from) && !at.After(until) && at.After(expiring[p.anchor]) {
				expiring[p.anchor] = at
			}
		})

		for from = start; time.Now().Before(until) && sleep(ctx, expiryStep); {
			for anchor, at := range expiring {
				if time.Until(at) <= 0 {
					s.index.changed(anchor)
					delete(expiring, anchor)
				}
			}
		}
	}
}

// addExpired notes a pack that has expired under the given limits.
func (found *listing) addExpired(p *pack, l tenantLimits) {
	at, _ := p.expiry(l)
	found.erasureLag = max(found.erasureLag, min(time.Since(at), time.Since(l.since)))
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

	// A store that cannot be listed may hold anything, unless it was seen to be rid of a RAM-only tenant.
	lag = s.listedLag
	isFailing := !s.listed || s.pollErr != nil || s.listErr != nil
	for _, l := range limits {
		warning = s.purgeWarning
		if isFailing && (!l.RAMOnly || s.listedLag > 0 || s.listedAt.Before(l.since)) {
			lag = max(lag, s.listedLag+min(time.Since(l.since), time.Since(s.listedAt)))
		}
	}
	return lag, warning
}
