package doctor

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
	hostdevice "github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
)

// deviceOverheadBytes is the memory that device streams need beyond the tier's budget.
const deviceOverheadBytes = 16 << 20

// OpenDevice opens the configured device. With "auto", it falls back to emulating one in host
// memory.
func OpenDevice(h *Host, c config.Config, log *slog.Logger) (gpu.Device, error) {
	kind, ordinal, err := config.ParseDevice(c.Device)
	if err != nil {
		return nil, err
	}
	if kind != config.DeviceHost {
		device, err := cuda.Open(cuda.Config{Library: os.Getenv(config.CUDALibraryEnv), Ordinal: ordinal})
		switch {
		case err == nil:
			log.Info("device opened", "driver", "cuda", "name", device.Info().Name, "arch", device.Info().Arch)
			return device, nil
		case kind == config.DeviceCUDA:
			return nil, fmt.Errorf("device %s: %w (run kvtier doctor for details): %w",
				c.Device, err, paging.ErrUnavailable)
		case errors.Is(err, gpu.ErrNoDevice) && !h.hasNVIDIADriver():
			log.Info("no CUDA device; emulating one in host memory", "reason", err)
		default: // the GPU is unsupported, faulty or not ready; a degraded node is better than none
			log.Warn("CUDA device is unusable; emulating one in host memory until restart (see kvtier doctor)",
				"err", err)
		}
	}

	return hostdevice.Open(
		hostdevice.Config{MemoryBytes: int64(c.HBMBytes) + deviceOverheadBytes, PageSum: paging.Checksum})
}

// hasNVIDIADriver reports whether the NVIDIA kernel module is loaded.
func (h *Host) hasNVIDIADriver() bool {
	_, err := fs.Stat(h.files, "proc/driver/nvidia")
	return err == nil
}
