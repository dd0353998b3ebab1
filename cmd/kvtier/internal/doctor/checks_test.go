package doctor

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server/config"
)

func alwaysFalse() bool { return false }

// goodHost returns a fake machine that passes every check.
func goodHost(t *testing.T) *Host {
	h := &Host{
		files: fstest.MapFS{
			"proc/meminfo": {
				Data: []byte(
					"MemTotal: 67108864 kB\nMemAvailable:   33554432 kB\n" +
						"HugePages_Total:    1024\nHugePages_Free:    1024\nHugepagesize:       2048 kB\n",
				),
			},
			"proc/self/cgroup":                 {Data: []byte("0::/app\n")},
			"sys/fs/cgroup/app/memory.max":     {Data: []byte("17179869184\n")},
			"sys/fs/cgroup/app/memory.current": {Data: []byte("1073741824\n")},
			"sys/kernel/mm/transparent_hugepage/shmem_enabled": {
				Data: []byte("always [within_size] advise never deny force\n"),
			},
		},
		uid:           1000,
		rlimit:        func(int) (uint64, error) { return math.MaxUint64, nil },
		kernelRelease: func() (string, error) { return "6.18.3-generic", nil },
		statDir: func(dir string) (dirInfo, error) {
			return dirInfo{path: dir, exists: true, writable: true, free: 100 << 30, fsType: "ext4"}, nil
		},
		tryDirectIO: func(string) error { return nil },
		diskSpeed:   func(context.Context, string) (float64, float64, error) { return 2e9, 1.2e9, nil },
		trySealing:  func() error { return nil },
		pageBytes:   4 << 10,
		canCollapse: func() bool { return true },
		probeCUDA:   func() (cuda.Report, error) { return twoGPUs(), nil },
	}

	h.meminfo = func() (procfs.Meminfo, error) {
		dir := t.TempDir()
		if data, err := fs.ReadFile(h.files, "proc/meminfo"); err == nil {
			if err := os.WriteFile(filepath.Join(dir, "meminfo"), data, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		return readMeminfo(dir)
	}
	return h
}

// twoGPUs reports two devices with peer access.
func twoGPUs() cuda.Report {
	d := cuda.DeviceReport{
		Name:              "GPU",
		TotalBytes:        80 << 30,
		ComputeCapability: "9.0",
		VMM:               true,
		PosixFD:           true,
		Peers:             []bool{true, true},
	}
	r := cuda.Report{DriverVersion: 12080, BatchCopies: true, Devices: []cuda.DeviceReport{d, d}}
	r.Devices[1].Ordinal = 1
	return r
}

// goodConfig returns a config that passes every check on goodHost.
func goodConfig() *config.Config {
	c := config.ProcessDefaults().WithDefaults()
	c.HugePages, c.SealMemory = true, true
	c.RAMBytes = 1 << 30
	return &c
}

// withTmpfsDisks configures two disks of the given size on tmpfs.
func withTmpfsDisks(size units.Size) func(*Host, *config.Config) {
	return func(h *Host, c *config.Config) {
		c.NVMeDirs, c.NVMeBytes = []string{"/a", "/b"}, size
		h.statDir = func(dir string) (dirInfo, error) {
			return dirInfo{path: dir, exists: true, writable: true, free: 100 << 30, fsType: "tmpfs"}, nil
		}
	}
}

// makeLarge configures a cluster member with 1 TiB of RAM and 30 TB of disks.
func makeLarge(c *config.Config) {
	c.Bootstrap, c.RAMBytes, c.IndexBytes = true, 1<<40, 0
	c.NVMeDirs, c.NVMeBytes = []string{"/1", "/2", "/3", "/4"}, 7.5e12
	*c = c.WithDefaults()
}

func TestGoodHostPasses(t *testing.T) {
	for _, f := range runChecks(t.Context(), goodHost(t), goodConfig(), false) {
		if f.Verdict != verdictOK || f.Fix != "" {
			t.Errorf("check %s: got %s, %s (fix %q); want ok without a fix", f.Check, f.Verdict, f.Found, f.Fix)
		}
	}
}

// A running node has taken the memory and the huge pages that it needs. That is not a shortage.
func TestRunningNodePasses(t *testing.T) {
	for _, hugePages := range []bool{false, true} {
		h, c := goodHost(t), goodConfig()
		h.nodeRunning, c.HugePages = true, hugePages
		setFile(h, "proc/meminfo", "MemTotal: 67108864 kB\nMemAvailable: 1024 kB\n"+
			"HugePages_Total: 512\nHugePages_Free: 0\nHugepagesize: 2048 kB\n")
		setFile(h, "sys/fs/cgroup/app/memory.current", "17179869184\n")
		if hugePages {
			setFile(h, "sys/fs/cgroup/app/memory.max", "1073741824\n")
		}

		for _, f := range runChecks(t.Context(), h, c, false) {
			if f.Verdict != verdictOK {
				t.Errorf("huge-pages %t, check %s: got %s, %s; want ok", hugePages, f.Check, f.Verdict, f.Found)
			}
		}
	}
}

// setFile creates or replaces a file of a fake host.
func setFile(h *Host, name, text string) {
	h.files.(fstest.MapFS)[name] = &fstest.MapFile{Data: []byte(text)}
}

// withCgroupFiles returns a function that writes the given files to a fake host. It also disables huge
// pages, so that the RAM tier counts against the cgroup's limit.
func withCgroupFiles(files map[string]string) func(*Host, *config.Config) {
	return func(h *Host, c *config.Config) {
		c.HugePages = false
		for name, text := range files {
			setFile(h, name, text)
		}
	}
}

// withCgroupUsage is like withCgroupFiles for the memory.current and memory.stat of goodHost's cgroup.
func withCgroupUsage(current, stat string) func(*Host, *config.Config) {
	return withCgroupFiles(map[string]string{
		"sys/fs/cgroup/app/memory.current": current,
		"sys/fs/cgroup/app/memory.stat":    stat,
	})
}

// Each case changes one aspect of a good host or config, and inspects the result of one check.
func TestChecksDetectProblems(t *testing.T) {
	const (
		shmemEnabled = "sys/kernel/mm/transparent_hugepage/shmem_enabled"
		thpNever     = "always within_size advise [never] deny force\n"
		noHugePages  = "MemAvailable: 33554432 kB\nHugePages_Total: 0\nHugePages_Free: 0\nHugepagesize: 2048 kB\n"
	)

	for _, test := range []struct {
		name    string
		mutate  func(h *Host, c *config.Config) // introduces the problem into a good host and config
		check   string                          // the name of the check to inspect
		verdict string
		found   string // a substring of its finding
		fix     string // a substring of its advice
	}{
		{
			name: "no driver",
			mutate: func(h *Host, c *config.Config) {
				h.probeCUDA = func() (cuda.Report, error) { return cuda.Report{}, gpu.ErrNoDevice }
				c.HBMBytes = 1 << 30
				c.Devices = []string{"cuda:0"}
			},
			check: "CUDA driver", verdict: verdictFail,
			found: "no CUDA driver", fix: "set device to host",
		},
		{
			name: "no driver, no HBM configured",
			mutate: func(h *Host, _ *config.Config) {
				h.probeCUDA = func() (cuda.Report, error) { return cuda.Report{}, gpu.ErrNoDevice }
			},
			check: "CUDA driver", verdict: verdictOK,
			found: "emulated", fix: "if this machine has a GPU",
		},
		{
			name: "old driver",
			mutate: func(h *Host, c *config.Config) {
				h.probeCUDA = func() (cuda.Report, error) {
					return cuda.Report{DriverVersion: 11080, Missing: []string{"cuGetProcAddress_v2"}}, gpu.ErrDriver
				}
				c.HBMBytes = 1 << 30
				c.Devices = []string{"cuda:0"}
			},
			check: "CUDA driver", verdict: verdictFail,
			found: "CUDA 11.8, which lacks cuGetProcAddress_v2", fix: "525",
		},
		{
			name: "no such device",
			mutate: func(_ *Host, c *config.Config) {
				c.HBMBytes = 1 << 30
				c.Devices = []string{"cuda:2"}
			},
			check: "CUDA devices", verdict: verdictFail,
			found: "cuda:1 GPU", fix: "cuda:0 to cuda:1",
		},
		{
			name: "small device",
			mutate: func(_ *Host, c *config.Config) {
				c.HBMBytes = 90 << 30
				c.Devices = []string{"cuda:0"}
			},
			check: "CUDA devices", verdict: verdictFail,
			found: "hbm is 90 GiB", fix: "lower hbm",
		},
		{
			name: "no POSIX handle export",
			mutate: func(h *Host, c *config.Config) {
				h.probeCUDA = func() (cuda.Report, error) {
					r := twoGPUs()
					r.Devices[0].PosixFD = false
					return r, nil
				}
				c.HBMBytes = 1 << 30
				c.Devices = []string{"cuda:0"}
			},
			check: "CUDA devices", verdict: verdictWarn,
			found: "legacy IPC handles", fix: "POSIX handles",
		},
		{
			name: "MIG",
			mutate: func(h *Host, _ *config.Config) {
				setFile(h, "proc/driver/nvidia/capabilities/gpu0/mig/gi1/access", "")
			},
			check: "GPU sharing", verdict: verdictWarn,
			found: "MIG is on: 1 instances", fix: "CUDA_VISIBLE_DEVICES",
		},
		{
			name:   "MPS",
			mutate: func(h *Host, _ *config.Config) { setFile(h, "tmp/nvidia-mps/control", "") },
			check:  "GPU sharing", verdict: verdictWarn,
			found: "MPS", fix: "same MPS server",
		},
		{
			name: "no peer access",
			mutate: func(h *Host, _ *config.Config) {
				h.probeCUDA = func() (cuda.Report, error) {
					r := twoGPUs()
					r.Devices[0].Peers = []bool{true, false}
					return r, nil
				}
			},
			check: "peer access", verdict: verdictWarn,
			found: "cuda:0 to cuda:1", fix: "nvidia-smi topo",
		},
		{
			name: "emulated HBM exceeds memory",
			mutate: func(h *Host, c *config.Config) {
				c.HBMBytes = 30 << 30
				c.Devices = []string{"host"}
			},
			check: "memory", verdict: verdictFail,
			found: "need", fix: "lower",
		},
		{
			name: "old kernel",
			mutate: func(h *Host, _ *config.Config) {
				h.kernelRelease = func() (string, error) { return "4.19.0", nil }
			},
			check: "kernel", verdict: verdictFail,
			found: "4.19.0 cannot seal", fix: "Linux 5.1",
		},
		{
			name:   "memory sealing is denied",
			mutate: func(h *Host, _ *config.Config) { h.trySealing = func() error { return unix.EPERM } },
			check:  "kernel", verdict: verdictFail,
			found: "cannot be sealed", fix: "seccomp",
		},
		{
			name: "little memory",
			mutate: func(h *Host, c *config.Config) {
				c.HugePages = false
				setFile(h, "proc/meminfo", "MemAvailable: 524288 kB\n")
			},
			check: "memory", verdict: verdictFail,
			found: "512 MiB available", fix: "lower ram to 128MiB",
		},
		{
			name: "cgroup limit of 2 GiB, ram of 8 GiB",
			mutate: func(h *Host, c *config.Config) {
				c.RAMBytes = 8 << 30
				c.HugePages = false
				setFile(h, "sys/fs/cgroup/app/memory.max", "2147483648\n")
			},
			check: "memory", verdict: verdictFail,
			found: "/sys/fs/cgroup/app/memory.max allows 2 GiB", fix: "lower ram to 896MiB",
		},
		{
			name:   "disks on tmpfs beyond the memory limit",
			mutate: withTmpfsDisks(10 << 30),
			check:  "memory", verdict: verdictFail,
			found: "20 GiB for disks on tmpfs", fix: "the disks on tmpfs to 8064MiB",
		},
		{
			name:   "disks on tmpfs beyond the free memory",
			mutate: withTmpfsDisks(15 << 29),
			check:  "memory", verdict: verdictWarn,
			found: "15 GiB for disks on tmpfs", fix: "raise the limit",
		},
		{
			name:   "memory temporarily in use",
			mutate: withCgroupUsage("16106127360\n", "file 15032385536\nshmem 15032385536\nactive_file 0\n"),
			check:  "memory", verdict: verdictWarn,
			found: "leaves 1 GiB of the 1.2 GiB needed; the RAM tier starts smaller", fix: "free some",
		},
		{
			name:   "page cache counts as free",
			mutate: withCgroupUsage("17179869184\n", "active_file 1073741824\ninactive_file 2147483648\n"),
			check:  "memory", verdict: verdictOK,
			found: "leaves 3 GiB", fix: "",
		},
		{
			name: "page cache of a sibling, cgroup version 1",
			mutate: withCgroupFiles(map[string]string{
				"proc/self/cgroup": "3:memory:/pod/node\n",
				"sys/fs/cgroup/memory/pod/memory.limit_in_bytes": "4294967296\n",
				"sys/fs/cgroup/memory/pod/memory.usage_in_bytes": "4294967296\n",
				"sys/fs/cgroup/memory/pod/memory.stat":           "inactive_file 4096\ntotal_inactive_file 3221225472\n",
			}),
			check: "memory", verdict: verdictOK,
			found: "leaves 3 GiB", fix: "",
		},
		{
			name:   "unknown socket group",
			mutate: func(_ *Host, c *config.Config) { c.SocketGroup = "no-such-group" },
			check:  "socket group", verdict: verdictFail,
			found: "no-such-group", fix: "numeric",
		},
		{
			name:   "numeric socket group",
			mutate: func(_ *Host, c *config.Config) { c.SocketGroup = "21000" },
			check:  "socket group", verdict: verdictOK,
			found: "21000", fix: "",
		},
		{
			name: "limit of a parent cgroup",
			mutate: withCgroupFiles(map[string]string{
				"proc/self/cgroup":             "0::/app/inner\n",
				"sys/fs/cgroup/app/memory.max": "1073741825\n",
			}),
			check: "memory", verdict: verdictFail,
			found: "/sys/fs/cgroup/app/memory.max allows", fix: "lower ram",
		},
		{
			name: "cgroup version 1",
			mutate: withCgroupFiles(map[string]string{
				"proc/self/cgroup": "3:cpu,memory:/old\n",
				"sys/fs/cgroup/memory/old/memory.limit_in_bytes": "536870912\n",
				"sys/fs/cgroup/memory/old/memory.usage_in_bytes": "0\n",
			}),
			check: "memory", verdict: verdictFail,
			found: "memory.limit_in_bytes allows 512 MiB", fix: "lower ram",
		},
		{
			name: "no huge pages",
			mutate: func(h *Host, _ *config.Config) {
				h.canCollapse = alwaysFalse
				setFile(h, shmemEnabled, thpNever)
				setFile(h, "proc/meminfo", noHugePages)
			},
			check: "huge pages", verdict: verdictFail,
			found: "0 of 0 huge pages", fix: "vm.nr_hugepages=512",
		},
		{
			name:   "reserved huge pages without the write seal",
			mutate: func(_ *Host, c *config.Config) { c.SealMemory = false },
			check:  "huge pages", verdict: verdictWarn,
			found: "only transparent huge pages", fix: "seal-memory",
		},
		{
			name: "no reserved huge pages, MADV_COLLAPSE works",
			mutate: func(h *Host, _ *config.Config) {
				setFile(h, shmemEnabled, thpNever)
				setFile(h, "proc/meminfo", noHugePages)
			},
			check: "huge pages", verdict: verdictOK,
			found: "gets transparent ones", fix: "",
		},
		{
			name: "no reserved huge pages, shmem_enabled advise",
			mutate: func(h *Host, _ *config.Config) {
				setFile(h, "proc/meminfo", noHugePages)
				h.canCollapse = alwaysFalse
				setFile(h, shmemEnabled, "always within_size [advise] never deny force\n")
			},
			check: "huge pages", verdict: verdictOK,
			found: "transparent", fix: "",
		},
		{
			name:   "hugetlb limit, cgroup v2",
			mutate: func(h *Host, _ *config.Config) { setFile(h, "sys/fs/cgroup/app/hugetlb.2MB.max", "0\n") },
			check:  "huge pages", verdict: verdictWarn,
			found: "hugetlb.2MB.max leaves 0 B; the rest of the RAM tier gets transparent", fix: "raise the limit",
		},
		{
			name: "hugetlb limit, cgroup v1, no transparent huge pages",
			mutate: func(h *Host, _ *config.Config) {
				h.canCollapse = alwaysFalse
				setFile(h, shmemEnabled, thpNever)
				setFile(h, "proc/self/cgroup", "3:hugetlb:/pod/app\n")
				setFile(h, "sys/fs/cgroup/hugetlb/pod/hugetlb.2MB.limit_in_bytes", "0\n")
			},
			check: "huge pages", verdict: verdictWarn,
			found: "gets pages of 4 KiB", fix: "raise the limit",
		},
		{
			name: "hugetlb limit moves the RAM tier under the memory limit",
			mutate: func(h *Host, c *config.Config) {
				c.RAMBytes = 2 << 30
				setFile(h, "sys/fs/cgroup/app/hugetlb.2MB.max", "0\n")
				setFile(h, "sys/fs/cgroup/app/memory.max", "2147483648\n")
			},
			check: "memory", verdict: verdictFail,
			found: "memory.max allows 2 GiB", fix: "lower ram",
		},
		{
			name: "huge pages not used, old kernel",
			mutate: func(h *Host, c *config.Config) {
				c.HugePages = false
				h.canCollapse = alwaysFalse
				h.kernelRelease = func() (string, error) { return "5.10.0-32-amd64", nil }
				setFile(h, shmemEnabled, thpNever)
			},
			check: "huge pages", verdict: verdictWarn,
			found: "4 KiB pages: MADV_COLLAPSE needs Linux 6.1", fix: "vm.nr_hugepages",
		},
		{
			name: "huge pages not used, new kernel with 64 KiB pages",
			mutate: func(h *Host, c *config.Config) {
				c.HugePages = false
				h.canCollapse = alwaysFalse
				h.pageBytes = 64 << 10
				setFile(h, shmemEnabled, thpNever)
			},
			check: "huge pages", verdict: verdictWarn,
			found: "64 KiB pages: MADV_COLLAPSE failed", fix: "vm.nr_hugepages",
		},
		{
			name: "huge pages off, shmem_enabled within_size",
			mutate: func(h *Host, c *config.Config) {
				c.HugePages = false
				h.canCollapse = alwaysFalse
			},
			check: "huge pages", verdict: verdictOK,
			found: "gets transparent huge pages", fix: "",
		},
		{
			name:   "huge pages off, MADV_COLLAPSE works",
			mutate: func(_ *Host, c *config.Config) { c.HugePages = false },
			check:  "huge pages", verdict: verdictOK,
			found: "MADV_COLLAPSE", fix: "",
		},
		{
			name: "shmem_enabled never, MADV_COLLAPSE works",
			mutate: func(h *Host, c *config.Config) {
				c.HugePages = false
				setFile(h, shmemEnabled, thpNever)
			},
			check: "transparent huge pages", verdict: verdictOK,
			found: "on request", fix: "",
		},
		{
			name: "shmem_enabled never",
			mutate: func(h *Host, c *config.Config) {
				c.HugePages = false
				h.canCollapse = alwaysFalse
				setFile(h, shmemEnabled, thpNever)
			},
			check: "transparent huge pages", verdict: verdictWarn,
			found: "never", fix: "within_size",
		},
		{
			name:   "locked memory 64K",
			mutate: func(h *Host, _ *config.Config) { h.rlimit = func(int) (uint64, error) { return 64 << 10, nil } },
			check:  "locked memory", verdict: verdictWarn,
			found: "64 KiB", fix: "LimitMEMLOCK",
		},
		{
			name:   "limit of 64 files",
			mutate: func(h *Host, _ *config.Config) { h.rlimit = func(int) (uint64, error) { return 64, nil } },
			check:  "open files", verdict: verdictFail,
			found: "64 files", fix: "LimitNOFILE",
		},
		{
			name:   "limit of 1024 files",
			mutate: func(h *Host, _ *config.Config) { h.rlimit = func(int) (uint64, error) { return 1024, nil } },
			check:  "open files", verdict: verdictWarn,
			found: "1024 files", fix: "LimitNOFILE",
		},
		{
			name: "segment files of a large server",
			mutate: func(h *Host, c *config.Config) {
				makeLarge(c)
				h.rlimit = func(int) (uint64, error) { return 16384, nil }
			},
			check: "open files", verdict: verdictFail,
			found: "needs 19200", fix: "LimitNOFILE=65536",
		},
		{
			name: "connections of a large server",
			mutate: func(h *Host, c *config.Config) {
				makeLarge(c)
				h.rlimit = func(int) (uint64, error) { return 32768, nil }
			},
			check: "open files", verdict: verdictWarn,
			found: "many connections", fix: "container runtime",
		},
		{
			name: "no room for the directory",
			mutate: func(h *Host, c *config.Config) {
				makeLarge(c)
				setFile(h, "proc/meminfo", "MemAvailable: 2147483648 kB\n")
				setFile(h, "sys/fs/cgroup/app/memory.max", "1150000000000\n")
			},
			check: "memory", verdict: verdictWarn,
			found: "32 GiB for the directory", fix: "max-claims",
		},
		{
			name: "unused network cards",
			mutate: func(h *Host, c *config.Config) {
				makeLarge(c)
				for name, speed := range map[string]string{"a": "1000", "b": "-1", "c": "200000", "d": "200000"} {
					setFile(h, "sys/class/net/"+name+"/speed", speed)
					setFile(h, "sys/class/net/"+name+"/device", "")
				}
			},
			check: "peer links", verdict: verdictWarn,
			found: "are c, d", fix: "peer-links",
		},
		{
			name: "TLS on a fast link",
			mutate: func(h *Host, c *config.Config) {
				makeLarge(c)
				c.TLS.Cert, c.PeerListen = "node.crt", "127.0.0.1:7441"
				setFile(h, "sys/class/net/lo/speed", "400000\n")
			},
			check: "peer connections", verdict: verdictWarn,
			found: "links of 50 GB/s", fix: "rdma",
		},
		{
			name: "spills of a large server",
			mutate: func(_ *Host, c *config.Config) {
				makeLarge(c)
			},
			check: "spill bandwidth", verdict: verdictWarn,
			found: "is 1GiB/s", fix: "spill-bandwidth to 2GiB",
		},
		{
			name: "uploads of a large server",
			mutate: func(_ *Host, c *config.Config) {
				makeLarge(c)
				c.ObjectStore = "file://" + t.TempDir()
			},
			check: "upload bandwidth", verdict: verdictWarn,
			found: "6m49s", fix: "object-store-bandwidth to 512MiB",
		},
		{
			name: "read-only socket directory",
			mutate: func(h *Host, _ *config.Config) {
				h.statDir = func(dir string) (dirInfo, error) { return dirInfo{path: "/run", free: 100 << 30}, nil }
			},
			check: "socket directory", verdict: verdictFail,
			found: "user 1000 cannot write to /run", fix: "install -d",
		},
		{
			name:   "disk too small",
			mutate: func(_ *Host, c *config.Config) { c.NVMeBytes = 1 << 40 },
			check:  "disk space", verdict: verdictFail,
			found: "nvme is 1 TiB", fix: "lower nvme to 50GiB",
		},
		{
			name: "disk too small for existing data",
			mutate: func(h *Host, c *config.Config) {
				c.NVMeBytes = 1 << 40
				setFile(h, strings.TrimPrefix(c.DiskPaths()[0], "/")+"/segments/1", "pages")
			},
			check: "disk space", verdict: verdictWarn,
			found: "already in use), nvme is 1 TiB", fix: "lower nvme to 50GiB",
		},
		{
			name: "disks that share a file system",
			mutate: func(_ *Host, c *config.Config) {
				c.NVMeDirs, c.NVMeBytes = []string{"/a", "/b"}, 60<<30
			},
			check: "disk space", verdict: verdictFail,
			found: "/b has 50 GiB", fix: "lower nvme to 25GiB",
		},
		{
			name: "disk too small for the data directory's reserve",
			mutate: func(h *Host, c *config.Config) {
				c.Bootstrap, c.NVMeBytes = true, 8<<30
				h.statDir = func(dir string) (dirInfo, error) {
					return dirInfo{path: dir, exists: true, writable: true, free: 10 << 30, total: 1 << 40}, nil
				}
			},
			check: "disk space", verdict: verdictWarn,
			found: "8 GiB stays free for the data directory", fix: "lower nvme to 1GiB",
		},
		{
			name: "missing disk",
			mutate: func(h *Host, c *config.Config) {
				c.NVMeDirs = []string{"/a", "/b"}
				h.statDir = func(dir string) (dirInfo, error) {
					return dirInfo{exists: dir == "/a", writable: true, unlimited: true}, nil
				}
			},
			check: "disk space", verdict: verdictFail,
			found: "/b does not exist", fix: "mount",
		},
		{
			name: "index of four large disks",
			mutate: func(_ *Host, c *config.Config) {
				dirs := []string{"/1", "/2", "/3", "/4"}
				*c = config.Config{Dir: "/d", NVMeDirs: dirs, NVMeBytes: 16 << 40}.WithDefaults()
			},
			check: "memory", verdict: verdictWarn,
			found: "16 GiB for the index", fix: "index-memory",
		},
		{
			name:   "no O_DIRECT",
			mutate: func(h *Host, _ *config.Config) { h.tryDirectIO = func(string) error { return unix.EINVAL } },
			check:  "direct I/O", verdict: verdictWarn,
			found: "does not support O_DIRECT", fix: "ext4 or xfs",
		},
		{
			name: "slow disk",
			mutate: func(h *Host, _ *config.Config) {
				h.diskSpeed = func(context.Context, string) (float64, float64, error) { return 1e8, 1e8, nil }
			},
			check: "disk speed", verdict: verdictWarn,
			found: "reads 0.10 GB/s", fix: "local NVMe",
		},
		{
			name: "disk cannot be measured",
			mutate: func(h *Host, _ *config.Config) {
				h.diskSpeed = func(context.Context, string) (float64, float64, error) {
					return 0, 0, errors.New("injected error")
				}
			},
			check: "disk speed", verdict: verdictWarn,
			found: "injected error", fix: "",
		},
		{
			name:   "no /proc",
			mutate: func(h *Host, _ *config.Config) { delete(h.files.(fstest.MapFS), "proc/meminfo") },
			check:  "memory", verdict: verdictWarn,
			found: "unknown", fix: "mount /proc",
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			h, cfg := goodHost(t), goodConfig()
			test.mutate(h, cfg)
			for _, f := range runChecks(t.Context(), h, cfg, false) {
				if f.Check != test.check {
					continue
				}
				textMatches := strings.Contains(f.Found, test.found) && strings.Contains(f.Fix, test.fix)
				if f.Verdict != test.verdict || !textMatches {
					t.Errorf("got %+v, want verdict %s with finding %q and fix %q",
						f, test.verdict, test.found, test.fix)
				}
				return
			}
			t.Errorf("no check %q", test.check)
		})
	}
}

func TestChecksRunOnLocalHost(t *testing.T) {
	c := goodConfig()
	c.Dir = t.TempDir()
	c.Socket = c.Dir + "/s.sock"
	c.HugePages = false
	h := LocalHost()
	h.diskSpeed = func(context.Context, string) (float64, float64, error) { return 1e9, 1e9, nil }
	for _, f := range runChecks(t.Context(), h, c, false) {
		if f.Found == "" {
			t.Errorf("%s found nothing: %+v", f.Check, f)
		}
	}
}

func TestCheckAdvertised(t *testing.T) {
	c := goodConfig()
	c.Dir = t.TempDir()
	c.Bootstrap = true
	c.PeerListen = "10.0.0.2:7441"
	c.GossipListen = "10.0.0.2:7442"
	c.Listen = "0.0.0.0:7440"
	if f := checkAdvertised(t.Context(), nil, c); f.Verdict != verdictOK ||
		!strings.Contains(f.Found, "peer 10.0.0.2:7441, gossip 10.0.0.2:7442, clients 10.0.0.2:7440") {
		t.Errorf("specific listeners: got %+v, want their addresses", f)
	}

	c.PeerListen = "0.0.0.0:7441"
	c.PeerAdvertise = "gpu-7:0"
	f := checkAdvertised(t.Context(), nil, c)
	if f.Verdict != verdictOK || !strings.Contains(f.Found, "peer gpu-7:7441,") ||
		!strings.Contains(f.Found, "clients gpu-7:7440") {
		t.Errorf("peer-advertise: got %+v, want addresses on gpu-7", f)
	}

	if err := os.WriteFile(filepath.Join(c.Dir, "cluster.json"), []byte("{"), 0o600); err != nil {
		t.Fatal(err)
	}
	if f := checkAdvertised(t.Context(), nil, c); f.Verdict != verdictFail {
		t.Errorf("damaged cluster.json: got %+v, want a failure", f)
	}
}

// A node with existing data restarts on a disk that has become too small, with a warning.
func TestServeWarnsOfASmallDisk(t *testing.T) {
	cwd, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}

	h, cfg := goodHost(t), goodConfig()
	cfg.NVMeBytes = 1 << 40
	cfg.Dir = "data" // relative path
	h.files.(fstest.MapFS)[strings.TrimPrefix(filepath.Join(cwd, "data", "nvme", "1"), "/")] = &fstest.MapFile{
		Data: []byte("pages"),
	}

	findings := runChecks(t.Context(), h, cfg, true)
	if err := startupError(findings); err != nil {
		t.Fatal(err)
	}

	var logged bytes.Buffer
	logWarnings(slog.New(slog.NewTextHandler(&logged, nil)), findings)
	if !strings.Contains(logged.String(), "nvme is 1 TiB") ||
		!strings.Contains(logged.String(), "lower nvme to 50GiB") {
		t.Errorf("logged %q, want a warning about the disk size with a fix", logged.String())
	}

	logged.Reset()
	logWarnings(slog.New(slog.NewTextHandler(&logged, nil)), runChecks(t.Context(), goodHost(t), goodConfig(), true))
	if logged.Len() > 0 {
		t.Errorf("logged %q for a disk that is large enough, want nothing", logged.String())
	}
}
