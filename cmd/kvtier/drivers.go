package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/cmd/kvtier/internal/doctor"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/cluster/rdma"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/disks"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/ram"
)

// The HBM tier leaves this much free: a fraction of a GPU's memory, or bytes of the host's.
const (
	gpuMarginDivisor = 20
	hostMarginBytes  = 256 << 20
)

// drivers opens the production tiers. It remembers the HBM arenas (the GPU memory of each device)
// and the RDMA devices, so that the RAM tier's memory can be registered with them.
type drivers struct {
	hbm  hbm.Arenas
	rdma *rdma.Host // nil without RDMA
}

// nodeDrivers returns the functions with which a production node finds its devices and opens its
// tiers.
func nodeDrivers() server.Drivers {
	d := new(drivers)
	return server.Drivers{
		Devices: doctor.LocalHost().FindDevices, HBM: d.openHBM, RAM: d.openRAM, NVMe: disks.OpenNVMe, RDMA: d.openRDMA,
	}
}

// deviceTier is an HBM arena that owns its device.
type deviceTier struct {
	*hbm.Arena
	device gpu.Device
}

func (t *deviceTier) Close() error { return errors.Join(t.Arena.Close(), t.device.Close()) }

// openHBM opens a device and an HBM arena on it.
func (d *drivers) openHBM(
	ctx context.Context,
	c config.Config,
	name config.Device,
	log *slog.Logger,
	changed func(tenant string),
) (attach.HBM, error) {
	device, err := doctor.OpenDevice(doctor.LocalHost(), name, int64(c.HBMBytes), log)
	if err != nil {
		return nil, err
	}

	cfg := hbm.Config{
		Device:      device,
		BudgetBytes: int64(c.HBMBytes),
		Quotas:      map[string]int64{},
		FreeMemory:  func() (int64, error) { return spareMemory(device) },
		Changed:     changed,
		Logger:      log,
	}

	for _, t := range c.Tenants {
		cfg.Quotas[t.Name] = int64(t.HBMBytes)
	}

	// The returned tier closes the device. Until it exists, a failure must close the device here.
	a, err := hbm.Open(ctx, cfg)
	if err != nil {
		return nil, errors.Join(err, device.Close())
	}
	d.hbm = append(d.hbm, a)
	return &deviceTier{a, device}, nil
}

// spareMemory returns how much more memory the HBM tier may take on a device.
func spareMemory(device gpu.Device) (int64, error) {
	// Memory that an engine has left free is not all spare: it needs some for its activations.
	if meter, ok := device.(interface{ FreeMemory() (int64, error) }); ok {
		free, err := meter.FreeMemory()
		return free - device.Info().TotalBytes/gpuMarginDivisor, err
	}

	// An emulated device uses host memory.
	free, err := doctor.LocalHost().FreeMemory()
	return free - hostMarginBytes, err
}

// openRDMA opens the RDMA devices that serve the node's addresses, and registers buffers for the pages
// that peers read from disks and GPUs. Both last until the process exits.
func (d *drivers) openRDMA(c config.Config, log *slog.Logger) (rdma.Network, []byte, error) {
	addresses, err := c.PageAddresses()
	if err != nil {
		return nil, nil, err
	}
	size := int(c.LoadBufferBytes())
	buffers, err := unix.Mmap(-1, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return nil, nil, fmt.Errorf("rdma: map %d bytes of buffers: %w", size, err)
	}

	d.rdma = rdma.Open(os.DirFS("/"), addresses, log)
	d.rdma.Register(buffers, rdma.UnknownNUMANode)
	return d.rdma, buffers, nil
}

// register registers an extent of the RAM tier with the GPUs and RDMA devices opened so far.
func (d *drivers) register(extent []byte, numaNode int) (release func()) {
	releaseGPUs := d.hbm.Register(extent)
	if d.rdma == nil {
		return releaseGPUs
	}

	releaseRDMA := d.rdma.Register(extent, numaNode)
	return func() {
		releaseRDMA()
		releaseGPUs()
	}
}

// openRAM opens the RAM arena.
func (d *drivers) openRAM(
	ctx context.Context,
	c config.Config,
	log *slog.Logger,
	changed func(tenant string),
) (attach.RAM, error) {
	cfg := ram.Config{
		BudgetBytes: int64(c.RAMBytes), Quotas: map[string]int64{}, HugePages: c.HugePages,
		WritableTenants: c.WritableTenants(), NUMANodes: c.NUMANodes, Topology: os.DirFS("/"),
		FreeMemory: doctor.LocalHost().FreeMemory, Mapped: d.register, Changed: changed, Logger: log,
	}

	for _, t := range c.Tenants {
		cfg.Quotas[t.Name] = int64(t.RAMBytes)
	}
	return ram.Open(ctx, cfg)
}
