package doctor

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
	hostdevice "github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tier/storage"
)

// deviceOverheadBytes is the memory that device streams need beyond the tier's budget.
const deviceOverheadBytes = 16 << 20

// FindDevices resolves the configured devices and their NUMA nodes without opening them. It returns
// paging.ErrInvalid for a device that does not exist.
func (h *Host) FindDevices(c config.Config) (devices attach.Devices, _ error) {
	specs, err := c.ParseDevices()
	if err != nil || (specs[0].Kind == config.DeviceAuto && c.HBMBytes == 0) {
		return nil, err
	}

	// Load the CUDA driver only if some device may need it.
	var report cuda.Report
	var probeErr error
	if slices.ContainsFunc(specs, func(d config.Device) bool { return d.Kind != config.DeviceHost }) {
		report, probeErr = h.probeCUDA()
	}

	// "all" means every visible CUDA device. If there is none, it stays unresolved, so that the
	// status reports why the HBM tier is missing.
	if specs[0].Kind == config.DeviceAll && len(report.Devices) > 0 {
		specs = nil
		for _, d := range report.Devices {
			specs = append(specs, config.Device{Kind: config.DeviceCUDA, Ordinal: d.Ordinal})
		}
	}

	// A missing device is an error only if CUDA was requested explicitly. With "auto", OpenDevice
	// falls back to emulation.
	for _, spec := range specs {
		d := &attach.Device{Device: spec, NUMANode: storage.AnyNUMANode}
		switch {
		case spec.Kind != config.DeviceHost && spec.Ordinal < len(report.Devices):
			found := report.Devices[spec.Ordinal]
			d.UUID, d.NUMANode = found.UUID, h.numaNodeOf(found.PCIAddress)
		case spec.Kind == config.DeviceCUDA && probeErr != nil:
			return nil, fmt.Errorf("device %v: %w (run kvtier doctor for details): %w",
				spec, probeErr, paging.ErrInvalid)
		case spec.Kind == config.DeviceCUDA:
			return nil, fmt.Errorf("device %v does not exist: %d CUDA devices are visible: %w",
				spec, len(report.Devices), paging.ErrInvalid)
		}
		devices = append(devices, d)
	}
	return devices, nil
}

// numaNodeOf returns the NUMA node of a PCI device, or storage.AnyNUMANode.
func (h *Host) numaNodeOf(address string) int {
	text, _ := fs.ReadFile(h.files, "sys/bus/pci/devices/"+address+"/numa_node")
	if node, err := strconv.Atoi(strings.TrimSpace(string(text))); err == nil && node >= 0 {
		return node
	}
	return storage.AnyNUMANode
}

// OpenDevice opens one device for an HBM tier of the given size. With "auto", it falls back to
// emulating one in host memory.
func OpenDevice(h *Host, spec config.Device, hbmBytes int64, log *slog.Logger) (gpu.Device, error) {
	kind, ordinal := spec.Kind, spec.Ordinal
	if kind != config.DeviceHost {
		device, err := cuda.Open(cuda.Config{Library: os.Getenv(config.CUDALibraryEnv), Ordinal: ordinal})
		switch {
		case err == nil:
			log.Info("device opened", "driver", "cuda", "name", device.Info().Name, "arch", device.Info().Arch)
			return device, nil
		case kind != config.DeviceAuto:
			return nil, fmt.Errorf("device %s: %w (run kvtier doctor for details): %w",
				spec, err, paging.ErrUnavailable)
		case errors.Is(err, gpu.ErrNoDevice) && !h.hasNVIDIADriver():
			log.Info("no CUDA device; emulating one in host memory", "reason", err)
		default: // the GPU is unsupported, faulty or not ready; a degraded node is better than none
			log.Warn("CUDA device is unusable; emulating one in host memory until restart (see kvtier doctor)",
				"error", err)
		}
	}

	return hostdevice.Open(
		hostdevice.Config{Ordinal: ordinal, MemoryBytes: hbmBytes + deviceOverheadBytes})
}

// hasNVIDIADriver reports whether the NVIDIA kernel module is loaded.
func (h *Host) hasNVIDIADriver() bool {
	_, err := fs.Stat(h.files, "proc/driver/nvidia")
	return err == nil
}
