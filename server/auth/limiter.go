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
	more []string // names that get a share without being tenants

	mu           sync.Mutex
	configured   int64 // permits asked for
	total        int64
	share        int64           // permits reserved per tenant
	hasShare     map[string]bool // nil with a single tenant
	used         int64
	unusedShares int64 // reserved permits that their tenants are not using
	usedBy       map[string]int64
}

// NewLimiter returns a limiter with total permits, or more if a tenant's share would otherwise be
// zero. If there are several tenants, each name in more gets a reserved share too. The shares follow
// Update, so a keeps the limiter for its whole life.
func (a *Accounts) NewLimiter(total int64, more ...string) *FairLimiter {
	a.mu.Lock()
	defer a.mu.Unlock()

	s := &FairLimiter{configured: total, more: more, usedBy: map[string]int64{}}
	s.divide(a.table.Load().tenants)
	a.limiters = append(a.limiters, s)
	return s
}

// divide recomputes the shares. Permits that are in use stay with their holders.
func (s *FairLimiter) divide(tenants map[string]bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.hasShare = nil
	if len(tenants) > 1 {
		s.hasShare = maps.Clone(tenants)
		for _, name := range s.more {
			s.hasShare[name] = true
		}
	}
	s.divideLocked()
}

// SetTotal changes the number of permits. Those in use stay with their holders.
func (s *FairLimiter) SetTotal(total int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.configured = total
	s.divideLocked()
}

func (s *FairLimiter) divideLocked() {
	s.unusedShares = 0
	s.total = max(s.configured, 2*int64(len(s.hasShare)))
	s.share = s.total / 2 / max(1, int64(len(s.hasShare)))
	for name := range s.hasShare {
		s.unusedShares += s.unusedShareLocked(name)
	}
}

// TryAcquire takes n permits, or returns paging.ErrUnavailable without waiting.
func (s *FairLimiter) TryAcquire(tenant string, n int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	if room := s.roomLocked(tenant); n > room {
		return fmt.Errorf("%d of %d in use, %d available to tenant %q: %w",
			s.used, s.total, max(0, room), tenant, paging.ErrUnavailable)
	}
	s.addLocked(tenant, n)
	return nil
}

// Release returns n permits.
func (s *FairLimiter) Release(tenant string, n int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.addLocked(tenant, -n)
}

// Available returns how many permits the tenant could acquire now.
func (s *FairLimiter) Available(tenant string) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return max(0, s.roomLocked(tenant))
}

// Used returns the number of permits held by all tenants.
func (s *FairLimiter) Used() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.used
}

func (s *FairLimiter) roomLocked(tenant string) int64 {
	return s.total - s.used - s.unusedShares + s.unusedShareLocked(tenant)
}

// unusedShareLocked returns how much of its reserved share the tenant is not using.
func (s *FairLimiter) unusedShareLocked(tenant string) int64 {
	if !s.hasShare[tenant] {
		return 0
	}
	return max(0, s.share-s.usedBy[tenant])
}

func (s *FairLimiter) addLocked(tenant string, n int64) {
	s.used += n
	s.unusedShares -= s.unusedShareLocked(tenant)
	if s.usedBy[tenant] += n; s.usedBy[tenant] == 0 {
		delete(s.usedBy, tenant)
	}
	s.unusedShares += s.unusedShareLocked(tenant)
}
