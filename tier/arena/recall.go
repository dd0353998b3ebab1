package arena

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file moves memory between tenants. An extent (one shared-memory allocation) never changes
// tenant, because its old tenant's processes may still map it. Instead it is recalled from a donor,
// freed, and replaced with a new extent for the recipient. A recalled extent passes through three
// states:
//	draining  it gets no new pages, and the hierarchy evicts the existing ones (TakeRecalled)
//	retired   it is empty, and the donor's processes are asked to unmap it
//	closed    the node has unmapped it, and waits for the kernel to free the memory
//
// A tenant's guarantee is the memory that is never lent to others. Only memory beyond it is
// recalled for another tenant.

const (
	// recallWait is how long a writer waits for a recalled extent before it evicts its own blocks.
	recallWait = 200 * time.Millisecond
	// recallTimeout is how long a recall may take before writers stop expecting its memory.
	recallTimeout = time.Second
	// drainTimeout is how long a recall waits for pinned pages before the extent returns to service.
	drainTimeout = time.Minute
	// unmapReportDelay is how long a recalled extent may stay mapped or pinned before it is reported.
	unmapReportDelay = 5 * time.Second
	// earmarkTimeout is how long freed memory is kept for the tenant that it was recalled for.
	earmarkTimeout = 2 * time.Second

	recallSearchInterval = 100 * time.Millisecond // delay after a search that found no extent
	drainScanInterval    = 50 * time.Millisecond  // delay between scans of a draining extent
	maxOwnersPerScan     = 1024                   // bounds the time under the hierarchy's lock
	maxSlowDrains        = 4                      // a tenant with this many slow recalls is not asked for more
)

// recall is the state of an extent that is being taken back. Guarded by Arena.mu.
type recall[M Memory] struct {
	recipient  *tenant[M]
	recalledAt time.Time // stays set if the extent returns to service
	retiredAt  time.Time
	overdue    bool // retired for longer than recallTimeout
	reported   bool // logged as not unmapped in time

	// The allocator cannot exclude an extent, so slots that it picks in a draining extent are
	// parked: they stay allocated, without a page, until the recall ends.
	parked      []paging.Location
	parkedBytes int64 // total page size for which the parked slots were allocated

	// Where and when TakeRecalled continues its scan of the extent.
	scanOffset int64
	nextScan   time.Time
}

// recallForLocked recalls extents for a tenant that cannot otherwise grow, and returns the error
// for Alloc.
func (a *Arena[M]) recallForLocked(t *tenant[M], slotBytes int64, now time.Time) error {
	// Count the memory that is already on its way to t.
	var incoming int64
	for _, e := range a.mu.recalled {
		if e.recipient == t && now.Sub(e.recalledAt) < recallTimeout {
			incoming += e.size
		}
	}

	// Recall more extents until that covers t's next extent.
	if !now.Before(t.nextRecall) {
		limit := a.capacity
		if !a.mayBorrowLocked(t) {
			limit = t.guarantee - t.allocatedBytes
		}

		want := a.nextExtentBytesLocked(t, slotBytes, limit)
		for room := a.growthAllowanceLocked(t); incoming == 0 || room+incoming < want; {
			e := a.chooseRecallLocked(t, slotBytes, want, now)
			if e == nil {
				t.nextRecall = now.Add(recallSearchInterval)
				break
			}
			a.startRecallLocked(e, t, want, now)
			incoming += e.size
		}
	}

	// The error tells the writer what to do: evict because no memory is coming, wait briefly for
	// the recalled memory, or evict while that memory is still on its way.
	switch {
	case incoming == 0:
		return paging.ErrNoSpace
	case now.Before(t.waitUntil):
		return storage.ErrGrowing
	}
	return storage.ErrRecalling
}

