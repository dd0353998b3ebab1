package shm

import (
	"sync/atomic"
	"unsafe"

	"github.com/kvtier/kvtier/paging"
)

// FenceBytes is the size of one attachment's fence memory.
const FenceBytes = paging.UnitBytes

const fenceSlotBytes = 8

// CreateFences creates zeroed memory for Fences that both sides can write and neither can resize.
func CreateFences(name string) (*Memory, error) { return CreateStaging(name, FenceBytes) }

// Fences is an array of little-endian 64-bit counters shared between processes. A
// fence is reached once its slot is at least the fence's value. Counters should only increase, but
// other processes are not trusted to respect that.
type Fences struct{ b []byte }

// FencesOf returns a view of b as fences. It is valid as long as b is mapped.
func FencesOf(b []byte) Fences { return Fences{b} }

// Slots returns the number of slots.
func (f Fences) Slots() int { return len(f.b) / fenceSlotBytes }

func (f Fences) slot(slot int) *uint64 { return (*uint64)(unsafe.Pointer(&f.b[slot*fenceSlotBytes])) }

// Load returns a slot's value. Writes made before the slot was advanced are visible afterwards, and
// the caller's earlier reads saw no write that follows a later Advance.
func (f Fences) Load(slot int) uint64 {
	loadBarrier()
	return atomic.LoadUint64(f.slot(slot))
}

// Advance sets a slot to value unless it is already higher. Other processes see that before they see
// the caller's later writes.
func (f Fences) Advance(slot int, value uint64) {
	defer StoreBarrier()

	p := f.slot(slot)
	for old := atomic.LoadUint64(p); old < value; old = atomic.LoadUint64(p) {
		if atomic.CompareAndSwapUint64(p, old, value) {
			return
		}
	}
}
