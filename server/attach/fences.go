package attach

import (
	"errors"
	"fmt"
	"sync"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// Fence is a target value for a counter in memory shared with the engine. The engine raises the
// counter to cancel a commit from a region, after which it may overwrite the pages at once.
type Fence struct {
	Slot  uint32
	Value uint64
}

// fenceTable owns an attachment's fence slots (the shared counters). The slots stay mapped while
// they have users, who access them without the lock. It is safe for concurrent use.
type fenceTable struct {
	id   paging.ExtentID   // 0 if the engine requested no fences
	free func(*shm.Memory) // unmaps the slots if their last user outlives close

	mu     sync.Mutex  // acquired after Attachment.mu
	mem    *shm.Memory // nil if not requested, or already freed
	users  int         // references to the mapping
	closed bool        // no new users are allowed
}

// open allocates the slots. It must be called before the table is shared.
func (f *fenceTable) open(id paging.ExtentID) (err error) {
	f.id = id
	if f.mem, err = shm.CreateFences("kvtier-fences"); err != nil {
		return fmt.Errorf("fence slots: %w", err)
	}
	return nil
}

// extents returns the descriptor to send to the engine, if it requested fences.
func (f *fenceTable) extents() []shm.Extent {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.mem == nil {
		return nil
	}
	return []shm.Extent{{ID: f.id, Kind: shm.KindFences, Bytes: f.mem.Size(), FD: f.mem.FD()}}
}

// acquire validates a fence and takes a reference to the mapping. It returns a function that reports
// whether the fence has not been reached yet. On success the caller must call release.
func (f *fenceTable) acquire(fence *Fence) (notReached func() bool, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.closed {
		return nil, errDetached
	}

	// An engine without fences has no slots, so any fence that it names is out of range.
	var slots shm.Fences
	if f.mem != nil {
		slots = shm.FencesOf(f.mem.Bytes())
	}
	if int(fence.Slot) >= slots.Slots() {
		return nil, fmt.Errorf(
			"fence slot %d is out of range: the attachment has %d slots (attach with fences enabled): %w",
			fence.Slot, slots.Slots(), paging.ErrInvalid)
	}

	f.users++
	return func() bool { return slots.Load(int(fence.Slot)) < fence.Value }, nil
}

// release undoes acquire. It may free the slots, so the caller must hold no lock of the attachment.
func (f *fenceTable) release() {
	f.mu.Lock()
	f.users--
	unused := f.takeIfUnusedLocked()
	f.mu.Unlock()

	if unused != nil {
		f.free(unused)
	}
}

// close makes later calls to acquire fail. It returns the mapping for the caller to free, or nil if
// the mapping still has users. The last of them then frees it.
func (f *fenceTable) close() *shm.Memory {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closed = true
	return f.takeIfUnusedLocked()
}

// takeIfUnusedLocked removes and returns the mapping once the table is closed and has no users.
// Otherwise it returns nil.
func (f *fenceTable) takeIfUnusedLocked() *shm.Memory {
	if !f.closed || f.users > 0 {
		return nil
	}
	mem := f.mem
	f.mem = nil
	return mem
}

// freeFences frees fence slots, even if the engine keeps their descriptor. mem may be nil.
func (p *memoryPool) freeFences(mem *shm.Memory) {
	if mem == nil {
		return
	}
	if err := errors.Join(mem.Discard(), mem.Close()); err != nil {
		p.log.Error("failed to free fence slots", "error", err)
	}
}
