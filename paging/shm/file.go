//go:build linux

package shm

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// File is another process's shared memory. Unless it is sealed, it may shrink or get holes at any
// time. It is then read with pread. A mapping would raise SIGBUS after a truncation, and reading a hole
// through it would allocate memory that is charged to this process for as long as the file exists.
type File struct {
	file   *os.File
	bytes  int64
	sealed bool   // it has mapSeals
	data   []byte // nil unless it is mapped
}

// mapSeals keep a file from losing pages. F_SEAL_FUTURE_WRITE forbids punching holes.
const mapSeals = unix.F_SEAL_SHRINK | unix.F_SEAL_FUTURE_WRITE

// OpenFile validates f and, on success, takes ownership of it. It returns ErrIncompatible unless f
// is a tmpfs file or memfd of the given size, open for reading. Other file systems
// could block on a disk or a FUSE server.
func OpenFile(f *os.File, bytes int64) (*File, error) {
	var st unix.Stat_t
	var fs unix.Statfs_t
	fd := int(f.Fd())

	// Check this first, because unlike fstat it never calls into the file system.
	seals, err := unix.FcntlInt(uintptr(fd), unix.F_GET_SEALS, 0)
	if err != nil {
		return nil, fmt.Errorf("shared memory: %w: the file is not in memory; use /dev/shm or a memfd: %w",
			paging.ErrIncompatible, err)
	}

	// The file is now known to be in memory, so fstat cannot block. The seals were read first, so a
	// sealed file keeps the size that it has now.
	err = unix.Fstat(fd, &st)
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
	case flags&unix.O_ACCMODE == unix.O_WRONLY:
		err = fmt.Errorf("shared memory: %w: the file must be open for reading",
			paging.ErrIncompatible)
	}
	if err != nil {
		return nil, err
	}
	return &File{file: f, bytes: bytes, sealed: seals&mapSeals == mapSeals}, nil
}

// TryMap maps a sealed file without holes read-only, which makes reads faster, and reports whether it did.
func (f *File) TryMap() bool {
	if !f.sealed {
		return false
	}
	if hole, err := unix.Seek(int(f.file.Fd()), 0, unix.SEEK_HOLE); err != nil || hole < f.bytes {
		return false
	}
	data, err := mapAligned(int(f.file.Fd()), f.bytes, unix.PROT_READ)
	if err != nil {
		return false
	}
	_ = unix.Madvise(data, unix.MADV_DONTDUMP) // keeps tenant data out of core dumps
	f.data = data
	return true
}

// Mapping returns the file's memory, or nil if it is not mapped. It must not be used after Close.
func (f *File) Mapping() []byte { return f.data }

// ReadAt reads len(p) bytes. It returns ErrIO if the file was truncated.
func (f *File) ReadAt(p []byte, offset int64) (int, error) {
	n, err := f.file.ReadAt(p, offset)
	if err != nil {
		return n, fmt.Errorf("read shared memory at %d of %d: %w: %w", offset, f.bytes, paging.ErrIO, err)
	}
	return n, nil
}

// Close unmaps and closes the file.
func (f *File) Close() (err error) {
	if f.data != nil {
		err = unmap(f.data)
		f.data = nil
	}
	return errors.Join(err, f.file.Close())
}
