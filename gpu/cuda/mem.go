//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"errors"
	"fmt"
	"math"
	"os"
	"sync"
	"time"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
)

// mem implements gpu.Mem for cuMemAlloc memory, mappings made with the virtual memory management
// (VMM) API, imports of legacy IPC handles and registered host memory.
type mem struct {
	// Constant.
	dev      *Device
	addr     gpu.Addr
	size     int64
	mapped   bool   // mapped with the VMM API
	shared   bool   // exportable
	handle   uint64 // VMM allocation handle
	imported bool
	host     []byte // set for registered memory

	// Guarded by dev.mu.
	freed      bool
	lastUse    map[*stream]int64 // number of each stream's last operation on this memory
	ipcImports int               // IPC imports that share it
}

func (m *mem) Addr() gpu.Addr     { return m.addr }
func (m *mem) Size() int64        { return m.size }
func (m *mem) Bytes() []byte      { return m.host }
func (m *mem) isRegistered() bool { return m.host != nil }

// These mirror CUmemLocation, CUmemAllocationProp and CUmemAccessDesc.
type (
	location       struct{ kind, id int32 }
	allocationProp struct {
		kind, handles int32
		location      location
		_             uintptr
		_             [8]byte
	}
	access struct {
		location location
		flags    int32
	}
)

func (d *Device) location() location { return location{locationDevice, d.device} }

// allocationProperties describes device memory that can be exported as a POSIX descriptor.
func (d *Device) allocationProperties() allocationProp {
	return allocationProp{kind: allocationPinned, handles: handlePosixFD, location: d.location()}
}

