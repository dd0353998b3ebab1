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
	shmmap.PoolInfo

	extents *shmmap.Set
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
	if transport.extents.Pool == nil {
		return nil, fmt.Errorf("the node has no HBM tier, or Config.DevicePool is not set: %w", paging.ErrInvalid)
	}
	return &Pool{PoolInfo: transport.extents.Pool.PoolInfo, extents: transport.extents}, nil
}