// chooseRecallLocked returns the extent to recall so that t can get one of want bytes, or nil.
func (a *Arena[M]) chooseRecallLocked(t *tenant[M], slotBytes, want int64, now time.Time) *extent[M] {
	// First try to replace one of the tenant's own extents that is too small for its pages.
	tooSmall := func(e *extent[M]) bool { return a.slotSpace(e.size) < slotBytes }
	if _, canDonate := a.donorStatusLocked(t, now); canDonate {
		noneFits := !slices.ContainsFunc(t.extents, func(e *extent[M]) bool { return !tooSmall(e) })
		cannotFit := a.nextExtentBytesLocked(t, slotBytes, t.allocatedBytes+a.growthAllowanceLocked(t)) == 0
		e := easiestToDrain(t, func(e *extent[M]) bool { return tooSmall(e) && (e.slots == 0 || noneFits) })
		if e != nil && !cannotFit {
			return e
		}
	}
	if want == 0 {
		return nil
	}

	// Otherwise take an empty extent, or one from the tenant that is furthest above its guarantee.
	var best *extent[M]
	var bestExcess int64
	for _, donor := range a.mu.tenants {
		active, canDonate := a.donorStatusLocked(donor, now)
		excess := active - donor.guarantee
		if donor == t || !canDonate || excess <= 0 {
			continue
		}

		// Unless a quota or guarantee entitles the recipient to the memory, the donor must stay at
		// least as large as the recipient becomes. Otherwise the memory would move back and forth.
		entitled := donor.quota > 0 || t.allocatedBytes+want <= t.guarantee
		e := easiestToDrain(donor, func(e *extent[M]) bool {
			return e.slots == 0 || entitled || active-e.size >= max(donor.guarantee, t.allocatedBytes+want)
		})
		switch {
		case e == nil:
		case e.slots == 0:
			return e
		case excess > bestExcess:
			best, bestExcess = e, excess
		}
	}
	return best
}

// donorStatusLocked returns the bytes of t's extents that are in service, and whether t keeps up with
// the recalls that it already has.
func (a *Arena[M]) donorStatusLocked(t *tenant[M], now time.Time) (active int64, canDonate bool) {
	active = t.allocatedBytes
	slowDrains, overdue := 0, false
	for _, e := range a.mu.recalled {
		if e.tenant != t {
			continue
		}
		active -= e.size
		overdue = overdue || e.overdue
		if e.state == draining && now.Sub(e.recalledAt) >= recallTimeout {
			slowDrains++
		}
	}
	return active, !overdue && slowDrains < maxSlowDrains
}

// easiestToDrain returns the eligible extent of t that is the easiest to drain, or nil. An extent
// that has failed to drain before is the last choice. The newest wins a tie.
func easiestToDrain[M Memory](t *tenant[M], eligible func(*extent[M]) bool) (best *extent[M]) {
	for _, e := range t.extents {
		if e.state != inService || !eligible(e) {
			continue
		}
		if e.slots == 0 {
			return e
		}
		if best == nil || cmp.Or(e.recalledAt.Compare(best.recalledAt), cmp.Compare(e.slots, best.slots)) <= 0 {
			best = e
		}
	}
	return best
}

// startRecallLocked starts draining e, and reserves want bytes of the freed memory for recipient.
func (a *Arena[M]) startRecallLocked(e *extent[M], recipient *tenant[M], want int64, now time.Time) {
	e.state = draining
	e.recall = recall[M]{recipient: recipient, recalledAt: now}
	a.mu.recalled = append(a.mu.recalled, e)

	recipient.earmarkedBytes = want
	recipient.earmarkedUntil = now.Add(earmarkTimeout)
	if recipient.waitUntil.IsZero() {
		recipient.waitUntil = now.Add(recallWait)
	}

	if e.slots == 0 {
		a.retireLocked(e)
	}
	wake(a.release)
}

// Forfeit recalls a tenant's extent in which a process has punched a hole. A device or a pipe may still
// hold the removed pages, and the kernel does not report when they are freed. So the extent is never
// replaced, and stays charged to its tenant.
func (a *Arena[M]) Forfeit(id paging.ExtentID) {
	a.mu.Lock()
	defer a.mu.Unlock()

	for _, e := range *a.table.Load() {
		if e == nil || e.id != id || e.forfeited {
			continue
		}
		e.forfeited = true
		e.tenant.forfeitedBytes += e.size
		if e.state == inService {
			a.startRecallLocked(e, e.tenant, 0, time.Now())
		}
	}
}

