package baseline

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
)

// AlignedMemory maps n page-aligned bytes for O_DIRECT I/O. The caller must unmap them.
func AlignedMemory(n int64) ([]byte, error) {
	b, err := unix.Mmap(-1, 0, int(n), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON|unix.MAP_POPULATE)
	if err != nil {
		return nil, fmt.Errorf("map %s of memory: %w", units.FormatBytes(n), err)
	}
	return b, nil
}

// RawFile is a prewritten O_DIRECT file, the baseline for the NVMe tier.
type RawFile struct {
	File *os.File
}

// NewRawFile creates and fills the file, so that measured writes do not pay for extent conversion.
func NewRawFile(path string, bytes int64, chunk []byte) (*RawFile, error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_RDWR|unix.O_DIRECT, 0o600)
	if errors.Is(err, unix.EINVAL) {
		return nil, fmt.Errorf("%s: the file system does not support O_DIRECT; choose another with --temp-dir: %w",
			path, err)
	}
	if err != nil {
		return nil, err
	}

	for offset := int64(0); offset < bytes; offset += int64(len(chunk)) {
		if _, err := f.WriteAt(chunk[:min(int64(len(chunk)), bytes-offset)], offset); err != nil {
			return nil, errors.Join(err, f.Close())
		}
	}
	return &RawFile{f}, f.Sync()
}

// Write writes src at the given offset, one page per call from concurrent writers, and then syncs.
func (r *RawFile) Write(src []byte, offset int64, pageBytes, writers int) error {
	err := harness.Parallel(writers, len(src)/pageBytes, func(_, i int) error {
		_, err := r.File.WriteAt(src[i*pageBytes:][:pageBytes], offset+int64(i*pageBytes))
		return err
	})
	return errors.Join(err, unix.Fdatasync(int(r.File.Fd())))
}

// DropCaches evicts the files under dir from the page cache. It returns the bytes still cached, or
// -1 if that is unknown.
func DropCaches(dir string) (cached int64, err error) {
	err = filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}

		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()

		n, err := dropFileCache(f)
		if cached >= 0 {
			cached += n
		}
		if n < 0 {
			cached = -1
		}
		return err
	})
	return cached, err
}

// dropFileCache syncs f and evicts it from the page cache. It returns the bytes still cached, or -1
// if that is unknown.
func dropFileCache(f *os.File) (int64, error) {
	fd := int(f.Fd())
	if err := unix.Fdatasync(fd); err != nil && !errors.Is(err, unix.EINVAL) {
		return 0, err
	}
	if err := unix.Fadvise(fd, 0, 0, unix.FADV_DONTNEED); err != nil {
		return 0, fmt.Errorf("drop the page cache of %s: %w", f.Name(), err)
	}

	var stat unix.Cachestat_t
	if err := unix.Cachestat(uint(fd), &unix.CachestatRange{}, &stat, 0); err != nil {
		return -1, nil //nolint:nilerr // cachestat needs Linux 6.5
	}
	return int64(stat.Cache) * paging.UnitBytes, nil
}

// DiskBytes returns the disk space allocated to the files under dir.
func DiskBytes(dir string) (sum int64, err error) {
	err = filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		var st unix.Stat_t
		if err := unix.Stat(path, &st); err != nil {
			return err
		}
		sum += st.Blocks * 512
		return nil
	})
	return sum, err
}

// WrittenBytes returns the bytes that this process has written to storage.
func WrittenBytes() (int64, error) {
	proc, err := procfs.Self()
	if err != nil {
		return 0, err
	}
	stats, err := proc.IO()
	return int64(stats.WriteBytes), err
}
