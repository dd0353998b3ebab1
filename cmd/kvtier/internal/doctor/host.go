package doctor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/gpu/cuda"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/cluster/rdma"
)

// Host gives the checks access to a machine's memory, limits, disks and GPUs. LocalHost returns the
// real machine, and tests replace the fields to simulate others.
type Host struct {
	files         fs.FS // the root directory: /proc and /sys are read through it
	uid           int
	meminfo       func() (procfs.Meminfo, error)
	rlimit        func(resource int) (limit uint64, err error)
	kernelRelease func() (string, error)
	statDir       func(dir string) (dirInfo, error)
	tryDirectIO   func(dir string) error
	diskSpeed     func(ctx context.Context, dir string) (write, read float64, err error) // bytes/s
	trySealing    func() error
	pageBytes     int64       // size of an ordinary page
	canCollapse   func() bool // whether MADV_COLLAPSE works
	probeCUDA     func() (cuda.Report, error)
	loadVerbs     func() error // loads libibverbs

	// nodeRunning means that the node under inspection has already taken its memory. The checks then
	// compare its needs with the limits, not with what is left.
	nodeRunning bool

	// nodeStarting means that a failed check keeps the node from starting.
	nodeStarting bool
}

// dirInfo describes a directory, or its nearest existing ancestor.
type dirInfo struct {
	path      string
	exists    bool // false if path is an ancestor
	writable  bool
	free      int64 // bytes
	total     int64 // bytes
	unlimited bool  // the file system reports no size
	device    uint64
	fsType    string
}

// LocalHost returns the real machine.
func LocalHost() *Host {
	return &Host{
		files:   os.DirFS("/"),
		uid:     os.Geteuid(),
		meminfo: func() (procfs.Meminfo, error) { return readMeminfo(procfs.DefaultMountPoint) },
		rlimit: func(resource int) (uint64, error) {
			var r unix.Rlimit
			err := unix.Getrlimit(resource, &r)
			return r.Cur, err
		},
		kernelRelease: func() (string, error) {
			var u unix.Utsname
			err := unix.Uname(&u)
			return unix.ByteSliceToString(u.Release[:]), err
		},
		statDir:     statDir,
		tryDirectIO: tryDirectIO,
		diskSpeed:   measureDisk,
		trySealing:  trySealing,
		pageBytes:   int64(os.Getpagesize()),
		canCollapse: shm.CanCollapseHugePages,
		probeCUDA:   probeCUDA,
		loadVerbs:   rdma.Load,
	}
}

// statDir describes dir or, if it does not exist, its nearest existing ancestor.
func statDir(dir string) (dirInfo, error) {
	info := dirInfo{path: dir, exists: true}

	// A missing directory would be created on its nearest ancestor's file system, so walk up to
	// that.
	for {
		if st, err := os.Stat(info.path); err == nil && st.IsDir() {
			info.device = st.Sys().(*syscall.Stat_t).Dev
			break
		} else if err == nil {
			return info, fmt.Errorf("%s is not a directory", info.path)
		} else if !errors.Is(err, fs.ErrNotExist) || info.path == filepath.Dir(info.path) {
			return info, err
		}
		info.path = filepath.Dir(info.path)
		info.exists = false
	}

	var st unix.Statfs_t
	if err := unix.Statfs(info.path, &st); err != nil {
		return info, fmt.Errorf("statfs %s: %w", info.path, err)
	}

	// Bavail excludes the blocks that are reserved for root.
	info.free = int64(st.Bavail) * st.Bsize
	info.total = int64(st.Blocks) * st.Bsize
	info.unlimited = st.Blocks == 0
	info.writable = unix.Access(info.path, unix.W_OK|unix.X_OK) == nil
	info.fsType = fsName(st.Type)
	return info, nil
}

// fsName returns the name of the file system with the given statfs magic number.
func fsName(magic int64) string {
	switch magic {
	case unix.TMPFS_MAGIC:
		return "tmpfs"
	case unix.RAMFS_MAGIC:
		return "ramfs"
	case unix.EXT4_SUPER_MAGIC:
		return "ext4"
	case unix.XFS_SUPER_MAGIC:
		return "xfs"
	case unix.BTRFS_SUPER_MAGIC:
		return "btrfs"
	case unix.OVERLAYFS_SUPER_MAGIC:
		return "overlayfs"
	case unix.NFS_SUPER_MAGIC:
		return "nfs"
	}
	return fmt.Sprintf("%#x", magic)
}

// tryDirectIO writes one block with O_DIRECT to a temporary file.
func tryDirectIO(dir string) error {
	f, buf, err := openDirectTemp(dir, unix.O_RDWR, 4096)
	if err != nil {
		return err
	}
	defer f.Close()
	_, err = f.WriteAt(buf, 0)
	return errors.Join(err, unix.Munmap(buf))
}

