//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"runtime"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
)

// A device that cannot export descriptors shares its pools through legacy IPC handles. The handle is
// passed as a small file:
//
//	0   magic "KVTIPC1\x00"
//	8   u64 size of the allocation
//	16  CUipcMemHandle, 64 bytes
//
// An importer must close the handle before the exporter frees the memory. Handles cannot be opened
// in the exporting process or on a multi-instance GPU (MIG).
const (
	ipcMagic       = "KVTIPC1\x00"
	ipcHandleBytes = 64
	ipcFileBytes   = len(ipcMagic) + 8 + ipcHandleBytes
	ipcLazyPeer    = 1       // CU_IPC_MEM_LAZY_ENABLE_PEER_ACCESS
	legacyGranule  = 2 << 20 // smaller allocations share a block, and a handle exposes all of it
)

// exportLegacy returns an unlinked file that contains m's IPC handle. dev.mu must be held.
func (m *mem) exportLegacy() (*os.File, error) {
	b := make([]byte, ipcFileBytes)
	copy(b, ipcMagic)
	binary.LittleEndian.PutUint64(b[8:], uint64(m.size))
	err := m.dev.callLocked(func() error {
		return m.dev.lib.call(ipcGetMemHandle, uintptr(unsafe.Pointer(&b[16])), uintptr(m.addr))
	})
	if err != nil {
		return nil, fmt.Errorf("gpu/cuda: export: %w", err)
	}

	f, err := os.CreateTemp("", "kvtier-ipc")
	if err != nil {
		return nil, fmt.Errorf("gpu/cuda: export: %w", err)
	}

	_, err = f.Write(b)
	if err = errors.Join(err, os.Remove(f.Name())); err != nil {
		return nil, errors.Join(fmt.Errorf("gpu/cuda: export: %w", err), f.Close())
	}
	return f, nil
}

// readHandleFile returns the contents of an IPC handle file, or nil if f is something else.
func readHandleFile(f *os.File) []byte {
	b := make([]byte, ipcFileBytes)
	if n, _ := f.ReadAt(b, 0); n != len(b) || string(b[:len(ipcMagic)]) != ipcMagic {
		return nil
	}
	return b
}

// ipcMem is one import of an IPC handle. The driver maps each allocation once and counts
// references, so imports of the same allocation (such as K and V) share a mem.
type ipcMem struct {
	*mem
	size  int64
	freed bool // guarded by dev.mu
}

func (imp *ipcMem) Size() int64 { return imp.size }

// Free implements gpu.Mem. Only the last import unmaps the memory.
func (imp *ipcMem) Free() error {
	d := imp.dev
	d.mu.Lock()
	defer d.mu.Unlock()

	if imp.freed {
		return gpu.ErrClosed
	}
	if imp.ipcImports == 1 {
		err := imp.freeLocked()
		imp.freed = imp.mem.freed
		return err
	}

	imp.freed = true
	imp.ipcImports--
	if err := d.inContextUnlocked(imp.release); err != nil && d.lost == nil {
		return fmt.Errorf("gpu/cuda: free: %w", err)
	}
	return nil
}

// importIPC imports the memory of a handle file.
func (d *Device) importIPC(file []byte, size int64) (gpu.Mem, error) {
	if got := int64(binary.LittleEndian.Uint64(file[len(ipcMagic):])); size <= 0 || got != size {
		return nil, fmt.Errorf("%w: import: the handle file declares %d bytes, want %d", gpu.ErrArgument, got, size)
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	m := &mem{dev: d, imported: true}
	err := d.callUnlocked(func() error {
		if err := m.openHandle(file[len(ipcMagic)+8:]); err != nil {
			return err
		}

		// The declared size is untrusted, and an out-of-bounds copy would kill the context for
		// every user.
		var base gpu.Addr
		err := d.lib.call(memGetAddressRange, uintptr(unsafe.Pointer(&base)), uintptr(unsafe.Pointer(&m.size)),
			uintptr(m.addr))
		m.size -= int64(m.addr - base)
		if err == nil && m.size < size {
			err = fmt.Errorf("%w: the memory has %d bytes", gpu.ErrArgument, m.size)
		}
		if err != nil {
			return errors.Join(err, m.release())
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("gpu/cuda: import %d bytes: %w", size, err)
	}

	// If this allocation is already imported, the driver has returned the same address. Share the
	// existing mem.
	if existing, ok := d.mems.Find(m.addr, 1); ok && existing.addr == m.addr && existing.ipcImports > 0 {
		m = existing
	} else if _, err := d.addLocked(m); err != nil {
		return nil, err
	}
	m.ipcImports++
	return &ipcMem{mem: m, size: size}, nil
}

// openHandle calls cuIpcOpenMemHandle, which takes the handle by value. The context must be
// current.
func (m *mem) openHandle(handle []byte) error {
	lib := m.dev.lib
	addrPtr := uintptr(unsafe.Pointer(&m.addr))
	if runtime.GOARCH != "amd64" { // arm64 passes large structs by address
		return lib.call(ipcOpenMemHandle, addrPtr, uintptr(unsafe.Pointer(&handle[0])), ipcLazyPeer)
	}

	// amd64 passes the struct on the stack, so pad the two scalars to fill all six argument
	// registers.
	args := [14]uintptr{0: addrPtr, 1: ipcLazyPeer}
	for i := range ipcHandleBytes / 8 {
		args[6+i] = uintptr(binary.LittleEndian.Uint64(handle[8*i:]))
	}

	return lib.call(ipcOpenMemHandle,
		args[0], args[1], args[2], args[3], args[4], args[5], // registers
		args[6], args[7], args[8], args[9], args[10], args[11], args[12], args[13], // stack
	)
}
