//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"encoding/binary"
	"fmt"
	"slices"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
)

// kernelPageBytes is the largest page for the copy kernel. Above it, the driver's per-copy overhead
// is negligible. The value is an estimate; bench/gpucheck measures it on real hardware.
const kernelPageBytes = 64 << 10

// Copy implements gpu.Stream. It uses the copy kernel for small, equal pages and for host-to-host
// copies, the driver's batch call where that is available, and single driver copies otherwise.
func (s *stream) Copy(batch []gpu.Copy) error {
	if err := gpu.ValidateCopies(batch); err != nil || len(batch) == 0 {
		return err
	}

	switch {
	case len(batch) > 1 && suitsCopyKernel(batch, s.dev.kernelPageBytes):
		need := cost{operations: 2, scratch: 16 * len(batch)} // upload two addresses per copy, then launch
		return s.submit("copy", copySpans(batch), need, func() error { return s.copyByKernelLocked(batch) })
	case s.dev.hasHostToHost(batch):
		return s.copyHostToHost(batch)
	case len(batch) > 1 && s.dev.useBatchCopy:
		return s.copyInGroups(batch, maxCopiesPerCall, s.copyByDriverLocked)
	}

	return s.copyInGroups(batch, 1, func(one []gpu.Copy) error {
		return s.dev.lib.call(memcpyAsync, uintptr(one[0].Dst), uintptr(one[0].Src), uintptr(one[0].Bytes), s.handle)
	})
}

// hasHostToHost reports whether any copy has both ends in host memory.
func (d *Device) hasHostToHost(batch []gpu.Copy) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.ContainsFunc(batch, func(c gpu.Copy) bool {
		src, ok := d.mems.Find(c.Src, c.Bytes)
		if !ok || !src.isRegistered() {
			return false
		}
		dst, ok := d.mems.Find(c.Dst, c.Bytes)
		return ok && dst.isRegistered()
	})
}

// maxLaunchBytes limits the bytes that one launch of the copy kernel copies.
const maxLaunchBytes = 1 << 30

// copyHostToHost copies with the kernel. The driver performs host-to-host copies synchronously, so
// it would block under dev.mu, possibly on a signal that this process has yet to send.
func (s *stream) copyHostToHost(batch []gpu.Copy) error {
	// Validate the whole batch first, so that an invalid copy does not leave earlier ones queued.
	if err := s.dev.checkSpans("copy", copySpans(batch)); err != nil {
		return err
	}

	for i, c := range batch {
		if (c.Dst|c.Src|gpu.Addr(c.Bytes))%16 != 0 {
			return &gpu.ArgError{
				Op:   "copy",
				Arg:  fmt.Sprintf("batch[%d]", i),
				Got:  c.Bytes,
				Want: "16-byte aligned addresses and sizes for a host-to-host copy",
				Err:  gpu.ErrAlign,
			}
		}
	}

	// The kernel takes one size per launch, as a 32-bit value. Each copy therefore gets its own
	// launch, and a large one gets several.
	for _, c := range batch {
		for offset := int64(0); offset < c.Bytes; offset += maxLaunchBytes {
			group := []gpu.Copy{
				{
					Dst:   c.Dst + gpu.Addr(offset),
					Src:   c.Src + gpu.Addr(offset),
					Bytes: min(maxLaunchBytes, c.Bytes-offset),
				},
			}
			need := cost{operations: 2, scratch: 16}
			err := s.submit("copy", copySpans(group), need, func() error { return s.copyByKernelLocked(group) })
			if err != nil {
				return err
			}
		}
	}
	return nil
}

const (
	// maxCopiesPerCall limits the copies per driver call, since each may take a queue entry.
	maxCopiesPerCall = 128
	// batchCopyComputeLimit disables batched copies from this compute capability on. Version 580
	// drivers are reported to crash or hang in cuMemcpyBatchAsync on Blackwell.
	batchCopyComputeLimit = 10
)

// suitsCopyKernel reports whether all copies are aligned and have the same size of at most
// maxBytes.
func suitsCopyKernel(batch []gpu.Copy, maxBytes int64) bool {
	n := batch[0].Bytes
	return n <= maxBytes && n%16 == 0 && !slices.ContainsFunc(batch, func(c gpu.Copy) bool {
		return c.Bytes != n || c.Dst%16 != 0 || c.Src%16 != 0
	})
}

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

// copyByKernelLocked queues one launch of the copy kernel. It must run inside submit.
func (s *stream) copyByKernelLocked(batch []gpu.Copy) error {
	// Upload the source and destination address lists, then launch over them.
	listBytes := 8 * len(batch)
	buf := s.allocScratchLocked(2 * listBytes)
	for i, c := range batch {
		binary.LittleEndian.PutUint64(buf.host[8*i:], uint64(c.Src))
		binary.LittleEndian.PutUint64(buf.host[listBytes+8*i:], uint64(c.Dst))
	}

	if err := buf.upload(s, 2*listBytes); err != nil {
		return err
	}

	src := uint64(buf.device)
	dst := uint64(buf.device) + uint64(listBytes)
	n := uint32(len(batch))
	bytes := uint32(batch[0].Bytes)
	threads := min(256, (bytes/16+31)/32*32) // one per 16 bytes, rounded up to whole warps
	grid := [3]uint32{min(n, uint32(4*s.dev.info.ComputeUnits)), 1, 1}
	return s.launchLocked("kv_copy_pages", grid, threads,
		unsafe.Pointer(&src), unsafe.Pointer(&dst), unsafe.Pointer(&n), unsafe.Pointer(&bytes))
}

// copyAttributes mirrors CUmemcpyAttributes.
type copyAttributes struct {
	srcAccessOrder   int32
	srcHint, dstHint location
	flags            uint32
}

// accessOrderStream is CU_MEMCPY_SRC_ACCESS_ORDER_STREAM.
const accessOrderStream = 1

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
