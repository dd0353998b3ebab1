package client

import (
	"context"
	"encoding/binary"
	"fmt"
	"os"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// RegionPart locates the pages of one part in a region. The page of block b starts at
// Offset + b × BlockStride.
type RegionPart struct {
	Part        int
	Offset      int64
	BlockStride int64
}

// RegionRequest describes an engine's own KV cache memory.
type RegionRequest struct {
	Namespace paging.NamespaceID
	// File is a shared-memory file, such as a memfd or one in /dev/shm. It remains owned by the
	// caller.
	File   *os.File
	Bytes  int64 // total size
	Blocks int
	Parts  []RegionPart
}

// Region is engine memory that the node reads pages from. It is valid for one
// connection to the node, so register it again after ErrNotFound.
type Region struct {
	ID        uint32
	transport *shmTransport
}

// RegisterRegion lets the node read pages from engine memory. It returns ErrInvalid if a page would
// fall outside the memory.
func (c *Client) RegisterRegion(ctx context.Context, r RegionRequest) (*Region, error) {
	transport, err := c.localTransport("register region")
	if err != nil {
		return nil, err
	}

	req := &kvtierv1.RegisterRegionRequest{
		Attachment:  transport.id,
		Handle:      transport.lastHandle.Add(1),
		NamespaceId: r.Namespace[:],
		Blocks:      uint32(r.Blocks),
	}

	for _, p := range r.Parts {
		req.Parts = append(req.Parts, &kvtierv1.RegionPart{
			Part:        uint32(p.Part),
			Offset:      uint64(p.Offset),
			BlockStride: uint64(p.BlockStride),
		})
	}

	// The descriptor travels on the fd socket, and the RPC refers to it by handle.
	memory := shm.Extent{
		ID:    paging.ExtentID(req.GetHandle()),
		Kind:  shm.KindFile,
		Bytes: r.Bytes,
		FD:    int(r.File.Fd()),
	}

	if err := transport.fdConn.SendRegion(ctx, memory); err != nil {
		return nil, fmt.Errorf("register region: %w", err)
	}

	var resp *kvtierv1.RegisterRegionResponse
	err = transport.Unary(ctx, "register region", c.cfg.CallTimeout, func(ctx context.Context) (err error) {
		resp, err = transport.Pages.RegisterRegion(ctx, req)
		return err
	})
	if err != nil {
		return nil, err
	}
	return &Region{ID: resp.GetRegionId(), transport: transport}, nil
}

// packIndexes encodes indexes as little-endian uint32 values.
func packIndexes(blocks []int) []byte {
	b := make([]byte, 0, 4*len(blocks))
	for _, n := range blocks {
		b = binary.LittleEndian.AppendUint32(b, uint32(n))
	}
	return b
}
