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
	"github.com/kvtier/kvtier/server/config"
)

func never() bool { return false }

// goodHost returns a fake machine that passes every check.
func goodHost(t *testing.T) *Host {
	h := &Host{
		files: fstest.MapFS{
			"proc/meminfo": {
				Data: []byte(
					"MemTotal: 67108864 kB\nMemAvailable:   33554432 kB\nHugePages_Total:    1024\nHugePages_Free:    1024\nHugepagesize:       2048 kB\n",
				),
			},
			"proc/self/cgroup":                 {Data: []byte("0::/app\n")},
			"sys/fs/cgroup/app/memory.max":     {Data: []byte("17179869184\n")},
			"sys/fs/cgroup/app/memory.current": {Data: []byte("1073741824\n")},
			"sys/kernel/mm/transparent_hugepage/shmem_enabled": {
				Data: []byte("always [within_size] advise never deny force\n"),
			},
		},
		uid:    1000,
		rlimit: func(int) (uint64, error) { return math.MaxUint64, nil },
		kernel: func() (string, error) { return "6.18.3-generic", nil },
		statDir: func(dir string) (dirInfo, error) {
			return dirInfo{path: dir, exists: true, writable: true, free: 100 << 30, fsType: "ext4"}, nil
		},
		direct:      func(string) error { return nil },
		diskSpeed:   func(context.Context, string) (float64, float64, error) { return 2e9, 1.2e9, nil },
		seals:       func() error { return nil },
		canCollapse: func() bool { return true },
		probe:       func() (cuda.Report, error) { return twoGPUs(), nil },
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
		Name:       "GPU",
		TotalBytes: 80 << 30,
		Compute:    "9.0",
		VMM:        true,
		PosixFD:    true,
		Peers:      []bool{true, true},
	}
	r := cuda.Report{DriverVersion: 12080, BatchCopies: true, Devices: []cuda.DeviceReport{d, d}}
	r.Devices[1].Ordinal = 1
	return r
}

func goodConfig() *config.Config {
	c := config.ProcessDefaults().WithDefaults()
	c.HugePages = true
	c.RAMBytes = 1 << 30
	return &c
}

func TestGoodHostPasses(t *testing.T) {
	for _, f := range runChecks(t.Context(), goodHost(t), goodConfig(), false) {
		if f.Verdict != verdictOK || f.Fix != "" {
			t.Errorf("%s: %s, %s (%s)", f.Check, f.Verdict, f.Found, f.Fix)
		}
	}
}

