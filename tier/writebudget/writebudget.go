// Package writebudget limits the daily writes of a disk, and divides them among tenants.
package writebudget

import (
	"sync"
	"time"
)

// A Budget counts the bytes of the last 24 hours in buckets of ten minutes. One extra bucket
// covers the partly elapsed current one, so that no period of 24 hours exceeds the budget.
const (
	budgetBucketSeconds  = 10 * 60
	budgetBucketsPerHour = 60 * 60 / budgetBucketSeconds
	budgetBuckets        = 24*budgetBucketsPerHour + 1
)

// Budget limits the bytes written to one disk in any 24 hours, to protect its endurance.
//
// Valuable writes (durable commits, reused blocks and high-priority blocks) may use all of it.
// Other writes stop once 3/4 is spent, and are paced to about 1/16 per hour so that one burst
// cannot use up the whole day's budget.
//
// Half of each of these limits is reserved for the tenants in equal shares. A share is not lent,
// because bytes that have been written cannot be taken back.
//
// It is safe for concurrent use. A nil Budget is unlimited.
type Budget struct {
	mu          sync.Mutex
	bytesPerDay int64
	tenants     []string // those that have a share

	newest   int64 // see History
	byTenant map[string]*tenantWrites
	total    writeTotals
}

// writeTotals is the bytes written in the two periods that a Budget limits.
type writeTotals struct{ day, hour int64 }

// tenantWrites is one tenant's part of a Budget.
type tenantWrites struct {
	writeTotals
	buckets [budgetBuckets]int64
}

// History is the state of a Budget that outlives a restart.
type History struct {
	// Newest is the Unix time of each tenant's first bucket, in units of ten minutes.
	Newest int64 `json:"newest"`
	// Tenants holds the bytes that each tenant wrote in each ten minutes, newest first.
	Tenants map[string][budgetBuckets]int64 `json:"tenants"`
}

// New returns an unspent budget, or nil if bytesPerDay is 0.
func New(bytesPerDay int64) *Budget {
	if bytesPerDay <= 0 {
		return nil
	}
	return &Budget{bytesPerDay: bytesPerDay, byTenant: map[string]*tenantWrites{}}
}

// SetLimit changes the bytes per day, which must be positive. b must not be nil.
func (b *Budget) SetLimit(bytesPerDay int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.bytesPerDay = bytesPerDay
}

// SetTenants replaces the tenants that have a share.
func (b *Budget) SetTenants(tenants []string) {
	if b == nil {
		return
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	b.tenants = tenants
}

// Allows reports whether a tenant's write fits the budget. It reserves nothing.
func (b *Budget) Allows(now time.Time, tenant string, bytes int64, valuable bool) bool {
	if b == nil {
		return true
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	b.advanceLocked(now)
	day := func(t writeTotals) int64 { return t.day }
	hour := func(t writeTotals) int64 { return t.hour }
	if day(b.total)+bytes > b.bytesPerDay || !b.fitsLocked(tenant, bytes, b.bytesPerDay, day) {
		return false
	}

	// The hourly pace ignores the write's own size, or a large block might never be written.
	return valuable ||
		(b.fitsLocked(tenant, bytes, b.bytesPerDay/4*3, day) && b.fitsLocked(tenant, 1, b.bytesPerDay/16, hour))
}

// fitsLocked reports whether a write fits the tenant's share of a limit, or else what the shares of the
// others leave of it. spent selects the period that the limit applies to.
func (b *Budget) fitsLocked(tenant string, bytes, limit int64, spent func(writeTotals) int64) bool {
	var reserved int64
	for _, name := range b.tenants {
		unused := limit / int64(2*len(b.tenants))
		if writes := b.byTenant[name]; writes != nil {
			unused = max(0, unused-spent(writes.writeTotals))
		}

		if name != tenant {
			reserved += unused
		} else if bytes <= unused {
			return true
		}
	}
	return spent(b.total)+reserved+bytes <= limit
}

// Spend records a tenant's write.
func (b *Budget) Spend(now time.Time, tenant string, bytes int64) {
	if b == nil {
		return
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	b.advanceLocked(now)
	if b.byTenant[tenant] == nil {
		b.byTenant[tenant] = new(tenantWrites)
	}

	writes := b.byTenant[tenant]
	writes.buckets[0] += bytes
	spent := writeTotals{day: bytes, hour: bytes}
	writes.add(spent)
	b.total.add(spent)
}

func (t *writeTotals) add(other writeTotals) {
	t.day += other.day
	t.hour += other.hour
}

// Usage returns the bytes written in the last 24 hours and the limit. Both are 0 if b is unlimited.
func (b *Budget) Usage(now time.Time) (spent, bytesPerDay int64) {
	if b == nil {
		return 0, 0
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	b.advanceLocked(now)
	return b.total.day, b.bytesPerDay
}

// History returns the state to persist. b must not be nil.
func (b *Budget) History() History {
	b.mu.Lock()
	defer b.mu.Unlock()

	history := History{Newest: b.newest, Tenants: map[string][budgetBuckets]int64{}}
	for tenant, writes := range b.byTenant {
		history.Tenants[tenant] = writes.buckets
	}
	return history
}

// Restore replaces the state with an earlier History. b must not be nil.
func (b *Budget) Restore(history History) {
	b.mu.Lock()
	defer b.mu.Unlock()

	b.newest = history.Newest
	clear(b.byTenant)
	for tenant, buckets := range history.Tenants {
		b.byTenant[tenant] = &tenantWrites{buckets: buckets}
	}
	b.sumLocked()
}

// sumLocked recomputes the totals from the buckets, and forgets tenants without recent writes.
func (b *Budget) sumLocked() {
	b.total = writeTotals{}
	for tenant, writes := range b.byTenant {
		writes.day, writes.hour = sumBuckets(writes.buckets[:]), sumBuckets(writes.buckets[:budgetBucketsPerHour])
		b.total.add(writes.writeTotals)
		if writes.day == 0 {
			delete(b.byTenant, tenant)
		}
	}
}

// advanceLocked shifts the buckets so that the first one covers now.
func (b *Budget) advanceLocked(now time.Time) {
	bucket := now.Unix() / budgetBucketSeconds
	elapsed := bucket - b.newest
	switch {
	case elapsed > 0:
		shift := min(elapsed, budgetBuckets)
		for _, writes := range b.byTenant {
			copy(writes.buckets[shift:], writes.buckets[:])
			clear(writes.buckets[:shift])
		}
		b.newest = bucket
		b.sumLocked()

	case elapsed < -1:
		// The clock was set back. The writes keep their age, so that they still expire within a
		// day. (A difference of one bucket only means that the caller read the clock a moment ago.)
		b.newest = bucket
	}
}

func sumBuckets(buckets []int64) (total int64) {
	for _, bytes := range buckets {
		total += bytes
	}
	return total
}
