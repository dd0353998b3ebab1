package tier

import (
	"runtime"

	"github.com/kvtier/kvtier/paging"
)

// awaitSettled waits until a tier has let go of memory; false if it has not when
// the time to stop is up.
func (h *Hierarchy) awaitSettled(err error) bool {
	done := paging.PendingIO(err)
	if done == nil {
		return true
	}
	select {
	case <-done:
		return true
	case <-h.ctx.Done():
		return false
	}
}

// freeWhenSettled gives back a slot that a medium may still write to. A disk is waited for until the time to stop is up; a
// device until Close begins, as it may never tell.
func (h *Hierarchy) freeWhenSettled(n *namespace, part int, ref Ref, from paging.Tier, err error) {
	until := h.ctx
	if from == paging.TierHBM {
		until = h.intake
	}
	select {
	case <-paging.PendingIO(err):
		h.mu.Lock()
		defer h.mu.Unlock()
		h.freeAside(n, part, ref)
	case <-until.Done():
	}
}

// late reports whether a medium still uses memory though its call has returned, with err.
func late(err error) bool {
	done := paging.PendingIO(err)
	if done == nil {
		return false
	}
	select {
	case <-done:
		return false
	default:
		return true
	}
}

// inUse is what a device that failed may still use, though the call that named it is over.
type inUse struct {
	errs   []error   // of the call, where it is late
	slots  []Ref     // in RAM: it may write to them
	device []Ref     // its own slots: the same
	blocks []blockID // pinned: it may read their pages
	memory []byte    // of no tier: it may write to it
}

// keepFor keeps from everybody what a device may still use, until it has let go: after
// Close if the device cannot tell. Nobody waits for it. Requires Hierarchy.mu.
func (h *Hierarchy) keepFor(u inUse) {
	if len(u.errs) == 0 || h.mu.closed {
		return
	}
	// Owner: the Hierarchy. Exit: when the device has let go, or Close begins. Bound: the
	// calls that were under way when the device failed: it gets no others.
	h.workers.Go(func() {
		for _, err := range u.errs {
			select {
			case <-paging.PendingIO(err):
			case <-h.intake.Done():
				return
			}
		}
		runtime.KeepAlive(u.memory)
		h.mu.Lock()
		defer h.mu.Unlock()
		h.cfg.Arena.Free(u.slots...)
		h.cfg.Device.Free(u.device...)
		for _, id := range u.blocks {
			h.unpin(id, h.mu.index.at(id))
		}
	})
}
