//go:build platforms

package platforms

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tools/harness"
)

// TestKernels runs the tests below on each platform.
func TestKernels(t *testing.T) {
	for _, p := range platforms {
		t.Run(p.name, func(t *testing.T) {
			if console, _ := newMachine(t, p, "kvtier").boot(t, "GUEST_TESTS=^TestGuestKernel", nil); !passed(console) {
				t.Error("the tests in the guest failed")
			}
		})
	}
}

// The guest must be what the other tests assume, or they would prove nothing.
func TestGuestKernelSetup(t *testing.T) {
	requireGuest(t)
	if got, want := strconv.Itoa(os.Getpagesize()), os.Getenv("GUEST_PAGE_BYTES"); got != want {
		t.Errorf("pages have %s bytes, want %s", got, want)
	}
	if os.Geteuid() == 0 {
		t.Error("the tests run as root")
	}

	for path, want := range map[string]string{
		"/sys/block/vda/queue/logical_block_size":            "4096",
		"/sys/block/vdb/queue/logical_block_size":            "4096",
		"/sys/kernel/mm/transparent_hugepage/hpage_pmd_size": strconv.Itoa(shm.TransparentPageBytes()),
	} {
		if got := strings.TrimSpace(readFile(t, path)); got != want {
			t.Errorf("%s is %s, want %s", path, got, want)
		}
	}
}

// Each configuration has extents that are not a whole number of the kernel's pages.
func TestGuestKernelMemorySizes(t *testing.T) {
	requireGuest(t)
	tenants := filepath.Join(t.TempDir(), "tenants.yaml")
	check(t, os.WriteFile(tenants, []byte("tenants: [{name: a, uids: [1000]}, {name: b, uids: [1001]}]"), 0o600))

	t.Run("two tenants", func(t *testing.T) {
		startNode(t, harness.NodeConfig{RAM: 1 << 30, Args: []string{"--config", tenants}}).roundTrip(t, client.TierRAM)
	})
	t.Run("decimal sizes", func(t *testing.T) {
		startNode(t, harness.NodeConfig{RAM: 250e6, HBM: 50e6}).roundTrip(t, client.TierHBM)
	})
}

func TestGuestKernelNUMA(t *testing.T) {
	requireGuest(t)
	n := startNode(t, harness.NodeConfig{RAM: 64 << 20})

	// Such a line of numa_maps is an extent whose pages are all on the node that it prefers.
	for numaNode := range 2 {
		placed := regexp.MustCompile(fmt.Sprintf(`prefer:%d file=/memfd:kvtier-ram[^N\n]* N%[1]d=\d+ kernel`, numaNode))
		testutil.EventuallyWithin(t, timeout, fmt.Sprint("an extent on NUMA node ", numaNode), func() bool {
			return placed.MatchString(readFile(t, fmt.Sprintf("/proc/%d/numa_maps", n.PID())))
		})
	}
}

func TestGuestKernelMemoryLimit(t *testing.T) {
	requireGuest(t)
	daemon, err := harness.StartDaemon(
		t.Context(),
		harness.NodeConfig{Program: program, Dir: t.TempDir(), RAM: 2 << 30},
	)
	if err == nil {
		check(t, daemon.Kill())
	}
	if err == nil || !strings.Contains(err.Error(), "test/memory.max allows") {
		t.Errorf("start with ram above the limit: got %v, want an error that names memory.max", err)
	}
}

