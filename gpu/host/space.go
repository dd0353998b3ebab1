package host

import (
	"fmt"
	"os"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging/shm"
)

// space implements gpu.Space.
type space struct {
	// Constant.
	dev    *Device
	memory *shm.Range
	addr   gpu.Addr
	size   int64

	freed bool // guarded by dev.mu
}

// Reserve implements gpu.Device.
func (d *Device) Reserve(size int64) (gpu.Space, error) {
	if size <= 0 || size%granuleBytes != 0 {
		return nil, &gpu.ArgError{Op: "reserve", Arg: "size", Got: size, Want: "a multiple of Info.GranuleBytes"}
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	if d.closed {
		return nil, gpu.ErrClosed
	}

	memory, err := shm.Reserve(size)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", gpu.ErrNoMemory, err)
	}

	s := &space{
		dev:    d,
		memory: memory,
		addr:   gpu.Addr(uintptr(unsafe.Pointer(unsafe.SliceData(memory.Bytes())))),
		size:   size,
	}
	d.spaces[s] = struct{}{}
	return s, nil
}

func (s *space) Addr() gpu.Addr { return s.addr }

// Import implements gpu.Space.
func (s *space) Import(f *os.File, at, size int64, access gpu.Access) (gpu.Mem, error) {
	if err := gpu.ValidateMapping(s.size, at, size, granuleBytes); err != nil {
		return nil, err
	}

	d := s.dev
	d.mu.Lock()
	defer d.mu.Unlock()

	if s.freed {
		return nil, gpu.ErrClosed
	}

	// A mapping at a fixed address would silently replace an existing one. The lock is held until
	// the insert, so that two imports cannot both find the range free.
	if !d.mems.IsFree(s.addr+gpu.Addr(at), size) {
		return nil, &gpu.ArgError{Op: "import", Arg: "at", Got: at, Want: "an unmapped range"}
	}

	mapMemory := s.memory.MapReadWrite
	if access == gpu.ReadOnly {
		mapMemory = s.memory.MapReadOnly
	}

	memory, err := mapMemory(at, int(f.Fd()), size)
	if err != nil {
		return nil, fmt.Errorf("%w: import %d bytes: %w", gpu.ErrArgument, size, err)
	}

	m := &mem{dev: d, b: memory.Bytes(), memory: memory, imported: true, readOnly: access == gpu.ReadOnly}
	d.mems.Insert(m)
	return m, nil
}

// Free implements gpu.Space.
func (s *space) Free() error {
	d := s.dev
	d.mu.Lock()
	defer d.mu.Unlock()

	if s.freed {
		return gpu.ErrClosed
	}
	if !d.mems.IsFree(s.addr, s.size) {
		return fmt.Errorf("%w: the space still has mappings", gpu.ErrBusy)
	}

	s.freed = true
	delete(d.spaces, s)
	return s.memory.Close()
}
