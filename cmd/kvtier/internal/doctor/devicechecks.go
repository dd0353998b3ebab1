package doctor

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/config"
)

// requiresCUDA reports whether the node cannot start without a CUDA device.
func requiresCUDA(c *config.Config) bool {
	devices, _ := c.ParseDevices()
	return slices.ContainsFunc(devices, func(d config.Device) bool { return d.Kind == config.DeviceCUDA })
}

// cudaUnavailable returns a failure if the configuration requires CUDA, a warning if it asks for
// all GPUs, and otherwise a passing finding with a hint.
func cudaUnavailable(c *config.Config, fix, format string, args ...any) finding {
	if requiresCUDA(c) {
		return fail(fix+", or set device to host", format, args...)
	}
	if slices.Contains(c.Devices, config.DeviceAll) {
		return warn(fix, format+"; the node would run without its GPUs", args...)
	}
	f := ok(format+"; an HBM tier would be emulated in host memory", args...)
	f.Fix = fix + ", if this machine has a GPU"
	return f
}

// probeCUDA queries the CUDA driver.
func probeCUDA() (cuda.Report, error) { return cuda.Probe(os.Getenv(config.CUDALibraryEnv)) }

// checkCUDADriver checks that the driver loads and has all required functions.
func checkCUDADriver(_ context.Context, h *Host, c *config.Config) finding {
	r, err := h.probeCUDA()
	version := fmt.Sprintf("driver with CUDA %d.%d", r.DriverVersion/1000, r.DriverVersion%1000/10)
	switch {
	case errors.Is(err, gpu.ErrNoDevice) && r.DriverVersion == 0:
		return cudaUnavailable(c,
			"install the NVIDIA driver (in a container, the NVIDIA Container Toolkit), or set "+config.CUDALibraryEnv,
			"no CUDA driver (%v)", err)
	case len(r.Missing) > 0:
		return cudaUnavailable(c, "update the driver to 525 or newer (CUDA 12)", "%s, which lacks %s", version,
			strings.Join(r.Missing, ", "))
	case err != nil:
		return cudaUnavailable(c, "check dmesg and nvidia-smi", "%s, but: %v", version, err)
	}

	batch := "no batch copies (they need CUDA 12.8); pages are copied one at a time"
	if r.BatchCopies {
		batch = "has batch copies (used below compute capability 10)"
	}
	return ok("%s, %s", version, batch)
}

// checkCUDADevices checks that the configured devices exist, are large enough, and can
// export their memory.
func checkCUDADevices(_ context.Context, host *Host, cfg *config.Config) finding {
	probe, err := host.probeCUDA()
	if err != nil || len(probe.Devices) == 0 {
		return cudaUnavailable(cfg, "make the devices visible (CUDA_VISIBLE_DEVICES, /dev/nvidia*)", "no CUDA device")
	}

	// findErr is reported last, so that its message can list the devices that do exist.
	configured, findErr := host.FindDevices(*cfg)
	var names []string
	for _, device := range probe.Devices {
		names = append(names, fmt.Sprintf("cuda:%d %s, %s, compute %s",
			device.Ordinal, device.Name, units.FormatBytes(device.TotalBytes), device.ComputeCapability))

		// The HBM budget must fit only on the devices that the node would use.
		used := slices.ContainsFunc(configured, func(candidate *attach.Device) bool {
			return candidate.Kind != config.DeviceHost && candidate.Ordinal == device.Ordinal
		})
		if used && int64(cfg.HBMBytes) > device.TotalBytes {
			return fail("lower hbm: leave room for the model and its activations", "hbm is %s: %s",
				units.FormatBytes(int64(cfg.HBMBytes)), names[len(names)-1])
		}

		if !device.VMM || !device.PosixFD {
			return warn(
				"use a device and driver with virtual memory management and POSIX handles (some vGPU profiles have none)",
				"cuda:%d %s cannot export memory as a descriptor; "+
					"legacy IPC handles are used, which become invalid when the node exits",
				device.Ordinal,
				device.Name,
			)
		}
	}

	if findErr != nil {
		return fail(fmt.Sprintf("set device to cuda:0 to cuda:%d", len(probe.Devices)-1), "device is %s: %s",
			strings.Join(cfg.Devices, ","), strings.Join(names, "; "))
	}
	return ok("%s", strings.Join(names, "; "))
}

// checkGPUSharing detects MIG and MPS, which restrict sharing GPU memory between processes.
func checkGPUSharing(_ context.Context, h *Host, _ *config.Config) finding {
	mig, _ := fs.Glob(h.files, "proc/driver/nvidia/capabilities/gpu*/mig/gi*")
	mps, _ := fs.Glob(h.files, "tmp/nvidia-mps/control")
	_, err := h.probeCUDA()
	switch {
	case err != nil && len(mig)+len(mps) == 0:
		return ok("not needed: no CUDA device")
	case len(mig) > 0:
		return warn("give the node and the engine the same MIG instance in CUDA_VISIBLE_DEVICES",
			"MIG is on: %d instances", len(mig))
	case len(mps) > 0:
		return warn("run the node and the engines under the same MPS server", "an MPS server is running")
	}
	return ok("neither MIG nor MPS")
}

// checkPeerAccess warns about pairs of GPUs that cannot access each other's memory.
func checkPeerAccess(_ context.Context, h *Host, _ *config.Config) finding {
	r, err := h.probeCUDA()
	if err != nil || len(r.Devices) < 2 {
		return ok("not needed: fewer than two CUDA devices")
	}

	var unreachablePairs []string
	for i, d := range r.Devices {
		for j, canAccess := range d.Peers {
			if i != j && !canAccess {
				unreachablePairs = append(unreachablePairs, fmt.Sprintf("cuda:%d to cuda:%d", i, j))
			}
		}
	}

	if len(unreachablePairs) > 0 {
		return warn(
			"kvtier does not need it, but tensor parallelism does; see nvidia-smi topo -m, and check ACS and IOMMU settings",
			"no peer access: %s",
			strings.Join(unreachablePairs, ", "),
		)
	}
	return ok("enabled between all devices")
}

// hostDeviceBytes returns the host memory that the HBM tier needs for its emulated devices.
func hostDeviceBytes(h *Host, c *config.Config) (bytes int64) {
	devices, _ := h.FindDevices(*c) // checkCUDADevices reports the error
	for _, d := range devices {
		emulated := d.Kind == config.DeviceHost
		if d.Kind == config.DeviceAuto {
			r, err := h.probeCUDA()
			emulated = err != nil || len(r.Devices) == 0
		}
		if emulated && c.HBMBytes > 0 {
			bytes += int64(c.HBMBytes) + deviceOverheadBytes
		}
	}
	return bytes
}