// What doctor predicts about huge pages must be what the node then gets.
func TestGuestKernelHugePages(t *testing.T) {
	requireGuest(t)
	const ram = 256 << 20
	hugeBytes := shm.ReservedPageBytes()
	canCollapse := !strings.HasPrefix(readFile(t, "/proc/sys/kernel/osrelease"), "5.")
	start := func(t *testing.T, args ...string) (*node, finding) {
		findings := doctor(t, append(args, "--ram", strconv.Itoa(ram), "--nvme", "0")...)
		for _, f := range findings {
			if f.Verdict == "fail" {
				t.Errorf("doctor: %+v", f)
			}
		}
		n := startNode(t, harness.NodeConfig{RAM: ram, Args: args})
		n.roundTrip(t, client.TierRAM)
		return n, findings["huge pages"]
	}
	wantPages := func(t *testing.T, n *node, field string, want bool) {
		if got := n.memoryBytes(t, field); (got > 0) != want {
			t.Errorf("%s is %d bytes; want some: %t", field, got, want)
		}
	}
	reserve := func(t *testing.T) {
		pool := fmt.Sprintf("/sys/kernel/mm/hugepages/hugepages-%dkB/nr_hugepages", hugeBytes>>10)
		setKernelFile(t, pool, fmt.Sprint(ram/hugeBytes), "0")
	}

	t.Run("default", func(t *testing.T) {
		n, f := start(t)
		wantPages(t, n, "ShmemPmdMapped", canCollapse)
		if canCollapse {
			f.want(t, "ok", "MADV_COLLAPSE")
		} else {
			f.want(t, "warn", "uses 4 KiB pages: MADV_COLLAPSE needs Linux 6.1")
		}
	})

	if !canCollapse {
		t.Run("within_size", func(t *testing.T) {
			setKernelFile(t, "/sys/kernel/mm/transparent_hugepage/shmem_enabled", "within_size", "never")
			n, f := start(t)
			wantPages(t, n, "ShmemPmdMapped", true)
			f.want(t, "ok", "transparent")
		})
	}

	t.Run("reserved", func(t *testing.T) {
		reserve(t)
		n, f := start(t, "--huge-pages", "--seal-memory")
		wantPages(t, n, "Shared_Hugetlb", true)
		f.want(t, "ok", "huge pages of "+units.FormatBytes(hugeBytes)+" are free")
	})

	t.Run("reserved without the write seal", func(t *testing.T) {
		reserve(t)
		n, f := start(t, "--huge-pages")
		wantPages(t, n, "Shared_Hugetlb", false)
		f.want(t, "warn", "write seal")
	})

	t.Run("cgroup limit", func(t *testing.T) {
		reserve(t)
		limit := fmt.Sprintf("/sys/fs/cgroup/test/hugetlb.%dMB.max", hugeBytes>>20)
		setKernelFile(t, limit, "0", "max")
		n, f := start(t, "--huge-pages", "--seal-memory")
		wantPages(t, n, "Shared_Hugetlb", false)
		wantPages(t, n, "ShmemPmdMapped", canCollapse)
		f.want(t, "warn", limit)
		if !strings.Contains(n.LogTail(), "cannot get reserved huge pages") {
			t.Error("the node did not log the fallback")
		}
	})
}

// Pages survive a restart on each file system, with direct I/O on 4096-byte blocks.
func TestGuestKernelDisks(t *testing.T) {
	requireGuest(t)
	const blocks = 8
	for _, fileSystem := range fileSystems {
		t.Run(fileSystem, func(t *testing.T) {
			dir := "/mnt/" + fileSystem
			doctor(t, "--ram", "32MiB", "--nvme", "64MiB", "--nvme-dir", dir)["direct I/O"].want(t, "ok", "")

			n := startDiskNode(t, fileSystem)
			for block := range blocks {
				n.store(t, block, true /* durable */)
			}
			check(t, n.Kill())

			n = startDiskNode(t, fileSystem)
			for block := range blocks {
				if !n.has(t, block, client.TierRAM) {
					t.Errorf("block %d is missing after a restart", block)
				}
			}
		})
	}
}

// startDiskNode starts a node whose data is on the drive with the given file system.
func startDiskNode(t *testing.T, fileSystem string) *node {
	return startNode(t, harness.NodeConfig{
		Dir: filepath.Join("/mnt", fileSystem, "node"), RAM: 32 << 20, NVMe: 128 << 20,
		Args: []string{"--flush-after", "200ms"}, // so that write-back is running when the power fails
	})
}
