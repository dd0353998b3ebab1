package arena

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// growRetryInterval is the delay before retrying a failed extent allocation.
const growRetryInterval = 5 * time.Second

// create allocates one extent, which the caller has already counted in mu.extents.
func (a *Arena[M]) create(ctx context.Context) error {
	a.mu.Lock()
	poolIndex := slices.Index(a.mu.poolIndexes, false) // that count guarantees a free index
	a.mu.poolIndexes[poolIndex] = true
	creating := min(a.mu.extents-a.mu.live, max(a.cfg.Creators, 1))
	a.mu.Unlock()

	// The extents that are being created concurrently draw on the same free memory.
	var m M
	node := poolIndex % len(a.cfg.NUMANodes)
	err := a.cfg.Check(int64(creating) * a.cfg.ExtentBytes)
	if err == nil {
		m, err = a.cfg.Create(ctx, poolIndex, a.cfg.NUMANodes[node])
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	if err != nil {
		a.mu.extents--
		a.mu.poolIndexes[poolIndex] = false
		return err
	}

	e := &extent[M]{
		number:    a.mu.next,
		id:        a.cfg.ID(a.mu.next, poolIndex),
		poolIndex: poolIndex,
		node:      node,
		mem:       m,
		gens:      m.Generations(),
	}

	a.mu.next++
	a.mu.live++
	table := slices.Clone(*a.table.Load())
	table = append(table, e)
	a.table.Store(&table)
	a.mu.pool = append(a.mu.pool, e)
	a.mu.growError = ""
	return nil
}

// growLoop creates extents up to the budget and replaces retired ones.
func (a *Arena[M]) growLoop(ctx context.Context) {
	for ctx.Err() == nil {
		a.unmapRetired()
		a.mu.Lock()
		a.recycleLocked()
		want := a.mu.extents < a.planned
		if want {
			a.mu.extents++
		}
		a.mu.Unlock()

		var pause <-chan time.Time
		if want {
			err := a.create(ctx)
			if err == nil {
				continue
			}
			a.growFailed(ctx, err)
			pause = time.After(growRetryInterval)
		}

		select {
		case <-pause:
		case <-a.grow:
		case <-ctx.Done():
		}
	}
}

func (a *Arena[M]) growFailed(ctx context.Context, err error) {
	a.mu.Lock()
	repeated := a.mu.growError == err.Error()
	a.mu.growError = err.Error()
	a.mu.Unlock()
	if !repeated && ctx.Err() == nil {
		a.cfg.Logger.Warn(a.cfg.Name+" cannot grow", "error", err)
	}
}

// requestExtentLocked gives a tenant that is out of space any extent from the pool. If there is
// none, it tries to have another tenant's empty extent replaced.
func (a *Arena[M]) requestExtentLocked(t *tenant[M]) bool {
	if a.assignExtentLocked(t, func(*extent[M]) bool { return true }) {
		return true
	}

	t.needsExtent = true
	if a.mayTakeExtentLocked(t) {
		a.recycleLocked()
	}
	return false
}

// assignExtentLocked gives a tenant a suitable extent from the pool, if one is available to it.
func (a *Arena[M]) assignExtentLocked(t *tenant[M], suitable func(*extent[M]) bool) bool {
	// Only the tenant's own former extent or a fresh one will do. Others must be replaced first.
	i := slices.IndexFunc(
		a.mu.pool,
		func(e *extent[M]) bool { return (e.tenant == t || e.tenant == nil) && suitable(e) },
	)
	if i < 0 || !a.mayTakeExtentLocked(t) {
		return false
	}

	e := a.mu.pool[i]
	if t.allocs[e.node].AddExtent(
		paging.ExtentID(e.number),
		uint64(a.first),
		uint64(a.cfg.ExtentBytes-a.first),
	) != nil {
		return false // unreachable: extent numbers are unique
	}

	a.mu.pool = slices.Delete(a.mu.pool, i, i+1)
	e.tenant = t
	t.extents = append(t.extents, e)
	t.needsExtent = false
	a.mu.toNotify[t.name] = true
	wake(a.notify)
	return true
}

// mayTakeExtentLocked reports whether t can take another extent and still leave those that are
// guaranteed to other tenants.
func (a *Arena[M]) mayTakeExtentLocked(t *tenant[M]) bool {
	unassigned := len(a.mu.pool) + a.planned - a.mu.live
	return len(t.extents) == 0 || unassigned > a.owedLocked(t)
}

// growingForLocked reports whether an extent that t may take is being created.
func (a *Arena[M]) growingForLocked(t *tenant[M]) bool {
	return a.mu.live < a.planned && a.mu.growError == "" && a.mayTakeExtentLocked(t)
}

// owedLocked returns the number of other tenants that have a quota but no extent yet.
func (a *Arena[M]) owedLocked(t *tenant[M]) (n int) {
	for name := range a.cfg.Quotas {
		if x := a.mu.tenants[name]; x != t && len(x.extents) == 0 {
			n++
		}
	}
	return n
}

func wake(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// recycleLocked retires empty extents of other tenants while a tenant needs one, so that growLoop
// can replace them. Extents that may still be mapped stay, because closing them would free no
// memory.
func (a *Arena[M]) recycleLocked() {
	for _, t := range a.mu.tenants {
		if !t.needsExtent {
			continue
		}
		if e := a.spareLocked(t); e != nil {
			a.retireLocked(e)
		}
	}
}

// spareLocked returns another tenant's empty extent that can be replaced for t, or nil.
func (a *Arena[M]) spareLocked(t *tenant[M]) *extent[M] {
	if a.mu.extents-len(a.mu.retired) < a.planned {
		return nil // a new extent is already coming
	}

	for _, e := range a.mu.pool {
		if e.tenant != nil && e.tenant != t && e.tenant.mappers == 0 {
			return e
		}
	}

	for _, x := range a.mu.tenants {
		if x == t || x.mappers > 0 || len(x.extents) <= a.shareLocked() {
			continue
		}
		if i := slices.IndexFunc(x.extents, func(e *extent[M]) bool { return e.slots == 0 }); i >= 0 {
			return x.extents[i]
		}
	}
	return nil
}

// shareLocked returns an active tenant's fair share, in extents.
func (a *Arena[M]) shareLocked() int {
	n := 0
	for _, t := range a.mu.tenants {
		if len(t.extents) > 0 || t.needsExtent {
			n++
		}
	}
	return a.planned / max(1, n)
}

// retireLocked takes an empty extent out of service. Unmapping is slow, so growLoop does it.
func (a *Arena[M]) retireLocked(e *extent[M]) {
	if i := slices.Index(a.mu.pool, e); i >= 0 {
		a.mu.pool = slices.Delete(a.mu.pool, i, i+1)
	} else if e.allocator().RemoveExtent(paging.ExtentID(e.number)) != nil {
		return // unreachable: the extent is empty
	} else {
		e.tenant.extents = slices.DeleteFunc(e.tenant.extents, func(x *extent[M]) bool { return x == e })
	}

	table := slices.Clone(*a.table.Load())
	table[e.number] = nil
	a.table.Store(&table)
	a.mu.live--
	a.mu.retired = append(a.mu.retired, e)
	wake(a.grow)
}

// unmapRetired frees the retired extents.
func (a *Arena[M]) unmapRetired() {
	a.mu.Lock()
	retired := a.mu.retired
	a.mu.retired = nil
	a.mu.Unlock()

	for _, e := range retired {
		if err := e.mem.Close(); err != nil {
			a.cfg.Logger.Warn("failed to unmap extent", "extent", uint32(e.id), "error", err)
		}
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	a.mu.extents -= len(retired)
	for _, e := range retired {
		a.mu.poolIndexes[e.poolIndex] = false
	}
}

// notifyLoop calls Config.Added for tenants that received extents.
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
			if a.cfg.Added != nil {
				a.cfg.Added(tenant)
			}
		}
	}
}

