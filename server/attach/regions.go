package attach

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Limits per attachment.
const (
	maxRegions      = 16
	regionFDTimeout = 5 * time.Second // the descriptor travels on a different socket than the call
)

// mappedRegionsPerRAM limits the regions that the node maps, as a multiple of the RAM tier. Engines
// choose their sizes, and could otherwise exhaust the node's address space.
const mappedRegionsPerRAM = 4

// regionTable holds an engine's regions: the memory files that it has shared so that the node can
// read pages from them. The engine first sends a descriptor over the fd socket, labeled with a
// handle, and then calls RegisterRegion with the same handle. A region lasts as long as the
// attachment.
//
// It is safe for concurrent use.
type regionTable struct {
	serving context.Context // limits the wait for a descriptor to close

	mu       sync.Mutex // acquired after Attachment.mu
	byID     map[uint32]*region
	lastID   uint32
	pending  []regionFD    // received but not yet registered; oldest first, at most maxRegions
	arrived  chan struct{} // closed when pending grows
	detached bool          // no new descriptors or regions are accepted
}

// regionFD is a descriptor received over the fd socket.
type regionFD struct {
	handle uint32
	file   *os.File
	bytes  int64
}

// RegisterRegion validates the layout of a memory file sent by the engine and returns its region ID.
// It retains r.Parts.
func (a *Attachment) RegisterRegion(
	ctx context.Context,
	ns paging.NamespaceID,
	r *kvtierv1.RegisterRegionRequest,
) (uint32, error) {
	// Take the descriptor first, so that it is closed even if the request is invalid.
	fd, err := a.regions.awaitFD(ctx, r.Handle)
	if err != nil {
		return 0, err
	}

	reg := &region{namespace: ns, blocks: r.Blocks}
	if reg.layout, err = a.resolveLayout(ns); err == nil {
		err = reg.setLayout(r.Parts, uint64(fd.bytes))
	}
	if err == nil {
		reg.file, err = shm.OpenFile(fd.file, fd.bytes)
	}
	if err != nil {
		a.regions.closeUntrusted(fd.file)
		return 0, err
	}

	reg.mapWithin(a.mgr.mapLimiter, a.caller.Tenant, fd.bytes)
	id, err := a.regions.add(reg)
	if err != nil {
		return 0, errors.Join(err, reg.close())
	}
	return id, nil
}

// ReceiveRegionFD takes ownership of a descriptor sent by the engine and keeps it for
// RegisterRegion.
func (a *Attachment) ReceiveRegionFD(e shm.Extent) { a.regions.receiveFD(e) }

// receiveFD takes ownership of a descriptor sent by the engine and keeps it for awaitFD.
func (t *regionTable) receiveFD(e shm.Extent) {
	fd := regionFD{uint32(e.ID), e.File(), e.Bytes}
	unwanted := fd.file

	t.mu.Lock()
	if !t.detached {
		unwanted = t.addPendingLocked(fd)
	}
	t.mu.Unlock()

	if unwanted != nil {
		t.closeUntrusted(unwanted)
	}
}

// closeUntrusted closes a file supplied by the engine. That can block indefinitely, so no lock may
// be held. It stops waiting at shutdown.
func (t *regionTable) closeUntrusted(f *os.File) {
	shm.CloseUntrusted(t.serving, func() { _ = f.Close() })
}

// addPendingLocked queues a descriptor. It may return a file for the caller to close: fd's own if
// the handle is a duplicate, or the oldest one if the queue is full.
func (t *regionTable) addPendingLocked(fd regionFD) (unwanted *os.File) {
	if t.pendingIndexLocked(fd.handle) >= 0 {
		return fd.file
	}
	if len(t.pending) == maxRegions {
		unwanted = t.pending[0].file
		t.pending = slices.Delete(t.pending, 0, 1)
	}

	t.pending = append(t.pending, fd)
	if t.arrived != nil {
		close(t.arrived)
		t.arrived = nil
	}
	return unwanted
}

