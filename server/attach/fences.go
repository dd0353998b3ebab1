package attach

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// Fence is a target value for a counter in memory shared with the engine.
//
// Fences order the engine's device work against the node's accesses to the same memory, so that the
// engine need not synchronize with its device first. The node always waits on the CPU, never on its
// own device queue. A fence that is never signaled therefore blocks only the call that named it,
// until the timeout, or pins only the leases that named it, until the process exits.
type Fence struct {
	Slot    uint32
	Value   uint64
	Timeout time.Duration // limits the wait
}

// fenceTable owns an attachment's fence slots (the shared counters), and counts the calls that may
// access the engine's memory. The slots stay mapped while they have users, who access them without
// the lock. It is safe for concurrent use.
type fenceTable struct {
	id      paging.ExtentID   // 0 if the engine requested no fences
	ctx     context.Context   // ends all waits when the attachment is gone
	expired *atomic.Uint64    // counts the waits that failed
	free    func(*shm.Memory) // unmaps the slots if their last user outlives close

	mu       sync.Mutex  // acquired after Attachment.mu
	mem      *shm.Memory // nil if not requested, or already freed
	users    int         // references to the mapping
	calls    int         // users that may also access the engine's memory
	detached bool        // no new calls may begin
	closed   bool        // no new users are allowed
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

// acquire validates the slots of the non-nil fences and takes a reference to the mapping. On success
// the caller must call release.
func (f *fenceTable) acquire(fences ...*Fence) (slots shm.Fences, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.closed {
		return shm.Fences{}, errDetached
	}
	if f.mem != nil {
		slots = shm.FencesOf(f.mem.Bytes())
	}

	// An engine without fences has no slots, so any fence that it names is out of range.
	for _, fence := range fences {
		if fence != nil && int(fence.Slot) >= slots.Slots() {
			return shm.Fences{}, fmt.Errorf(
				"fence slot %d is out of range: the attachment has %d slots (attach with fences enabled): %w",
				fence.Slot, slots.Slots(), paging.ErrInvalid)
		}
	}
	f.users++
	return slots, nil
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

// beginCall validates the fences and registers a call that may access the engine's memory. abort is
// the fence that the caller will pass to newAbortCheck. Any fence may be nil. On success the caller
// must call end on the result.
func (f *fenceTable) beginCall(wait, signal, abort *Fence) (fencedCall, error) {
	slots, err := f.acquire(wait, signal, abort)
	if err != nil {
		return fencedCall{}, err
	}

	// After detach, the engine may already have been promised that its memory is no longer accessed.
	f.mu.Lock()
	detached := f.detached
	if !detached {
		f.calls++
	}
	f.mu.Unlock()

	if detached {
		f.release()
		return fencedCall{}, errDetached
	}
	return fencedCall{table: f, slots: slots, wait: wait, signal: signal}, nil
}

// endCall undoes beginCall.
func (f *fenceTable) endCall() {
	f.mu.Lock()
	f.calls--
	f.signalIfQuiescentLocked()
	f.mu.Unlock()
	f.release()
}

// detach makes later calls to beginCall fail.
func (f *fenceTable) detach() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.detached = true
	f.signalIfQuiescentLocked()
}

// signalIfQuiescentLocked notifies a detached engine, through shared memory, that no call accesses
// its memory any more. An engine that lost a response has no other way to find out.
func (f *fenceTable) signalIfQuiescentLocked() {
	if f.detached && f.calls == 0 && f.mem != nil {
		shm.FencesOf(f.mem.Bytes()).End()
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

// freeFences unmaps fence slots. mem may be nil.
func (p *memoryPool) freeFences(mem *shm.Memory) {
	if mem == nil {
		return
	}
	if err := mem.Close(); err != nil {
		p.log.Error("failed to unmap fence slots", "error", err)
	}
}

// fencedCall is a call that waits for one fence and signals another. Either may be nil.
type fencedCall struct {
	table        *fenceTable
	slots        shm.Fences
	wait, signal *Fence
	abandoned    bool // shutdown interrupted a device write to the engine's memory
}

// newAbortCheck returns a function that returns true as long as the engine has not signaled abort.
// It returns nil if abort is nil.
func (f *fencedCall) newAbortCheck(abort *Fence) func() bool {
	if abort == nil {
		return nil
	}
	return func() bool { return f.slots.Load(int(abort.Slot)) < abort.Value }
}

// end signals f.signal even if the call failed, so that the engine's device never waits forever,
// and unregisters the call. An abandoned call does neither, because its write may still be in
// flight.
func (f *fencedCall) end() {
	if f.abandoned {
		return
	}
	if f.signal != nil {
		f.slots.Advance(int(f.signal.Slot), f.signal.Value)
	}
	f.table.endCall()
}

// await waits for the engine to signal f.wait, or returns paging.ErrExpired. Later calls return
// immediately.
func (f *fencedCall) await(ctx context.Context) error {
	w := f.wait
	if w == nil {
		return nil
	}

	f.wait = nil
	ctx, cancel := context.WithTimeoutCause(ctx, w.Timeout,
		fmt.Errorf("the engine did not signal it within %v", w.Timeout))
	defer cancel()
	defer context.AfterFunc(f.table.ctx, cancel)() //nolint:contextcheck // also cancelled when the attachment is gone

	err := f.slots.Await(ctx, int(w.Slot), w.Value)
	if err != nil {
		f.table.expired.Add(1)
	}
	return err
}