// Extents returns a tenant's extents in ascending id order. The arena owns the descriptors, which
// stay valid until Close.
func (a *Arena[M]) Extents(name string) []shm.Extent {
	a.mu.Lock()
	defer a.mu.Unlock()

	t := a.mu.tenants[name]
	if t == nil || a.mu.closed {
		return nil
	}

	list := make([]shm.Extent, 0, len(t.extents))
	for _, e := range t.extents {
		list = append(list, a.cfg.Descriptors(e.id, e.mem)...)
	}
	slices.SortStableFunc(list, func(x, y shm.Extent) int { return cmp.Compare(x.ID, y.ID) })
	return list
}

// AddMappers adds delta to the number of processes that may have a tenant's extents mapped. While
// there are any, its extents are not recycled.
func (a *Arena[M]) AddMappers(name string, delta int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.mu.closed {
		return
	}
	t := a.tenantLocked(name)
	t.mappers += delta
	if t.mappers == 0 {
		a.recycleLocked()
	}
}

// ReserveStaging charges staging memory to the budget. It returns paging.ErrNoSpace if the staging
// share is exhausted.
func (a *Arena[M]) ReserveStaging(bytes int64) error {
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

// StagingAvailable returns the bytes that ReserveStaging could grant now.
func (a *Arena[M]) StagingAvailable() int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.stagingAvailableLocked()
}

