package benchcmd

import (
	"context"
	"errors"
	"log/slog"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/doctor"
	"github.com/kvtier/kvtier/server/node/config"
)

func deviceBenchmark() benchmark {
	var device string
	return benchmark{
		use: "device", short: "Compare host-device page copies with memcpy",
		long: `Measure copies between RAM and a GPU. An emulated device copies with memcpy itself, so its
result shows only the overhead of the code around the copy.`,
		bind: func(cmd *cobra.Command) {
			cmd.Flags().StringVar(&device, "device", config.DeviceAuto,
				"`device` to measure: auto (CUDA if available), host (emulated) or cuda:N")
		},
		run: func(ctx context.Context, full bool, onProgress func(done, total int64)) (_ report.Report, err error) {
			name, err := config.ParseDevice(device)
			if err != nil {
				return nil, cli.Usagef("--device: %v", err)
			}

			cfg := bench.DeviceConfig{Bytes: 256 << 20, Rounds: 5, Progress: onProgress}
			if full {
				cfg.Bytes = 1 << 30
				cfg.Rounds = 20
			}

			// Ask for enough device memory for two page pools and the emulated device's overhead.
			deviceBytes := 2*cfg.Bytes + 64<<20
			cfg.Device, err = doctor.OpenDevice(doctor.LocalHost(), name, deviceBytes, slog.New(slog.DiscardHandler))
			if err != nil {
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
