package hbm

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// memory is one extent: an exported device allocation and its generation table in host memory. The
// table has a counter per slot, from which readers can tell that the slot has been reused.
type memory struct {
	mem   gpu.Mem
	file  *os.File
	table *shm.Memory
}

// FirstOffset implements arena.Memory.
func (m *memory) FirstOffset() int64 { return 0 }

// Generations implements arena.Memory.
func (m *memory) Generations() shm.Generations { return shm.TableOf(m.table.Bytes()) }

// Close implements arena.Memory.
func (m *memory) Close() error {
	return errors.Join(m.file.Close(), m.table.Close(), m.mem.Free())
}

// firstPoolID starts the range of HBM extent ids, which lies between those of RAM and staging.
const firstPoolID = paging.ExtentID(1) << 30

// extentID builds an extent's id from its sequence number and, in the low bits, its pool index.
// Engines use the pool index to place the extent in their address range.
func extentID(sequence uint32, poolIndex int) paging.ExtentID {
	return firstPoolID | paging.ExtentID(sequence)<<poolIndexBits&(firstPoolID-1) | paging.ExtentID(poolIndex)
}

// descriptors returns what an engine receives for an extent. The table goes first, so that the
// extent is usable as soon as it is mapped.
func descriptors(id paging.ExtentID, m *memory) []shm.Extent {
	return []shm.Extent{
		{ID: id, Kind: shm.KindPoolTable, Bytes: m.table.Size(), FD: m.table.FD()},
		{ID: id, Kind: shm.KindPool, Bytes: m.mem.Size(), FD: int(m.file.Fd())},
	}
}

// checkMemory returns an error if the given bytes cannot be spared.
func (c *Config) checkMemory(bytes int64) error {
	if c.FreeMemory == nil {
		return nil
	}

	free, err := c.FreeMemory()
	if err != nil {
		return fmt.Errorf("hbm tier: query free memory: %w: %w", paging.ErrIO, err)
	}
	if bytes > free {
		return fmt.Errorf(
			"hbm tier: %d bytes are needed and %d are available: lower the HBM budget or leave more memory free: %w",
			bytes,
			max(0, free),
			paging.ErrNoSpace,
		)
	}
	return nil
}

// populator is implemented by host-backed device memory, which is faulted in up front so that the
// first write does not stall.
type populator interface {
	Populate(ctx context.Context) error
}

// create allocates an extent.
func (c *Config) create(ctx context.Context, _ int64, _ int) (_ *memory, err error) {
	m := new(memory)
	if m.mem, err = c.Device.Alloc(c.ExtentBytes, gpu.Pool); err != nil {
		return nil, fmt.Errorf("hbm tier: extent of %d bytes on %s: %w",
			c.ExtentBytes, c.Device.Info().Name, deviceError(err))
	}

	if m.file, err = m.mem.Export(); err != nil {
		return nil, fmt.Errorf("hbm tier: export an extent: %w", errors.Join(deviceError(err), m.mem.Free()))
	}
	m.table, err = shm.CreateExtent("kvtier-pool-table", shm.GenTableBytes(c.ExtentBytes), shm.Options{NUMANode: -1})
	if err != nil {
		return nil, fmt.Errorf("hbm tier: %w", errors.Join(err, m.file.Close(), m.mem.Free()))
	}

	// Fault in the generation table now, and the extent too if it is host memory.
	err = m.table.Populate(ctx)
	if host, ok := m.mem.(populator); ok && err == nil {
		err = host.Populate(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("hbm tier: %w", errors.Join(err, m.Close()))
	}
	return m, nil
}

// deviceError wraps a gpu error in the matching paging sentinel.
func deviceError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, gpu.ErrNoMemory):
		return fmt.Errorf("%w: %w", paging.ErrNoSpace, err)
	case errors.Is(err, gpu.ErrArgument), errors.Is(err, gpu.ErrFault):
		return fmt.Errorf("%w: %w", paging.ErrInvalid, err)
	}
	return fmt.Errorf("%w: %w", paging.ErrUnavailable, err)
}
