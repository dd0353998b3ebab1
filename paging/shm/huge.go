//go:build linux

package shm

import (
	"errors"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// mapAligned maps fd at a 2 MiB boundary if it is at least that large. The kernel only uses a huge
// page-table entry when the address and the file offset are equally aligned.
func mapAligned(fd int, bytes int64, prot int) ([]byte, error) {
	if bytes < hugeBytes {
		return unix.Mmap(fd, 0, int(bytes), prot, unix.MAP_SHARED)
	}

	// Reserve extra address space, map at the aligned address inside it, and trim both ends.
	reserved := uintptr(bytes) + hugeBytes
	const reserveFlags = unix.MAP_PRIVATE | unix.MAP_ANONYMOUS | unix.MAP_NORESERVE
	base, err := unix.MmapPtr(-1, 0, nil, reserved, unix.PROT_NONE, reserveFlags)
	if err != nil {
		return nil, err
	}

	// before is the distance to the next 2 MiB boundary. MAP_FIXED is safe here because it replaces
	// only part of the reservation.
	before := -uintptr(base) & (hugeBytes - 1)
	aligned := unsafe.Add(base, before)
	if _, err = unix.MmapPtr(fd, 0, aligned, uintptr(bytes), prot, unix.MAP_SHARED|unix.MAP_FIXED); err != nil {
		return nil, errors.Join(err, unix.MunmapPtr(base, reserved))
	}
	if before > 0 {
		err = unix.MunmapPtr(base, before)
	}

	if after := reserved - before - uintptr(bytes); after > 0 {
		err = errors.Join(err, unix.MunmapPtr(unsafe.Add(aligned, bytes), after))
	}

	data := unsafe.Slice((*byte)(aligned), bytes)
	if err != nil {
		return nil, errors.Join(err, unmap(data))
	}
	return data, nil
}

// unmap undoes mapAligned.
func unmap(data []byte) error {
	if len(data) < hugeBytes {
		return unix.Munmap(data)
	}
	return unix.MunmapPtr(unsafe.Pointer(unsafe.SliceData(data)), uintptr(len(data)))
}

// collapseTries limits the attempts after transient MADV_COLLAPSE failures.
const collapseTries = 3

// collapseToHugePages backs b with huge pages, keeping its contents, and reports success. b must be
// 2 MiB aligned. MADV_COLLAPSE ignores the shmem_enabled setting and works on sealed memfds.
func collapseToHugePages(b []byte) bool {
	b = b[:len(b)&^(hugeBytes-1)]
	if len(b) == 0 || uintptr(unsafe.Pointer(&b[0]))%hugeBytes != 0 {
		return false
	}

	// The kernel needs one resident small page in each huge page.
	for off := 0; off < len(b); off += hugeBytes {
		if populate(b[off:off+paging.UnitBytes]) != nil {
			return false
		}
	}

	for range collapseTries {
		if err := unix.Madvise(b, unix.MADV_COLLAPSE); !errors.Is(err, unix.EINTR) && !errors.Is(err, unix.EAGAIN) {
			return err == nil
		}
	}
	return false
}

// CanCollapseHugePages reports whether Populate can obtain huge pages, which needs Linux 6.1.
func CanCollapseHugePages() bool {
	m, err := memfd("kvtier-probe", hugeBytes, 0)
	if err != nil {
		return false
	}
	defer m.Close() //nolint:errcheck // a probe
	return collapseToHugePages(m.data)
}
