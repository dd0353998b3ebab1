package arena

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file creates extents and assigns them to tenants. Creating an extent is slow, so growLoop
// does it in the background. It first serves tenants that have requested an extent of a particular
// size, and then fills the budget with spares: extents that belong to no tenant yet.

// growRetryInterval is the delay before retrying a failed extent allocation.
const growRetryInterval = 5 * time.Second

// maxExtentSequence keeps the ids of RAM extents below those of HBM and staging.
const maxExtentSequence = 1<<30 - 1

// extentState is the lifecycle stage of an extent. The last three are the steps of a recall, in
// which the arena takes an extent back to give its memory to another tenant.
type extentState uint8

const (
	spare     extentState = iota // not assigned to a tenant
	inService                    // holds a tenant's pages and accepts new ones
	draining                     // accepts no new pages, and the existing ones are being evicted
	retired                      // empty; waiting for the tenant's processes to unmap it
	closed                       // no engine maps it; the arena unmaps it and waits for the memory to be freed
)

// extent is one contiguous allocation.
type extent[M Memory] struct {
	// Immutable.
	id          paging.ExtentID // as engines know it; see Config.ID
	poolIndex   int             // position among the live extents (the pool); reused after this one is freed
	numaIndex   int             // index into Config.NUMANodes
	size        int64
	mem         M
	generations shm.Generations

	// Guarded by Arena.mu.
	state     extentState
	tenant    *tenant[M] // nil for a spare, and then set once
	slots     int        // allocated slots
	unerased  unitSet    // free units that have held a page
	mappers   int        // processes that have not confirmed unmapping it
	shared    bool       // a process has received its descriptor
	forfeited bool       // see Arena.Forfeit
	recall[M]            // progress of the latest recall
}

// tableKey identifies the extent inside the arena: in Arena.table, in refs and in allocators. Unlike
// the id, it is reused.
func (e *extent[M]) tableKey() paging.ExtentID { return paging.ExtentID(e.poolIndex + 1) }

// allocator returns the allocator of an extent that belongs to a tenant.
func (e *extent[M]) allocator() *paging.Allocator { return e.tenant.allocators[e.numaIndex] }

// growStep is one slow operation of growLoop. The zero value means that there is nothing to do.
type growStep[M Memory] struct {
	discard   *extent[M] // if set, a spare to free
	bytes     int64      // if positive, the size of an extent to create
	poolIndex int
	tenant    *tenant[M] // the tenant that gets the new extent; nil for a spare
}

// nextStepLocked serves the tenants that wait for an extent, in order, and then fills the budget
// with spares.
func (a *Arena[M]) nextStepLocked() growStep[M] {
	for len(a.mu.requests) > 0 {
		t := a.mu.requests[0]
		i := slices.IndexFunc(a.mu.spares, func(e *extent[M]) bool { return e.size == t.pendingBytes })
		switch {
		case i >= 0: // a spare has the requested size
			a.mu.requests = a.mu.requests[1:]
			t.pendingBytes = 0
			a.assignLocked(a.takeSpareLocked(i), t)
		case a.mu.allocated+t.pendingBytes <= a.capacity:
			a.mu.requests = a.mu.requests[1:]
			return a.startCreateLocked(t.pendingBytes, t)
		case len(a.mu.spares) > 0: // free a spare to make room in the budget
			e := a.takeSpareLocked(len(a.mu.spares) - 1)
			e.state = closed
			return growStep[M]{discard: e}
		default:
			return growStep[M]{} // the memory is in a spare that is being created or freed
		}
	}

	// No tenant is waiting, so prepare a spare if the budget has room for one.
	if a.mu.allocated+a.mu.spareSize <= a.capacity {
		return a.startCreateLocked(a.mu.spareSize, nil)
	}
	return growStep[M]{}
}

