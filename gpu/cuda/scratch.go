//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"syscall"
	"unsafe"
)

// scratchBytes is the minimum scratch size: the driver's allocation granularity.
const scratchBytes = 2 << 20

// scratch is a stream's ring buffer for launch inputs (block tables) and
// intermediate results. The CPU writes the page-locked host half, which is copied to the device
// half in stream order. Pieces are freed in allocation order.
type scratch struct {
	size   int
	host   []byte // page-locked
	device uintptr
	pieces []piece // in use, the oldest first
}

// piece is a byte range of a scratch buffer that a queued operation uses.
type piece struct {
	from, to  int
	freeAtOps int64 // free once the stream has completed this many operations
}

// findSpace frees the pieces of completed operations and returns an offset with n free bytes.
func (buf *scratch) findSpace(n int, done int64) (offset int, ok bool) {
	for len(buf.pieces) > 0 && buf.pieces[0].freeAtOps <= done {
		buf.pieces = buf.pieces[1:]
	}

	if len(buf.pieces) == 0 {
		return 0, n <= buf.size
	}

	usedStart := buf.pieces[0].from
	usedEnd := buf.pieces[len(buf.pieces)-1].to
	switch {
	case usedEnd <= usedStart: // the ring has wrapped
		return usedEnd, usedEnd+n <= usedStart
	case usedEnd+n <= buf.size:
		return usedEnd, true
	}
	return 0, n <= usedStart
}

// scratchArea is one launch's piece of the scratch buffer, in host memory and on the device.
type scratchArea struct {
	host   []byte
	device uintptr
}

// allocScratchLocked reserves n bytes for the operation being queued. lockWhenReady has ensured that
// they fit.
func (s *stream) allocScratchLocked(n int) scratchArea {
	buf := s.scratch
	offset, _ := buf.findSpace(n, s.done)
	buf.pieces = append(buf.pieces, piece{offset, offset + alignScratch(n), s.queued})
	return scratchArea{buf.host[offset:][:n], buf.device + uintptr(offset)}
}

// alignScratch rounds n up to CUDA's 256-byte allocation alignment.
func alignScratch(n int) int { return (n + 255) &^ 255 }

// upload queues the copy of the first n bytes.
func (a scratchArea) upload(s *stream, n int) error {
	return s.dev.lib.call(memcpyAsync, a.device, uintptr(unsafe.Pointer(&a.host[0])), uintptr(n), s.handle)
}

// growScratchLocked ensures a scratch buffer of at least n bytes. It may release dev.mu.
func (s *stream) growScratchLocked(n int) error {
	d := s.dev

	// Reuse the buffer of a closed stream if one is large enough. A new buffer is rounded up to a
	// power of two, so that a stream grows only a few times.
	i := slices.IndexFunc(d.spareScratch, func(buf *scratch) bool { return buf.size >= n })
	var buf *scratch
	if i >= 0 {
		buf = d.spareScratch[i]
		d.spareScratch = slices.Delete(d.spareScratch, i, i+1)
	} else {
		buf = &scratch{size: max(scratchBytes, 1<<bits.Len(uint(n-1)))}
		if err := d.callUnlocked(func() error { return buf.allocate(d.lib) }); err != nil {
			return fmt.Errorf("gpu/cuda: allocate scratch memory: %w", err)
		}
	}

	// The stream may have changed while the lock was released.
	if s.closed || (s.scratch != nil && s.scratch.size >= n) {
		d.spareScratch = append(d.spareScratch, buf)
		return nil
	}

	// Queued work may still use the old buffer, so keep it until the stream is closed.
	if s.scratch != nil {
		s.outgrownScratch = append(s.outgrownScratch, s.scratch)
	}
	s.scratch = buf
	return nil
}

// allocate allocates the host and the device half. The context must be current.
func (buf *scratch) allocate(lib *library) error {
	host, err := syscall.Mmap(-1, 0, buf.size, syscall.PROT_READ|syscall.PROT_WRITE,
		syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		return err
	}
	err = lib.call(memHostRegister, uintptr(unsafe.Pointer(&host[0])), uintptr(len(host)), registerPortable)
	if err != nil {
		return errors.Join(err, syscall.Munmap(host))
	}

	if err := lib.call(memAlloc, uintptr(unsafe.Pointer(&buf.device)), uintptr(buf.size)); err != nil {
		return errors.Join(err, lib.call(memHostUnregister, uintptr(unsafe.Pointer(&host[0]))), syscall.Munmap(host))
	}
	buf.host = host
	return nil
}

func (buf *scratch) release(lib *library) error {
	err := errors.Join(
		lib.call(memFree, buf.device),
		lib.call(memHostUnregister, uintptr(unsafe.Pointer(&buf.host[0]))),
	)
	return errors.Join(err, syscall.Munmap(buf.host))
}
