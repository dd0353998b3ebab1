//go:build linux

package shm

import (
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// File is another process's unsealed shared memory, which may be resized at any time. It is
// accessed with pread and pwrite rather than mapped, so truncation causes an error instead of
// SIGBUS.
type File struct {
	file  *os.File
	bytes int64
}

// Allocate backs the whole file with memory, keeping its contents. Otherwise the first writer's
// cgroup would be charged. It returns ErrNoSpace if memory is exhausted and ErrIncompatible if f is
// not a writable file.
func Allocate(ctx context.Context, f *os.File, bytes int64) error {
	for off := int64(0); off < bytes; {
		if err := ctx.Err(); err != nil {
			return err
		}

		step := min(bytes-off, populateStep)
		switch err := unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_KEEP_SIZE, off, step); {
		case err == nil:
			off += step
		case errors.Is(err, unix.EINTR):
		case errors.Is(err, unix.ENOSPC), errors.Is(err, unix.ENOMEM):
			return fmt.Errorf("allocate shared memory at %d of %d: %w: %w", off, bytes, paging.ErrNoSpace, err)
		default:
			return fmt.Errorf("allocate shared memory: %w: %w", paging.ErrIncompatible, err)
		}
	}
	return nil
}

// OpenFile validates f and, on success, takes ownership of it. It returns ErrIncompatible unless f
// is a tmpfs file or memfd of the given size, open for random reads and writes. Other file systems
// could block on a disk or a FUSE server.
func OpenFile(f *os.File, bytes int64) (*File, error) {
	var st unix.Stat_t
	var fs unix.Statfs_t
	fd := int(f.Fd())

	// Check this first, because unlike fstat it never calls into the file system.
	if _, err := unix.FcntlInt(uintptr(fd), unix.F_GET_SEALS, 0); err != nil {
		return nil, fmt.Errorf("shared memory: %w: the file is not in memory; use /dev/shm or a memfd: %w",
			paging.ErrIncompatible, err)
	}

	// The file is now known to be in memory, so fstat cannot block. O_APPEND is refused because it
	// makes pwrite ignore its offset.
	err := unix.Fstat(fd, &st)
	if err == nil {
		err = unix.Fstatfs(fd, &fs)
	}

	flags, flagsErr := unix.FcntlInt(uintptr(fd), unix.F_GETFL, 0)
	switch {
	case err != nil || flagsErr != nil:
		err = fmt.Errorf("inspect shared memory descriptor: %w: %w", paging.ErrInvalid, errors.Join(err, flagsErr))
	case st.Size != bytes || st.Mode&unix.S_IFMT != unix.S_IFREG:
		err = fmt.Errorf("shared memory: %w: it has %d bytes (mode %#o), want %d",
			paging.ErrIncompatible, st.Size, st.Mode, bytes)
	case int64(fs.Type) != unix.TMPFS_MAGIC: //nolint:unconvert // 32 bits wide on some machines
		err = fmt.Errorf("shared memory: %w: the file is not in memory (file system %#x); use /dev/shm or a memfd",
			paging.ErrIncompatible, fs.Type)
	case flags&unix.O_ACCMODE != unix.O_RDWR || flags&unix.O_APPEND != 0:
		err = fmt.Errorf("shared memory: %w: the file must be opened with O_RDWR and without O_APPEND",
			paging.ErrIncompatible)
	}
	if err != nil {
		return nil, err
	}
	return &File{f, bytes}, nil
}

// Addr returns 0, because locations in a File are offsets rather than addresses.
func (f *File) Addr() uint64 { return 0 }

// Bytes returns the file's size when it was opened.
func (f *File) Bytes() int64 { return f.bytes }

// FD returns -1, because the memory belongs to the engine.
func (f *File) FD() int { return -1 }

// ReadAt reads len(p) bytes. It returns ErrIO if the file was truncated.
func (f *File) ReadAt(p []byte, offset int64) (int, error) {
	n, err := f.file.ReadAt(p, offset)
	if err != nil {
		return n, fmt.Errorf("read shared memory at %d of %d: %w: %w", offset, f.bytes, paging.ErrIO, err)
	}
	return n, nil
}

// WriteAt writes p without growing the file. It returns ErrIO if the file is too short, has holes
// (filling them would be charged to this process; see Allocate), or changed size or allocation
// during the write.
func (f *File) WriteAt(p []byte, offset int64) (n int, err error) {
	// The owner can change the file at any time, so check it before every write.
	before, err := f.allocation()
	switch {
	case err != nil:
	case before.size < offset+int64(len(p)):
		err = fmt.Errorf("file was truncated to %d bytes", before.size)
	case !before.fullyAllocated():
		err = fmt.Errorf("only %d of %d bytes are allocated", before.allocated, before.size)
	}

	if err == nil {
		n, err = f.file.WriteAt(p, offset)
	}

	// The owner may have truncated the file or switched it to append mode during the write.
	if err == nil {
		var after fileAllocation
		if after, err = f.allocation(); err == nil && after != before {
			err = fmt.Errorf("file changed from %+v to %+v during the write", before, after)
		}
	}
	if err != nil {
		return n, fmt.Errorf("write shared memory at %d of %d: %w: %w", offset, f.bytes, paging.ErrIO, err)
	}
	return n, nil
}

// fileAllocation holds a file's size and allocated bytes.
type fileAllocation struct{ size, allocated int64 }

func (f *File) allocation() (fileAllocation, error) {
	var st unix.Stat_t
	err := unix.Fstat(int(f.file.Fd()), &st)
	return fileAllocation{st.Size, 512 * st.Blocks}, err
}

// fullyAllocated reports whether the file has no holes. Memory allocated past the end could mask a
// hole, so at most one huge page of excess is accepted.
func (e fileAllocation) fullyAllocated() bool {
	page := int64(os.Getpagesize())
	hugePage := page * page / 8 // one page of 8-byte page table entries maps a huge page
	return e.allocated >= e.size && e.allocated < e.size+hugePage
}

// Close closes the file.
func (f *File) Close() error { return f.file.Close() }
