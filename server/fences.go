package server

import (
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/rpc"
)

// Fences order the work of an engine's device with what the node does with the same
// memory, without the engine waiting for its device first. The node waits on the CPU
// and never queues a wait on its own device: a fence that is not signalled holds up
// the one call that named it, until its timeout, or keeps the pages of the leases
// that named it, until the engine's process is gone.

// fencePoll is how often the fences of leases are looked at.
const fencePoll = 2 * time.Millisecond

// fences are those of one attachment. Guarded by its mu; the slots stay mapped while
// they have users, who need no lock.
type fences struct {
	mem     *shm.Memory // nil: the engine did not ask for them, or is gone
	id      paging.ExtentID
	polling bool
	users   int // that may read and raise slots
	calls   int // of these, that may touch memory of the engine
}

// open makes the slots.
func (f *fences) open(id paging.ExtentID) (err error) {
	f.id = id
	if f.mem, err = shm.CreateFences("kvtier-fences"); err != nil {
		return fmt.Errorf("fence slots: %w", err)
	}
	return nil
}

func (f *fences) extents() []shm.Extent {
	if f.mem == nil {
		return nil
	}
	return []shm.Extent{{ID: f.id, Kind: shm.KindFences, Bytes: f.mem.Size(), FD: f.mem.FD()}}
}

// useFences counts a user of the slots that all of some fences name; doneFences ends
// the use. ErrInvalid for a slot that there is not. Fences that are nil name none.
func (a *attachment) useFences(all ...*rpc.Fence) (slots shm.Fences, err error) {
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
			return shm.Fences{}, fmt.Errorf("fence slot %d: the attachment has %d (attach with fences): %w", f.Slot, slots.Slots(), paging.ErrInvalid)
		}
	}
	a.fences.users++
	return slots, nil
}

func (a *attachment) doneFences() {
	a.mu.Lock()
	a.fences.users--
	over := a.fences.take(a.state)
	a.mu.Unlock()
	if over != nil {
		a.handing.Lock() // its descriptor may be on its way
		a.node.freeFences(over)
		a.handing.Unlock()
	}
}

// beginCall counts a user of the slots as a call that may touch memory of the engine.
func (a *attachment) beginCall() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.state != attached { // it may have been told already that there are no more
		return errDetached
	}
	a.fences.calls++
	return nil
}

func (a *attachment) endCall() {
	a.mu.Lock()
	a.fences.calls--
	a.fences.tell(a.state)
	a.mu.Unlock()
	a.doneFences()
}

// tell says to an engine whose stream is over when no call touches its memory any
// more: one that has no answer cannot know it otherwise.
func (f *fences) tell(s attachState) {
	if s != attached && f.calls == 0 && f.mem != nil {
		shm.FencesOf(f.mem.Bytes()).End()
	}
}

// take returns the memory of an attachment that is gone, of which nobody uses the
// slots any more.
func (f *fences) take(s attachState) *shm.Memory {
	if s != gone || f.users > 0 {
		return nil
	}
	mem := f.mem
	f.mem = nil
	return mem
}

func (n *node) freeFences(mem *shm.Memory) {
	if mem == nil {
		return
	}
	if err := mem.Close(); err != nil {
		n.log.Error("fence slots stay mapped", "error", err)
	}
}

// still tells whether a fence has not been reached; nil: there is none.
func (f *fenced) still(unless *rpc.Fence) func() bool {
	if unless == nil {
		return nil
	}
	return func() bool { return f.slots.Load(int(unless.Slot)) < unless.Value }
}

// fenced is a call that waits for one fence and signals another. Either may be nil.
type fenced struct {
	a            *attachment
	slots        shm.Fences
	wait, signal *rpc.Fence
	lost         bool // the device may still write to the engine's memory, and the node ends
}

// fenced begins such a call, which ends with end. unless is for still.
func (a *attachment) fenced(wait, signal, unless *rpc.Fence) (fenced, error) {
	slots, err := a.useFences(wait, signal, unless)
	if err != nil {
		return fenced{}, err
	}
	if err := a.beginCall(); err != nil {
		a.doneFences()
		return fenced{}, err
	}
	return fenced{a: a, slots: slots, wait: wait, signal: signal}, nil
}

// end signals that the call is over, whatever came of it: what waits for that on a
// device must not wait for ever. Of a call that is lost only the end of the process says so.
func (f *fenced) end() {
	if f.lost {
		return
	}
	if f.signal != nil {
		f.slots.Advance(int(f.signal.Slot), f.signal.Value)
	}
	f.a.endCall()
}

// await waits for the engine, once. ErrExpired if it did not signal in time.
func (f *fenced) await(ctx context.Context) error {
	w := f.wait
	if w == nil {
		return nil
	}
	f.wait = nil
	ctx, cancel := context.WithTimeoutCause(ctx, w.Timeout, fmt.Errorf("its engine did not signal it within %v", w.Timeout))
	defer cancel()
	defer context.AfterFunc(f.a.life, cancel)() //nolint:contextcheck // whose slots they are
	err := f.slots.Await(ctx, int(w.Slot), w.Value)
	if err != nil {
		f.a.node.counters.fencesExpired.Add(1)
	}
	return err
}

// ReleaseAfter implements rpc.Reader.
func (a *attachment) ReleaseAfter(ids []uint64, f *rpc.Fence) error {
	if _, err := a.useFences(f); err != nil {
		return err
	}
	defer a.doneFences() // after mu is free again
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, id := range ids {
		a.leases.releaseAfter(id, *f)
	}
	if a.fences.polling || len(a.leases.fenced) == 0 || a.state == gone {
		return nil
	}
	a.fences.polling = true
	a.fences.users++
	a.node.workers.Go(func() { // owner: the node; exits with the last such lease or the attachment; one an attachment
		defer a.doneFences()
		a.pollFences()
	})
	return nil
}

// pollFences ends leases whose fence is reached until none waits.
func (a *attachment) pollFences() {
	tick := time.NewTicker(fencePoll)
	defer tick.Stop()
	for {
		a.mu.Lock()
		slots := shm.FencesOf(a.fences.mem.Bytes()) // it stays as long as it is used
		ended := a.leases.reached(func(f rpc.Fence) bool { return slots.Load(int(f.Slot)) >= f.Value })
		a.fences.polling = len(a.leases.fenced) > 0
		goOn := a.fences.polling
		a.mu.Unlock()
		for _, h := range ended {
			if !h.Release() {
				a.node.counters.leasesLost.Add(1)
			}
		}
		if !goOn {
			return
		}
		select {
		case <-tick.C:
		case <-a.life.Done():
			return
		}
	}
}
