package nvme

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// diskVolume is a volume on a real file system. It uses O_DIRECT where supported. Otherwise it uses
// buffered I/O and drops the data from the page cache afterwards.
type diskVolume struct {
	dir           string // root of the volume
	direct        bool   // try O_DIRECT first
	bounceBuffers *bouncePool
	buffered      atomic.Bool // some file was opened without O_DIRECT
}

func (v *diskVolume) path(name string) string { return filepath.Join(v.dir, name) }

func (v *diskVolume) Lock(name string) (io.Closer, error) {
	f, err := os.OpenFile(v.path(name), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		f.Close()
		if errors.Is(err, unix.EWOULDBLOCK) {
			return nil, fmt.Errorf("%s is locked: %w", f.Name(), ErrInUse)
		}
		return nil, fmt.Errorf("lock %s: %w", f.Name(), err)
	}
	return f, nil
}

func (v *diskVolume) List(dir string) ([]entry, error) {
	found, err := os.ReadDir(v.path(dir))
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	entries := make([]entry, 0, len(found))
	for _, d := range found {
		info, err := d.Info()
		if errors.Is(err, os.ErrNotExist) {
			continue
		}
		e := entry{name: d.Name(), bytes: -1, isDir: d.IsDir()}
		if err == nil {
			e.bytes = info.Size()
		}
		entries = append(entries, e)
	}
	return entries, nil
}

func (v *diskVolume) Mkdir(dir string) error {
	mkdir := os.Mkdir
	if dir == "" {
		mkdir = os.MkdirAll
	}
	if err := mkdir(v.path(dir), 0o700); err != nil && !errors.Is(err, os.ErrExist) {
		return err
	}
	return syncDir(filepath.Dir(v.path(dir)))
}

func (v *diskVolume) ReadFile(name string) ([]byte, error) { return os.ReadFile(v.path(name)) }

func (v *diskVolume) PutFile(name string, content []byte) error {
	tmp := v.path(name) + tmpSuffix
	f, err := os.OpenFile(tmp, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}

	_, err = f.Write(content)
	if err == nil {
		err = f.Sync()
	}
	if err := errors.Join(err, f.Close()); err != nil {
		return errors.Join(err, os.Remove(tmp))
	}
	return v.Rename(name+tmpSuffix, name)
}

func (v *diskVolume) Create(name string, bytes int64) (file, error) {
	f, err := v.open(name, os.O_CREATE|os.O_TRUNC)
	if err != nil {
		return nil, err
	}

	err = unix.Fallocate(f.fd, 0, 0, bytes)
	if errors.Is(err, unix.EOPNOTSUPP) {
		err = f.os.Truncate(bytes)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("allocate %s: %w", name, err), f.Close(), v.Remove(name))
	}
	f.bytes = bytes
	return f, nil
}

func (v *diskVolume) Open(name string) (file, error) {
	f, err := v.open(name, 0)
	if err != nil {
		return nil, err
	}
	info, err := f.os.Stat()
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	f.bytes = info.Size()
	return f, nil
}

// open opens a file for reading and writing, with O_DIRECT if possible.
func (v *diskVolume) open(name string, flags int) (*diskFile, error) {
	direct := v.direct
	flags |= os.O_RDWR
	var f *os.File
	var err error
	if direct {
		f, err = os.OpenFile(v.path(name), flags|unix.O_DIRECT, 0o600)
	}

	// EINVAL means that the file system does not support O_DIRECT.
	if !direct || errors.Is(err, unix.EINVAL) {
		direct = false
		v.buffered.Store(true)
		f, err = os.OpenFile(v.path(name), flags, 0o600)
	}
	if err != nil {
		return nil, err
	}
	return &diskFile{os: f, fd: int(f.Fd()), direct: direct, bounceBuffers: v.bounceBuffers}, nil
}

func (v *diskVolume) Rename(oldname, newname string) error {
	if err := os.Rename(v.path(oldname), v.path(newname)); err != nil {
		return err
	}
	return syncDir(filepath.Dir(v.path(newname)))
}

func (v *diskVolume) Remove(name string) error { return os.Remove(v.path(name)) }

func (v *diskVolume) FreeBytes() (free, total int64, err error) {
	var st unix.Statfs_t
	if err := unix.Statfs(v.dir, &st); err != nil {
		return 0, 0, err
	}
	if st.Blocks == 0 { // no size limit, as on ramfs
		return math.MaxInt64, 0, nil
	}
	return int64(st.Bavail) * st.Frsize, int64(st.Blocks) * st.Frsize, nil
}

