//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"bytes"
	"errors"
	"fmt"
	"unsafe"
)

// Probe inspects the driver and its devices without creating a context. It fails like Open,
// returning the partial Report.
func Probe(path string) (Report, error) {
	lib, err := loadLibrary(path)
	if lib == nil {
		return Report{}, err
	}

	// A driver that is too old still has a version and a list of missing functions to report.
	report := Report{DriverVersion: lib.version, Missing: lib.missing, BatchCopies: lib.fn[memcpyBatchAsync] != 0}
	if err != nil {
		return report, err
	}

	var deviceCount int32
	if err := lib.call(deviceGetCount, uintptr(unsafe.Pointer(&deviceCount))); err != nil {
		return report, fmt.Errorf("gpu/cuda: count devices: %w", err)
	}

	for i := range int(deviceCount) {
		device, _, err := lib.describeDevice(i)
		if err != nil {
			return report, err
		}

		// A failed query counts as no peer access.
		for peer := range int(deviceCount) {
			var canAccess int32
			err := lib.call(deviceCanAccessPeer, uintptr(unsafe.Pointer(&canAccess)), uintptr(i), uintptr(peer))
			device.Peers = append(device.Peers, err == nil && canAccess != 0)
		}
		report.Devices = append(report.Devices, device)
	}
	return report, nil
}

// describeDevice returns a device's properties and handle.
func (l *library) describeDevice(ordinal int) (d DeviceReport, device int32, err error) {
	d.Ordinal = ordinal
	if err := l.call(deviceGet, uintptr(unsafe.Pointer(&device)), uintptr(ordinal)); err != nil {
		return d, 0, fmt.Errorf("gpu/cuda: device %d: %w", ordinal, err)
	}

	// Errors accumulate in err and are checked once at the end.
	attr := func(which uintptr) int {
		var v int32
		err = errors.Join(err, l.call(deviceGetAttribute, uintptr(unsafe.Pointer(&v)), which, uintptr(device)))
		return int(v)
	}

	var name [128]byte
	var total uint64
	err = errors.Join(l.call(deviceGetName, uintptr(unsafe.Pointer(&name)), uintptr(len(name)), uintptr(device)),
		l.call(deviceTotalMem, uintptr(unsafe.Pointer(&total)), uintptr(device)),
		l.call(deviceGetUUID, uintptr(unsafe.Pointer(&d.UUID)), uintptr(device)))
	text, _, _ := bytes.Cut(name[:], []byte{0})
	d.Name = string(text)
	d.TotalBytes = int64(total)
	d.ComputeUnits = attr(attrMultiprocessors)
	d.PCIAddress = fmt.Sprintf("%04x:%02x:%02x.0", attr(attrPCIDomain), attr(attrPCIBus), attr(attrPCIDevice))
	d.VMM = attr(attrVMM) != 0
	d.PosixFD = attr(attrPosixFD) != 0
	major := attr(attrMajor)
	d.ComputeCapability = fmt.Sprintf("%d.%d", major, attr(attrMinor))
	d.BatchCopies = l.fn[memcpyBatchAsync] != 0 && major < batchCopyComputeLimit
	if err != nil {
		return d, 0, fmt.Errorf("gpu/cuda: device %d: %w", ordinal, err)
	}
	return d, device, nil
}
