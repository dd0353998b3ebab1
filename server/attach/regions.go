package attach

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/prometheus/procfs"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// Limits per attachment.
const (
	maxRegions      = 16
	maxPieces       = 4096
	maxTotalPieces  = 16384           // total pieces over all parts of a region
	regionFDTimeout = 5 * time.Second // the descriptor travels on a different socket than the call
)

// regionTable holds an engine's regions: the memory that it has exported so that the node can copy
// pages to or from it. The engine first sends a descriptor over the fd socket, labeled with a
// handle, and then calls RegisterRegion with the same handle. The table is guarded by
// Attachment.mu.
type regionTable struct {
	byID    map[uint32]*region
	lastID  uint32
	pending []regionFD    // received but not yet registered; oldest first, at most maxRegions
	arrived chan struct{} // closed when pending grows
}

// regionFD is a descriptor received over the fd socket.
type regionFD struct {
	handle uint32
	file   *os.File
	bytes  int64
	kind   shm.Kind
}

// withLivenessCheck returns a check that passes if sourceUnchanged, which may be nil, passes and
// the engine is still running. Exported device memory is freed with its process, and its contents
// are undefined afterwards.
func (a *Attachment) withLivenessCheck(sourceUnchanged func() bool) func() bool {
	return func() bool { return (sourceUnchanged == nil || sourceUnchanged()) && processAlive(a.caller.PID) }
}

// processAlive reports whether a process has not started to exit. It returns false for pid 0, which
// denotes a process in another PID namespace.
func processAlive(pid int32) bool {
	if pid == 0 {
		return false
	}

	var stat procfs.ProcStat
	proc, err := procfs.NewProc(int(pid))
	if err == nil {
		stat, err = proc.Stat()
	}
	if err != nil {
		// The process is gone, or /proc hides it from this user.
		return !errors.Is(syscall.Kill(int(pid), 0), syscall.ESRCH)
	}

	// An exiting process loses its address space before its device files are closed.
	return stat.VSize != 0
}

// ReceiveRegionFD takes ownership of a descriptor sent by the engine and keeps it for
// RegisterRegion.
func (a *Attachment) ReceiveRegionFD(e shm.Extent) {
	fd := regionFD{uint32(e.ID), e.File(), e.Bytes, e.Kind}
	unwanted := fd.file
	a.mu.Lock()
	if a.state == attached && (a.hbm != nil || fd.kind == shm.KindFile) {
		unwanted = a.regions.addPending(fd)
	}
	a.mu.Unlock()
	if unwanted != nil {
		a.closeUntrusted(unwanted)
	}
}

// closeUntrusted closes a file supplied by the engine. That can block indefinitely, so no lock may
// be held. It stops waiting at shutdown.
func (a *Attachment) closeUntrusted(f *os.File) {
	shm.CloseUntrusted(a.mgr.serving, func() { _ = f.Close() })
}