func (v *diskVolume) Warning() string {
	if v.buffered.Load() {
		return "buffered I/O: the file system does not support O_DIRECT"
	}
	return ""
}

func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// diskFile implements file with preadv and pwritev.
//
// O_DIRECT requires aligned memory and whole 4 KiB units. Aligned pages are transferred without a
// copy, except for a partial last unit. That unit, and pages in unaligned memory, are copied
// through an aligned bounce buffer.
type diskFile struct {
	os            *os.File
	fd            int
	bytes         int64
	direct        bool
	bounceBuffers *bouncePool
}

func (f *diskFile) Bytes() int64 { return f.bytes }

func (f *diskFile) Close() error { return f.os.Close() }

func (f *diskFile) Sync() error {
	err := unix.Fdatasync(f.fd)
	for err == unix.EINTR {
		err = unix.Fdatasync(f.fd)
	}
	if err == nil && !f.direct {
		return unix.Fadvise(f.fd, 0, 0, unix.FADV_DONTNEED)
	}
	return err
}

// Zero overwrites the data in a range, and then marks the range as unwritten, so that later calls skip it.
//
// The mark alone would leave the bytes on the device. Punching a hole would give up the space, which another
// process could take. Allocating it again does not help: ext4 then often returns the same blocks before it has
// discarded them, and they keep their bytes.
func (f *diskFile) Zero(offset, bytes int64) error {
	writeErr := f.overwriteData(offset, offset+bytes)
	if writeErr != nil && !errors.Is(writeErr, unix.ENOSPC) { // a full copy-on-write file system can still unmap
		return writeErr
	}

	for _, mode := range []uint32{unix.FALLOC_FL_ZERO_RANGE, unix.FALLOC_FL_PUNCH_HOLE} {
		err := unix.Fallocate(f.fd, mode|unix.FALLOC_FL_KEEP_SIZE, offset, bytes)
		if !errors.Is(err, unix.EOPNOTSUPP) {
			return err
		}
	}
	return writeErr
}

