package shm

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/kvtier/kvtier/paging"
)

// FenceBytes is the memory of the fences of one attachment.
const FenceBytes = paging.UnitBytes

// MaxFence is the highest value of a fence: devices compare in a circle, and take a higher
// one for one behind 0.
const MaxFence = 1<<63 - 1

const (
	fenceBytes    = 8
	fencePollMost = time.Millisecond
	fencePollMin  = 20 * time.Microsecond
)

// CreateFences creates memory for Fences, all of them 0, that its receiver writes too
// and neither side can resize.
func CreateFences(name string) (*Memory, error) { return CreateStaging(name, FenceBytes) }

// Fences are 8-byte slots, little-endian, in memory that several processes and their
// devices write. A slot only rises; a fence is reached when its slot has at least its
// value. Values of other processes are not trusted to rise.
type Fences struct{ b []byte }

// FencesOf is the view of memory as fences, valid as long as the memory.
func FencesOf(b []byte) Fences { return Fences{b} }

// Slots is how many there are to name. One more, the last in the memory, is the
// daemon's: see End.
func (f Fences) Slots() int { return max(0, len(f.b)/fenceBytes-1) }

// End says that the daemon has ended every call of the attachment that could touch
// memory of its engine, and begins none. The daemon calls it, once the stream is over.
func (f Fences) End() { f.Advance(f.Slots(), 1) }

// Ended reports whether End was called.
func (f Fences) Ended() bool { return f.Load(f.Slots()) > 0 }

func (f Fences) slot(slot int) *uint64 { return (*uint64)(unsafe.Pointer(&f.b[slot*fenceBytes])) }

// Load is the value of a slot. What was written before it was raised is seen after it.
func (f Fences) Load(slot int) uint64 { return atomic.LoadUint64(f.slot(slot)) }

// Advance makes a slot at least value.
func (f Fences) Advance(slot int, value uint64) {
	p := f.slot(slot)
	for old := atomic.LoadUint64(p); old < value; old = atomic.LoadUint64(p) {
		if atomic.CompareAndSwapUint64(p, old, value) {
			return
		}
	}
}

// Await waits until a slot has at least value. ErrExpired when ctx ends before.
func (f Fences) Await(ctx context.Context, slot int, value uint64) error {
	for pause := fencePollMin; ; pause = min(2*pause, fencePollMost) { // a device cannot wake a thread
		have := f.Load(slot)
		if have >= value {
			return nil
		}
		timer := time.NewTimer(pause)
		select {
		case <-timer.C:
		case <-ctx.Done():
			timer.Stop()
			return fmt.Errorf("fence slot %d is at %d and was waited for until %d: %w: %w", slot, have, value, context.Cause(ctx), paging.ErrExpired)
		}
	}
}
