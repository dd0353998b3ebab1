package shm

import (
	"sync/atomic"
	"unsafe"

	"github.com/kvtier/kvtier/paging"
)

// Generations is an extent's table of slot generations: one counter per 4 KiB, which the daemon
// increments before it reuses the slot there, so that readers can detect the reuse. Any process may
// call Load while the daemon calls Increment.
type Generations struct{ table []uint64 }

// GenTableBytes returns the size of an extent's generation table, rounded up to 4096 bytes. The
// first slot follows the table.
func GenTableBytes(extentBytes int64) int64 {
	return (extentBytes/paging.UnitBytes*8 + paging.UnitBytes - 1) / paging.UnitBytes * paging.UnitBytes
}

// GenerationsOf returns the table at the start of the mapped extent m, which must be at least 4096
// bytes. It is valid while m is mapped.
func GenerationsOf(m []byte) Generations {
	return Generations{unsafe.Slice((*uint64)(unsafe.Pointer(unsafe.SliceData(m))), len(m)/paging.UnitBytes)}
}

// TableOf treats all of m as the table of a separately mapped extent. It is valid while m is
// mapped.
func TableOf(m []byte) Generations {
	return Generations{unsafe.Slice((*uint64)(unsafe.Pointer(unsafe.SliceData(m))), len(m)/8)}
}

// Load returns the generation of the slot at the given byte offset.
func (g Generations) Load(offset uint64) paging.Generation {
	return paging.Generation(atomic.LoadUint64(&g.table[offset/paging.UnitBytes]))
}

// Unchanged reports whether a slot still has the given generation. If so, the caller's earlier reads
// of the slot saw the page of that generation.
func (g Generations) Unchanged(offset uint64, generation paging.Generation) bool {
	loadBarrier()
	return g.Load(offset) == generation
}

// Increment invalidates all references to a slot and returns its new generation. Call StoreBarrier
// before overwriting the slot. Increment faults in any process but the extent's creator.
func (g Generations) Increment(offset uint64) paging.Generation {
	return paging.Generation(atomic.AddUint64(&g.table[offset/paging.UnitBytes], 1))
}
