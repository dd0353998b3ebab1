package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/config"

	hostdevice "github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/ram"
)

// deviceSlack is what streams need beside the budget of the tier.
const deviceSlack = 16 << 20

// drivers are the tiers of a node. RAM is registered with the device that holds
// the HBM tier, if there is one: it is opened first and closed last.
type drivers struct{ hbm *hbm.Arena }

func nodeDrivers() server.Drivers {
	d := new(drivers)
	return server.Drivers{HBM: d.openHBM, RAM: d.openRAM, NVMe: openNVMe}
}

// deviceTier closes its device too.
type deviceTier struct {
	*hbm.Arena
	device gpu.Device
}

func (t *deviceTier) Close() error { return errors.Join(t.Arena.Close(), t.device.Close()) }

// openHBM is the driver of the HBM tier.
func (d *drivers) openHBM(ctx context.Context, c config.Config, log *slog.Logger, added func(tenant string)) (attach.HBM, error) {
	device, err := openDevice(thisHost(), c, log)
	if err != nil {
		return nil, err
	}
	cfg := hbm.Config{Device: device, BudgetBytes: int64(c.HBMBytes), Quotas: map[string]int64{}, Added: added, Logger: log}
	if device.Info().Driver == config.DeviceHost {
		cfg.FreeMemory = thisHost().freeMemory
	}
	for _, t := range c.Tenants {
		cfg.Quotas[t.Name] = int64(t.HBMBytes)
	}
	a, err := hbm.Open(ctx, cfg)
	if err != nil {
		return nil, errors.Join(err, device.Close())
	}
	d.hbm = a
	return &deviceTier{a, device}, nil
}

// openDevice opens the device that the configuration names.
func openDevice(h *host, c config.Config, log *slog.Logger) (gpu.Device, error) {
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
			return nil, fmt.Errorf("device %s: %w (kvtier doctor tells more): %w", c.Device, err, paging.ErrUnavailable)
		case errors.Is(err, gpu.ErrNoDevice) && !h.nvidia():
			log.Info("no CUDA device: memory of this machine serves as one", "reason", err)
		default: // too old a driver or device, or one that is not well or not ready yet: a node without it is better than none
			log.Warn("the CUDA device cannot be used: memory of this machine serves as one until the node is started again (kvtier doctor tells more)", "err", err)
		}
	}
	return hostdevice.Open(hostdevice.Config{MemoryBytes: int64(c.HBMBytes) + deviceSlack, PageSum: paging.Checksum})
}

// nvidia says whether the kernel of this machine drives a GPU, ready or not.
func (h *host) nvidia() bool {
	_, err := fs.Stat(h.files, "proc/driver/nvidia")
	return err == nil
}

// openRAM is the driver of the RAM tier.
func (d *drivers) openRAM(ctx context.Context, c config.Config, log *slog.Logger, added func(tenant string)) (attach.RAM, error) {
	cfg := ram.Config{
		BudgetBytes: int64(c.RAMBytes), Quotas: map[string]int64{}, HugePages: c.HugePages,
		FreeMemory: thisHost().freeMemory, Added: added, Logger: log,
	}
	if d.hbm != nil {
		cfg.Mapped = d.hbm.Register
	}
	for _, t := range c.Tenants {
		cfg.Quotas[t.Name] = int64(t.RAMBytes)
	}
	if c.NUMANode != nil {
		cfg.NUMANode = *c.NUMANode + 1
	}
	return ram.Open(ctx, cfg)
}
