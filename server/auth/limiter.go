package auth

import (
	"fmt"
	"maps"
	"sync"

	"github.com/kvtier/kvtier/paging"
)

// FairLimiter divides a fixed number of permits among tenants. Half are reserved in equal shares
// and the other half are first come, first served, so no tenant can starve the others. A sole
// tenant can use all permits. It is safe for concurrent use.
type FairLimiter struct {
	extraNames []string // names that get a share without being tenants

	mu           sync.Mutex
	configured   int64            // the limit that the caller set
	total        int64            // configured, raised if necessary so that no share is zero
	share        int64            // permits reserved per tenant
	hasShare     map[string]bool  // nil with a single tenant
	used         int64            // permits held by all tenants
	unusedShares int64            // reserved permits that their tenants are not using
	usedBy       map[string]int64 // permits held, by tenant
}

// NewLimiter returns a limiter with total permits, or more if a tenant's share would otherwise be
// zero. If there are several tenants, each of extraNames gets a reserved share too.
//
// Accounts keeps a permanent reference to the limiter, so that Update can recompute its shares.
func (a *Accounts) NewLimiter(total int64, extraNames ...string) *FairLimiter {
	a.mu.Lock()
	defer a.mu.Unlock()

	l := &FairLimiter{configured: total, extraNames: extraNames, usedBy: map[string]int64{}}
	l.setTenants(a.table.Load().tenants)
	a.limiters = append(a.limiters, l)
	return l
}

// setTenants replaces the set of tenants and recomputes their shares. Permits that are in use stay
// with their holders.
func (l *FairLimiter) setTenants(tenants map[string]bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.hasShare = nil
	if len(tenants) > 1 {
		l.hasShare = maps.Clone(tenants)
		for _, name := range l.extraNames {
			l.hasShare[name] = true
		}
	}
	l.recomputeSharesLocked()
}

// SetTotal changes the number of permits. Those in use stay with their holders.
func (l *FairLimiter) SetTotal(total int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.configured = total
	l.recomputeSharesLocked()
}

// recomputeSharesLocked derives total, share and unusedShares from the limit and the tenants.
func (l *FairLimiter) recomputeSharesLocked() {
	l.unusedShares = 0
	l.total = max(l.configured, 2*int64(len(l.hasShare)))
	l.share = l.total / 2 / max(1, int64(len(l.hasShare)))
	for name := range l.hasShare {
		l.unusedShares += l.unusedShareLocked(name)
	}
}

// TryAcquire takes n permits, or returns paging.ErrUnavailable without waiting.
func (l *FairLimiter) TryAcquire(tenant string, n int64) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	if available := l.availableLocked(tenant); n > available {
		return fmt.Errorf("%d of %d in use, %d available to tenant %q: %w",
			l.used, l.total, max(0, available), tenant, paging.ErrUnavailable)
	}
	l.addLocked(tenant, n)
	return nil
}

// Release returns n permits.
func (l *FairLimiter) Release(tenant string, n int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.addLocked(tenant, -n)
}

// Available returns how many permits the tenant could acquire now.
func (l *FairLimiter) Available(tenant string) int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(0, l.availableLocked(tenant))
}

// IsHalfUsedBy reports whether a tenant holds more permits than it could still acquire.
func (l *FairLimiter) IsHalfUsedBy(tenant string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.usedBy[tenant] > l.availableLocked(tenant)
}

// Used returns the number of permits held by all tenants.
func (l *FairLimiter) Used() int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.used
}

// availableLocked returns the free permits minus those reserved for other tenants. The result can
// be negative after the limit or the tenants have changed.
func (l *FairLimiter) availableLocked(tenant string) int64 {
	return l.total - l.used - l.unusedShares + l.unusedShareLocked(tenant)
}

// unusedShareLocked returns how much of its reserved share the tenant is not using.
func (l *FairLimiter) unusedShareLocked(tenant string) int64 {
	if !l.hasShare[tenant] {
		return 0
	}
	return max(0, l.share-l.usedBy[tenant])
}

// addLocked adds n, which may be negative, to the permits that the tenant holds.
func (l *FairLimiter) addLocked(tenant string, n int64) {
	l.used += n
	l.unusedShares -= l.unusedShareLocked(tenant)
	if l.usedBy[tenant] += n; l.usedBy[tenant] == 0 {
		delete(l.usedBy, tenant)
	}
	l.unusedShares += l.unusedShareLocked(tenant)
}
