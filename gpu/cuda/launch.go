//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"encoding/binary"
	"fmt"
	"math"
	"runtime"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
)

// launchLocked queues a loaded kernel. The driver copies the parameter values before it returns.
func (s *stream) launchLocked(name string, grid [3]uint32, threads uint32, params ...unsafe.Pointer) error {
	var pin runtime.Pinner // the driver dereferences these Go pointers
	defer pin.Unpin()

	for _, p := range params {
		pin.Pin(p)
	}

	return s.dev.lib.call(
		launchKernel,
		s.dev.functions[name],
		uintptr(grid[0]),
		uintptr(grid[1]),
		uintptr(grid[2]),
		uintptr(threads),
		1, // block size in y
		1, // block size in z
		0, // dynamic shared memory
		s.handle,
		uintptr(unsafe.Pointer(&params[0])),
		0,
	)
}

// attentionArgs mirrors the argument struct in decode.cu.
type attentionArgs struct {
	q, pool, table, seqLens, part, out                    uint64
	pageStride, kOff, vOff, tokenStride, headStride       int64
	maxPages, pageTokens, qHeads, kvHeads, splits, window int32
	qType                                                 int32
	scaleLog2e, capIn, capLog2                            float32
}

// dtypeCodes maps element types to their codes in decode.cu.
var dtypeCodes = map[gpu.DType]int32{gpu.BF16: 0, gpu.FP16: 1, gpu.FP32: 2}

const decodeThreads = 128

// selectDecodeKernel returns the kernel's name and the number of query heads per thread block.
func selectDecodeKernel(a *gpu.Attention) (heads int, name string) {
	if a.ValueDim != a.HeadDim {
		return 4, fmt.Sprintf("kv_decode_%s_latent_g4", a.Type)
	}
	heads = 8
	switch group := a.QHeads / a.KVHeads; {
	case group == 1:
		heads = 1
	case group <= 4 || (a.HeadDim == 96 && a.Type.Size() == 2):
		// With 16-bit rows of 96 elements, 8 heads would not fit in a thread's registers.
		heads = 4
	}
	return heads, fmt.Sprintf("kv_decode_%s_d%d_g%d", a.Type, a.HeadDim, heads)
}

// chooseSplits returns the number of ranges into which each sequence is split. That is a.Splits if it
// is set. Otherwise it aims for two thread blocks per multiprocessor, with at least 512 tokens each.
// blocks is the number of thread blocks without splitting.
func (s *stream) chooseSplits(a *gpu.Attention, blocks int) int {
	if a.Splits > 0 {
		return a.Splits
	}
	longest := 0
	for b, n := range a.SeqLens {
		longest = max(longest, int(n)-a.Start(b))
	}
	splitsToFillDevice := (2*s.dev.info.ComputeUnits + blocks - 1) / blocks
	return max(1, min(splitsToFillDevice, longest/512, gpu.MaxSplits))
}

// Launch implements gpu.Stream. With no sequences it only loads the kernels.
func (s *stream) Launch(a *gpu.Attention) error {
	if err := a.Validate(); err != nil {
		return err
	}

	heads, name := selectDecodeKernel(a)
	if err := s.dev.loadKernels("decode_"+a.Type.String(), name); err != nil {
		return err
	}

	const combineKernel = "kv_decode_combine"
	if a.Batch() == 0 {
		return s.dev.loadKernels("decode_bf16", combineKernel)
	}

	// The grid has one thread block for each split, tile of query heads, and sequence. A tile is
	// the query heads of one KV head that a block processes together.
	tiles := (a.QHeads/a.KVHeads + heads - 1) / heads
	grid := [3]uint32{1, uint32(a.KVHeads * tiles), uint32(a.Batch())}
	splits := s.chooseSplits(a, int(grid[1]*grid[2]))
	grid[0] = uint32(splits)

	// Scratch layout: block table, sequence lengths, then the partial results of the splits.
	tableBytes := 4 * (len(a.Table) + len(a.SeqLens))
	partialsOffset := (tableBytes + 255) &^ 255
	size := partialsOffset
	if splits > 1 {
		if err := s.dev.loadKernels("decode_bf16", combineKernel); err != nil {
			return err
		}
		size += 4 * a.Batch() * a.QHeads * splits * (a.ValueDim + 2)
	}

	return s.submit("attention", a.Spans, cost{operations: 3, scratch: size}, func() error {
		// The block table and the lengths are host slices, so upload them ahead of the kernel.
		buf := s.allocScratchLocked(size)
		for i, p := range a.Table {
			binary.LittleEndian.PutUint32(buf.host[4*i:], uint32(p))
		}

		lensOffset := 4 * len(a.Table)
		for i, n := range a.SeqLens {
			binary.LittleEndian.PutUint32(buf.host[lensOffset+4*i:], uint32(n))
		}

		if err := buf.upload(s, tableBytes); err != nil {
			return err
		}

		device := uint64(buf.device)
		args := attentionArgs{
			q:           uint64(a.Q),
			pool:        uint64(a.Pool),
			table:       device,
			seqLens:     device + uint64(lensOffset),
			part:        device + uint64(partialsOffset),
			out:         uint64(a.Out),
			pageStride:  a.PageStride,
			kOff:        a.KOffset,
			vOff:        a.VOffset,
			tokenStride: a.TokenStride,
			headStride:  a.HeadStride,
			maxPages:    int32(a.MaxPages),
			pageTokens:  int32(a.Tokens),
			qHeads:      int32(a.QHeads),
			kvHeads:     int32(a.KVHeads),
			splits:      int32(splits),
			window:      int32(a.Window),
			qType:       dtypeCodes[a.QType],
			scaleLog2e:  a.ScaleOrDefault() * math.Log2E,
		}

		// Like the scale, the cap includes log2(e), because the kernel uses base-2 exponentials.
		if a.SoftCap != 0 {
			args.capLog2 = a.SoftCap * math.Log2E
			args.capIn = 1 / args.capLog2
		}
		if err := s.launchLocked(name, grid, decodeThreads, unsafe.Pointer(&args)); err != nil || splits == 1 {
			return err
		}

		// Combine the partial results of the splits.
		n := int32(splits)
		qHeads := int32(a.QHeads)
		dim := int32(a.ValueDim)
		return s.launchLocked(
			combineKernel,
			[3]uint32{uint32(a.QHeads), uint32(a.Batch()), 1},
			decodeThreads,
			unsafe.Pointer(&args.part),
			unsafe.Pointer(&args.out),
			unsafe.Pointer(&args.seqLens),
			unsafe.Pointer(&n),
			unsafe.Pointer(&qHeads),
			unsafe.Pointer(&dim),
		)
	})
}
