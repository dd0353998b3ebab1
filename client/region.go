package client

import (
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// RegionPart locates the pages of one part in a region. A page is split into Pieces equal pieces,
// and piece j of block b starts at Offset + b × BlockStride + j × PieceStride.
type RegionPart struct {
	Part        int
	Offset      int64
	BlockStride int64
	Pieces      int // 0 means one piece
	PieceStride int64
}

// RegionRequest describes an engine's own KV cache memory.
type RegionRequest struct {
	Namespace paging.NamespaceID
	// File refers to the memory, and remains owned by the caller. For a host device it is a memfd
	// sealed with F_SEAL_SHRINK and F_SEAL_GROW. For CUDA it is an exported allocation, or a file
	// that contains an IPC handle.
	File *os.File
	// Host marks File as an ordinary shared-memory file, such as one in /dev/shm, opened
	// read-write. It needs no device and no seals. RegisterRegion allocates all of its memory.
	Host   bool
	Bytes  int64 // total size
	Blocks int
	Parts  []RegionPart
}

// Region is engine memory that the node copies pages into and out of. It is valid for one
// connection to the node, so register it again after ErrNotFound.
type Region struct {
	ID        uint32
	transport *shmTransport
}

// RegisterRegion gives the node access to engine memory. It requires Config.DevicePool unless
// r.Host is set. It returns ErrInvalid if a page would fall outside the memory.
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
			Pieces:      uint32(p.Pieces),
			PieceStride: uint64(p.PieceStride),
		})
	}

	// The descriptor travels on the fd socket, and the RPC refers to it by handle.
	memory := shm.Extent{
		ID:    paging.ExtentID(req.GetHandle()),
		Kind:  shm.KindRegion,
		Bytes: r.Bytes,
		FD:    int(r.File.Fd()),
	}

	if r.Host {
		memory.Kind = shm.KindFile
		if err := shm.Allocate(ctx, r.File, r.Bytes); err != nil {
			return nil, fmt.Errorf("register region: %w", err)
		}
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

// Unregister removes the region and waits until the node has stopped using it. Its reservations
// must have ended. Unregister is idempotent.
func (r *Region) Unregister(ctx context.Context) error {
	return r.transport.Unary(ctx, "drop region", r.transport.client.cfg.CallTimeout, func(ctx context.Context) error {
		req := &kvtierv1.DropRegionRequest{Attachment: r.transport.id, RegionId: r.ID}
		_, err := r.transport.Pages.DropRegion(ctx, req)
		return err
	})
}

// FetchIntoRequest selects pages to copy into a region.
type FetchIntoRequest struct {
	Namespace  paging.NamespaceID
	Hashes     []paging.BlockHash
	FirstBlock int
	Parts      paging.PartSet // empty means the region's parts
	Region     *Region
	Blocks     []int // destination block in the region, one per hash
	Timeout    time.Duration
	ForceLoad  bool   // load even if recomputing at Config.PrefillRate would be faster
	Wait       *Fence // optional; the copy starts once it is reached

	// Signal, if set, is raised when the node has stopped writing, even on failure. It is not raised
	// for invalid arguments that the client rejects without calling the node.
	Signal *Fence
}

// FetchIntoResult is the result of FetchInto.
type FetchIntoResult struct {
	UsableBlocks int // number of leading blocks copied
	UsableTokens int64
	Tiers        []Tier
	Misses       []MissRange
}

// FetchInto copies the usable prefix into a region and returns when the copy is complete. It takes
// no lease. The engine must not use the destination blocks once r.Wait is reached. If r.Wait times
// out, FetchInto returns ErrExpired and writes nothing.
func (c *Client) FetchInto(ctx context.Context, r FetchIntoRequest) (*FetchIntoResult, error) {
	if r.Region == nil || len(r.Blocks) == 0 || len(r.Hashes) != len(r.Blocks) {
		return nil, fmt.Errorf("fetch into: need a region and one block per hash: %w", paging.ErrInvalid)
	}

	transport := r.Region.transport
	req := &kvtierv1.FetchIntoRequest{
		Attachment:   transport.id,
		Parts:        r.Parts.Words(),
		RegionId:     r.Region.ID,
		RegionBlocks: packIndexes(r.Blocks),
		Timeout:      conn.EncodeDuration(r.Timeout),
	}
	req.PrefillTokensPerSecond = c.cfg.fetchPrefillRate(r.ForceLoad)

	var err error
	if req.Wait, err = r.Wait.encode(transport); err == nil {
		req.Signal, err = r.Signal.encode(transport)
	}
	if err != nil {
		return nil, fmt.Errorf("fetch into: %w", err)
	}

	if req.BlockHashes, err = packHashes(r.Hashes); err != nil {
		return nil, fmt.Errorf("fetch into: %w", err)
	}
	req.NamespaceId = r.Namespace[:]
	req.FirstBlock = uint32(r.FirstBlock)

	// The node may wait for the fence and then for the pages, so the call's timeout covers both.
	var resp *kvtierv1.FetchIntoResponse
	timeout := r.Timeout + r.Wait.waitTimeout() + c.cfg.CallTimeout
	err = transport.Unary(ctx, "fetch into", timeout, func(ctx context.Context) (err error) {
		resp, err = transport.Pages.FetchInto(ctx, req)
		return err
	})

	// A device may be waiting for the signal, so it must be raised even if the call failed.
	c.ensureSignal(r.Signal, err)
	if err != nil {
		return nil, err
	}

	return &FetchIntoResult{
		UsableBlocks: int(resp.GetUsableBlocks()),
		UsableTokens: int64(resp.GetUsableTokens()),
		Tiers:        decodeEnums[Tier](resp.GetTiers()),
		Misses:       decodeMisses(resp.GetMisses()),
	}, nil
}

// packIndexes encodes indexes as little-endian uint32 values.
func packIndexes(blocks []int) []byte {
	b := make([]byte, 0, 4*len(blocks))
	for _, n := range blocks {
		b = binary.LittleEndian.AppendUint32(b, uint32(n))
	}
	return b
}
