package tier

import (
	"runtime"

	"github.com/kvtier/kvtier/paging"
)

// awaitPendingIO waits for the abandoned I/O behind err, if any. It returns false if the shutdown
// deadline passes first.
func (h *Hierarchy) awaitPendingIO(err error) bool {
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

// freeAfterPendingIO frees a RAM slot once the abandoned read into it has ended. It waits for a
// disk until the shutdown deadline, but for a device only until Close begins, since a failed device
// may never complete.
func (h *Hierarchy) freeAfterPendingIO(n *namespace, part int, ref Ref, from paging.Tier, err error) {
	until := h.ctx
	if from == paging.TierHBM {
		until = h.acceptCtx
	}
	select {
	case <-paging.PendingIO(err):
		h.mu.Lock()
		defer h.mu.Unlock()
		h.freeReservedLocked(n, part, ref)
	case <-until.Done():
	}
}

// ioStillPending reports whether the abandoned I/O behind err is still running.
func ioStillPending(err error) bool {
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

// pendingBuffers lists memory that a failed device may still access.
type pendingBuffers struct {
	errs   []error   // the PendingIOErrors to wait for
	slots  []Ref     // RAM slots that it may write
	device []Ref     // HBM slots that it may write
	blocks []blockID // pinned blocks that it may read
	memory []byte    // heap memory that it may write
}

// quarantineLocked keeps buffers out of use until the device is done with them, or forever if it
// never reports that. It does not block.
func (h *Hierarchy) quarantineLocked(u pendingBuffers) {
	if len(u.errs) == 0 || h.mu.closed {
		return
	}

	// A failed device accepts no new calls, which bounds the number of these goroutines.
	h.workers.Go(func() {
		for _, err := range u.errs {
			select {
			case <-paging.PendingIO(err):
			case <-h.acceptCtx.Done():
				return
			}
		}

		runtime.KeepAlive(u.memory)
		h.mu.Lock()
		defer h.mu.Unlock()

		h.cfg.Arena.Free(u.slots...)
		h.cfg.Device.Free(u.device...)
		for _, id := range u.blocks {
			h.unpinLocked(id, h.mu.index.at(id))
		}
	})
}