// openDirectTemp creates an unlinked O_DIRECT file in dir, and a page-aligned buffer.
func openDirectTemp(dir string, flags, bytes int) (*os.File, []byte, error) {
	fd, err := unix.Open(dir, flags|unix.O_DIRECT|unix.O_TMPFILE|unix.O_CLOEXEC, 0o600)
	if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.EISDIR) {
		fd, err = openAndUnlink(dir, flags)
	}
	if err != nil {
		return nil, nil, &fs.PathError{Op: "open with O_DIRECT in", Path: dir, Err: err}
	}

	buf, err := unix.Mmap(-1, 0, bytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return nil, nil, errors.Join(err, unix.Close(fd))
	}
	return os.NewFile(uintptr(fd), filepath.Join(dir, "probe")), buf, nil
}

// openAndUnlink is the fallback for file systems without O_TMPFILE.
func openAndUnlink(dir string, flags int) (int, error) {
	name := filepath.Join(dir, fmt.Sprintf(".kvtier-probe-%d", os.Getpid()))
	fd, err := unix.Open(name, flags|unix.O_DIRECT|unix.O_CREAT|unix.O_EXCL|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return -1, err
	}
	return fd, unix.Unlink(name)
}

// Total and per-request size of the disk speed test.
const (
	probeBytes      = 256 << 20
	probeChunkBytes = 1 << 20
)

// measureDisk returns the sequential O_DIRECT write and read speeds in bytes per second.
func measureDisk(ctx context.Context, dir string) (write, read float64, err error) {
	f, buf, err := openDirectTemp(dir, unix.O_RDWR, probeChunkBytes)
	if err != nil {
		return 0, 0, err
	}
	defer f.Close()
	defer unix.Munmap(buf) //nolint:errcheck // a mapping made above

	// Avoid writing zeros, which some storage handles faster than real data.
	for i := range buf {
		buf[i] = byte(i*7 + i>>8)
	}

	// Each pass includes the final sync in its time. The read pass reads what the write pass wrote.
	measurePass := func(op func(b []byte, at int64) (int, error)) (float64, error) {
		start, done := time.Now(), int64(0)
		for ; done < probeBytes && ctx.Err() == nil; done += probeChunkBytes {
			if _, err := op(buf, done); err != nil {
				return 0, err
			}
		}
		if err := f.Sync(); err != nil {
			return 0, err
		}
		return float64(done) / time.Since(start).Seconds(), ctx.Err()
	}

	if write, err = measurePass(f.WriteAt); err != nil {
		return 0, 0, err
	}
	read, err = measurePass(f.ReadAt)
	return write, read, err
}

// trySealing creates a sealed memfd, as the RAM tier does.
func trySealing() error {
	fd, err := unix.MemfdCreate("kvtier-probe", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	if err != nil {
		return fmt.Errorf("memfd_create: %w", err)
	}
	defer unix.Close(fd) //nolint:errcheck // a probe
	_, err = unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, unix.F_SEAL_FUTURE_WRITE)
	return err
}

func readMeminfo(procDir string) (procfs.Meminfo, error) {
	proc, err := procfs.NewFS(procDir)
	if err != nil {
		return procfs.Meminfo{}, err
	}
	return proc.Meminfo()
}

// availableMemory returns the machine's MemAvailable in bytes.
func (h *Host) availableMemory() (int64, error) {
	m, err := h.meminfo()
	if err != nil || m.MemAvailableBytes == nil {
		return 0, cmp.Or(err, errors.New("/proc/meminfo has no MemAvailable"))
	}
	return int64(*m.MemAvailableBytes), nil
}

// hugePages returns the numbers of reserved and free huge pages, and their size.
func (h *Host) hugePages() (total, free, pageBytes int64, err error) {
	m, err := h.meminfo()
	if err != nil || m.HugePagesTotal == nil || m.HugePagesFree == nil || m.HugepagesizeBytes == nil {
		return 0, 0, 0, cmp.Or(err, errors.New("/proc/meminfo has no HugePages fields"))
	}
	return int64(*m.HugePagesTotal), int64(*m.HugePagesFree), int64(*m.HugepagesizeBytes), nil
}

// FreeMemory returns the bytes available to this process, taking its cgroup limits into account.
func (h *Host) FreeMemory() (int64, error) {
	available, err := h.availableMemory()
	for _, group := range h.cgroupLimits() {
		available = min(available, group.free)
	}
	return available, err
}

// memoryLimit is the limit of a cgroup.
type memoryLimit struct {
	file        string // the cgroup file that sets the limit
	total, free int64
}

// cgroupLayout names a controller's files in one version of cgroups.
type cgroupLayout struct {
	root, limitFile, usedFile string
	statFile                  string // empty if the controller has no reclaimable usage
	statPrefix                string // prefix of the memory.stat keys that include descendants
}

