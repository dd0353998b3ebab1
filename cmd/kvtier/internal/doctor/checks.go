package doctor

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/bits"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/disks"
	"github.com/kvtier/kvtier/tier"
)

// Verdicts of a check.
const (
	verdictOK   = "ok"
	verdictWarn = "warn" // the node works, with reduced performance or capacity
	verdictFail = "fail" // the node would not start or not work
)

// finding is the result of one check.
type finding struct {
	Check   string `json:"check"`
	Verdict string `json:"verdict"`
	Found   string `json:"found"`
	Fix     string `json:"fix,omitempty"`
}

// check is one requirement for running a node, with the function that tests it.
type check struct {
	name string
	// atStartup marks the checks that "kvtier serve" also runs.
	atStartup bool
	// needsNoSettings marks the checks that are useful even if the node's settings are unknown.
	needsNoSettings bool
	run             checkFunc
}

// ok returns a passing finding.
func ok(format string, args ...any) finding {
	return finding{Verdict: verdictOK, Found: fmt.Sprintf(format, args...)}
}

// warn returns a warning with a suggested fix, which may be empty.
func warn(fix, format string, args ...any) finding {
	return finding{Verdict: verdictWarn, Found: fmt.Sprintf(format, args...), Fix: fix}
}

// fail returns a failure with a suggested fix, which may be empty.
func fail(fix, format string, args ...any) finding {
	return finding{Verdict: verdictFail, Found: fmt.Sprintf(format, args...), Fix: fix}
}

// The checks whose warnings "kvtier serve" logs at startup.
const (
	memoryCheck    = "memory"
	diskSpaceCheck = "disk space"
)

// allChecks returns the checks in display order.
func allChecks(c *config.Config) []check {
	return []check{
		{name: "kernel", run: checkKernel, atStartup: true, needsNoSettings: true},
		{name: memoryCheck, run: checkMemory, atStartup: true},
		{name: "huge pages", run: checkHugePages, atStartup: true},
		{name: "transparent huge pages", run: checkTHP},
		{name: "locked memory", run: checkLockedMemory},
		{name: "open files", run: checkOpenFiles, atStartup: true},
		{name: "socket directory", run: checkSocketDir},
		{name: "socket group", run: checkSocketGroup},
		{name: "data directory", run: checkDataDir},
		{name: "advertised addresses", run: checkAdvertised},
		{name: "RDMA", run: checkRDMA},
		{name: "peer links", run: inCluster(checkPeerLinks)},
		{name: "peer connections", run: inCluster(checkPeerConnections)},
		{name: "spill bandwidth", run: inCluster(checkSpillBandwidth)},
		{name: "disk paths", run: checkDiskPaths, atStartup: true},
		{name: "existing data", run: checkExistingData},
		// Skipped at startup with nvme-dir, so that a hung disk cannot keep the node from starting.
		{name: diskSpaceCheck, run: onEachDisk(checkDiskSpace), atStartup: len(c.NVMeDirs) == 0},
		{name: "direct I/O", run: onEachDisk(checkDirectIO)},
		{name: "disk speed", run: onEachDisk(checkDiskSpeed)},
		{name: "object store", run: withCredentials(checkObjectStore)},
		{name: "object store key", run: withCredentials(checkObjectStoreKey)},
		{name: "upload bandwidth", run: checkUploadBandwidth},
		{name: "CUDA driver", run: checkCUDADriver, needsNoSettings: true},
		{name: "CUDA devices", run: checkCUDADevices, needsNoSettings: true},
		{name: "GPU sharing", run: checkGPUSharing, needsNoSettings: true},
		{name: "peer access", run: checkPeerAccess, needsNoSettings: true},
	}
}

// runChecks runs all checks, or only the startup checks.
func runChecks(ctx context.Context, h *Host, c *config.Config, startupOnly bool) []finding {
	return run(ctx, h, c, slices.DeleteFunc(allChecks(c), func(ch check) bool { return startupOnly && !ch.atStartup }))
}

