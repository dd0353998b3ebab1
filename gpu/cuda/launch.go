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

// Launch implements gpu.Stream.
func (s *stream) Launch(k gpu.Kernel) error {
	if err := k.Validate(); err != nil {
		return err
	}
	switch k := k.(type) {
	case *gpu.Attention:
		return s.launchAttention(k)
	case *gpu.PageSum:
		return s.launchPageSum(k)
	}
	return fmt.Errorf("%w: kernel %s", gpu.ErrUnsupported, k.Name())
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

// launchAttention queues a decode. With no sequences it only loads the kernels.
func (s *stream) launchAttention(a *gpu.Attention) error {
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

	return s.submit(a.Name(), a.Spans, cost{operations: 3, scratch: size}, func() error {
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

// maxPagesPerSum limits the pages per launch, because a grid dimension is at most 65,535.
const maxPagesPerSum = 32768

// launchPageSum queues checksums in groups, each of which needs at most half of the minimum scratch
// buffer. A stream that has a scratch buffer therefore never has to allocate on a full device.
func (s *stream) launchPageSum(k *gpu.PageSum) error {
	chunks := int((k.Bytes + gpu.ChunkBytes - 1) / gpu.ChunkBytes)
	maxPages := min(maxPagesPerSum, scratchBytes/2/(8*(1+chunks)))
	if len(k.Pages) > maxPages {
		if err := s.dev.checkSpans(k.Name(), k.Spans); err != nil {
			return err
		}
	}

	for from := 0; from < len(k.Pages); from += maxPages {
		group := gpu.PageSum{
			Pages: k.Pages[from:min(from+maxPages, len(k.Pages))],
			Bytes: k.Bytes,
			Out:   k.Out + gpu.Addr(8*from),
		}
		if err := s.launchPageSumGroup(&group, chunks); err != nil {
			return err
		}
	}
	return nil
}

// launchPageSumGroup queues two kernels: one hashes every chunk, and the other combines the chunk
// hashes of each page.
func (s *stream) launchPageSumGroup(k *gpu.PageSum, chunks int) error {
	// The scratch area holds the page addresses, followed by one 8-byte hash per chunk.
	listBytes := 8 * len(k.Pages)
	size := listBytes * (1 + chunks)
	return s.submit(k.Name(), k.Spans, cost{operations: 3, scratch: size}, func() error {
		buf := s.allocScratchLocked(size)
		for i, p := range k.Pages {
			binary.LittleEndian.PutUint64(buf.host[8*i:], uint64(p))
		}

		if err := buf.upload(s, listBytes); err != nil {
			return err
		}

		pages := uint64(buf.device)
		sums := uint64(buf.device) + uint64(listBytes)
		out := uint64(k.Out)
		bytes := uint64(k.Bytes)
		chunks := uint32(chunks)
		n := uint32(len(k.Pages))

		// Both kernels run on this stream, so the second sees all the hashes of the first.
		err := s.launchLocked("kv_sum_chunks", [3]uint32{chunks, n, 1}, 128, unsafe.Pointer(&pages),
			unsafe.Pointer(&bytes), unsafe.Pointer(&sums))
		if err != nil {
			return err
		}

		return s.launchLocked("kv_sum_pages", [3]uint32{(n + 31) / 32, 1, 1}, 32, unsafe.Pointer(&sums),
			unsafe.Pointer(&chunks), unsafe.Pointer(&bytes), unsafe.Pointer(&n), unsafe.Pointer(&out))
	})
}
