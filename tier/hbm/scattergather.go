package hbm

import (
	"errors"
	"fmt"
	"os"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// This file copies pages between the tier and an engine's own device memory, where a page consists
// of several spans, such as one per layer. Gather collects the spans into a contiguous page, and
// Scatter does the reverse. The engine's memory is either staging that this tier allocates
// (NewStaging), or a region that the engine exports (NewRegion).

// Gather implements tier.ScatterGatherer.
func (a *Arena) Gather(pages []tier.Page, from [][]tier.Span, refs []tier.Ref, host [][]byte, errs []error) {
	a.closeMu.RLock()
	defer a.closeMu.RUnlock()

	if a.failIfClosed(errs) {
		return
	}

	items := make([]pageTransfer, len(pages))
	for i, p := range pages {
		items[i] = pageTransfer{bytes: int64(p.Bytes), acceptAnyChecksum: true, dst: host[i]}
		if refs[i] != 0 {
			items[i].slot = a.Addr(refs[i])
			items[i].gather = spanCopies(items[i].slot, from[i], true /* gather */)
		} else {
			items[i].gather = sourceCopies(from[i])
			items[i].noSlot = true
		}
	}

	a.transferIsolated(items, errs)
	for i := range pages {
		pages[i].Checksum = items[i].checksum
	}
}

// sourceCopies converts spans to copies whose destination the lane fills in.
func sourceCopies(from []tier.Span) []gpu.Copy {
	out := make([]gpu.Copy, len(from))
	for i, s := range from {
		out[i] = gpu.Copy{Src: gpu.Addr(s.Addr), Bytes: s.Bytes}
	}
	return out
}

// spanCopies returns the copies between a contiguous page and its spans: into the page if gather is
// set, otherwise out of it.
func spanCopies(at gpu.Addr, spans []tier.Span, gather bool) []gpu.Copy {
	out := make([]gpu.Copy, len(spans))
	for i, s := range spans {
		out[i] = gpu.Copy{Dst: at, Src: gpu.Addr(s.Addr), Bytes: s.Bytes}
		if !gather {
			out[i].Dst, out[i].Src = out[i].Src, out[i].Dst
		}
		at += gpu.Addr(s.Bytes)
	}
	return out
}

// Scatter implements tier.ScatterGatherer.
func (a *Arena) Scatter(pages []tier.Page, refs []tier.Ref, host [][]byte, to [][]tier.Span, errs []error) {
	a.closeMu.RLock()
	defer a.closeMu.RUnlock()

	if a.failIfClosed(errs) {
		return
	}

	items := make([]pageTransfer, len(refs))
	for i := range refs {
		item := pageTransfer{
			scatter:      to[i],
			src:          host[i],
			bytes:        int64(pages[i].Bytes),
			wantChecksum: pages[i].Checksum,
		}

		// Choose what to verify: the source slot, or else a destination that the device can
		// checksum.
		switch {
		case refs[i] != 0:
			item.slot = a.Addr(refs[i])
			item.src = nil
		case len(to[i]) == 1 && canChecksumOnDevice(gpu.Addr(to[i][0].Addr), item.bytes):
			item.slot = gpu.Addr(to[i][0].Addr)
		default:
			item.noSlot = true
		}
		items[i] = item
	}
	a.transferIsolated(items, errs)
}

// failIfClosed reports whether the arena is closed, and sets every error to paging.ErrClosed if so
// and to nil otherwise. The caller holds a.closeMu.
func (a *Arena) failIfClosed(errs []error) bool {
	for i := range errs {
		errs[i] = nil
		if a.closed {
			errs[i] = paging.ErrClosed
		}
	}
	return a.closed
}

// transferIsolated is like transfer, but if the batch contains an invalid engine address it retries
// page by page, so that only the bad pages fail.
func (a *Arena) transferIsolated(items []pageTransfer, errs []error) {
	a.transfer(items, errs)
	if len(items) < 2 || !errors.Is(errs[0], paging.ErrInvalid) {
		return
	}
	for i := range items {
		a.transfer(items[i:i+1], errs[i:i+1])
	}
}

// sharedMemory implements tier.SharedMemory.
type sharedMemory struct {
	arena *Arena
	mem   gpu.Mem
	file  *os.File // nil for engine memory
	bytes int64    // charged to the budget
}

// NewStaging allocates device memory that the engine can write. It returns paging.ErrNoSpace if the
// staging budget is exhausted.
func (a *Arena) NewStaging(bytes int64) (tier.SharedMemory, error) {
	granule := max(a.cfg.Device.Info().GranuleBytes, paging.UnitBytes)
	bytes = (bytes + granule - 1) / granule * granule
	if err := a.ReserveStaging(bytes); err != nil {
		return nil, err
	}

	m, err := a.cfg.Device.Alloc(bytes, gpu.Shared)
	if err != nil {
		a.ReleaseStaging(bytes)
		return nil, fmt.Errorf("allocate device staging: %w", deviceError(err))
	}

	f, err := m.Export()
	if err != nil {
		a.ReleaseStaging(bytes)
		return nil, fmt.Errorf("export device staging: %w", errors.Join(deviceError(err), m.Free()))
	}
	return &sharedMemory{arena: a, mem: m, file: f, bytes: bytes}, nil
}

// NewRegion imports device memory of exactly the given size that an engine exported. The caller
// keeps f. The region outlives the engine. It returns paging.ErrInvalid if the memory is not
// writable or could be resized.
func (a *Arena) NewRegion(f *os.File, bytes int64) (tier.SharedMemory, error) {
	m, err := a.cfg.Device.Import(f, bytes, gpu.ReadWrite)
	if err != nil {
		return nil, fmt.Errorf(
			"import a region of %d bytes (it must be memory exported from this node's device, %s): %w",
			bytes,
			a.cfg.Device.Info().Name,
			deviceError(err),
		)
	}
	return &sharedMemory{arena: a, mem: m}, nil
}

// Addr implements tier.SharedMemory.
func (s *sharedMemory) Addr() uint64 { return uint64(s.mem.Addr()) }

// Bytes implements tier.SharedMemory.
func (s *sharedMemory) Bytes() int64 { return s.mem.Size() }

// FD implements tier.SharedMemory.
func (s *sharedMemory) FD() int {
	if s.file == nil {
		return -1
	}
	return int(s.file.Fd())
}

// Close implements tier.SharedMemory.
func (s *sharedMemory) Close() error {
	var err error
	if s.file != nil {
		err = s.file.Close()
	}
	err = errors.Join(err, s.mem.Free())
	s.arena.ReleaseStaging(s.bytes)
	return err
}