// run returns one finding for each of the checks.
func run(ctx context.Context, h *Host, c *config.Config, checks []check) []finding {
	var out []finding
	for _, ch := range checks {
		f := ch.run(ctx, h, c)
		f.Check = ch.name
		out = append(out, f)
	}
	return out
}

// withCredentials skips a check of the object store if doctor has only learned of the store from a
// running node. The node's credentials are in its own environment, so the check would fail here.
func withCredentials(check checkFunc) checkFunc {
	return func(ctx context.Context, h *Host, c *config.Config) finding {
		if c.ObjectStore != "" && c.Origins["object-store"] == config.OriginRunning {
			return ok("not checked; to check it, pass --config or --object-store, with the node's credentials")
		}
		return check(ctx, h, c)
	}
}

// checkKernel checks that the kernel can seal shared memory against writes.
func checkKernel(_ context.Context, h *Host, _ *config.Config) finding {
	release, err := h.kernelRelease()
	if err != nil {
		return fail("kvtier runs on Linux 5.1 or newer", "cannot read the kernel version: %v", err)
	}

	if _, err := fmt.Sscanf(release, "%d.%d", new(int), new(int)); err != nil {
		return warn("", "cannot read version %q", release)
	}
	if releaseBefore(release, 5, 1) {
		return fail("boot Linux 5.1 or newer", "Linux %s cannot seal memory against writes (F_SEAL_FUTURE_WRITE)",
			release)
	}

	if err := h.trySealing(); err != nil {
		return fail("allow memfd_create and fcntl(F_ADD_SEALS) in the seccomp profile",
			"Linux %s, but memory cannot be sealed: %v", release, err)
	}
	return ok("Linux %s, with memory sealing", release)
}

// overheadBytes is the memory a node needs in addition to its tiers.
const overheadBytes = 256 << 20

func checkSocketGroup(_ context.Context, _ *Host, c *config.Config) finding {
	switch gid, err := c.SocketGID(); {
	case err != nil:
		return fail("create the group or give its numeric ID", "no group is named %q", c.SocketGroup)
	case gid < 0:
		return ok("engines need the group of the node's process")
	default:
		return ok("engines need group %d", gid)
	}
}