// Alloc implements gpu.Device.
func (d *Device) Alloc(size int64, kind gpu.AllocKind) (gpu.Mem, error) {
	if size <= 0 {
		return nil, &gpu.ArgError{Op: "alloc", Arg: "size", Got: size, Want: "a positive size"}
	}
	if size > d.info.TotalBytes {
		return nil, fmt.Errorf("%w: requested %d bytes, but the device has %d",
			gpu.ErrNoMemory, size, d.info.TotalBytes)
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	// Memory that will be shared is rounded up to whole granules, because an export exposes all of
	// a granule.
	m := &mem{dev: d, size: size}
	allocate := m.allocWithoutVMM
	if kind != gpu.Private {
		granule := d.info.GranuleBytes
		m.size = (min(size, math.MaxInt64-granule) + granule - 1) / granule * granule
		m.shared = true
		if d.useVMM {
			allocate = m.allocExportable
		}
	}

	// A pool is zeroed before it is returned, because it may hold another process's data.
	err := d.callUnlocked(func() error {
		if err := allocate(); err != nil || kind == gpu.Private {
			return err
		}
		if err := m.zeroContents(); err != nil {
			return errors.Join(err, m.release())
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("gpu/cuda: allocate %d bytes: %w", m.size, err)
	}
	return d.addLocked(m)
}

// addLocked adds m to the address map. If m overlaps existing memory, it is released instead.
func (d *Device) addLocked(m *mem) (gpu.Mem, error) {
	m.lastUse = map[*stream]int64{}
	if !d.mems.Insert(m) {
		err := &gpu.ArgError{Op: "register", Arg: "b", Got: m.size, Want: "memory that is not registered already"}
		return nil, errors.Join(err, d.inContextUnlocked(m.release))
	}
	return m, nil
}

// zeroContents zeroes m on a temporary stream and waits for that. The context must be current.
func (m *mem) zeroContents() error {
	lib := m.dev.lib
	var s uintptr
	if err := lib.call(streamCreate, uintptr(unsafe.Pointer(&s)), streamNonBlocking); err != nil {
		return err
	}

	err := lib.call(memsetAsync, uintptr(m.addr), 0, uintptr(m.size), s)
	if err == nil {
		for err = lib.call(streamQuery, s); errors.Is(err, gpu.ErrBusy); err = lib.call(streamQuery, s) {
			time.Sleep(20 * time.Microsecond)
		}
	}
	return errors.Join(err, lib.call(streamDestroy, s))
}

// allocWithoutVMM allocates with cuMemAlloc. The context must be current.
func (m *mem) allocWithoutVMM() error {
	return m.dev.lib.call(memAlloc, uintptr(unsafe.Pointer(&m.addr)), uintptr(m.size))
}

// allocExportable creates and maps a VMM allocation. It cleans up on error.
func (m *mem) allocExportable() error {
	prop := m.dev.allocationProperties()
	err := m.dev.lib.call(memCreate, uintptr(unsafe.Pointer(&m.handle)), uintptr(m.size),
		uintptr(unsafe.Pointer(&prop)), 0)
	if err != nil {
		return err
	}

	if err := m.mapHandle(); err != nil {
		return errors.Join(err, m.dev.lib.call(memRelease, uintptr(m.handle)))
	}
	return nil
}

// mapHandle maps m.handle into the address space of the device.
func (m *mem) mapHandle() error {
	lib := m.dev.lib
	if err := lib.call(memAddressReserve, uintptr(unsafe.Pointer(&m.addr)), uintptr(m.size), 0, 0, 0); err != nil {
		return err
	}
	if err := lib.call(memMap, uintptr(m.addr), uintptr(m.size), 0, uintptr(m.handle), 0); err != nil {
		return errors.Join(err, m.freeAddresses())
	}

	desc := access{m.dev.location(), accessReadWrite}
	if m.imported {
		desc.flags = accessRead
	}
	if err := lib.call(memSetAccess, uintptr(m.addr), uintptr(m.size), uintptr(unsafe.Pointer(&desc)), 1); err != nil {
		return errors.Join(err, lib.call(memUnmap, uintptr(m.addr), uintptr(m.size)), m.freeAddresses())
	}
	m.mapped = true
	return nil
}

// freeAddresses releases the address range that mapHandle reserved.
func (m *mem) freeAddresses() error {
	return m.dev.lib.call(memAddressFree, uintptr(m.addr), uintptr(m.size))
}

// Import implements gpu.Device.
func (d *Device) Import(f *os.File, size int64) (gpu.Mem, error) {
	if b := readHandleFile(f); b != nil {
		return d.importIPC(b, size)
	}
	if size <= 0 || size%d.info.GranuleBytes != 0 {
		return nil, &gpu.ArgError{Op: "import", Arg: "size", Got: size, Want: "the exporter's Mem.Size"}
	}
	if !d.useVMM {
		return nil, fmt.Errorf("%w: import: this device only supports IPC handle files", gpu.ErrArgument)
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	return d.importLocked(f, &mem{dev: d, size: size, imported: true})
}

// importLocked imports and maps a VMM descriptor. It releases d.mu during the driver calls.
func (d *Device) importLocked(f *os.File, m *mem) (gpu.Mem, error) {
	err := d.callUnlocked(func() error {
		if err := d.lib.call(memImport, uintptr(unsafe.Pointer(&m.handle)), f.Fd(), handlePosixFD); err != nil {
			return err
		}
		if err := m.mapHandle(); err != nil {
			return errors.Join(err, d.lib.call(memRelease, uintptr(m.handle)))
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("gpu/cuda: import %d bytes: %w", m.size, err)
	}
	return d.addLocked(m)
}

// Register implements gpu.Device.
func (d *Device) Register(b []byte) (gpu.Mem, error) {
	page := os.Getpagesize()
	if len(b) == 0 || int(uintptr(unsafe.Pointer(&b[0])))%page != 0 {
		return nil, &gpu.ArgError{Op: "register", Arg: "b", Got: int64(len(b)), Want: "page-aligned memory"}
	}

	roundedBytes := (len(b) + page - 1) / page * page // the OS page size may exceed b's granularity
	d.mu.Lock()
	defer d.mu.Unlock()

	m := &mem{dev: d, size: int64(len(b)), host: b}
	err := d.callUnlocked(func() error {
		if err := d.lib.registerHost(b, roundedBytes); err != nil {
			return err
		}

		// The device may see host memory at a different address than the CPU does.
		err := d.lib.call(memHostGetDevicePointer, uintptr(unsafe.Pointer(&m.addr)), uintptr(unsafe.Pointer(&b[0])), 0)
		if err != nil {
			return errors.Join(err, d.lib.unregisterHost(b))
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("gpu/cuda: register %d bytes: %w", len(b), err)
	}
	return d.addLocked(m)
}

// Export implements gpu.Mem.
func (m *mem) Export() (*os.File, error) {
	m.dev.mu.Lock()
	defer m.dev.mu.Unlock()

	if m.freed {
		return nil, gpu.ErrClosed
	}
	if m.shared && !m.mapped {
		return m.exportLegacy()
	}
	if !m.mapped || m.imported {
		return nil, fmt.Errorf("%w: export of memory that is not a pool", gpu.ErrUnsupported)
	}

	var fd int32
	err := m.dev.callLocked(func() error {
		return m.dev.lib.call(memExport, uintptr(unsafe.Pointer(&fd)), uintptr(m.handle), handlePosixFD, 0)
	})
	if err != nil {
		return nil, fmt.Errorf("gpu/cuda: export: %w", err)
	}
	return os.NewFile(uintptr(fd), "kvtier-pool"), nil
}

// Free implements gpu.Mem.
func (m *mem) Free() error {
	d := m.dev
	d.mu.Lock()
	defer d.mu.Unlock()
	return m.freeLocked()
}

// freeLocked frees m unless queued work still uses it.
func (m *mem) freeLocked() error {
	d := m.dev
	if m.freed {
		return gpu.ErrClosed
	}

	// The recorded progress of a stream may be stale, so refresh it before reporting that the
	// memory is busy. Work on a lost device never completes and is ignored.
	for s, lastOp := range m.lastUse {
		if s.done < lastOp && d.lost == nil {
			s.updateProgressLocked()
		}
		if s.done < lastOp && d.lost == nil {
			return fmt.Errorf("%w: %d operations", gpu.ErrBusy, s.queued-s.done)
		}
	}

	m.freed = true
	d.mems.Delete(m.addr)

	if err := d.inContextUnlocked(m.release); err != nil && d.lost == nil {
		return fmt.Errorf("gpu/cuda: free: %w", err)
	}
	return nil
}

// release returns the memory to the driver. The context must be current.
func (m *mem) release() error {
	lib := m.dev.lib
	switch {
	case m.isRegistered():
		return lib.unregisterHost(m.host)
	case !m.mapped && m.imported:
		return lib.call(ipcCloseMemHandle, uintptr(m.addr))
	case !m.mapped:
		return lib.call(memFree, uintptr(m.addr))
	}

	return errors.Join(lib.call(memUnmap, uintptr(m.addr), uintptr(m.size)), m.freeAddresses(),
		lib.call(memRelease, uintptr(m.handle)))
}

// registrations records which devices use each registered range. The driver registers a range once
// per process, for all devices, and rejects a second attempt. Each Device has its own library value.
var registrations = struct {
	sync.Mutex
	users map[hostRange]map[*library]bool
}{users: map[hostRange]map[*library]bool{}}

// hostRange identifies a registered range of host memory.
type hostRange struct {
	start *byte
	bytes int
}

// registerHost page-locks b, rounded up to the given size, unless another device has done so.
func (l *library) registerHost(b []byte, bytes int) error {
	registrations.Lock()
	defer registrations.Unlock()

	key := hostRange{&b[0], len(b)}
	if users := registrations.users[key]; users != nil && !users[l] {
		users[l] = true
		return nil
	}

	err := l.call(memHostRegister, uintptr(unsafe.Pointer(&b[0])), uintptr(bytes), registerPortable|registerDeviceMap)
	if err == nil {
		registrations.users[key] = map[*library]bool{l: true}
	}
	return err
}

// unregisterHost undoes registerHost.
func (l *library) unregisterHost(b []byte) error {
	registrations.Lock()
	defer registrations.Unlock()

	key := hostRange{&b[0], len(b)}
	delete(registrations.users[key], l)
	if len(registrations.users[key]) > 0 {
		return nil
	}
	delete(registrations.users, key)
	return l.call(memHostUnregister, uintptr(unsafe.Pointer(&b[0])))
}
