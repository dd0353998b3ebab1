//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"fmt"
	"os"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
)

// space implements gpu.Space as an address range reserved with the virtual memory management (VMM)
// API.
type space struct {
	// Constant.
	dev  *Device
	addr gpu.Addr
	size int64

	// Guarded by dev.mu.
	freed        bool
	inTransition gpu.Ranges[*mem] // being mapped or unmapped while dev.mu is released
}

// Reserve implements gpu.Device. It needs VMM, because IPC handles cannot be mapped at a chosen
// address.
func (d *Device) Reserve(size int64) (gpu.Space, error) {
	if !d.useVMM {
		return nil, fmt.Errorf("%w: mapping at fixed addresses", gpu.ErrUnsupported)
	}
	if size <= 0 || size%d.info.GranuleBytes != 0 {
		return nil, &gpu.ArgError{Op: "reserve", Arg: "size", Got: size, Want: "a multiple of Info.GranuleBytes"}
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	s := &space{dev: d, size: size}
	err := d.callLocked(func() error {
		return d.lib.call(memAddressReserve, uintptr(unsafe.Pointer(&s.addr)), uintptr(size), 0, 0, 0)
	})
	if err != nil {
		return nil, fmt.Errorf("gpu/cuda: reserve %d bytes of address space: %w", size, err)
	}
	d.spaces[s] = struct{}{}
	return s, nil
}

func (s *space) Addr() gpu.Addr { return s.addr }

// Import implements gpu.Space.
func (s *space) Import(f *os.File, at, size int64, access gpu.Access) (gpu.Mem, error) {
	d := s.dev
	if err := gpu.ValidateMapping(s.size, at, size, d.info.GranuleBytes); err != nil {
		return nil, err
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	if s.freed {
		return nil, gpu.ErrClosed
	}

	m := &mem{
		dev: d, addr: s.addr + gpu.Addr(at), size: size, space: s,
		imported: true, readOnly: access == gpu.ReadOnly,
	}
	if !d.mems.IsFree(m.addr, size) || !s.inTransition.Insert(m) {
		return nil, &gpu.ArgError{Op: "import", Arg: "at", Got: at, Want: "an unmapped range"}
	}
	defer s.inTransition.Delete(m.addr)
	return d.importLocked(f, m)
}

// Free implements gpu.Space.
func (s *space) Free() error {
	d := s.dev
	d.mu.Lock()
	defer d.mu.Unlock()

	if s.freed {
		return gpu.ErrClosed
	}
	if !d.mems.IsFree(s.addr, s.size) || len(s.inTransition) > 0 {
		return fmt.Errorf("%w: the space still has mappings", gpu.ErrBusy)
	}

	s.freed = true
	delete(d.spaces, s)
	if err := d.inContext(s.release); err != nil && d.lost == nil {
		return fmt.Errorf("gpu/cuda: free address space: %w", err)
	}
	return nil
}

// release frees the address range. The context must be current.
func (s *space) release() error {
	return s.dev.lib.call(memAddressFree, uintptr(s.addr), uintptr(s.size))
}
