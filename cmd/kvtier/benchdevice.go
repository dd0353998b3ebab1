package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"runtime"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/paging/units"
	"github.com/kvtier/kvtier/server/config"
	"github.com/spf13/cobra"
)

func attentionWorkload() workload {
	cfg := bench.AttentionConfig{MemoryBytes: 256 << 20, Rounds: 20}
	return workload{
		use: "attention", short: "Paged decode attention on the CPU against sequential reads of the same memory",
		bind: func(cmd *cobra.Command) {
			cmd.Flags().IntVar(&cfg.Threads, "threads", runtime.GOMAXPROCS(0), "threads of both sides")
		},
		run: func(ctx context.Context, full bool, update func(done, total int64)) (bench.Report, error) {
			if cfg.Threads < 1 || cfg.Threads > 1024 {
				return nil, usagef("--threads: want 1 to 1024")
			}
			if full {
				cfg.MemoryBytes, cfg.Rounds = 2<<30, 20
			}
			cfg.MemoryBytes = max(cfg.MemoryBytes, thisHost().beyondCaches(cfg.Threads))
			cfg.Progress = update
			return bench.Attention(ctx, cfg)
		},
	}
}

// beyondCaches is four times what the last-level caches of so many threads hold: memory that is read again from end to end
// is not in them then. 0: the machine does not tell.
func (h *host) beyondCaches(threads int) int64 {
	caches := map[string]bool{} // by the CPUs that share it
	lists, _ := fs.Glob(h.files, "sys/devices/system/cpu/cpu*/cache/index3/shared_cpu_list")
	for _, name := range lists {
		cpus, _ := fs.ReadFile(h.files, name)
		caches[string(cpus)] = true
	}
	size, _ := fs.ReadFile(h.files, "sys/devices/system/cpu/cpu0/cache/index3/size")
	var kib int64
	_, _ = fmt.Sscanf(string(size), "%dK", &kib)
	return 4 * kib << 10 * int64(min(threads, len(caches)))
}

func deviceWorkload() workload {
	var device string
	return workload{
		use: "device", short: "Copies of pages between the host and a device, beside memcpy",
		bind: func(cmd *cobra.Command) {
			cmd.Flags().StringVar(&device, "device", config.DeviceAuto, "`device`: auto (CUDA where there is one), host, cuda:N")
		},
		run: func(ctx context.Context, full bool, update func(done, total int64)) (_ bench.Report, err error) {
			if _, _, err := config.ParseDevice(device); err != nil {
				return nil, usagef("--device: %v", err)
			}
			cfg := bench.DeviceConfig{Bytes: 256 << 20, Rounds: 5, Progress: update}
			if full {
				cfg.Bytes, cfg.Rounds = 1<<30, 20
			}
			// Two pools, and what a host device takes beside them.
			if cfg.Device, err = openDevice(thisHost(), config.Config{Device: device, HBMBytes: units.Size(2*cfg.Bytes) + 64<<20}, slog.New(slog.DiscardHandler)); err != nil {
				return nil, err
			}
			rep, err := bench.Device(ctx, cfg)
			if err := errors.Join(err, cfg.Device.Close()); err != nil {
				return nil, err
			}
			return rep, nil
		},
	}
}