// pendingIndexLocked returns the index in t.pending of the descriptor with the given handle, or -1.
func (t *regionTable) pendingIndexLocked(handle uint32) int {
	return slices.IndexFunc(t.pending, func(fd regionFD) bool { return fd.handle == handle })
}

// popPending removes the descriptor with the given handle. If it has not arrived yet, popPending
// returns a channel that is closed at the next arrival.
func (t *regionTable) popPending(handle uint32) (fd regionFD, retry <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if i := t.pendingIndexLocked(handle); i >= 0 {
		fd = t.pending[i]
		t.pending = slices.Delete(t.pending, i, i+1)
		return fd, nil
	}
	if t.arrived == nil {
		t.arrived = make(chan struct{})
	}
	return regionFD{}, t.arrived
}

// awaitFD waits for a descriptor to arrive over the fd socket. The caller takes ownership of it.
func (t *regionTable) awaitFD(ctx context.Context, handle uint32) (regionFD, error) {
	ctx, cancel := context.WithTimeout(ctx, regionFDTimeout)
	defer cancel()

	for {
		fd, retry := t.popPending(handle)
		if retry == nil {
			return fd, nil
		}

		select {
		case <-retry:
		case <-ctx.Done():
			return regionFD{}, fmt.Errorf("no descriptor with handle %d was accepted on the fd socket: %w",
				handle, paging.ErrInvalid)
		}
	}
}

// add registers a region and returns its ID.
func (t *regionTable) add(r *region) (uint32, error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.detached {
		return 0, errDetached
	}
	if len(t.byID) >= maxRegions {
		return 0, fmt.Errorf("attachment has reached the limit of %d regions; attach again: %w",
			maxRegions, paging.ErrUnavailable)
	}

	if t.byID == nil {
		t.byID = map[uint32]*region{}
	}
	t.lastID++
	t.byID[t.lastID] = r
	return t.lastID, nil
}

// find validates an access to a region and returns the region.
func (t *regionTable) find(
	id uint32,
	ns paging.NamespaceID,
	parts paging.PartSet,
	blocks []uint32,
	hashCount int,
) (*region, error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	r := t.byID[id]
	switch {
	case r == nil || t.detached:
		return nil, fmt.Errorf("region %d: %w", id, paging.ErrNotFound)
	case r.namespace != ns:
		return nil, fmt.Errorf("region %d holds pages of another namespace: %w", id, paging.ErrInvalid)
	case !r.parts.Contains(parts):
		return nil, fmt.Errorf("region %d has parts %v, not %v: %w", id, r.parts, parts, paging.ErrInvalid)
	case len(blocks) != hashCount:
		return nil, fmt.Errorf("region_blocks has %d entries for %d block hashes: %w",
			len(blocks), hashCount, paging.ErrInvalid)
	}

	// setLayout has checked only that the first r.blocks blocks lie inside the memory.
	for i, b := range blocks {
		if b >= r.blocks {
			return nil, fmt.Errorf("region_blocks[%d] is %d, but the region has %d blocks: %w",
				i, b, r.blocks, paging.ErrInvalid)
		}
	}
	return r, nil
}

// freeRegions closes the files of regions, and logs any error.
func (p *memoryPool) freeRegions(regions []*region) {
	for _, r := range regions {
		if err := r.close(); err != nil {
			p.log.Error("failed to close an engine's memory file", "error", err)
		}
	}
}

// detach stops the table from accepting descriptors and regions.
func (t *regionTable) detach() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.detached = true
}

// takePending removes all unregistered descriptors for the caller to close.
func (t *regionTable) takePending() []regionFD {
	t.mu.Lock()
	defer t.mu.Unlock()
	pending := t.pending
	t.pending = nil
	return pending
}

// takeAll empties the table and returns the regions for the caller to close.
func (t *regionTable) takeAll() []*region {
	t.mu.Lock()
	defer t.mu.Unlock()
	regions := slices.Collect(maps.Values(t.byID))
	t.byID = nil
	return regions
}
