package attach

import (
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	"github.com/kvtier/kvtier/server/auth"
)

// maxLeases limits the leases of one attachment. An engine holds one per running request.
const maxLeases = 65536

// maxLeasedPages limits the pages in one attachment's leases. Each costs about 50 bytes of
// bookkeeping even when the page itself is shared.
const maxLeasedPages = 2 * paging.MaxCallPages

// Leases, reservations and prefetches all take heap memory for bookkeeping, which one node-wide
// quota limits. Its unit is the bookkeeping for one leased page, so every cost is given in pages.
// The quota is about a fifth of the RAM tier's size, clamped to between 100 MB and 3 GB.
const (
	// The quota has one page for this many bytes of RAM.
	ramBytesPerQuotaPage = 256
	minNodePages         = 1 << 21
	maxNodePages         = 2 * maxLeasedPages

	entryCostPages = 16 // the fixed cost of a lease, reservation or prefetch
	blockCostPages = 3  // the cost of a block in a reservation or prefetch
)

// nodePageLimit returns the size of the node-wide bookkeeping quota, in pages.
func nodePageLimit(ramBytes int64) int64 {
	return min(max(ramBytes/ramBytesPerQuotaPage, minNodePages), maxNodePages)
}

// requestCostPages returns the cost of a reservation or prefetch. It is capped, so that even a small
// node accepts the longest prompt.
func requestCostPages(blocks int) int {
	return min(entryCostPages+blockCostPages*blocks, minNodePages/2)
}

// pageQuota charges pages to one tenant's share of a node-wide limit. The zero value is unlimited.
type pageQuota struct {
	limiter *auth.FairLimiter
	tenant  string
}

// acquire charges pages to the tenant, or returns paging.ErrUnavailable without waiting.
func (q pageQuota) acquire(pages int) error {
	if q.limiter == nil {
		return nil
	}
	if err := q.limiter.TryAcquire(q.tenant, int64(pages)); err != nil {
		return fmt.Errorf("too many pages in leases and reservations; release some: %w", err)
	}
	return nil
}

// release undoes acquire.
func (q pageQuota) release(pages int) {
	if q.limiter != nil {
		q.limiter.Release(q.tenant, int64(pages))
	}
}

// bookkeepingQuota returns the tenant's share of the node-wide bookkeeping quota.
func (a *Attachment) bookkeepingQuota() pageQuota {
	return pageQuota{a.mgr.pageLimiter, a.caller.Tenant}
}

// AdmitFetch checks the size of a fetch. A large fetch is charged to the tenant until done is
// called, because its table of page locations takes memory even if every block misses. AdmitFetch
// returns paging.ErrInvalid for too many pages, and paging.ErrUnavailable if the tenant's quota is
// used up.
func (m *Manager) AdmitFetch(tenant string, blocks int, parts paging.PartSet) (done func(), err error) {
	if blocks <= maxMessageRows(parts) {
		return func() {}, nil
	}
	if err := CheckPageCount(blocks, parts); err != nil {
		return nil, err
	}

	pages := blocks * parts.Len()
	quota := pageQuota{limiter: m.fetchLimiter, tenant: tenant}
	if err := quota.acquire(pages); err != nil {
		return nil, kvstatus.WithRetry(err, 100*time.Millisecond) // the running fetches end by themselves
	}
	return func() { quota.release(pages) }, nil
}

// pinSet is a set of pinned pages; see tier.PinnedPages.
type pinSet interface {
	// Release unpins the pages and reports whether all slots stayed valid while pinned. It must be
	// called exactly once.
	Release() (intact bool)
	// MarkRevoked records that the node took the lease back.
	MarkRevoked()
}

// lease is an attachment's right to read pinned pages. After its deadline, the node asks the engine
// to return it (a revocation), but never frees its memory.
type lease struct {
	pins      pinSet
	table     slotTable
	deadline  time.Time
	costPages int   // cost charged to the bookkeeping quota
	bytes     int64 // total size of the leased pages
	overdue   bool  // the deadline has passed, so the node wants the lease back
}

