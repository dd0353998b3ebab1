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
	l, err := loadLibrary(path)
	if l == nil {
		return Report{}, err
	}

	// A driver that is too old still has a version and a list of missing functions to report.
	r := Report{DriverVersion: l.version, Missing: l.missing, BatchCopies: l.fn[memcpyBatchAsync] != 0}
	if err != nil {
		return r, err
	}

	var n int32
	if err := l.call(deviceGetCount, uintptr(unsafe.Pointer(&n))); err != nil {
		return r, fmt.Errorf("gpu/cuda: count devices: %w", err)
	}

	for i := range int(n) {
		d, _, err := l.describeDevice(i)
		if err != nil {
			return r, err
		}

		// A failed query counts as no peer access.
		for peer := range int(n) {
			var canAccess int32
			err := l.call(deviceCanAccessPeer, uintptr(unsafe.Pointer(&canAccess)), uintptr(i), uintptr(peer))
			d.Peers = append(d.Peers, err == nil && canAccess != 0)
		}
		r.Devices = append(r.Devices, d)
	}
	return r, nil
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
