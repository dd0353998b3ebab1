package auth

import (
	"fmt"
	"sync"

	"github.com/kvtier/kvtier/paging"
)

// FairLimiter divides a fixed number of permits among tenants. Half are reserved in equal shares
// and the other half are first come, first served, so no tenant can starve the others. A sole
// tenant can use all permits. It is safe for concurrent use.
type FairLimiter struct {
	total       int64
	share       int64 // permits reserved per tenant
	multiTenant bool  // more than one tenant is configured

	mu           sync.Mutex
	used         int64
	unusedShares int64            // reserved permits that their tenants are not using
	usedBy       map[string]int64 // nil with a single tenant
}

// NewLimiter returns a limiter with total permits. If there are several tenants, each name in more
// gets a reserved share too.
func (a *Accounts) NewLimiter(total int64, more ...string) *FairLimiter {
	s := &FairLimiter{total: total, multiTenant: len(a.tenants) > 1}
	if !s.multiTenant {
		return s
	}

	s.usedBy = make(map[string]int64, len(a.tenants)+len(more))
	for name := range a.tenants {
		s.usedBy[name] = 0
	}

	for _, name := range more {
		s.usedBy[name] = 0
	}

	s.share = total / 2 / int64(len(s.usedBy))
	s.unusedShares = s.share * int64(len(s.usedBy))
	return s
}

// PerTenant reports whether the tenant argument of the other methods matters.
func (s *FairLimiter) PerTenant() bool { return s.multiTenant }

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
	used, known := s.usedBy[tenant]
	if !known {
		return 0
	}
	return max(0, s.share-used)
}

func (s *FairLimiter) addLocked(tenant string, n int64) {
	s.used += n
	if used, known := s.usedBy[tenant]; known {
		s.unusedShares -= s.unusedShareLocked(tenant)
		s.usedBy[tenant] = used + n
		s.unusedShares += s.unusedShareLocked(tenant)
	}
}