// TakeRecalled implements storage.Arena.
func (a *Arena[M]) TakeRecalled() (owners []uint32) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.mu.closed || len(a.mu.recalled) == 0 {
		return nil
	}

	now := time.Now()
	for _, e := range a.mu.recalled {
		if e.state != draining || now.Before(e.nextScan) {
			continue
		}

		// Walk the extent slot by slot, resuming where the previous call stopped. After a full pass,
		// pause and start over, because pinned pages may still be there.
		e.scanOffset = max(e.scanOffset, e.mem.FirstOffset())
		for e.scanOffset < e.size && len(owners) < maxOwnersPerScan {
			p := paging.Location{Extent: e.tableKey(), Offset: uint64(e.scanOffset)}
			if owner, _ := e.allocator().Owner(p); owner != 0 {
				owners = append(owners, owner)
			}
			e.scanOffset += max(int64(e.allocator().SlotSize(p)), paging.UnitBytes)
		}
		if e.scanOffset >= e.size {
			e.scanOffset, e.nextScan = 0, now.Add(drainScanInterval)
		}
	}
	return owners
}

// unpark returns the parked slots of an extent to its allocator.
func (e *extent[M]) unpark() {
	for _, p := range e.parked {
		e.allocator().Free(p)
	}
	e.parked, e.parkedBytes = nil, 0
}

// retireLocked takes a drained extent out of service and has its tenant's processes unmap it.
func (a *Arena[M]) retireLocked(e *extent[M]) {
	t := e.tenant
	e.unpark()
	_ = t.allocators[e.numaIndex].RemoveExtent(e.tableKey()) // cannot fail: the extent is empty
	t.extents = slices.DeleteFunc(t.extents, func(other *extent[M]) bool { return other == e })

	e.state, e.retiredAt = retired, time.Now()
	a.notifyLocked(t)
	wake(a.release)
}

// releaseLoop frees retired extents and enforces the deadlines of recalls.
func (a *Arena[M]) releaseLoop(ctx context.Context) {
	var watcher shm.FreeWatcher[*extent[M]]
	defer watcher.Close()

	for {
		// Unmapping is slow, so it happens without the lock.
		unmapped, poll := a.advanceRecalls(time.Now())
		for _, e := range unmapped {
			a.closeRetired(e, &watcher)
		}

		// A watched extent returns to the budget only once the kernel has freed its memory.
		freed := watcher.TakeFreed()
		a.mu.Lock()
		for _, e := range freed {
			a.releaseBudgetLocked(e)
		}
		a.mu.Unlock()

		var next <-chan time.Time
		if poll > 0 {
			next = time.After(poll)
		}
		select {
		case <-next:
		case <-a.release:
		case <-ctx.Done():
			return
		}
	}
}

// advanceRecalls returns the retired extents that every process has unmapped, and how soon to call
// it again, or 0 if there is nothing to wait for.
func (a *Arena[M]) advanceRecalls(now time.Time) (unmapped []*extent[M], poll time.Duration) {
	var late []*extent[M]
	a.mu.Lock()

	// Freed memory stays earmarked for its recipient only for a limited time.
	for _, t := range a.mu.tenants {
		if now.After(t.earmarkedUntil) {
			t.earmarkedBytes, t.waitUntil = 0, time.Time{}
		} else {
			poll = recallSearchInterval
		}
	}

	// Give up on extents whose pages have stayed pinned for too long.
	a.mu.recalled = slices.DeleteFunc(a.mu.recalled, func(e *extent[M]) bool {
		stuck := e.state == draining && !e.forfeited && now.Sub(e.recalledAt) >= drainTimeout
		if stuck {
			e.unpark()
			e.state = inService
		}
		return stuck
	})

	// Close the extents that no process maps any more, and report those that are late.
	for _, e := range a.mu.recalled {
		poll = cmp.Or(poll, recallSearchInterval)
		if e.state == draining {
			continue
		}

		age := now.Sub(e.retiredAt)
		e.overdue = age >= recallTimeout && !e.forfeited // nobody waits for forfeited memory
		if e.state == retired && e.mappers == 0 {
			e.state = closed
			unmapped = append(unmapped, e)
		}
		if e.state == closed && age < recallTimeout {
			poll = time.Millisecond
		}
		if age >= unmapReportDelay && !e.reported {
			e.reported = true
			late = append(late, e)
		}
	}
	a.mu.Unlock()

	for _, e := range late {
		a.cfg.Logger.Warn(a.cfg.Name+": a process has not unmapped recalled memory, which stays charged to its tenant",
			"tenant", e.tenant.name, "extent", uint32(e.id), "bytes", e.size)
	}
	return unmapped, poll
}

