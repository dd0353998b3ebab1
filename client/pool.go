package client

import (
	"context"
	"fmt"
	"os"

	"github.com/kvtier/kvtier/client/internal/shmmap"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// Pool describes the node's device pool, which holds the pages of leases fetched with TierHBM.
//
// The pool is one address range. It has MaxExtents extents (separate allocations) of ExtentBytes
// each. Offset returns a page's position in the range. Offsets are multiples of UnitBytes, so an
// attention kernel's block table can store them divided by UnitBytes.
type Pool struct {
	Device      string // "host" or "cuda"
	Name        string // human-readable device name
	UUID        []byte // nil if the device has none
	ExtentBytes int64
	MaxExtents  int
	UnitBytes   int64 // alignment of pages
	// Memory is the whole range if the device is emulated in host memory. Only leased pages may be
	// read. It is nil on a GPU, whose extents the engine imports with Descriptor.
	Memory []byte

	extents *shmmap.Set
}

// Offset returns the byte offset of a page within the pool's address range. Lease.Slot returns s.
func (p *Pool) Offset(s paging.Slot) int64 {
	return shmmap.PoolIndex(s.Extent)*p.ExtentBytes + int64(s.Offset)
}

// Descriptor returns a new file descriptor for an extent, to import into a device. The caller must
// close it. It returns ErrInvalid if the extent is not part of a GPU pool, or if the node does not
// send it within five seconds. See also Config.ReleasePoolExtent.
func (p *Pool) Descriptor(ctx context.Context, id paging.ExtentID) (*os.File, error) {
	m, err := p.extents.Await(ctx, id)
	if err != nil {
		return nil, err
	}
	if m.File == nil {
		return nil, fmt.Errorf("extent %d has no descriptor to export: %w", id, paging.ErrInvalid)
	}

	// Without a reference, the descriptor could be closed and its number reused.
	if !p.extents.Ref([]*shmmap.Mapping{m}) {
		return nil, fmt.Errorf("extent %d: the attachment ended: %w", id, paging.ErrUnavailable)
	}
	defer p.extents.Unref([]*shmmap.Mapping{m})
	p.extents.MarkExported(m)
	return shm.Duplicate(m.File)
}

// Pool returns the node's device pool. It is valid for one attachment, so call Pool again after a
// lease ends with ErrUnavailable. It returns ErrInvalid if the node has no HBM tier or
// Config.DevicePool is not set.
func (c *Client) Pool() (*Pool, error) {
	transport, err := c.localTransport("pool")
	if err != nil {
		return nil, err
	}
	pool := transport.extents.Pool
	if pool == nil {
		return nil, fmt.Errorf("the node has no HBM tier, or Config.DevicePool is not set: %w", paging.ErrInvalid)
	}

	return &Pool{
		Device:      pool.Arena.GetDevice(),
		Name:        pool.Arena.GetDeviceName(),
		UUID:        pool.Arena.GetDeviceUuid(),
		ExtentBytes: int64(pool.Arena.GetExtentBytes()),
		MaxExtents:  int(pool.Arena.GetMaxExtents()),
		UnitBytes:   paging.UnitBytes,
		Memory:      pool.Memory,
		extents:     transport.extents,
	}, nil
}