func TestChecksDetectProblems(t *testing.T) {
	files := func(h *Host, name, text string) { h.files.(fstest.MapFS)[name] = &fstest.MapFile{Data: []byte(text)} }
	for _, c := range []struct {
		name    string
		mutate  func(h *Host, c *config.Config)
		check   string
		verdict string
		found   string
		fix     string
	}{
		{"no driver", func(h *Host, c *config.Config) {
			h.probe = func() (cuda.Report, error) { return cuda.Report{}, gpu.ErrNoDevice }
			c.HBMBytes = 1 << 30
			c.Devices = []string{"cuda:0"}
		}, "CUDA driver", verdictFail, "no CUDA driver", "set device to host"},
		{"no driver, no HBM configured", func(h *Host, _ *config.Config) {
			h.probe = func() (cuda.Report, error) { return cuda.Report{}, gpu.ErrNoDevice }
		}, "CUDA driver", verdictOK, "emulated", "if this machine has a GPU"},
		{"old driver", func(h *Host, c *config.Config) {
			h.probe = func() (cuda.Report, error) {
				return cuda.Report{DriverVersion: 11080, Missing: []string{"cuGetProcAddress_v2"}}, gpu.ErrDriver
			}
			c.HBMBytes = 1 << 30
			c.Devices = []string{"cuda:0"}
		}, "CUDA driver", verdictFail, "CUDA 11.8, which lacks cuGetProcAddress_v2", "525"},
		{"no such device", func(_ *Host, c *config.Config) {
			c.HBMBytes = 1 << 30
			c.Devices = []string{"cuda:2"}
		}, "CUDA devices", verdictFail, "cuda:1 GPU", "cuda:0 to cuda:1"},
		{"small device", func(_ *Host, c *config.Config) {
			c.HBMBytes = 90 << 30
			c.Devices = []string{"cuda:0"}
		}, "CUDA devices", verdictFail, "hbm is 90 GiB", "lower hbm"},
		{"old device", func(h *Host, c *config.Config) {
			h.probe = func() (cuda.Report, error) { r := twoGPUs(); r.Devices[0].Compute = "7.5"; return r, nil }
			c.HBMBytes = 1 << 30
			c.Devices = []string{"cuda:0"}
		}, "CUDA devices", verdictFail, "compute 7.5", "8.0"},
		{"no POSIX handle export", func(h *Host, c *config.Config) {
			h.probe = func() (cuda.Report, error) { r := twoGPUs(); r.Devices[0].PosixFD = false; return r, nil }
			c.HBMBytes = 1 << 30
			c.Devices = []string{"cuda:0"}
		}, "CUDA devices", verdictWarn, "legacy IPC handles", "POSIX handles"},
		{"MIG", func(h *Host, _ *config.Config) {
			files(h, "proc/driver/nvidia/capabilities/gpu0/mig/gi1/access", "")
		}, "GPU sharing", verdictWarn, "MIG is on: 1 instances", "CUDA_VISIBLE_DEVICES"},
		{"MPS", func(h *Host, _ *config.Config) { files(h, "tmp/nvidia-mps/control", "") }, "GPU sharing", verdictWarn, "MPS", "same MPS server"},
		{"no peer access", func(h *Host, _ *config.Config) {
			h.probe = func() (cuda.Report, error) { r := twoGPUs(); r.Devices[0].Peers = []bool{true, false}; return r, nil }
		}, "peer access", verdictWarn, "cuda:0 to cuda:1", "nvidia-smi topo"},
		{"host device exceeds memory", func(h *Host, c *config.Config) {
			c.HBMBytes = 30 << 30
			c.Devices = []string{"host"}
		}, "memory", verdictFail, "need", "lower"},
		{"old kernel", func(h *Host, _ *config.Config) { h.kernel = func() (string, error) { return "4.19.0", nil } },
			"kernel", verdictFail, "4.19.0 cannot seal", "Linux 5.1"},
		{"no seals", func(h *Host, _ *config.Config) { h.seals = func() error { return unix.EPERM } },
			"kernel", verdictFail, "cannot be sealed", "seccomp"},
		{"little memory", func(h *Host, c *config.Config) {
			c.HugePages = false
			files(h, "proc/meminfo", "MemAvailable: 524288 kB\n")
		},
			"memory", verdictFail, "512 MiB available", "lower ram to 256MiB"},
		{"cgroup of 2 GiB, pool of 8 GiB", func(h *Host, c *config.Config) {
			c.RAMBytes = 8 << 30
			c.HugePages = false
			files(h, "sys/fs/cgroup/app/memory.max", "2147483648\n")
		}, "memory", verdictFail, "/sys/fs/cgroup/app/memory.max allows 2 GiB", "lower ram to 1792MiB"},
		{"memory temporarily in use", func(h *Host, c *config.Config) {
			c.HugePages = false
			files(h, "sys/fs/cgroup/app/memory.current", "16106127360\n")
			files(h, "sys/fs/cgroup/app/memory.stat", "file 15032385536\nshmem 15032385536\nactive_file 0\n")
		}, "memory", verdictWarn, "leaves 1 GiB of the 1.2 GiB needed; the RAM tier starts smaller", "free some"},
		{"page cache", func(h *Host, c *config.Config) {
			c.HugePages = false
			files(h, "sys/fs/cgroup/app/memory.current", "17179869184\n")
			files(h, "sys/fs/cgroup/app/memory.stat", "active_file 1073741824\ninactive_file 2147483648\n")
		}, "memory", verdictOK, "leaves 3 GiB", ""},
		{"page cache of a sibling, cgroup version 1", func(h *Host, c *config.Config) {
			c.HugePages = false
			files(h, "proc/self/cgroup", "3:memory:/pod/node\n")
			files(h, "sys/fs/cgroup/memory/pod/memory.limit_in_bytes", "4294967296\n")
			files(h, "sys/fs/cgroup/memory/pod/memory.usage_in_bytes", "4294967296\n")
			files(h, "sys/fs/cgroup/memory/pod/memory.stat", "inactive_file 4096\ntotal_inactive_file 3221225472\n")
		}, "memory", verdictOK, "leaves 3 GiB", ""},
		{"unknown socket group", func(_ *Host, c *config.Config) { c.SocketGroup = "no-such-group" },
			"socket group", verdictFail, "no-such-group", "numeric"},
		{"numeric socket group", func(_ *Host, c *config.Config) { c.SocketGroup = "21000" },
			"socket group", verdictOK, "21000", ""},
		{"limit of a parent group", func(h *Host, c *config.Config) {
			c.HugePages = false
			files(h, "proc/self/cgroup", "0::/app/inner\n")
			files(h, "sys/fs/cgroup/app/memory.max", "1073741825\n")
		}, "memory", verdictFail, "/sys/fs/cgroup/app/memory.max allows", "lower ram"},
		{"cgroup version 1", func(h *Host, c *config.Config) {
			c.HugePages = false
			files(h, "proc/self/cgroup", "3:cpu,memory:/old\n")
			files(h, "sys/fs/cgroup/memory/old/memory.limit_in_bytes", "536870912\n")
			files(h, "sys/fs/cgroup/memory/old/memory.usage_in_bytes", "0\n")
		}, "memory", verdictFail, "memory.limit_in_bytes allows 512 MiB", "lower ram"},
		{"no huge pages", func(h *Host, _ *config.Config) {
			h.canCollapse = never
			files(h, "sys/kernel/mm/transparent_hugepage/shmem_enabled", "always within_size advise [never] deny force\n")
			files(h, "proc/meminfo", "MemAvailable: 33554432 kB\nHugePages_Total: 0\nHugePages_Free: 0\nHugepagesize: 2048 kB\n")
		}, "huge pages", verdictFail, "0 of 0 huge pages", "vm.nr_hugepages=512"},
		{"no reserved huge pages, MADV_COLLAPSE works", func(h *Host, _ *config.Config) {
			files(h, "sys/kernel/mm/transparent_hugepage/shmem_enabled", "always within_size advise [never] deny force\n")
			files(h, "proc/meminfo", "MemAvailable: 33554432 kB\nHugePages_Total: 0\nHugePages_Free: 0\nHugepagesize: 2048 kB\n")
		}, "huge pages", verdictOK, "gets transparent ones", ""},
		{"no reserved huge pages, shmem_enabled advise", func(h *Host, _ *config.Config) {
			files(h, "proc/meminfo", "MemAvailable: 33554432 kB\nHugePages_Total: 0\nHugePages_Free: 0\nHugepagesize: 2048 kB\n")
			h.canCollapse = never
			files(h, "sys/kernel/mm/transparent_hugepage/shmem_enabled", "always within_size [advise] never deny force\n")
		}, "huge pages", verdictOK, "transparent", ""},
		{"huge pages not used", func(h *Host, c *config.Config) {
			c.HugePages = false
			h.canCollapse = never
		},
			"huge pages", verdictWarn, "4 KiB", "vm.nr_hugepages"},
		{"huge pages off, MADV_COLLAPSE works", func(_ *Host, c *config.Config) { c.HugePages = false },
			"huge pages", verdictOK, "MADV_COLLAPSE", ""},
		{"shmem_enabled never, MADV_COLLAPSE works", func(h *Host, c *config.Config) {
			c.HugePages = false
			files(h, "sys/kernel/mm/transparent_hugepage/shmem_enabled", "always within_size advise [never] deny force\n")
		}, "transparent huge pages", verdictOK, "on request", ""},
		{"shmem_enabled never", func(h *Host, c *config.Config) {
			c.HugePages = false
			h.canCollapse = never
			files(h, "sys/kernel/mm/transparent_hugepage/shmem_enabled", "always within_size advise [never] deny force\n")
		}, "transparent huge pages", verdictWarn, "never", "within_size"},
		{"locked memory 64K", func(h *Host, _ *config.Config) { h.rlimit = func(int) (uint64, error) { return 64 << 10, nil } },
			"locked memory", verdictWarn, "64 KiB", "LimitMEMLOCK"},
		{"limit of 64 files",
			func(h *Host, _ *config.Config) { h.rlimit = func(int) (uint64, error) { return 64, nil } },
			"open files", verdictFail, "64 files", "LimitNOFILE"},
		{"limit of 1024 files",
			func(h *Host, _ *config.Config) { h.rlimit = func(int) (uint64, error) { return 1024, nil } },
			"open files", verdictWarn, "1024 files", "LimitNOFILE"},
		{"read-only socket directory", func(h *Host, _ *config.Config) {
			h.statDir = func(dir string) (dirInfo, error) { return dirInfo{path: "/run", free: 100 << 30}, nil }
		}, "socket directory", verdictFail, "user 1000 cannot write to /run", "install -d"},
		{"disk too small", func(_ *Host, c *config.Config) { c.NVMeBytes = 1 << 40 },
			"disk space", verdictFail, "nvme is 1 TiB", "lower nvme to 100GiB"},
		{"disk too small for existing data", func(h *Host, c *config.Config) {
			c.NVMeBytes = 1 << 40
			files(h, strings.TrimPrefix(c.DiskPaths()[0], "/")+"/segments/1", "pages")
		},
			"disk space", verdictWarn, "already in use), nvme is 1 TiB", "lower nvme to 100GiB"},
		{"disks that share a file system", func(_ *Host, c *config.Config) {
			c.NVMeDirs, c.NVMeBytes = []string{"/a", "/b"}, 60<<30
		}, "disk space", verdictFail, "/b has 50 GiB", "lower nvme to 50GiB"},
		{"missing disk", func(h *Host, c *config.Config) {
			c.NVMeDirs = []string{"/a", "/b"}
			h.statDir = func(dir string) (dirInfo, error) {
				return dirInfo{exists: dir == "/a", writable: true, unlimited: true}, nil
			}
		}, "disk space", verdictFail, "/b does not exist", "mount"},
		{"index of four large disks", func(_ *Host, c *config.Config) {
			*c = config.Config{Dir: "/d", NVMeDirs: []string{"/1", "/2", "/3", "/4"}, NVMeBytes: 16 << 40}.WithDefaults()
		}, "memory", verdictWarn, "16 GiB for the index", "index-memory"},
		{"no O_DIRECT", func(h *Host, _ *config.Config) { h.direct = func(string) error { return unix.EINVAL } },
			"direct I/O", verdictWarn, "does not support O_DIRECT", "ext4 or xfs"},
		{"slow disk", func(h *Host, _ *config.Config) {
			h.diskSpeed = func(context.Context, string) (float64, float64, error) { return 1e8, 1e8, nil }
		}, "disk speed", verdictWarn, "reads 0.10 GB/s", "local NVMe"},
		{"disk cannot be measured", func(h *Host, _ *config.Config) {
			h.diskSpeed = func(context.Context, string) (float64, float64, error) { return 0, 0, errors.New("no luck") }
		}, "disk speed", verdictWarn, "no luck", ""},
		{"no /proc", func(h *Host, _ *config.Config) { delete(h.files.(fstest.MapFS), "proc/meminfo") },
			"memory", verdictWarn, "unknown", "mount /proc"},
	} {
		t.Run(c.name, func(t *testing.T) {
			h, cfg := goodHost(t), goodConfig()
			c.mutate(h, cfg)
			for _, f := range runChecks(t.Context(), h, cfg, false) {
				if f.Check != c.check {
					continue
				}
				if f.Verdict != c.verdict || !strings.Contains(f.Found, c.found) || !strings.Contains(f.Fix, c.fix) {
					t.Errorf("got %+v, want %s %q %q", f, c.verdict, c.found, c.fix)
				}
				return
			}
			t.Errorf("no check %q", c.check)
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

	found := runChecks(t.Context(), h, cfg, true)
	if err := startupError(found); err != nil {
		t.Fatal(err)
	}

	var b bytes.Buffer
	logWarnings(slog.New(slog.NewTextHandler(&b, nil)), found)
	if !strings.Contains(b.String(), "nvme is 1 TiB") || !strings.Contains(b.String(), "lower nvme to 100GiB") {
		t.Errorf("logged %q", b.String())
	}

	b.Reset()
	logWarnings(slog.New(slog.NewTextHandler(&b, nil)), runChecks(t.Context(), goodHost(t), goodConfig(), true))
	if b.Len() > 0 {
		t.Errorf("with a disk that is large enough: %s", b.String())
	}
}