var (
	cgroupV1 = cgroupLayout{
		"sys/fs/cgroup/memory",
		"memory.limit_in_bytes",
		"memory.usage_in_bytes",
		"memory.stat",
		"total_",
	}
	cgroupV2 = cgroupLayout{"sys/fs/cgroup", "memory.max", "memory.current", "memory.stat", ""}
)

// cgroupLimits returns the memory limits of the process's cgroup and its ancestors.
func (h *Host) cgroupLimits() []memoryLimit {
	return h.controllerLimits("memory", cgroupV1, cgroupV2)
}

// hugetlbLimits is like cgroupLimits for reserved huge pages of the given size.
func (h *Host) hugetlbLimits(pageBytes int64) []memoryLimit {
	prefix := fmt.Sprintf("hugetlb.%dKB.", pageBytes>>10)
	switch {
	case pageBytes >= 1<<30:
		prefix = fmt.Sprintf("hugetlb.%dGB.", pageBytes>>30)
	case pageBytes >= 1<<20:
		prefix = fmt.Sprintf("hugetlb.%dMB.", pageBytes>>20)
	}

	return h.controllerLimits(
		"hugetlb",
		cgroupLayout{
			root:      "sys/fs/cgroup/hugetlb",
			limitFile: prefix + "limit_in_bytes",
			usedFile:  prefix + "usage_in_bytes",
		},
		cgroupLayout{root: "sys/fs/cgroup", limitFile: prefix + "max", usedFile: prefix + "current"},
	)
}

// controllerLimits returns one controller's limits on the process's cgroup and its ancestors.
func (h *Host) controllerLimits(controller string, v1, v2 cgroupLayout) (limits []memoryLimit) {
	text, _ := fs.ReadFile(h.files, "proc/self/cgroup") // if this fails, there are no limits
	for line := range strings.Lines(string(text)) {
		// Hierarchy 0 is cgroup v2. In v1, each controller has its own hierarchy.
		switch parts := strings.SplitN(strings.TrimSpace(line), ":", 3); {
		case len(parts) != 3:
		case parts[0] == "0":
			limits = append(limits, h.groupAndAncestorLimits(v2, parts[2])...)
		case strings.Contains(","+parts[1]+",", ","+controller+","):
			limits = append(limits, h.groupAndAncestorLimits(v1, parts[2])...)
		}
	}
	return limits
}

// groupAndAncestorLimits returns the memory limits of a cgroup and of each of its ancestors.
func (h *Host) groupAndAncestorLimits(layout cgroupLayout, group string) (limits []memoryLimit) {
	for dir := path.Clean("/" + group); ; dir = path.Dir(dir) {
		groupDir := path.Join(layout.root, dir)
		file := path.Join(groupDir, layout.limitFile)
		if limit, err := h.readInt(file); err == nil && limit < 1<<60 { // v1 reports "no limit" as a huge number
			used, _ := h.readInt(path.Join(groupDir, layout.usedFile))
			used = max(0, used-h.pageCacheBytes(layout, groupDir))
			limits = append(limits, memoryLimit{"/" + file, limit, limit - used})
		}

		if dir == "/" {
			return limits
		}
	}
}

// pageCacheBytes returns the part of a cgroup's usage that the kernel can reclaim, such as model
// weights that were read once. It counts the file LRU lists, because the "file" and "cache" totals
// include shared memory.
func (h *Host) pageCacheBytes(layout cgroupLayout, dir string) (bytes int64) {
	stat, _ := fs.ReadFile(h.files, path.Join(dir, layout.statFile)) // without it, all usage counts
	for line := range strings.Lines(string(stat)) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		if key == layout.statPrefix+"active_file" || key == layout.statPrefix+"inactive_file" {
			n, _ := strconv.ParseInt(value, 10, 64)
			bytes += n
		}
	}
	return bytes
}

// readInt reads a file that contains one number. It fails for "max".
func (h *Host) readInt(name string) (int64, error) {
	text, err := fs.ReadFile(h.files, name)
	if err != nil {
		return 0, err
	}
	return strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
}

// readLine returns the contents of a one-line file, or "" on error.
func (h *Host) readLine(name string) string {
	text, err := fs.ReadFile(h.files, name)
	if err != nil {
		return ""
	}
	return strings.TrimSpace(string(text))
}

// dirBytes returns the total size of the files under dir.
func (h *Host) dirBytes(dir string) (int64, error) {
	var sum int64
	dir, err := filepath.Abs(dir)
	if err != nil {
		return 0, err
	}

	err = fs.WalkDir(h.files, strings.TrimPrefix(dir, "/"), func(_ string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if info, err := d.Info(); err == nil && d.Type().IsRegular() {
			sum += info.Size()
		}
		return nil
	})
	return sum, err
}