// startCreateLocked charges a new extent to the budget.
func (a *Arena[M]) startCreateLocked(bytes int64, t *tenant[M]) growStep[M] {
	poolIndex := slices.Index(a.mu.poolIndexes, false)
	if poolIndex < 0 {
		poolIndex = len(a.mu.poolIndexes)
		a.mu.poolIndexes = append(a.mu.poolIndexes, false)
	}

	a.mu.poolIndexes[poolIndex] = true
	a.mu.allocated += bytes
	a.mu.creating += bytes
	return growStep[M]{bytes: bytes, poolIndex: poolIndex, tenant: t}
}

// minFirstExtentDivisor limits how much smaller than a spare the first extent may be.
const minFirstExtentDivisor = 16

// createFirst creates an extent for Open. During a shortfall, such as while engines still map the
// memory of a previous process, it settles for a smaller extent or none.
func (a *Arena[M]) createFirst(ctx context.Context) error {
	for bytes := a.mu.spareSize; ; bytes = roundUp(bytes/2, paging.UnitBytes) {
		err := a.create(ctx, a.startCreateLocked(bytes, nil))
		if !a.startedShort || !errors.Is(err, paging.ErrNoSpace) {
			return err
		}
		smallest := max(a.mu.spareSize/minFirstExtentDivisor, preferredMinExtentBytes)
		if a.cfg.FixedSize || a.cfg.HugePageBytes > 0 || bytes <= smallest {
			a.mu.growError = err.Error()
			a.cfg.Logger.Warn(a.cfg.Name+" starts without memory, and grows when some is free", "error", err)
			return nil
		}
	}
}