// addPending queues a descriptor. It may return a file for the caller to close: fd's own if the
// handle is a duplicate, or the oldest one if the queue is full.
func (t *regionTable) addPending(fd regionFD) (unwanted *os.File) {
	if t.pendingIndex(fd.handle) >= 0 {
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

// pendingIndex returns the index in t.pending of the descriptor with the given handle, or -1.
func (t *regionTable) pendingIndex(handle uint32) int {
	return slices.IndexFunc(t.pending, func(fd regionFD) bool { return fd.handle == handle })
}

// popPending removes the descriptor with the given handle. If it has not arrived yet, popPending
// returns a channel that is closed at the next arrival.
func (t *regionTable) popPending(handle uint32) (fd regionFD, retry <-chan struct{}) {
	if i := t.pendingIndex(handle); i >= 0 {
		fd = t.pending[i]
		t.pending = slices.Delete(t.pending, i, i+1)
		return fd, nil
	}
	if t.arrived == nil {
		t.arrived = make(chan struct{})
	}
	return regionFD{}, t.arrived
}

// takePending removes all unregistered descriptors for the caller to close.
func (t *regionTable) takePending() []regionFD {
	pending := t.pending
	t.pending = nil
	return pending
}

// takeIdle empties the table and returns the memory of idle regions for the caller to close. A
// region still in use is freed by its last user.
func (t *regionTable) takeIdle() (idle []tier.SharedMemory) {
	for _, r := range t.byID {
		if r.users > 0 {
			r.dropped = true
		} else {
			idle = append(idle, r.mem)
		}
	}
	t.byID = nil
	return idle
}

// add registers a region and returns its ID.
func (t *regionTable) add(r *region) (uint32, error) {
	if len(t.byID) >= maxRegions {
		return 0, fmt.Errorf("attachment has reached the limit of %d regions; drop some: %w",
			maxRegions, paging.ErrUnavailable)
	}
	if t.byID == nil {
		t.byID = map[uint32]*region{}
	}

	t.lastID++
	t.byID[t.lastID] = r
	return t.lastID, nil
}

// awaitRegionFD waits for a descriptor to arrive over the fd socket.
func (a *Attachment) awaitRegionFD(ctx context.Context, handle uint32) (regionFD, error) {
	ctx, cancel := context.WithTimeout(ctx, regionFDTimeout)
	defer cancel()

	for {
		a.mu.Lock()
		fd, retry := a.regions.popPending(handle)
		a.mu.Unlock()

		if retry == nil {
			return fd, nil
		}

		select {
		case <-retry:
		case <-ctx.Done():
			return regionFD{}, fmt.Errorf(
				"no descriptor with handle %d was accepted on the fd socket (device memory requires an HBM tier and device_pool): %w",
				handle,
				paging.ErrInvalid,
			)
		}
	}
}

// RegisterRegion validates the layout of memory exported by the engine and returns its region ID.
// It retains r.Parts.
func (a *Attachment) RegisterRegion(
	ctx context.Context,
	ns paging.NamespaceID,
	r *kvtierv1.RegisterRegionRequest,
) (uint32, error) {
	fd, err := a.awaitRegionFD(ctx, r.Handle)
	if err != nil {
		return 0, err
	}

	reg := &region{namespace: ns, blocks: r.Blocks}
	if reg.layout, err = a.resolveLayout(ns); err == nil {
		err = reg.setLayout(r.Parts, uint64(fd.bytes))
	}
	if err != nil {
		a.closeUntrusted(fd.file)
		return 0, err
	}

	if err := a.openRegion(reg, fd); err != nil {
		return 0, err
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	if a.state != attached {
		return 0, errors.Join(errDetached, reg.mem.Close())
	}

	id, err := a.regions.add(reg)
	if err != nil {
		return 0, errors.Join(err, reg.mem.Close())
	}
	return id, nil
}

// openRegion imports the memory behind a descriptor and takes ownership of the descriptor.
func (a *Attachment) openRegion(r *region, fd regionFD) (err error) {
	if fd.kind == shm.KindFile {
		if r.file, err = shm.OpenFile(fd.file, fd.bytes); err != nil {
			a.closeUntrusted(fd.file)
			return err
		}
		r.mem = r.file
		return nil
	}
	defer a.closeUntrusted(fd.file)

	if a.caller.PID == 0 {
		return fmt.Errorf(
			"cannot import device memory: the engine's process is not visible to the node; share the PID namespace (docker run --pid): %w",
			paging.ErrDenied,
		)
	}
	r.mem, err = a.hbm.NewRegion(fd.file, fd.bytes)
	return err
}

// acquireRegion validates an access to a region and takes a reference to it.
func (a *Attachment) acquireRegion(
	id uint32,
	ns paging.NamespaceID,
	parts paging.PartSet,
	blocks []uint32,
	hashCount int,
) (*region, error) {
	a.mu.Lock()
	defer a.mu.Unlock()

	r := a.regions.byID[id]
	switch {
	case r == nil || a.state != attached:
		return nil, fmt.Errorf("region %d: %w", id, paging.ErrNotFound)
	case r.namespace != ns:
		return nil, fmt.Errorf("region %d holds pages of another namespace: %w", id, paging.ErrInvalid)
	case !r.parts.Contains(parts):
		return nil, fmt.Errorf("region %d has parts %v, not %v: %w",
			id, r.parts, parts, paging.ErrInvalid)
	case len(blocks) != hashCount:
		return nil, fmt.Errorf("region_blocks has %d entries for %d block hashes: %w",
			len(blocks), hashCount, paging.ErrInvalid)
	}

	for i, b := range blocks {
		if b >= r.blocks {
			return nil, fmt.Errorf("region_blocks[%d] is %d, but the region has %d blocks: %w",
				i, b, r.blocks, paging.ErrInvalid)
		}
	}
	r.users++
	return r, nil
}

// releaseRegion undoes acquireRegion.
func (a *Attachment) releaseRegion(r *region) {
	a.mu.Lock()
	r.users--
	lastUser := r.dropped && r.users == 0
	a.mu.Unlock()
	if lastUser {
		a.mgr.memory.freeDevice([]tier.SharedMemory{r.mem})
	}
}

// DropRegion unregisters a region. It returns paging.ErrUnavailable while the region is in use.
func (a *Attachment) DropRegion(id uint32) error {
	a.mu.Lock()
	r := a.regions.byID[id]
	if r != nil && r.users > 0 {
		defer a.mu.Unlock()
		return fmt.Errorf("region %d is in use by %d calls or reservations; finish them first: %w",
			id, r.users, paging.ErrUnavailable)
	}

	delete(a.regions.byID, id)
	a.mu.Unlock()
	if r != nil {
		a.mgr.memory.freeDevice([]tier.SharedMemory{r.mem})
	}
	return nil
}