// checkMemory compares the memory that the node needs with the limits of the machine and its
// cgroups.
func checkMemory(_ context.Context, h *Host, c *config.Config) finding {
	neededBytes := int64(c.RAMBytes) + hostDeviceBytes(h, c) + overheadBytes
	available, err := h.availableMemory()
	if err != nil {
		return warn("mount /proc", "free memory is unknown: %v", err)
	}

	// Find the tightest limits on available and on total memory, and describe where each comes
	// from.
	availableText := "the machine has " + units.FormatBytes(available) + " available"
	total, totalText := available, availableText
	if m, _ := h.meminfo(); m.MemTotalBytes != nil {
		total = int64(*m.MemTotalBytes)
		totalText = "the machine has " + units.FormatBytes(total)
	}
	for _, group := range h.cgroupLimits() {
		if group.free < available {
			available = group.free
			availableText = fmt.Sprintf("%s leaves %s", group.file, units.FormatBytes(group.free))
		}
		if group.total < total {
			total, totalText = group.total, fmt.Sprintf("%s allows %s", group.file, units.FormatBytes(group.total))
		}
	}
	if h.nodeRunning {
		available, availableText = total, "the node is running; "+totalText
	}
	if usesReservedPages(h, c) {
		neededBytes -= int64(c.RAMBytes) // the RAM tier uses the reserved huge pages instead
	}

	// Only a budget that can never fit is an error. Memory that is in use now may be freed later.
	tmpfsBytes, tmpfsUsedBytes := disksInMemory(h, c)
	if total < neededBytes {
		emulatedHBMBytes := hostDeviceBytes(h, c)
		return fail(
			suggestMemory(total, overheadBytes+emulatedHBMBytes, tmpfsBytes > 0),
			"%s; ram %s plus %s of overhead need %s, and the index up to %s",
			totalText,
			units.FormatBytes(int64(c.RAMBytes)),
			units.FormatBytes(overheadBytes+emulatedHBMBytes),
			units.FormatBytes(neededBytes),
			units.FormatBytes(maxIndexBytes(c)),
		)
	}
	if total < neededBytes+tmpfsBytes {
		// Such a node works until its disks fill, so it may start.
		verdict := fail
		if h.nodeStarting {
			verdict = warn
		}
		return verdict(
			suggestMemory(total, overheadBytes+hostDeviceBytes(h, c), true /* hasTmpfs */),
			"%s; the node needs %s, including %s for disks on tmpfs, which is memory",
			totalText, units.FormatBytes(neededBytes+tmpfsBytes), units.FormatBytes(tmpfsBytes),
		)
	}
	if available < neededBytes {
		return warn(
			"free some memory, lower ram or raise the limit",
			"%s of the %s needed; the RAM tier starts smaller and grows as memory becomes free",
			availableText,
			units.FormatBytes(neededBytes),
		)
	}

	// The index grows with the number of blocks, so a node with large pages may never need all of it.
	neededBytes += maxIndexBytes(c)
	parts := units.FormatBytes(maxIndexBytes(c)) + " for the index"
	fix := "lower index-memory or ram, or raise the limit"
	if c.WantsCluster() {
		neededBytes += directoryBytes(c) + c.LoadBufferBytes()
		parts += " and " + units.FormatBytes(directoryBytes(c)) + " for the directory during a snapshot install"
		fix = "lower index-memory, max-claims or ram, or raise the limit"
	}

	if tmpfsBytes > 0 {
		// What the disks hold already is missing from the available memory.
		growthBytes := h.usable(tmpfsBytes, tmpfsBytes-tmpfsUsedBytes)
		neededBytes += growthBytes
		parts += " and " + units.FormatBytes(growthBytes) + " for disks on tmpfs"
	}

	found := fmt.Sprintf("%s, the node needs %s, including up to %s",
		availableText, units.FormatBytes(neededBytes), parts)
	if available < neededBytes {
		return warn(fix, "%s", found)
	}
	return ok("%s", found)
}

// A suggested size leaves the rest to the engine, which starts after the node and may still download its model.
const (
	suggestedDivisor = 2
	maxModelBytes    = 1 << 40
)

// suggestMemory returns the fix for a node that does not fit in totalBytes. fixedBytes is what it needs besides
// its tiers.
func suggestMemory(totalBytes, fixedBytes int64, hasTmpfs bool) string {
	bytes := ((totalBytes - fixedBytes) / suggestedDivisor) >> 20 << 20 // rounded down to MiB
	if bytes <= 0 {
		return "raise the limit, or lower hbm if it is emulated"
	}
	settings := "ram"
	if hasTmpfs {
		settings = "the sum of ram and the disks on tmpfs"
	}
	return fmt.Sprintf("lower %s to %s, which leaves as much for the engine, or raise the limit",
		settings, units.Size(bytes))
}

// disksInMemory returns the budget of the disks that are on tmpfs or ramfs, and how much of it they use.
func disksInMemory(h *Host, c *config.Config) (budgetBytes, usedBytes int64) {
	if h.nodeStarting && len(c.NVMeDirs) > 0 {
		return 0, 0 // a hung disk must not keep the node from starting
	}
	for _, path := range c.DiskPaths() {
		if info, _ := h.statDir(path); info.fsType == "tmpfs" || info.fsType == "ramfs" {
			used, _ := h.dirBytes(path)
			budgetBytes += int64(c.NVMeBytes)
			usedBytes += min(used, int64(c.NVMeBytes))
		}
	}
	return budgetBytes, usedBytes
}

// directoryBytes estimates the directory's peak memory in a cluster of the supported size whose nodes are
// like this one. The Helm chart requests the same.
func directoryBytes(c *config.Config) int64 {
	const (
		nodes         = 64
		runBytes      = 8 << 20 // of a small model
		bytesPerClaim = 2 << 10 // the old state, the new one, and garbage
	)
	return min(int64(c.MaxClaims), nodes*int64(c.RAMBytes+c.TotalDiskBytes())/runBytes) * bytesPerClaim
}

