package attach

import (
	"errors"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier"
)

// deviceStaging is engine-writable GPU memory in which an engine prepares pages before committing
// them to the HBM tier. It is the device counterpart of hostStaging, and is guarded by
// Attachment.mu.
type deviceStaging struct {
	mem   tier.SharedMemory // nil if the engine requested none
	id    paging.ExtentID
	slots *paging.Allocator
}

// chargedMemory is device staging that counts against a tenant's share until it is closed.
type chargedMemory struct {
	tier.SharedMemory
	release func()
}

// Close implements tier.SharedMemory.
func (m chargedMemory) Close() error {
	defer m.release()
	return m.SharedMemory.Close()
}

// allocDeviceStaging allocates within the tenant's share, or returns paging.ErrNoSpace.
func (p *memoryPool) allocDeviceStaging(hbm HBM, tenant string, bytes int64) (tier.SharedMemory, error) {
	mem, err := hbm.NewStaging(bytes)
	if err != nil {
		return nil, err
	}

	// Charge the tenant after allocating, because the device rounds the size up.
	limiter, charged := p.deviceLimiters[hbm], mem.Bytes()
	if err := limiter.TryAcquire(tenant, charged); err != nil {
		//nolint:errorlint // must not also match ErrUnavailable
		return nil, errors.Join(fmt.Errorf("%v: %w", err, paging.ErrNoSpace), mem.Close())
	}
	return chargedMemory{mem, func() { limiter.Release(tenant, charged) }}, nil
}

// newDeviceStaging allocates up to wanted bytes, halving the size until it fits the tenant's share
// of the HBM budget.
func (p *memoryPool) newDeviceStaging(hbm HBM, tenant string, wanted uint64) (deviceStaging, error) {
	const maxBytes = 1 << 46 // keeps the engine's request within the range of int64
	bytes := int64(min(roundUpToUnit(wanted), maxBytes))
	for {
		mem, err := p.allocDeviceStaging(hbm, tenant, bytes)
		if errors.Is(err, paging.ErrNoSpace) && bytes > paging.UnitBytes {
			bytes = roundUpToUnit(bytes / 2)
			continue
		}
		if err != nil {
			return deviceStaging{}, fmt.Errorf("allocate device staging: %w", err)
		}

		id := p.nextExtentID()
		slots := paging.NewAllocator()
		if err := slots.AddExtent(id, 0, uint64(mem.Bytes())); err != nil {
			return deviceStaging{}, errors.Join(err, mem.Close())
		}
		return deviceStaging{mem: mem, id: id, slots: slots}, nil
	}
}

// extents returns the descriptors to send to the engine.
func (d *deviceStaging) extents() []shm.Extent {
	if d.mem == nil {
		return nil
	}
	return []shm.Extent{{ID: d.id, Kind: shm.KindDeviceStaging, Bytes: d.mem.Bytes(), FD: d.mem.FD()}}
}

// takeMemory removes the memory for the caller to close.
func (d *deviceStaging) takeMemory() (all []tier.SharedMemory) {
	if d.mem != nil {
		all = append(all, d.mem)
	}
	*d = deviceStaging{}
	return all
}

// freeDevice closes device staging or region memory, and logs any error.
func (p *memoryPool) freeDevice(all []tier.SharedMemory) {
	for _, m := range all {
		if err := m.Close(); err != nil {
			p.log.Error("failed to free engine device memory", "bytes", m.Bytes(), "error", err)
		}
	}
}

// allocRow allocates a device staging slot for each of parts, or none if they do not all fit.
// columns lists all parts of the write, and parts is the subset that this block still needs.
func (d *deviceStaging) allocRow(l *paging.Layout, columns, parts paging.PartSet) (stagedRow, bool) {
	row := stagedRow{locations: make([]paging.Location, columns.Len()), spans: make([][]tier.Span, columns.Len())}
	for column, part := range columns.All() {
		if parts.Has(part) {
			bytes := l.Parts[part].PageBytes
			location, ok := d.slots.Alloc(bytes, 0)
			if !ok {
				d.freeSlots(row.locations)
				return stagedRow{}, false
			}
			row.locations[column] = location
			row.spans[column] = []tier.Span{{Addr: d.mem.Addr() + location.Offset, Bytes: int64(bytes)}}
		}
	}
	return row, true
}

// freeSlots returns slots to the allocator.
func (d *deviceStaging) freeSlots(locations []paging.Location) {
	for _, p := range locations {
		if p.Extent != 0 && p.Extent == d.id {
			d.slots.Free(p)
		}
	}
}
