package shmmap

import (
	"fmt"
	"sync"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// maxPoolExtents limits the extents of a device pool. An extent's index is its ID modulo this value.
const maxPoolExtents = 1024

// maxPoolBytes bounds the address space of a pool.
const maxPoolBytes = 1 << 44

// hostDevice is the device kind that is emulated in host memory and can be mapped directly.
const hostDevice = "host"

// PoolInfo describes the device and the geometry of a pool.
type PoolInfo struct {
	Device      string // "host" or "cuda"
	Name        string // human-readable device name
	UUID        []byte // nil if the device has none
	ExtentBytes int64
	MaxExtents  int
	UnitBytes   int64 // slot alignment
	// Memory is the whole range if the device is emulated in host memory. Only leased pages may be
	// read. It is nil on a GPU, whose extents the engine imports by descriptor.
	Memory []byte
}

// Offset returns the byte offset of a slot within the pool's address range.
func (p *PoolInfo) Offset(s paging.Slot) int64 {
	return int64(s.Extent%maxPoolExtents)*p.ExtentBytes + int64(s.Offset)
}

// PoolRange is the address range into which a device pool, the memory of the node's HBM tier, is
// mapped. Each extent has a fixed position in the range.
type PoolRange struct {
	PoolInfo

	mu            sync.Mutex
	memory        *shm.Range // nil on a GPU, and once it is freed
	mappedExtents int
	closed        bool // free the range once mappedExtents reaches 0
}

// NewPool reserves address space for the node's device pool. It returns nil if there is none.
func NewPool(welcome *kvtierv1.Welcome) (*PoolRange, error) {
	for _, arena := range welcome.GetArenas() {
		if arena.GetTier() != kvtierv1.Tier_TIER_HBM {
			continue
		}

		p := &PoolRange{
			PoolInfo: PoolInfo{
				Device:      arena.GetDevice(),
				Name:        arena.GetDeviceName(),
				UUID:        arena.GetDeviceUuid(),
				ExtentBytes: int64(arena.GetExtentBytes()),
				MaxExtents:  int(arena.GetMaxExtents()),
				UnitBytes:   paging.UnitBytes,
			},
		}

		// The sizes come from the node and determine how much address space is reserved, so bound
		// them.
		sizeOK := p.ExtentBytes > 0 && p.ExtentBytes%paging.UnitBytes == 0
		countOK := p.MaxExtents >= 1 && p.MaxExtents <= maxPoolExtents
		if !sizeOK || !countOK || p.ExtentBytes > maxPoolBytes/int64(p.MaxExtents) {
			return nil, fmt.Errorf("unsupported device pool: %d extents of %d bytes: %w",
				p.MaxExtents, p.ExtentBytes, paging.ErrIncompatible)
		}

		// Only an emulated device's memory is mapped here. Reserving the whole range up front gives
		// each extent a fixed address.
		if p.Device == hostDevice {
			var err error
			if p.memory, err = shm.Reserve(int64(p.MaxExtents) * p.ExtentBytes); err != nil {
				return nil, err
			}
			p.Memory = p.memory.Bytes()
		}
		return p, nil
	}
	return nil, nil
}

// add maps an extent at its index. On a GPU it only keeps the descriptor.
func (p *PoolRange) add(m *Mapping, e *shm.Extent) (err error) {
	index := int64(e.ID % maxPoolExtents)
	if index >= int64(p.MaxExtents) || e.Bytes != p.ExtentBytes {
		return fmt.Errorf("extent %d of %d bytes does not fit a pool of %d extents of %d bytes: %w",
			e.ID, e.Bytes, p.MaxExtents, p.ExtentBytes, paging.ErrInvalid)
	}

	if p.Memory == nil {
		m.File = e.File()
		return nil
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	if p.closed {
		return paging.ErrClosed
	}
	if m.mem, err = p.memory.MapReadOnly(index*p.ExtentBytes, e.FD, e.Bytes); err != nil {
		return err
	}

	e.Discard()
	p.mappedExtents++
	return nil
}

// extentUnmapped records that an extent was unmapped.
func (p *PoolRange) extentUnmapped() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mappedExtents--
	p.freeIfUnusedLocked()
}

// close frees the range once nothing is mapped in it.
func (p *PoolRange) close() {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	p.freeIfUnusedLocked()
}

// freeIfUnusedLocked releases the address range if the pool is closed and nothing is mapped in it.
func (p *PoolRange) freeIfUnusedLocked() {
	if p.closed && p.mappedExtents == 0 && p.memory != nil {
		_ = p.memory.Close() // cannot fail for a valid mapping
		p.memory = nil
	}
}
