package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/paging"
)

// Attention shape. A 64 KiB page holds the bf16 keys and values of 16 tokens.
const (
	decodeTokens  = 16
	decodeKVHeads = 8
	decodeQHeads  = 32
	decodeDim     = 128
	// MaxDecodeBlocks limits one decode, because the float64 reference takes about 1 ms per block.
	MaxDecodeBlocks = 24
	// DecodeTolerance is the maximum relative error against the float64 reference.
	DecodeTolerance = 3e-6
)

// DecodeLayout returns the page layout that Decoder expects.
func DecodeLayout() gpu.Layout {
	return gpu.NHD(gpu.BF16, decodeTokens, decodeKVHeads, decodeDim)
}

// Decoder runs attention in place over a node's device pool, which is the HBM tier's memory as mapped
// by an engine. It is not safe for concurrent use.
type Decoder struct {
	device  *host.Device
	stream  gpu.Stream
	scratch gpu.Mem // query in the first half, output in the second
	pool    gpu.Mem // nil until the pool is registered
	rng     *rand.Rand
}

const decoderScratchBytes = 1 << 20

// NewDecoder returns a decoder whose random queries derive from seed.
func NewDecoder(seed uint64) (*Decoder, error) {
	device, err := host.Open(host.Config{MemoryBytes: decoderScratchBytes})
	if err != nil {
		return nil, err
	}

	d := &Decoder{device: device, rng: rand.New(rand.NewPCG(seed, 17))}
	if d.stream, err = device.NewStream(); err == nil {
		d.scratch, err = device.Alloc(decoderScratchBytes, gpu.Private)
	}
	if err != nil {
		return nil, errors.Join(err, device.Close())
	}
	return d, nil
}

// Close releases the decoder's device and memory.
func (d *Decoder) Close() error {
	var err error
	if d.pool != nil {
		err = d.pool.Free()
	}
	return errors.Join(err, d.scratch.Free(), d.stream.Close(), d.device.Close())
}

// mapPool registers the pool's mapping with the device. The mapping changes on every reattach.
func (d *Decoder) mapPool(p *client.Pool) error {
	if d.pool != nil {
		if mapped := d.pool.Bytes(); &mapped[0] == &p.Memory[0] {
			return nil
		}
		if err := d.pool.Free(); err != nil {
			return err
		}
		d.pool = nil
	}

	var err error
	d.pool, err = d.device.Register(p.Memory)
	return err
}

// buildAttention prepares single-token attention over the first rows blocks of the lease.
func (d *Decoder) buildAttention(p *client.Pool, lease *client.Lease, rows int) (*gpu.Attention, error) {
	if err := d.mapPool(p); err != nil {
		return nil, err
	}

	a := &gpu.Attention{
		Layout:   DecodeLayout(),
		QHeads:   decodeQHeads,
		QType:    gpu.FP32,
		Pages:    int(int64(len(p.Memory)) / p.UnitBytes),
		MaxPages: rows,
		SeqLens:  []int32{int32(rows*decodeTokens - 3)}, // the last page is only partly used
	}

	// The block table counts the pool's allocation units rather than whole pages.
	a.PageBytes = a.PageStride
	a.PageStride = p.UnitBytes
	for row := range rows {
		slot, ok := lease.Slot(row, 0)
		if !ok {
			return nil, fmt.Errorf("block %d has no device slot: %w", row, lease.Err())
		}
		a.Table = append(a.Table, int32(p.Offset(slot)/p.UnitBytes))
	}

	// The query is random, and shares the scratch memory with the output.
	a.Q = d.scratch.Addr()
	a.Out = d.scratch.Addr() + decoderScratchBytes/2
	a.Pool = d.pool.Addr()
	for i := int64(0); i < a.QBytes(); i += 4 {
		gpu.FP32.Store(d.scratch.Bytes()[i:], float32(d.rng.NormFloat64()))
	}
	return a, nil
}

// Decode runs attention in place over the leased pages. It returns the relative error against a
// float64 reference computed from the expected pages, which fill supplies.
func (d *Decoder) Decode(
	ctx context.Context,
	p *client.Pool,
	lease *client.Lease,
	rows int,
	fill func(row int, page []byte),
) (float64, error) {
	a, err := d.buildAttention(p, lease, rows)
	if err != nil {
		return 0, err
	}
	if err := errors.Join(d.stream.Launch(a), gpu.Sync(ctx, d.stream)); err != nil {
		return 0, fmt.Errorf("attention: %w", err)
	}

	// The reference uses its own pages and block table, so it also detects a wrong table.
	reference := *a
	reference.Layout = DecodeLayout()
	reference.Pages = rows
	reference.Table = make([]int32, rows)
	pages := make([]byte, int64(rows)*reference.PageStride)
	for row := range rows {
		reference.Table[row] = int32(row)
		fill(row, pages[int64(row)*reference.PageStride:][:reference.PageStride])
	}
	out := d.scratch.Bytes()[decoderScratchBytes/2:][:a.OutBytes()]
	return gpu.RelativeError(out, reference.Reference(d.scratch.Bytes()[:a.QBytes()], pages)), nil
}

// decodeLease runs attention over the leased blocks and records the result.
func (e *Engine) decodeLease(ctx context.Context, lease *client.Lease, hashes []paging.BlockHash) error {
	rows := min(len(hashes), MaxDecodeBlocks)
	if rows == 0 {
		return nil
	}

	pool, err := e.Client.Pool()
	if err != nil {
		return err
	}

	relErr, err := e.Decoder.Decode(ctx, pool, lease, rows,
		func(row int, page []byte) { e.Content.Fill(page, e.PageID(hashes[row], 0)) })
	if err != nil {
		return err
	}

	e.Stats.DecodedRequests.Add(1)
	e.Stats.recordRelErr(relErr)

	// The negated comparison also rejects NaN.
	if !(relErr <= DecodeTolerance) {
		e.Stats.WrongDecodes.Add(1)
		e.Stats.WrongPages.Add(1)
		e.Stats.RecordError("attention over %d blocks: relative error %.2g exceeds %.0g", rows, relErr, DecodeTolerance)
	}
	return nil
}
