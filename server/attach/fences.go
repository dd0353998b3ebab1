package attach

import (
	"context"
	"fmt"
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

// fencePollInterval is how often the fences of released leases are checked.
const fencePollInterval = 2 * time.Millisecond

// fenceTable owns an attachment's fence slots. It is guarded by Attachment.mu. The slots stay
// mapped while they have users, who access them without the lock.
type fenceTable struct {
	mem     *shm.Memory // nil if not requested, or already freed
	id      paging.ExtentID
	polling bool // a pollFences goroutine is running
	users   int  // references to the mapping
	calls   int  // users that may also access the engine's memory
}

// open allocates the slots.
func (f *fenceTable) open(id paging.ExtentID) (err error) {
	f.id = id
	if f.mem, err = shm.CreateFences("kvtier-fences"); err != nil {
		return fmt.Errorf("fence slots: %w", err)
	}
	return nil
}

// extents returns the descriptor to send to the engine, if it requested fences.
func (f *fenceTable) extents() []shm.Extent {
	if f.mem == nil {
		return nil
	}
	return []shm.Extent{{ID: f.id, Kind: shm.KindFences, Bytes: f.mem.Size(), FD: f.mem.FD()}}
}

// acquireFences validates the slots of the non-nil fences and takes a reference to the mapping. On
// success the caller must call releaseFences.
func (a *Attachment) acquireFences(all ...*Fence) (slots shm.Fences, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.state == gone {
		return shm.Fences{}, errDetached
	}
	if a.fences.mem != nil {
		slots = shm.FencesOf(a.fences.mem.Bytes())
	}

	for _, f := range all {
		if f != nil && int(f.Slot) >= slots.Slots() {
			return shm.Fences{}, fmt.Errorf(
				"fence slot %d is out of range: the attachment has %d slots (attach with fences enabled): %w",
				f.Slot, slots.Slots(), paging.ErrInvalid)
		}
	}
	a.fences.users++
	return slots, nil
}

// releaseFences undoes acquireFences.
func (a *Attachment) releaseFences() {
	a.mu.Lock()
	a.fences.users--
	unused := a.fences.takeIfUnused(a.state)
	a.mu.Unlock()
	if unused != nil {
		a.sendFDMu.Lock()
		a.mgr.memory.freeFences(unused)
		a.sendFDMu.Unlock()
	}
}

// beginCall registers a call that may access the engine's memory.
func (a *Attachment) beginCall() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.state != attached { // signalIfQuiescent may already have promised no further access
		return errDetached
	}
	a.fences.calls++
	return nil
}

// endCall undoes beginCall and acquireFences.
func (a *Attachment) endCall() {
	a.mu.Lock()
	a.fences.calls--
	a.fences.signalIfQuiescent(a.state)
	a.mu.Unlock()
	a.releaseFences()
}

// signalIfQuiescent notifies a detached engine, through shared memory, that no call accesses its
// memory any more. An engine that lost a response has no other way to find out.
func (f *fenceTable) signalIfQuiescent(s attachState) {
	if s != attached && f.calls == 0 && f.mem != nil {
		shm.FencesOf(f.mem.Bytes()).End()
	}
}

// takeIfUnused removes the mapping for the caller to close, once the attachment is gone and the
// slots have no users. Otherwise it returns nil.
func (f *fenceTable) takeIfUnused(s attachState) *shm.Memory {
	if s != gone || f.users > 0 {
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

// notReached returns a function that reports whether the engine has not yet signaled abort. It
// returns nil if abort is nil.
func (f *fencedCall) notReached(abort *Fence) func() bool {
	if abort == nil {
		return nil
	}
	return func() bool { return f.slots.Load(int(abort.Slot)) < abort.Value }
}

// fencedCall is a call that waits for one fence and signals another. Either may be nil.
type fencedCall struct {
	a            *Attachment
	slots        shm.Fences
	wait, signal *Fence
	abandoned    bool // shutdown interrupted a device write to the engine's memory
}

// beginFencedCall validates the fences and starts a call. abort is the fence that the caller will
// pass to notReached. Any fence may be nil. On success the caller must call end.
func (a *Attachment) beginFencedCall(wait, signal, abort *Fence) (fencedCall, error) {
	slots, err := a.acquireFences(wait, signal, abort)
	if err != nil {
		return fencedCall{}, err
	}
	if err := a.beginCall(); err != nil {
		a.releaseFences()
		return fencedCall{}, err
	}
	return fencedCall{a: a, slots: slots, wait: wait, signal: signal}, nil
}

// end signals the fence even if the call failed, so that the engine's device never waits forever.
// An abandoned call signals nothing, because its write may still be in flight.
func (f *fencedCall) end() {
	if f.abandoned {
		return
	}
	if f.signal != nil {
		f.slots.Advance(int(f.signal.Slot), f.signal.Value)
	}
	f.a.endCall()
}

// await waits for the engine's fence, or returns paging.ErrExpired. Later calls return immediately.
func (f *fencedCall) await(ctx context.Context) error {
	w := f.wait
	if w == nil {
		return nil
	}

	f.wait = nil
	ctx, cancel := context.WithTimeoutCause(ctx, w.Timeout,
		fmt.Errorf("the engine did not signal it within %v", w.Timeout))
	defer cancel()
	defer context.AfterFunc(f.a.ctx, cancel)() //nolint:contextcheck // also cancelled when the attachment is gone

	err := f.slots.Await(ctx, int(w.Slot), w.Value)
	if err != nil {
		f.a.mgr.counters.fencesExpired.Add(1)
	}
	return err
}

// ReleaseAfter releases the leases once the engine's device reaches f.
func (a *Attachment) ReleaseAfter(ids []uint64, f *Fence) error {
	if _, err := a.acquireFences(f); err != nil {
		return err
	}
	defer a.releaseFences() // runs after mu is unlocked

	a.mu.Lock()
	defer a.mu.Unlock()

	for _, id := range ids {
		a.leases.releaseAfter(id, *f)
	}

	if a.fences.polling || len(a.leases.fenced) == 0 || a.state == gone {
		return nil
	}

	// Start one poller per attachment. It holds its own reference to the slots.
	a.fences.polling = true
	a.fences.users++
	a.mgr.workers.Go(func() {
		defer a.releaseFences()
		a.pollFences()
	})
	return nil
}

// pollFences releases leases as their fences are reached, until none is waiting.
func (a *Attachment) pollFences() {
	tick := time.NewTicker(fencePollInterval)
	defer tick.Stop()

	for {
		a.mu.Lock()
		slots := shm.FencesOf(a.fences.mem.Bytes())
		ended := a.leases.removeSignaled(func(f Fence) bool { return slots.Load(int(f.Slot)) >= f.Value })
		a.fences.polling = len(a.leases.fenced) > 0
		waiting := a.fences.polling
		a.mu.Unlock()

		for _, pins := range ended {
			if !pins.Release() {
				a.mgr.counters.leasesLost.Add(1)
			}
		}

		if !waiting {
			return
		}

		select {
		case <-tick.C:
		case <-a.ctx.Done():
			return
		}
	}
}