// maxIndexBytes returns the most memory that the block index can use: its configured limit, or its
// size with every tier full of the smallest blocks if that is less.
func maxIndexBytes(c *config.Config) int64 {
	blocks := int64(c.RAMBytes+c.HBMBytes*units.Size(len(c.Devices))+c.TotalDiskBytes()) / paging.UnitBytes
	return min(int64(c.IndexBytes), blocks*(tier.IndexBytesPerBlock(1)+runs.TableBytesPerBlock))
}

// usesReservedPages reports whether the whole RAM tier fits in the reserved huge pages that the node
// may use.
func usesReservedPages(h *Host, c *config.Config) bool {
	total, free, pageBytes, _ := h.hugePages()
	usable := h.usable(total, free) * pageBytes
	for _, group := range h.hugetlbLimits(pageBytes) {
		usable = min(usable, h.usable(group.total, group.free))
	}
	return c.MayUseReservedPages() && usable >= int64(c.RAMBytes)
}

// usable returns how much of a resource the node can have. What is not free may be a running node's.
func (h *Host) usable(total, free int64) int64 {
	if h.nodeRunning {
		return total
	}
	return free
}

// checkHugePages checks whether the RAM tier can get reserved or transparent huge pages.
func checkHugePages(_ context.Context, h *Host, c *config.Config) finding {
	if !c.HugePages {
		return checkUnreservedHugePages(h)
	}
	if !c.MayUseReservedPages() {
		return warn("free the reserved huge pages, or set seal-memory, with which most GPU drivers cannot load by DMA",
			"huge-pages is set, but RAM without the write seal gets only transparent huge pages")
	}

	total, free, pageBytes, err := h.hugePages()
	if err != nil {
		return warn("", "the kernel has no huge pages: %v", err)
	}

	pool := fmt.Sprintf("%d of %d huge pages of %s are free", free, total, units.FormatBytes(pageBytes))
	if usesReservedPages(h, c) {
		return ok("%s", pool)
	}

	hasTransparent := shmemTHPAutomatic(h) || shmemTHPAdvised(h) || h.canCollapse()
	fallback := "pages of " + units.FormatBytes(h.pageBytes)
	if hasTransparent {
		fallback = "transparent ones"
	}

	// A kubelet sets a limit of 0 for a pod that requests no huge pages.
	for _, group := range h.hugetlbLimits(pageBytes) {
		if h.usable(group.total, group.free) < min(h.usable(total, free)*pageBytes, int64(c.RAMBytes)) {
			return warn("raise the limit (in a pod, request huge pages), or set huge-pages: false",
				"%s, but %s leaves %s; the rest of the RAM tier gets %s",
				pool, group.file, units.FormatBytes(group.free), fallback)
		}
	}

	// A shortage of reserved pages is a failure only if transparent huge pages cannot make up for
	// it.
	if hasTransparent {
		return ok("%s; the rest of the RAM tier gets %s", pool, fallback)
	}

	pages := (int64(c.RAMBytes) + pageBytes - 1) / max(pageBytes, 1)
	return fail(
		fmt.Sprintf("sysctl -w vm.nr_hugepages=%d (plus those in use), or "+
			"echo advise > /%s, or set huge-pages: false", pages, shmemTHPFile),
		"huge-pages is set and ram is %s, but %s", units.FormatBytes(int64(c.RAMBytes)), pool)
}

// checkUnreservedHugePages checks whether the RAM tier gets huge pages without huge-pages. It does if
// the kernel uses them for all shared memory, or can merge small pages into them (MADV_COLLAPSE).
func checkUnreservedHugePages(h *Host) finding {
	if h.canCollapse() {
		return ok("no reservation needed: the kernel supports MADV_COLLAPSE")
	}
	if shmemTHPAutomatic(h) {
		return ok("no reservation needed: shared memory gets transparent huge pages")
	}

	reason := "MADV_COLLAPSE failed, because memory is fragmented or transparent huge pages are disabled"
	if release, _ := h.kernelRelease(); releaseBefore(release, 6, 1) {
		reason = "MADV_COLLAPSE needs Linux 6.1"
	}
	return warn(
		"reserve huge pages (vm.nr_hugepages) and set huge-pages and seal-memory for about 1.3x faster CPU copies",
		"the RAM tier uses %s pages: %s",
		units.FormatBytes(h.pageBytes),
		reason,
	)
}

