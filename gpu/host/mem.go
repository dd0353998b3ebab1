package host

import (
	"context"
	"errors"
	"fmt"
	"os"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging/shm"
)

// mem implements gpu.Mem for allocations, imports and registered memory.
type mem struct {
	// Constant.
	dev          *Device
	b            []byte
	memory       *shm.Memory // nil if registered
	kind         gpu.AllocKind
	chargedBytes int64 // bytes charged to the device's budget
	imported     bool
	registered   bool

	// Guarded by dev.mu.
	pins  int // queued operations that use it
	freed bool
}

// Addr is the address in this process.
func (m *mem) Addr() gpu.Addr { return gpu.Addr(uintptr(unsafe.Pointer(unsafe.SliceData(m.b)))) }

func (m *mem) end() gpu.Addr { return m.Addr() + gpu.Addr(len(m.b)) }

func (m *mem) Size() int64 { return int64(len(m.b)) }

func (m *mem) Bytes() []byte { return m.b }

func (m *mem) Export() (*os.File, error) {
	m.dev.mu.Lock()
	defer m.dev.mu.Unlock()
	switch {
	case m.freed:
		return nil, gpu.ErrClosed
	case m.registered || m.imported || m.kind == gpu.Private:
		return nil, fmt.Errorf("%w: export of memory that is not a pool", gpu.ErrUnsupported)
	}
	return dupFile(m.memory.FD())
}

func (m *mem) Free() error {
	d := m.dev
	d.mu.Lock()
	defer d.mu.Unlock()

	if m.freed {
		return gpu.ErrClosed
	}
	if m.pins > 0 {
		return fmt.Errorf("%w: %d operations", gpu.ErrBusy, m.pins)
	}

	m.freed = true
	d.mems.Delete(m.Addr())
	d.usedBytes -= m.chargedBytes
	return m.unmap()
}

func (m *mem) unmap() error {
	if m.memory == nil {
		return nil
	}
	if err := m.memory.Close(); err != nil {
		return errors.Join(errors.New("gpu/host: unmap"), err)
	}
	return nil
}

// Populate faults in the memory; see shm.Memory.Populate.
func (m *mem) Populate(ctx context.Context) error {
	if m.memory == nil {
		return nil // registered memory belongs to the caller
	}
	if err := m.memory.Populate(ctx); err != nil {
		return fmt.Errorf("gpu/host: %w", err)
	}
	return nil
}

// slice returns n bytes at a, which must be inside m.
func (m *mem) slice(a gpu.Addr, n int64) []byte { return m.b[a-m.Addr():][:n:n] }

// uncheckedSlice returns n bytes at a, which may extend outside m. The caller may only access pages
// that it has validated.
func (m *mem) uncheckedSlice(a gpu.Addr, n int64) []byte {
	return unsafe.Slice((*byte)(unsafe.Add(unsafe.Pointer(unsafe.SliceData(m.b)), int(int64(a)-int64(m.Addr())))), n)
}