// create allocates the extent that startCreateLocked has charged.
func (a *Arena[M]) create(ctx context.Context, step growStep[M]) error {
	// CheckMemory must find room for all extents that are being created, not just this one.
	a.mu.Lock()
	creating := a.mu.creating
	if a.cfg.AllowShortfall && !a.mu.reachedFullSize {
		// Leave room for staging, in proportion to the size that the tier will have.
		share := float64(a.mu.allocated) / float64(a.capacity)
		creating += max(0, int64(share*float64(a.cfg.StagingBytes))-a.mu.stagingBytes)
	}
	a.mu.Unlock()

	// Allocate without the lock, because it is slow. The pool index spreads the extents over the
	// NUMA nodes.
	var mem M
	numaIndex := step.poolIndex % len(a.cfg.NUMANodes)
	err := a.cfg.CheckMemory(creating)
	if err == nil {
		mem, err = a.cfg.Create(ctx, step.bytes, a.cfg.NUMANodes[numaIndex])
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	// The tenant's request has ended whether or not it succeeded. A failure also undoes the charge
	// that startCreateLocked made.
	a.mu.creating -= step.bytes
	if step.tenant != nil {
		step.tenant.pendingBytes = 0
	}
	if err != nil {
		a.mu.allocated -= step.bytes
		a.mu.poolIndexes[step.poolIndex] = false
		return err
	}

	a.mu.sequence = a.mu.sequence%maxExtentSequence + 1
	created := &extent[M]{
		id:          a.cfg.ID(a.mu.sequence, step.poolIndex),
		poolIndex:   step.poolIndex,
		numaIndex:   numaIndex,
		size:        step.bytes,
		mem:         mem,
		generations: mem.Generations(),
		unerased:    make(unitSet, step.bytes/paging.UnitBytes/64+1),
	}
	a.setTableLocked(created.tableKey(), created)
	a.mu.growError = ""
	noRoomForSpare := a.mu.allocated-a.mu.creating+a.mu.spareSize > a.capacity
	a.mu.reachedFullSize = a.mu.reachedFullSize || noRoomForSpare

	if step.tenant != nil {
		a.assignLocked(created, step.tenant)
	} else {
		a.mu.spares = append(a.mu.spares, created)
	}
	return nil
}

// setTableLocked publishes a copy of the extent table in which key maps to e, which may be nil.
func (a *Arena[M]) setTableLocked(key paging.ExtentID, e *extent[M]) {
	table := make([]*extent[M], len(a.mu.poolIndexes)+1)
	copy(table, *a.table.Load())
	table[key] = e
	a.table.Store(&table)
}

// growLoop creates extents up to the budget and replaces recalled ones.
func (a *Arena[M]) growLoop(ctx context.Context) {
	for ctx.Err() == nil {
		// Choose the step under the lock, and release the lock for its slow part.
		a.mu.Lock()
		step := a.nextStepLocked()
		a.mu.Unlock()

		switch {
		case step.discard != nil:
			a.closeMemory(step.discard)
			a.mu.Lock()
			a.releaseBudgetLocked(step.discard)
			a.mu.Unlock()
		case step.bytes > 0:
			wake(a.grow) // there may be work for another growLoop
			if err := a.create(ctx, step); err != nil {
				a.pauseGrowth(ctx, err)
			}
		default:
			select {
			case <-a.grow:
			case <-ctx.Done():
			}
		}
	}
}

// pauseGrowth reports a failed allocation and waits until it is time to retry.
func (a *Arena[M]) pauseGrowth(ctx context.Context, err error) {
	a.mu.Lock()
	repeated := a.mu.growError == err.Error()
	a.mu.growError = err.Error()
	a.mu.Unlock()
	if !repeated && ctx.Err() == nil {
		a.cfg.Logger.Warn(a.cfg.Name+" cannot grow", "error", err)
	}

	select {
	case <-time.After(growRetryInterval):
	case <-ctx.Done():
	}
}

// requestExtentLocked starts creating or recalling an extent for a tenant that cannot use any
// spare. It returns the error for Alloc.
func (a *Arena[M]) requestExtentLocked(t *tenant[M], slotBytes int64) error {
	now := time.Now()
	if t.pendingBytes == 0 {
		bytes := a.nextExtentBytesLocked(t, slotBytes, a.growthAllowanceLocked(t))
		if bytes == 0 {
			// The tenant may not grow into the free memory, if there is any.
			return a.recallForLocked(t, slotBytes, now)
		}
		a.queueExtentLocked(t, bytes)
	}

	// Writers wait for a new extent (ErrGrowing). If its memory was recalled from another tenant,
	// they only wait until t.waitUntil, and evict their own blocks after that (ErrRecalling).
	switch {
	case a.mu.growError != "":
		return paging.ErrNoSpace
	case !t.waitUntil.IsZero() && now.After(t.waitUntil):
		return storage.ErrRecalling
	}
	return storage.ErrGrowing
}

// queueExtentLocked asks growLoop to create an extent for a tenant, unless bytes is 0.
func (a *Arena[M]) queueExtentLocked(t *tenant[M], bytes int64) {
	if bytes == 0 {
		return
	}
	t.pendingBytes, t.earmarkedBytes = bytes, 0
	a.mu.requests = append(a.mu.requests, t)
	wake(a.grow)
}

// assignSpareLocked gives a tenant a spare for slots of the given size, if one has a suitable
// size and the tenant may grow by that much.
// numaIndex is an index into Config.NUMANodes, or storage.AnyNUMANode.
func (a *Arena[M]) assignSpareLocked(t *tenant[M], slotBytes int64, numaIndex int) bool {
	if len(a.mu.spares) == 0 {
		return false
	}

	limit := min(a.growthAllowanceLocked(t), a.mu.spareSize)
	i := slices.IndexFunc(a.mu.spares, func(e *extent[M]) bool {
		return e.size <= limit && (numaIndex == storage.AnyNUMANode || e.numaIndex == numaIndex) &&
			a.fitsSlots(t, e.size, slotBytes)
	})
	if i >= 0 {
		a.assignLocked(a.takeSpareLocked(i), t)
	}
	return i >= 0
}

// takeSpareLocked removes and returns a.mu.spares[i].
func (a *Arena[M]) takeSpareLocked(i int) *extent[M] {
	e := a.mu.spares[i]
	a.mu.spares = slices.Delete(a.mu.spares, i, i+1)
	return e
}

// assignLocked gives a tenant an extent that no tenant has used before.
func (a *Arena[M]) assignLocked(e *extent[M], t *tenant[M]) {
	if a.cfg.Assign != nil {
		a.cfg.Assign(e.mem, t.name)
	}
	e.tenant, e.state = t, inService
	first := e.mem.FirstOffset()
	_ = e.allocator().AddExtent(e.tableKey(), uint64(first), uint64(e.size-first)) // numbers are unique

	t.extents = append(t.extents, e)
	t.allocatedBytes += e.size
	t.earmarkedBytes, t.waitUntil = 0, time.Time{}
	a.notifyLocked(t)
}

// closeMemory unmaps an extent, which is slow.
func (a *Arena[M]) closeMemory(e *extent[M]) {
	if err := e.mem.Close(); err != nil {
		a.cfg.Logger.Warn("failed to unmap extent", "extent", uint32(e.id), "error", err)
	}
}

// releaseBudgetLocked returns the memory of a closed extent to the budget, unless it is forfeited.
func (a *Arena[M]) releaseBudgetLocked(e *extent[M]) {
	freed := e.size
	if e.forfeited {
		freed = 0
	}
	if e.tenant != nil {
		e.tenant.allocatedBytes -= freed
		e.recipient.earmarkedUntil = time.Now().Add(earmarkTimeout)
		a.mu.recalled = slices.DeleteFunc(a.mu.recalled, func(other *extent[M]) bool { return other == e })
	}

	a.setTableLocked(e.tableKey(), nil)
	a.mu.poolIndexes[e.poolIndex] = false
	a.mu.allocated -= freed
	wake(a.grow)
}

// wake signals a background loop without blocking. c must have a buffer of one.
func wake(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// notifyLocked schedules a call of Config.Changed for t.
func (a *Arena[M]) notifyLocked(t *tenant[M]) {
	a.mu.toNotify[t.name] = true
	wake(a.notify)
}

// notifyLoop calls Config.Changed for tenants whose extents have changed.
func (a *Arena[M]) notifyLoop(ctx context.Context) {
	for {
		select {
		case <-a.notify:
		case <-ctx.Done():
			return
		}

		a.mu.Lock()
		tenants := a.mu.toNotify
		a.mu.toNotify = map[string]bool{}
		a.mu.Unlock()

		for tenant := range tenants {
			if a.cfg.Changed != nil {
				a.cfg.Changed(tenant)
			}
		}
	}
}

// ReserveStaging charges staging memory, in which engines prepare pages for a commit, to the
// budget. It returns paging.ErrNoSpace if the staging share is exhausted, or if the tier is
// short of memory and the machine cannot spare it.
func (a *Arena[M]) ReserveStaging(bytes int64) error {
	a.mu.Lock()
	isShort := a.startedShort && !a.mu.reachedFullSize
	a.mu.Unlock()
	if isShort {
		if err := a.cfg.CheckMemory(bytes); err != nil {
			return err
		}
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	room := a.stagingAvailableLocked()
	if bytes > room {
		return fmt.Errorf("requested %d bytes of staging, but only %d are left in the RAM budget: %w",
			bytes, room, paging.ErrNoSpace)
	}
	a.mu.stagingBytes += bytes
	return nil
}

// StagingAvailable returns the bytes that ReserveStaging could set aside now.
func (a *Arena[M]) StagingAvailable() int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.stagingAvailableLocked()
}

func (a *Arena[M]) stagingAvailableLocked() int64 {
	return a.cfg.BudgetBytes - a.capacity - a.mu.stagingBytes
}

// ReleaseStaging undoes ReserveStaging.
func (a *Arena[M]) ReleaseStaging(bytes int64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.stagingBytes -= bytes
}