// releaseBefore reports whether a kernel release is known to be older than the given version.
func releaseBefore(release string, major, minor int) bool {
	var got [2]int
	_, err := fmt.Sscanf(release, "%d.%d", &got[0], &got[1])
	return err == nil && slices.Compare(got[:], []int{major, minor}) < 0
}

const shmemTHPFile = "sys/kernel/mm/transparent_hugepage/shmem_enabled"

// shmemTHPAutomatic reports whether shared memory gets transparent huge pages without asking.
func shmemTHPAutomatic(h *Host) bool {
	setting := h.readLine(shmemTHPFile)
	return strings.Contains(setting, "[always]") || strings.Contains(setting, "[within_size]") ||
		strings.Contains(setting, "[force]")
}

// shmemTHPAdvised reports whether shared memory gets them if it asks, as it does with huge-pages.
func shmemTHPAdvised(h *Host) bool {
	return strings.Contains(h.readLine(shmemTHPFile), "[advise]")
}

// checkTHP checks the transparent huge page setting for shared memory.
func checkTHP(_ context.Context, h *Host, c *config.Config) finding {
	setting := h.readLine(shmemTHPFile)
	switch {
	case setting == "":
		return warn("", "cannot read transparent_hugepage/shmem_enabled")
	case shmemTHPAutomatic(h), c.HugePages && shmemTHPAdvised(h):
		return ok("enabled for shared memory (shmem_enabled: %s)", setting)
	case h.canCollapse():
		return ok("not needed (shmem_enabled: %s): huge pages are created on request with MADV_COLLAPSE", setting)
	case usesReservedPages(h, c):
		return ok("not needed: the RAM tier uses reserved huge pages")
	}

	return warn("echo within_size > /"+shmemTHPFile, "disabled for shared memory (shmem_enabled: %s)", setting)
}

// checkLockedMemory warns if RLIMIT_MEMLOCK is too low to lock the whole RAM tier.
func checkLockedMemory(_ context.Context, h *Host, c *config.Config) finding {
	limit, err := h.rlimit(unix.RLIMIT_MEMLOCK)
	if err != nil {
		return warn("", "cannot read the locked memory limit: %v", err)
	}

	text := "unlimited"
	if limit != math.MaxUint64 {
		text = units.FormatBytes(int64(min(limit, math.MaxInt64)))
	}
	if limit < uint64(c.RAMBytes) && h.uid != 0 {
		return warn(
			"if an engine registers pages with a GPU or RDMA card, give it LimitMEMLOCK=infinity or ulimit -l unlimited",
			"%s can be locked, less than ram %s",
			text,
			units.FormatBytes(int64(c.RAMBytes)),
		)
	}
	return ok("%s", text)
}

// The descriptors that a busy node needs beyond those of its tiers.
const (
	clientFiles = 4096
	peerFiles   = 4 * 4096 // connections in both directions, and a pipe for each incoming one
)

func checkOpenFiles(_ context.Context, h *Host, c *config.Config) finding {
	limit, err := h.rlimit(unix.RLIMIT_NOFILE)
	if err != nil {
		return warn("", "cannot read the open file limit: %v", err)
	}

	// Allow one descriptor per segment file and two per GiB of RAM, plus a fixed base. A segment has
	// about 256 MiB, and a disk has at most about 4,096 of them.
	perDisk := min(max(uint64(c.NVMeBytes>>28), 32), 4096+128)
	neededFiles := uint64(256) + perDisk*uint64(len(c.DiskPaths())) + 2*uint64(c.RAMBytes>>30)
	busyFiles := neededFiles + clientFiles
	if c.WantsCluster() {
		busyFiles += peerFiles
	}

	fix := fmt.Sprintf("LimitNOFILE=%d (for a pod, in the container runtime's unit), or ulimit -n %[1]d",
		max(65536, 1<<bits.Len64(busyFiles)))
	switch {
	case limit < neededFiles:
		return fail(fix, "the limit is %d files, but a node of this size needs %d", limit, neededFiles)
	case limit < busyFiles:
		return warn(fix, "the limit is %d files, but with many connections the node needs %d", limit, busyFiles)
	}
	return ok("%d", limit)
}

