//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"slices"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
)

// Copy implements gpu.Stream. It uses the driver's batch call where that is available, and single
// copies otherwise. It launches no kernel, which would take turns with the engine's on the GPU.
func (s *stream) Copy(batch []gpu.Copy) error {
	if err := gpu.ValidateCopies(batch); err != nil {
		return err
	}
	if len(batch) > 1 && s.dev.useBatchCopy {
		return s.copyInGroups(batch, maxCopiesPerCall, s.copyByDriverLocked)
	}

	return s.copyInGroups(batch, 1, func(one []gpu.Copy) error {
		return s.dev.lib.call(memcpyAsync, uintptr(one[0].Dst), uintptr(one[0].Src), uintptr(one[0].Bytes), s.handle)
	})
}

const (
	// maxCopiesPerCall limits the copies per driver call, since each may take a queue entry.
	maxCopiesPerCall = 128
	// batchCopyComputeLimit disables batched copies from this compute capability on. Version 580
	// drivers are reported to crash or hang in cuMemcpyBatchAsync on Blackwell.
	batchCopyComputeLimit = 10
)

// copySpans yields all destinations and then all sources, so that consecutive spans tend to share an
// allocation.
func copySpans(batch []gpu.Copy) func(yield func(gpu.Span) bool) {
	return func(yield func(gpu.Span) bool) {
		for _, c := range batch {
			if !yield(gpu.Span{Addr: c.Dst, Bytes: c.Bytes, Write: true}) {
				return
			}
		}
		for _, c := range batch {
			if !yield(gpu.Span{Addr: c.Src, Bytes: c.Bytes}) {
				return
			}
		}
	}
}

// copyInGroups validates the whole batch and then queues it n copies at a time.
func (s *stream) copyInGroups(batch []gpu.Copy, n int, queue func(group []gpu.Copy) error) error {
	if len(batch) > n {
		if err := s.dev.checkSpans("copy", copySpans(batch)); err != nil {
			return err
		}
	}

	for group := range slices.Chunk(batch, n) {
		need := cost{operations: int64(len(group))}
		err := s.submit("copy", copySpans(group), need, func() error { return queue(group) })
		if err != nil {
			return err
		}
	}
	return nil
}

// copyAttributes mirrors CUmemcpyAttributes.
type copyAttributes struct {
	srcAccessOrder   int32
	srcHint, dstHint location
	flags            uint32
}

// copyByDriverLocked queues the batch with one cuMemcpyBatchAsync call. It must run inside submit.
func (s *stream) copyByDriverLocked(batch []gpu.Copy) error {
	// The driver takes the batch as three parallel arrays.
	dst := make([]uint64, len(batch))
	src := make([]uint64, len(batch))
	sizes := make([]uint64, len(batch))
	for i, c := range batch {
		dst[i], src[i], sizes[i] = uint64(c.Dst), uint64(c.Src), uint64(c.Bytes)
	}

	// One set of attributes applies to the whole batch, starting at index 0.
	attributes := copyAttributes{srcAccessOrder: accessOrderStream}
	var index, failed uint64
	return s.dev.lib.call(
		memcpyBatchAsync,
		uintptr(unsafe.Pointer(&dst[0])),
		uintptr(unsafe.Pointer(&src[0])),
		uintptr(unsafe.Pointer(&sizes[0])),
		uintptr(len(batch)),
		uintptr(unsafe.Pointer(&attributes)),
		uintptr(unsafe.Pointer(&index)),
		1, // number of attributes
		uintptr(unsafe.Pointer(&failed)),
		s.handle,
	)
}