// leaseTable holds the leases of one attachment. It is not safe for concurrent use and never reads
// the clock.
type leaseTable struct {
	held      map[uint64]*lease
	quota     pageQuota
	costPages int       // sum over the leases in held
	bytes     int64     // sum over the leases in held
	overdue   int       // number of overdue leases
	earliest  time.Time // lower bound of the pending deadlines; zero if none
}

// tryAdd inserts a new lease if the attachment's limits and the tenant's quota allow it.
func (t *leaseTable) tryAdd(id uint64, l *lease) error {
	if len(t.held) >= maxLeases {
		return fmt.Errorf("attachment has reached the limit of %d leases; release some: %w",
			maxLeases, paging.ErrUnavailable)
	}
	if t.costPages+l.costPages > maxLeasedPages {
		return fmt.Errorf("attachment leases %d pages; %d more would exceed the limit of %d: %w",
			t.costPages, l.costPages, maxLeasedPages, paging.ErrUnavailable)
	}

	if err := t.quota.acquire(l.costPages); err != nil {
		return err
	}
	t.add(id, l)
	return nil
}

// add inserts a new lease whose pages are already charged to the quota.
func (t *leaseTable) add(id uint64, l *lease) {
	if t.held == nil {
		t.held = map[uint64]*lease{}
	}
	t.held[id] = l
	t.costPages += l.costPages
	t.bytes += l.bytes
	t.trackDeadline(l.deadline)
}

// trackDeadline makes sure that sweep scans the table by the given deadline.
func (t *leaseTable) trackDeadline(deadline time.Time) {
	if t.earliest.IsZero() || deadline.Before(t.earliest) {
		t.earliest = deadline
	}
}

// remove deletes a lease and returns its pins, which the caller must release. ok is false if the
// lease is unknown.
func (t *leaseTable) remove(id uint64) (pins pinSet, ok bool) {
	l, ok := t.held[id]
	if !ok {
		return nil, false
	}

	delete(t.held, id)
	t.quota.release(l.costPages)
	t.costPages -= l.costPages
	t.bytes -= l.bytes
	if l.overdue {
		t.overdue--
	}
	return l.pins, true
}

// overdueIDs returns the IDs of all overdue leases.
func (t *leaseTable) overdueIDs() []uint64 {
	ids := make([]uint64, 0, t.overdue)
	for id, l := range t.held {
		if l.overdue {
			ids = append(ids, id)
		}
	}
	return ids
}

// removeAll deletes every lease and returns the pins.
func (t *leaseTable) removeAll() []pinSet {
	pins := make([]pinSet, 0, len(t.held))
	for _, l := range t.held {
		pins = append(pins, l.pins)
	}
	t.quota.release(t.costPages)
	*t = leaseTable{quota: t.quota}
	return pins
}

// renew sets a new deadline. It returns false if the lease is unknown.
func (t *leaseTable) renew(id uint64, deadline time.Time) bool {
	l, ok := t.held[id]
	if !ok {
		return false
	}
	if l.overdue {
		l.overdue = false
		t.overdue--
	}
	l.deadline = deadline
	t.trackDeadline(deadline)
	return true
}

// sweep marks expired leases as overdue and returns the newly overdue ones. It is cheap to call
// often because it scans only when a deadline may have passed.
func (t *leaseTable) sweep(now time.Time) []uint64 {
	if t.earliest.IsZero() || now.Before(t.earliest) {
		return nil
	}

	t.earliest = time.Time{}
	var due []uint64
	for id, l := range t.held {
		switch {
		case l.overdue:
		case now.Before(l.deadline):
			t.trackDeadline(l.deadline)
		default:
			l.overdue = true
			t.overdue++
			due = append(due, id)
		}
	}
	return due
}
