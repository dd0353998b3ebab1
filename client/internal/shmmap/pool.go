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

// PoolIndex returns the position of an extent in its pool's address range, counted in extents.
func PoolIndex(id paging.ExtentID) int64 { return int64(id % maxPoolExtents) }

// PoolRange is the address range into which a device pool, the memory of the node's HBM tier, is
// mapped. Each extent has a fixed position in the range.
type PoolRange struct {
	Arena  *kvtierv1.Arena // the node's description of the pool
	Memory []byte          // the whole range; nil on a GPU

	extentBytes int64
	maxExtents  int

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
			Arena:       arena,
			extentBytes: int64(arena.GetExtentBytes()),
			maxExtents:  int(arena.GetMaxExtents()),
		}

		// The sizes come from the node and determine how much address space is reserved, so bound
		// them.
		sizeOK := p.extentBytes > 0 && p.extentBytes%paging.UnitBytes == 0
		countOK := p.maxExtents >= 1 && p.maxExtents <= maxPoolExtents
		if !sizeOK || !countOK || p.extentBytes > maxPoolBytes/int64(p.maxExtents) {
			return nil, fmt.Errorf("unsupported device pool: %d extents of %d bytes: %w",
				p.maxExtents, p.extentBytes, paging.ErrIncompatible)
		}

		// Only an emulated device's memory is mapped here. Reserving the whole range up front gives
		// each extent a fixed address.
		if arena.GetDevice() == hostDevice {
			var err error
			if p.memory, err = shm.Reserve(int64(p.maxExtents) * p.extentBytes); err != nil {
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
	index := PoolIndex(e.ID)
	if index >= int64(p.maxExtents) || e.Bytes != p.extentBytes {
		return fmt.Errorf("extent %d of %d bytes does not fit a pool of %d extents of %d bytes: %w",
			e.ID, e.Bytes, p.maxExtents, p.extentBytes, paging.ErrInvalid)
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
	if m.mem, err = p.memory.MapReadOnly(index*p.extentBytes, e.FD, e.Bytes); err != nil {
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