// closeRetired drops the node's own references to an extent. If other processes had mapped it,
// their confirmation is not trusted: it stays charged until the kernel frees it. That cannot be
// verified for device memory.
func (a *Arena[M]) closeRetired(e *extent[M], watcher *shm.FreeWatcher[*extent[M]]) {
	watched := false
	if descriptors := a.cfg.Descriptors(e.id, e.mem); e.shared {
		var err error
		if watched, err = watcher.Add(descriptors[len(descriptors)-1].FD, e); err != nil {
			a.cfg.Logger.Warn(a.cfg.Name+": cannot verify that recalled memory is freed; trusting the clients",
				"tenant", e.tenant.name, "error", err)
		}
	}

	a.closeMemory(e)
	if !watched {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.releaseBudgetLocked(e)
	}
}

// describeStuckRecallsLocked describes the recalled memory that tenants have failed to give up.
func (a *Arena[M]) describeStuckRecallsLocked(now time.Time) (lines []string) {
	// Pinned memory is only reported if the recipient is actually short of its share.
	mapped, pinned := map[string]int64{}, map[string]int64{}
	for _, e := range a.mu.recalled {
		recipientBelowShare := e.recipient.allocatedBytes < max(e.recipient.guarantee, e.tenant.allocatedBytes-e.size)
		if e.reported {
			mapped[e.tenant.name] += e.size
		} else if e.state == draining && recipientBelowShare && now.Sub(e.recalledAt) >= unmapReportDelay {
			pinned[e.tenant.name] += e.size
		}
	}

	const effect = "of recalled memory, which keeps other tenants below their share"
	for name, n := range mapped {
		lines = append(lines, fmt.Sprintf("a process of tenant %q still maps %v %s; resume or stop it",
			name, units.Size(n), effect))
	}
	for name, n := range pinned {
		lines = append(lines, fmt.Sprintf("leases of tenant %q hold %v %s; release them, or give it a quota",
			name, units.Size(n), effect))
	}
	for _, t := range a.mu.tenants {
		if t.forfeitedBytes > 0 {
			lines = append(lines, fmt.Sprintf("a process of tenant %q has punched holes in %v of its memory, "+
				"which is out of use; stop that process and restart the node", t.name, units.Size(t.forfeitedBytes)))
		}
	}
	slices.Sort(lines)
	return lines
}

// Reclaim implements storage.Arena.
func (a *Arena[M]) Reclaim(name string, bytes uint32, evictable func(owner uint32) bool) ([]uint32, bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.mu.closed {
		return nil, false
	}

	// The tenant's free space is in slots of the wrong size. Evicting cannot help in extents that
	// are smaller than the page, so replace those with larger ones, one at a time.
	t := a.tenantLocked(name)
	slotBytes, now := SlotSize(bytes), time.Now()
	if active, _ := a.donorStatusLocked(t, now); active == t.allocatedBytes && t.pendingBytes == 0 {
		want := a.nextExtentBytesLocked(t, slotBytes, t.allocatedBytes)
		e := easiestToDrain(t, func(e *extent[M]) bool { return a.slotSpace(e.size) < slotBytes })
		if e != nil && want > 0 {
			a.startRecallLocked(e, t, want, now)
		}
	}

	// Find pages whose eviction frees a large enough slot, trying the NUMA nodes round-robin.
	for range t.allocators {
		t.nextReclaim = (t.nextReclaim + 1) % len(t.allocators)
		if owners, ok := t.allocators[t.nextReclaim].Reclaim(uint64(bytes), evictable); ok && len(owners) > 0 {
			return owners, true
		}
	}
	return nil, false
}