func checkSocketDir(_ context.Context, h *Host, c *config.Config) finding {
	if err := config.CheckSocketDir(c.Socket); err != nil {
		return fail("set --socket to a directory you own", "%v", err)
	}
	return checkDir(h, filepath.Dir(c.Socket), "socket")
}

func checkDataDir(_ context.Context, h *Host, c *config.Config) finding {
	if c.Dir == "" {
		return ok("not needed: the node keeps pages in RAM only")
	}
	return checkDir(h, c.Dir, "dir")
}

// checkAdvertised reports the addresses that the node would advertise.
func checkAdvertised(ctx context.Context, _ *Host, c *config.Config) finding {
	peer, gossip, rpc, err := c.Advertised(ctx)
	switch {
	case err != nil:
		return fail("", "%s", strings.ReplaceAll(err.Error(), "\n", "; "))
	case peer == "":
		return ok("not needed: the node is standalone")
	case rpc == "":
		return ok("peer %s, gossip %s, no client address", peer, gossip)
	}
	return ok("peer %s, gossip %s, clients %s", peer, gossip, rpc)
}

// checkDir checks that the user can write to dir or create it. setting is the key that configures
// it.
func checkDir(h *Host, dir, setting string) finding {
	info, err := h.statDir(dir)
	fix := fmt.Sprintf("install -d -o %d %s, or set --%s to a directory you own", h.uid, dir, setting)
	switch {
	case err != nil:
		return fail(fix, "%v", err)
	case !info.writable:
		return fail(fix, "user %d cannot write to %s", h.uid, info.path)
	case !info.exists:
		return ok("%s will be created", dir)
	}
	return ok("%s", dir)
}

func checkDiskPaths(_ context.Context, _ *Host, c *config.Config) finding {
	if err := disks.CheckPaths(*c); err != nil {
		found := strings.NewReplacer("\n", "; ", ": "+paging.ErrInvalid.Error(), "").Replace(err.Error())
		return fail("give each disk its own directory", "%s", found)
	}
	return ok("%s", units.Count(len(c.DiskPaths()), "disk"))
}

// checkExistingData checks that the node would accept what its data directory and its disks hold.
func checkExistingData(_ context.Context, _ *Host, c *config.Config) finding {
	if err := errors.Join(datadir.Check(c.Dir), disks.CheckContents(*c)); err != nil {
		found := strings.NewReplacer("\n", "; ", ": "+paging.ErrIncompatible.Error(), "").Replace(err.Error())
		return fail("", "%s", found)
	}
	return ok("no foreign files or unreadable formats")
}

// onEachDisk turns a check of one disk into a check that reports the disks with the worst verdict.
func onEachDisk(check func(context.Context, *Host, *config.Config, dirInfo) finding) checkFunc {
	severity := func(f finding) int { return slices.Index([]string{verdictOK, verdictWarn, verdictFail}, f.Verdict) }
	return func(ctx context.Context, host *Host, cfg *config.Config) finding {
		worst := ok("not needed: there is no NVMe tier")
		for i, path := range cfg.DiskPaths() {
			var diskFinding finding

			// A directory named by nvme-dir must already exist. If it does not, its disk is
			// probably not mounted.
			switch info, err := host.statDir(path); {
			case err != nil:
				diskFinding = fail("set --nvme-dir to a directory on the NVMe disk", "%v", err)
			case len(cfg.NVMeDirs) > 0 && !info.exists:
				diskFinding = fail("mount the disk and create the directory", "%s does not exist", path)
			case len(cfg.NVMeDirs) > 0 && !info.writable:
				diskFinding = checkDir(host, path, "nvme-dir")
			default:
				diskFinding = check(ctx, host, cfg, info)
			}

			// Keep the worst verdict, and combine the findings of all disks that share it.
			if i == 0 || severity(diskFinding) > severity(worst) {
				worst = diskFinding
			} else if severity(diskFinding) == severity(worst) {
				worst.Found += "; " + diskFinding.Found
			}
		}
		return worst
	}
}

