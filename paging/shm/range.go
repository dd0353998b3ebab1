//go:build linux

package shm

import (
	"fmt"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// Range is reserved address space in which extents are mapped at fixed offsets. A GPU kernel can
// then address a device pool and the engine's own pages from one base pointer. Accessing an
// unmapped part faults.
//
// It is safe for concurrent use, provided that mappings do not overlap.
type Range struct{ data []byte }

// Reserve reserves address space without using memory. bytes must be a multiple of 4096.
func Reserve(bytes int64) (*Range, error) {
	if bytes <= 0 || bytes%paging.UnitBytes != 0 {
		return nil, fmt.Errorf("reserve %d bytes of address space: %w: want a multiple of %d",
			bytes, paging.ErrInvalid, paging.UnitBytes)
	}

	data, err := unix.Mmap(-1, 0, int(bytes), unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_NORESERVE)
	if err != nil {
		return nil, fmt.Errorf("reserve %d bytes of address space: %w: %w", bytes, paging.ErrNoSpace, err)
	}
	_ = unix.Madvise(data, unix.MADV_DONTDUMP) // best effort
	return &Range{data}, nil
}

// Bytes returns the whole range. Only its mapped parts may be accessed.
func (r *Range) Bytes() []byte { return r.data }

// MapReadOnly maps an extent at the given offset, a multiple of the kernel's page size. Close the
// Memory before the Range.
func (r *Range) MapReadOnly(offset int64, fd int, bytes int64) (*Memory, error) {
	if offset < 0 || offset%int64(os.Getpagesize()) != 0 || bytes <= 0 || offset > int64(len(r.data))-bytes {
		return nil, fmt.Errorf("map %d bytes at %d of a range of %d: %w", bytes, offset, len(r.data), paging.ErrInvalid)
	}
	if err := checkShared(fd, bytes, extentSeals); err != nil {
		return nil, err
	}

	data := r.data[offset : offset+bytes : offset+bytes]
	_, err := unix.MmapPtr(
		fd,
		0,
		unsafe.Pointer(&data[0]),
		uintptr(bytes),
		unix.PROT_READ,
		unix.MAP_SHARED|unix.MAP_FIXED,
	)
	if err != nil {
		return nil, fmt.Errorf("map %d bytes at %d of a range: %w: %w", bytes, offset, paging.ErrIO, err)
	}
	return &Memory{data: data, fd: -1, parent: r}, nil
}

// clear removes a mapping but keeps its addresses reserved.
func (r *Range) clear(data []byte) error {
	_, err := unix.MmapPtr(-1, 0, unsafe.Pointer(&data[0]), uintptr(len(data)), unix.PROT_NONE,
		unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_NORESERVE|unix.MAP_FIXED)
	return err
}

// Close releases the address space. It is idempotent but not safe for concurrent use.
func (r *Range) Close() error {
	if r.data == nil {
		return nil
	}
	data := r.data
	r.data = nil
	return unix.Munmap(data)
}
