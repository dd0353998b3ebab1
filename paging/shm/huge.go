//go:build linux

package shm

import (
	"errors"
	"os"
	"strconv"
	"strings"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"
)

// TransparentPageBytes returns the size of a transparent huge page, which depends on the size of an
// ordinary one: 2 MiB for 4 KiB, 32 MiB for 16 KiB and 512 MiB for 64 KiB. It is the memory that one
// page of 8-byte page-table entries maps.
func TransparentPageBytes() int {
	return os.Getpagesize() / 8 * os.Getpagesize()
}

// ReservedPageBytes returns the size of the pages in the default hugetlb pool, which is chosen at
// boot. If the kernel does not report one, it returns TransparentPageBytes.
var ReservedPageBytes = sync.OnceValue(func() int64 {
	meminfo, _ := os.ReadFile("/proc/meminfo")
	_, value, _ := strings.Cut(string(meminfo), "Hugepagesize:")
	value, _, _ = strings.Cut(value, "kB")
	if kib, err := strconv.ParseInt(strings.TrimSpace(value), 10, 64); err == nil && kib > 0 {
		return kib << 10
	}
	return int64(TransparentPageBytes())
})

// mapAligned maps fd at a huge page boundary if it is at least that large. The kernel only uses a
// huge page-table entry when the address and the file offset are equally aligned.
func mapAligned(fd int, bytes int64, prot int) ([]byte, error) {
	// A hugetlb file reports its page size as its block size, and cannot be mapped unaligned.
	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil {
		return nil, err
	}
	page := uintptr(os.Getpagesize())
	alignment := max(page, uintptr(st.Blksize))
	if bytes >= int64(TransparentPageBytes()) {
		alignment = max(alignment, uintptr(TransparentPageBytes()))
	}

	// Reserve extra address space, map at the aligned address inside it, and trim both ends. The
	// kernel maps and unmaps whole pages, which may be larger than paging.UnitBytes.
	mapped := (uintptr(bytes) + page - 1) &^ (page - 1)
	reserved := mapped + alignment - page
	const reserveFlags = unix.MAP_PRIVATE | unix.MAP_ANONYMOUS | unix.MAP_NORESERVE
	base, err := unix.MmapPtr(-1, 0, nil, reserved, unix.PROT_NONE, reserveFlags)
	if err != nil {
		return nil, err
	}

	// before is the distance to the next boundary. MAP_FIXED is safe here because it replaces only
	// part of the reservation.
	before := -uintptr(base) & (alignment - 1)
	aligned := unsafe.Add(base, before)
	if _, err = unix.MmapPtr(fd, 0, aligned, mapped, prot, unix.MAP_SHARED|unix.MAP_FIXED); err != nil {
		return nil, errors.Join(err, unix.MunmapPtr(base, reserved))
	}
	if before > 0 {
		err = unix.MunmapPtr(base, before)
	}

	if after := reserved - before - mapped; after > 0 {
		err = errors.Join(err, unix.MunmapPtr(unsafe.Add(aligned, mapped), after))
	}

	data := unsafe.Slice((*byte)(aligned), bytes)
	if err != nil {
		return nil, errors.Join(err, unmap(data))
	}
	return data, nil
}

// unmap undoes mapAligned.
func unmap(data []byte) error {
	return unix.MunmapPtr(unsafe.Pointer(unsafe.SliceData(data)), uintptr(len(data)))
}

// collapseTries limits the attempts after transient MADV_COLLAPSE failures.
const collapseTries = 3

// collapseToHugePages backs b with huge pages, keeping its contents, and reports success. b must be
// aligned to one. MADV_COLLAPSE ignores the shmem_enabled setting and works on sealed memfds.
func collapseToHugePages(b []byte) bool {
	hugeBytes := TransparentPageBytes()
	b = b[:len(b)&^(hugeBytes-1)]
	if len(b) == 0 || uintptr(unsafe.Pointer(&b[0]))%uintptr(hugeBytes) != 0 {
		return false
	}

	// The kernel needs one resident small page in each huge page.
	for off := 0; off < len(b); off += hugeBytes {
		if populate(b[off:off+os.Getpagesize()]) != nil {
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
	m, err := memfd("kvtier-probe", int64(TransparentPageBytes()), 0)
	if err != nil {
		return false
	}
	defer m.Close() //nolint:errcheck // a probe
	return collapseToHugePages(m.data)
}
