package baseline

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/prometheus/procfs"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/units"
)

// AlignedMemory is n bytes that start at a page of the machine, as O_DIRECT
// wants it. The caller unmaps it.
func AlignedMemory(n int64) ([]byte, error) {
	b, err := unix.Mmap(-1, 0, int(n), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON|unix.MAP_POPULATE)
	if err != nil {
		return nil, fmt.Errorf("memory of %s: %w", units.FormatBytes(n), err)
	}
	return b, nil
}

// RawFile is the bound of the NVMe tier: one file that was written in full
// before, opened with O_DIRECT.
type RawFile struct {
	File *os.File
}

// NewRawFile makes the file and writes it once, so that later writes convert no
// unwritten extents.
func NewRawFile(path string, bytes int64, chunk []byte) (*RawFile, error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_RDWR|unix.O_DIRECT, 0o600)
	if errors.Is(err, unix.EINVAL) {
		return nil, fmt.Errorf("%s: this file system does not take O_DIRECT, choose another by --temp-dir: %w", path, err)
	}
	if err != nil {
		return nil, err
	}
	for at := int64(0); at < bytes; at += int64(len(chunk)) {
		if _, err := f.WriteAt(chunk[:min(int64(len(chunk)), bytes-at)], at); err != nil {
			return nil, errors.Join(err, f.Close())
		}
	}
	return &RawFile{f}, f.Sync()
}

// Write stores src at an offset in pieces of page bytes, with so many writers at
// a time, and syncs.
func (r *RawFile) Write(src []byte, at int64, page, writers int) error {
	err := harness.Parallel(writers, len(src)/page, func(_, i int) error {
		_, err := r.File.WriteAt(src[i*page:][:page], at+int64(i*page))
		return err
	})
	return errors.Join(err, unix.Fdatasync(int(r.File.Fd())))
}

// DropCaches asks the kernel to forget the pages of every file under dir and
// returns how many bytes it still holds; -1 if the kernel does not tell.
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
		n, err := dropFile(f)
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

func dropFile(f *os.File) (int64, error) {
	fd := int(f.Fd())
	if err := unix.Fdatasync(fd); err != nil && !errors.Is(err, unix.EINVAL) {
		return 0, err
	}
	if err := unix.Fadvise(fd, 0, 0, unix.FADV_DONTNEED); err != nil {
		return 0, fmt.Errorf("drop the page cache of %s: %w", f.Name(), err)
	}
	var stat unix.Cachestat_t
	if err := unix.Cachestat(uint(fd), &unix.CachestatRange{}, &stat, 0); err != nil {
		return -1, nil //nolint:nilerr // Linux before 6.5 does not tell
	}
	return int64(stat.Cache) * paging.UnitBytes, nil
}

// DiskBytes is the space that the files under dir take on disk.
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

// WrittenBytes is what this process has sent to disks so far.
func WrittenBytes() (int64, error) {
	proc, err := procfs.Self()
	if err != nil {
		return 0, err
	}
	stats, err := proc.IO()
	return int64(stats.WriteBytes), err
}
