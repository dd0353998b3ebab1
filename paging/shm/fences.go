package shm

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/kvtier/kvtier/paging"
)

// FenceBytes is the size of one attachment's fence memory.
const FenceBytes = paging.UnitBytes

// MaxFence is the largest fence value. Devices compare with wraparound, so a larger value would
// count as negative.
const MaxFence = 1<<63 - 1

const (
	fenceSlotBytes = 8
	maxFencePoll   = time.Millisecond
	minFencePoll   = 20 * time.Microsecond
)

// CreateFences creates zeroed memory for Fences that both sides can write and neither can resize.
func CreateFences(name string) (*Memory, error) { return CreateStaging(name, FenceBytes) }

// Fences is an array of little-endian 64-bit counters shared between processes and their devices. A
// fence is reached once its slot is at least the fence's value. Counters should only increase, but
// other processes are not trusted to respect that.
type Fences struct{ b []byte }

// FencesOf returns a view of b as fences. It is valid as long as b is mapped.
func FencesOf(b []byte) Fences { return Fences{b} }

// Slots returns the number of usable slots. The last slot in memory is reserved for End.
func (f Fences) Slots() int { return max(0, len(f.b)/fenceSlotBytes-1) }

// End signals that the daemon will never touch the engine's memory again. The daemon calls it after
// the attachment's stream and all its calls have ended.
func (f Fences) End() { f.Advance(f.Slots(), 1) }

// Ended reports whether End was called.
func (f Fences) Ended() bool { return f.Load(f.Slots()) > 0 }

func (f Fences) slot(slot int) *uint64 { return (*uint64)(unsafe.Pointer(&f.b[slot*fenceSlotBytes])) }

// Load returns a slot's value. Writes made before the slot was advanced are visible afterwards.
func (f Fences) Load(slot int) uint64 { return atomic.LoadUint64(f.slot(slot)) }

// Advance sets a slot to value unless it is already higher.
func (f Fences) Advance(slot int, value uint64) {
	p := f.slot(slot)
	for old := atomic.LoadUint64(p); old < value; old = atomic.LoadUint64(p) {
		if atomic.CompareAndSwapUint64(p, old, value) {
			return
		}
	}
}

// Await waits until a slot reaches value. It returns ErrExpired if ctx ends first.
func (f Fences) Await(ctx context.Context, slot int, value uint64) error {
	// Poll, because a device cannot wake a thread.
	for pause := minFencePoll; ; pause = min(2*pause, maxFencePoll) {
		have := f.Load(slot)
		if have >= value {
			return nil
		}

		timer := time.NewTimer(pause)
		select {
		case <-timer.C:
		case <-ctx.Done():
			timer.Stop()
			return fmt.Errorf("fence slot %d is at %d, want %d: %w: %w",
				slot, have, value, context.Cause(ctx), paging.ErrExpired)
		}
	}
}