// overwriteData writes zeros over the parts of [offset, end) that hold data.
func (f *diskFile) overwriteData(offset, end int64) error {
	for offset < end {
		start, err := unix.Seek(f.fd, offset, unix.SEEK_DATA)
		if errors.Is(err, unix.ENXIO) || (err == nil && start >= end) {
			return nil
		}
		if err != nil {
			return err
		}
		hole, err := unix.Seek(f.fd, start, unix.SEEK_HOLE)
		if err != nil {
			return err
		}

		// Pages fill whole units, but a file system's blocks may be smaller.
		start -= start % paging.UnitBytes
		offset = start + int64(roundUp(int(min(hole, end)-start)))
		err = f.writeBounced([][]byte{make([]byte, offset-start)}, start)
		if err == nil && !f.direct {
			err = f.Sync() // or the caller's mark would drop the zeros from the page cache
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (f *diskFile) Truncate(bytes int64) error { return f.os.Truncate(bytes) }

func (f *diskFile) ReadAt(bufs [][]byte, offset int64) error {
	// A read probe can race with the deletion of its segment, so hold the descriptor open.
	conn, err := f.os.SyscallConn()
	if err != nil {
		return err
	}
	controlErr := conn.Control(func(uintptr) { err = f.read(bufs, offset) })
	return cmp.Or(controlErr, err)
}

// read implements ReadAt while the descriptor is held open.
func (f *diskFile) read(bufs [][]byte, offset int64) error {
	err := f.readAligned(unix.Preadv, bufs, offset)
	// O_DIRECT rejects unaligned memory with EINVAL. Such pages are reread through a bounce buffer.
	unaligned := errors.Is(err, unix.EINVAL)
	if err != nil && !unaligned {
		return err
	}

	end := offset
	for _, b := range bufs {
		if unaligned {
			if err := f.readBounced(b, end); err != nil {
				return err
			}
		}
		end += int64(roundUp(len(b)))
	}
	if !f.direct {
		return unix.Fadvise(f.fd, offset, end-offset, unix.FADV_DONTNEED)
	}
	return nil
}

// pageTail pairs the partial last unit of a page with the whole unit of a bounce buffer that
// replaces it during I/O.
type pageTail struct{ partial, unit []byte }

// buildIOVector converts pages to an I/O vector of whole units. If there are tails, the caller
// must return their shared bounce buffer to the pool.
func (f *diskFile) buildIOVector(bufs [][]byte) (vec [][]byte, tails []pageTail, bounce []byte) {
	vec = make([][]byte, 0, len(bufs)+1)
	for _, b := range bufs {
		aligned := len(b) &^ (paging.UnitBytes - 1)
		if aligned > 0 {
			vec = append(vec, b[:aligned:aligned])
		}
		if aligned == len(b) {
			continue
		}

		if bounce == nil {
			bounce = f.bounceBuffers.get()
		}
		unit := bounce[len(tails)*paging.UnitBytes:][:paging.UnitBytes]
		tails = append(tails, pageTail{b[aligned:], unit})
		vec = append(vec, unit)
	}
	return vec, tails, bounce
}

// readAligned reads into aligned memory.
func (f *diskFile) readAligned(read vectoredIO, bufs [][]byte, offset int64) error {
	vec, tails, bounce := f.buildIOVector(bufs)
	if bounce != nil {
		defer f.bounceBuffers.put(bounce)
	}

	if err := f.transfer(read, vec, offset); err != nil {
		return err
	}
	for _, t := range tails {
		copy(t.partial, t.unit)
	}
	return nil
}

// readBounced reads into unaligned memory.
func (f *diskFile) readBounced(b []byte, offset int64) error {
	f.bounceBuffers.reads.Add(1)
	bounce := f.bounceBuffers.get()
	defer f.bounceBuffers.put(bounce)

	for len(b) > 0 {
		n := min(len(b), len(bounce))
		if err := f.transfer(unix.Preadv, [][]byte{bounce[:roundUp(n)]}, offset); err != nil {
			return err
		}
		copy(b, bounce[:n])
		b = b[n:]
		offset += int64(n)
	}
	return nil
}

func (f *diskFile) WriteAt(bufs [][]byte, offset int64) error {
	vec, tails, bounce := f.buildIOVector(bufs)
	if bounce != nil {
		defer f.bounceBuffers.put(bounce)
	}
	for _, t := range tails {
		clear(t.unit[copy(t.unit, t.partial):])
	}

	err := f.transfer(unix.Pwritev, vec, offset)
	if err == unix.EINVAL { //nolint:errorlint // a bare errno
		return f.writeBounced(bufs, offset)
	}
	return err
}

// writeBounced writes from unaligned memory.
func (f *diskFile) writeBounced(bufs [][]byte, offset int64) error {
	bounce := f.bounceBuffers.get()
	defer f.bounceBuffers.put(bounce)

	for _, b := range bufs {
		f.bounceBuffers.writes.Add(1)
		for len(b) > 0 {
			n := copy(bounce, b)
			rounded := roundUp(n)
			clear(bounce[n:rounded])
			if err := f.transfer(unix.Pwritev, [][]byte{bounce[:rounded]}, offset); err != nil {
				return err
			}
			b = b[n:]
			offset += int64(rounded)
		}
	}
	return nil
}

// maxVector is IOV_MAX.
const maxVector = 1024

// vectoredIO is preadv or pwritev.
type vectoredIO func(fd int, iovs [][]byte, offset int64) (int, error)

// transfer repeats readOrWrite until all of vec is transferred. It modifies vec.
func (f *diskFile) transfer(readOrWrite vectoredIO, vec [][]byte, offset int64) error {
	for len(vec) > 0 {
		n, err := readOrWrite(f.fd, vec[:min(len(vec), maxVector)], offset)
		if err == unix.EINTR || err == unix.EAGAIN { //nolint:errorlint // a bare errno
			continue
		}
		if err != nil {
			return err
		}
		if n == 0 {
			return io.ErrUnexpectedEOF
		}

		// Skip the bytes that were transferred, in case the transfer was short.
		offset += int64(n)
		for n > 0 && n >= len(vec[0]) {
			n -= len(vec[0])
			vec = vec[1:]
		}

		if n > 0 {
			vec[0] = vec[0][n:]
		}
	}
	return nil
}

// roundUp rounds n up to a whole number of 4 KiB units.
func roundUp(n int) int { return (n + paging.UnitBytes - 1) &^ (paging.UnitBytes - 1) }