// checkDiskSpace checks that a disk's file system has room for the configured NVMe budget.
func checkDiskSpace(_ context.Context, h *Host, c *config.Config, info dirInfo) finding {
	if info.unlimited {
		return ok("%s (%s) reports no size limit", info.path, info.fsType)
	}

	// Disks on one file system share its space.
	var used, sharingDisks int64
	for _, path := range c.DiskPaths() {
		if other, err := h.statDir(path); err == nil && other.device == info.device {
			bytes, _ := h.dirBytes(path)
			used += bytes
			sharingDisks++
		}
	}

	// On a cluster member, they leave some of it to the data directory.
	var reserve int64
	var reserveNote string
	if c.WantsCluster() {
		if dataDir, err := h.statDir(c.Dir); err == nil && dataDir.device == info.device {
			reserve = disks.MinReserve(info.total)
			reserveNote = fmt.Sprintf(", and %s stays free for the data directory", units.FormatBytes(reserve))
		}
	}

	// Space that the tier already occupies counts as available, because the node reuses it.
	available, wanted := info.free+used, int64(c.NVMeBytes)
	if bytesPerDisk := max(available-reserve, 0) / max(sharingDisks, 1); bytesPerDisk < wanted {
		// A node with existing data must be able to restart, and the reserve only stops the tier's growth.
		verdict := fail
		if fitsWithoutReserve := available/max(sharingDisks, 1) >= wanted; used > 0 || fitsWithoutReserve {
			verdict = warn
		}

		room := max(available-max(reserve, info.total/100*c.KeepFreePercent()), 0)
		suggested := max(room/suggestedDivisor, room-maxModelBytes) / max(sharingDisks, 1)
		suggestedSize := strings.ReplaceAll(units.FormatBytes(suggested>>20<<20), " ", "") // in whole MiB
		return verdict(
			fmt.Sprintf("lower nvme to %s, which leaves room for the engine's model, or free space, or choose "+
				"another disk with --nvme-dir", suggestedSize),
			"%s has %s for the tier (%s already in use), nvme is %s%s",
			info.path,
			units.FormatBytes(bytesPerDisk),
			units.FormatBytes(used),
			units.FormatBytes(wanted),
			reserveNote,
		)
	}

	return ok("%s free on %s (%s), nvme is %s",
		units.FormatBytes(info.free), info.path, info.fsType, units.FormatBytes(int64(c.NVMeBytes)))
}

func checkDirectIO(_ context.Context, h *Host, _ *config.Config, info dirInfo) finding {
	if err := h.tryDirectIO(info.path); err != nil {
		return warn("use ext4 or xfs on a local disk",
			"%s (%s) does not support O_DIRECT (%v); I/O goes through the page cache", info.path, info.fsType, err)
	}
	return ok("%s (%s) supports O_DIRECT", info.path, info.fsType)
}

// slowDiskBytesPerSecond is the read speed below which recomputing a block may be faster than
// loading it.
const slowDiskBytesPerSecond = 500e6

func checkDiskSpeed(ctx context.Context, h *Host, _ *config.Config, info dirInfo) finding {
	if !info.unlimited && info.free < 2*probeBytes {
		return warn("free some space", "not measured: %s has only %s free", info.path, units.FormatBytes(info.free))
	}

	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()

	write, read, err := h.diskSpeed(ctx, info.path)
	switch {
	case err != nil:
		return warn("", "not measured: %v", err)
	case read < slowDiskBytesPerSecond:
		return warn("use a local NVMe disk", "%s writes %.2f and reads %.2f GB/s", info.path, write/1e9,
			read/1e9)
	}
	return ok("%s writes %.2f and reads %.2f GB/s", info.path, write/1e9, read/1e9)
}