func (a *Arena[M]) stagingAvailableLocked() int64 {
	return a.cfg.BudgetBytes - int64(a.planned)*a.cfg.ExtentBytes - a.mu.stagingBytes
}

// ReleaseStaging undoes ReserveStaging.
func (a *Arena[M]) ReleaseStaging(bytes int64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.stagingBytes -= bytes
}

// Reclaim implements tier.Arena.
func (a *Arena[M]) Reclaim(name string, bytes uint32, movable func(owner uint32) bool) ([]uint32, bool) {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.mu.closed {
		return nil, false
	}

	t := a.tenantLocked(name)

	// First look for space in the tenant's own extents. The NUMA nodes take turns.
	for range t.allocs {
		t.nextReclaim = (t.nextReclaim + 1) % len(t.allocs)
		if owners, ok := t.allocs[t.nextReclaim].Reclaim(uint64(bytes), movable); ok && len(owners) > 0 {
			return owners, true
		}
	}

	// Otherwise, a tenant below its fair share may empty an extent of the largest tenant. That
	// space only becomes usable once the extent has been replaced.
	if !t.needsExtent || len(t.extents) >= a.shareLocked() || a.mu.extents-len(a.mu.retired) < a.planned {
		return nil, false
	}

	donor := a.donorLocked(t)
	if donor == nil {
		return nil, false
	}

	byUse := slices.Clone(donor.extents)
	slices.SortFunc(byUse, func(x, y *extent[M]) int { return x.slots - y.slots })
	for _, e := range byUse {
		if owners, ok := e.owners(movable); ok {
			return owners, len(owners) > 0
		}
	}
	return nil, false
}

// donorLocked returns the unmapped tenant that exceeds its fair share the most, or nil.
func (a *Arena[M]) donorLocked(t *tenant[M]) (donor *tenant[M]) {
	most := a.shareLocked()
	for _, x := range a.mu.tenants {
		if x != t && x.mappers == 0 && len(x.extents) > most {
			donor = x
			most = len(x.extents)
		}
	}
	return donor
}

// owners returns the owners of the extent's slots, or false if any is not movable.
func (e *extent[M]) owners(movable func(owner uint32) bool) ([]uint32, bool) {
	seen := map[uint32]bool{}
	var list []uint32
	for at := e.mem.FirstOffset(); at < e.mem.Size(); {
		p := paging.Location{Extent: paging.ExtentID(e.number), Offset: uint64(at)}
		owner, used := e.allocator().Owner(p)
		if !used {
			at += paging.UnitBytes
			continue
		}

		at += int64(e.allocator().SlotSize(p))
		if seen[owner] {
			continue
		}
		if !movable(owner) {
			return nil, false
		}
		seen[owner] = true
		list = append(list, owner)
	}
	return list, true
}
