package hbm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/arena"
	"github.com/kvtier/kvtier/tier/storage"
)

// Arena is the HBM tier of one device, and implements storage.Device. The embedded arena.Arena manages
// the extents (device allocations) and the slots in them. This type moves the bytes: each call
// turns its pages into a batch of transfers and runs it on an idle lane, which is a device stream
// with a bounce buffer.
//
// It is safe for concurrent use. Slices from Bytes must not be used after Close.
type Arena struct {
	*arena.Arena[*memory]

	// Immutable.
	cfg   Config
	lanes chan *lane // idle lanes

	closeMu sync.RWMutex           // read-locked during transfers, so that Close waits for them
	closed  bool                   // guarded by closeMu
	failure atomic.Pointer[string] // why the device failed, or nil

	registered struct {
		sync.RWMutex
		mems []gpu.Mem // registered host memory
	}
}

var _ storage.Device = (*Arena)(nil)

// numLanes is the number of concurrent batches. With two, one copies while the other synchronizes.
const numLanes = 2

// Open creates the streams and the first extent, and continues growing in the background. It
// returns paging.ErrInvalid for a bad Config, paging.ErrNoSpace if memory is short, and
// paging.ErrUnavailable if the device fails.
func Open(ctx context.Context, cfg Config) (_ *Arena, err error) {
	if cfg, err = cfg.withDefaults(); err != nil {
		return nil, err
	}

	a := &Arena{cfg: cfg, lanes: make(chan *lane, numLanes)}
	defer func() {
		if errors.Is(err, gpu.ErrArgument) || errors.Is(err, gpu.ErrFault) {
			err = fmt.Errorf("%v: %w", err, paging.ErrUnavailable) //nolint:errorlint // the Config is not at fault
		}
		if err != nil {
			err = errors.Join(err, a.closeLanes())
		}
	}()

	for range numLanes {
		l, err := newLane(cfg.Device) //nolint:contextcheck // a lane lives as long as the tier
		if err != nil {
			return nil, fmt.Errorf("hbm tier: %w", err)
		}
		a.lanes <- l
	}

	a.Arena, err = arena.Open(ctx, arena.Config[*memory]{
		Name:        "HBM tier",
		BudgetBytes: cfg.BudgetBytes,
		ExtentBytes: cfg.ExtentBytes,
		FixedSize:   true,
		Quotas:      cfg.Quotas,
		Create:      cfg.create,
		CheckMemory: cfg.checkMemory,
		ID:          extentID,
		Descriptors: descriptors,
		Changed:     cfg.Changed,
		Logger:      cfg.Logger,
	})
	return a, err
}

// Pool describes the memory to engines.
func (a *Arena) Pool() storage.Pool {
	info := a.cfg.Device.Info()
	return storage.Pool{Driver: info.Driver, Name: info.Name, UUID: info.UUID, ExtentBytes: a.cfg.ExtentBytes,
		MaxExtents: int(a.cfg.BudgetBytes / a.cfg.ExtentBytes)}
}

// Register pins a whole mmap region for direct copies until release is called. If the device
// rejects it, its pages go through a bounce buffer.
func (a *Arena) Register(b []byte) (release func()) {
	m, err := a.cfg.Device.Register(b)
	if err != nil {
		a.cfg.Logger.Warn("failed to register host memory with the device; using a bounce buffer", "bytes", len(b),
			"error", err)
		return func() {}
	}

	a.registered.Lock()
	a.registered.mems = append(a.registered.mems, m)
	a.registered.Unlock()

	return func() {
		a.registered.Lock()
		a.registered.mems = slices.DeleteFunc(a.registered.mems, func(x gpu.Mem) bool { return x == m })
		a.registered.Unlock()
		if err := m.Free(); err != nil {
			a.cfg.Logger.Error("failed to unregister host memory from the device", "bytes", len(b), "error", err)
		}
	}
}

// addrOf returns the device address of host memory, or false if it is not registered.
func (a *Arena) addrOf(b []byte) (gpu.Addr, bool) {
	a.registered.RLock()
	defer a.registered.RUnlock()
	for _, m := range a.registered.mems {
		if at, ok := gpu.AddrIn(m, b); ok {
			return at, true
		}
	}
	return 0, false
}

// Addr returns the device address of a slot.
func (a *Arena) Addr(r storage.Ref) gpu.Addr {
	m, at := a.Memory(r)
	return m.mem.Addr() + gpu.Addr(at)
}

// Bytes implements storage.Arena.
func (a *Arena) Bytes(r storage.Ref, n uint32) []byte {
	m, at := a.Memory(r)
	b := m.mem.Bytes()
	if b == nil {
		return nil
	}
	return b[at : at+int64(n) : at+arena.SlotSize(n)]
}

// Fill implements storage.Device.
func (a *Arena) Fill(pages []storage.Page, src [][]byte, refs []storage.Ref, errs []error) {
	a.closeMu.RLock()
	defer a.closeMu.RUnlock()

	err := paging.ErrClosed
	if !a.closed {
		items := make([]pageTransfer, len(pages))
		for i, p := range pages {
			items[i] = pageTransfer{slot: a.Addr(refs[i]), host: src[i][:p.Bytes], toDevice: true}
		}
		err = a.transfer(items)
	}
	for i := range errs {
		errs[i] = err
	}
}

// LoadAll implements storage.Device. Pages with invalid arguments fail without being transferred.
func (a *Arena) LoadAll(pages []storage.Page, refs []storage.Ref, dst [][]byte, errs []error) {
	a.closeMu.RLock()
	defer a.closeMu.RUnlock()

	items := make([]pageTransfer, 0, len(pages))
	for i, p := range pages {
		if errs[i] = a.CheckLoad(p, refs[i], dst[i]); errs[i] == nil {
			items = append(items, pageTransfer{slot: a.Addr(refs[i]), host: dst[i][:p.Bytes]})
		}
	}

	// Verify the copies rather than the slots, to which an engine may write at any time.
	err := a.transfer(items)
	for i, p := range pages {
		if errs[i] != nil {
			continue
		}
		if errs[i] = err; err == nil && paging.Checksum(dst[i][:p.Bytes]) != p.Checksum {
			errs[i] = fmt.Errorf("the page on the device does not match its checksum: %w", paging.ErrCorrupt)
		}
	}
}

// A probe copies probeCopyBytes at a time, until it reaches probeBytes or probeTime.
const (
	probeCopyBytes = 1 << 20
	probeBytes     = 8 << 20
	probeTime      = 200 * time.Millisecond
)

// Probe implements storage.Device. It uses memory of its own, because the pool may be full or empty.
func (a *Arena) Probe(ctx context.Context) (bytes int64, took time.Duration) {
	a.closeMu.RLock()
	defer a.closeMu.RUnlock()
	if a.closed {
		return 0, 0
	}

	scratch, err := a.cfg.Device.Alloc(probeCopyBytes, gpu.Private)
	if err != nil {
		a.cfg.Logger.Debug("cannot measure the speed of the device", "error", err)
		return 0, 0
	}
	defer scratch.Free() //nolint:errcheck // it fails only if the device has, and closing that frees it

	item := pageTransfer{slot: scratch.Addr(), host: make([]byte, probeCopyBytes)}
	start := time.Now()
	for ; bytes < probeBytes && time.Since(start) < probeTime && ctx.Err() == nil; bytes += probeCopyBytes {
		item.toDevice = !item.toDevice
		if a.transfer([]pageTransfer{item}) != nil { //nolint:contextcheck // a copy cannot be cancelled
			break
		}
	}
	return bytes, time.Since(start)
}

// transfer runs items on a lane. An error applies to all of them. The caller holds a.closeMu and
// has checked that the arena is open.
func (a *Arena) transfer(items []pageTransfer) error {
	if len(items) == 0 {
		return nil
	}
	if reason := a.failure.Load(); reason != nil {
		return fmt.Errorf("%s: %w", *reason, paging.ErrUnavailable)
	}

	l := <-a.lanes
	defer func() { a.lanes <- l }()

	// The device may have failed during the wait for a lane, leaving work queued on this lane.
	if reason := a.failure.Load(); reason != nil {
		return fmt.Errorf("%s: %w", *reason, paging.ErrUnavailable)
	}

	err := l.run(a.addrOf, items)
	if err == nil {
		return nil
	}

	// An address that the device rejects or a temporary lack of device memory only fails this batch.
	err = l.waitForQueuedWork(err)
	recoverable := errors.Is(err, paging.ErrInvalid) || errors.Is(err, paging.ErrNoSpace)
	if !recoverable || paging.PendingIO(err) != nil {
		a.markFailed(err)
	}
	return err
}

// markFailed takes the device out of service.
func (a *Arena) markFailed(err error) {
	reason := "the device failed: " + err.Error()
	if a.failure.CompareAndSwap(nil, &reason) {
		a.cfg.Logger.Error("device failed; bypassing the HBM tier", "error", err)
	}
}

// Alloc implements storage.Arena. After a device failure, its error matches both paging.ErrNoSpace
// and paging.ErrUnavailable.
func (a *Arena) Alloc(tenant string, bytes, owner uint32, numaNode int) (storage.Ref, error) {
	if a.failure.Load() != nil {
		return 0, errors.Join(paging.ErrNoSpace, paging.ErrUnavailable)
	}
	return a.Arena.Alloc(tenant, bytes, owner, numaNode)
}

// Usage implements storage.Tier.
func (a *Arena) Usage() storage.Usage {
	u := a.Arena.Usage()
	if reason := a.failure.Load(); reason != nil && u.State == storage.Ready {
		u.State = storage.Bypass
		u.Reason = *reason
	}
	return u
}

// Close implements storage.Tier. It waits for running batches. Other processes keep their mappings.
func (a *Arena) Close() error {
	a.Stop()
	a.closeMu.Lock()
	defer a.closeMu.Unlock()
	a.closed = true
	return errors.Join(a.closeLanes(), a.Arena.Close())
}

// closeLanes closes the lanes, which must be idle. It is idempotent.
func (a *Arena) closeLanes() error {
	var errs []error
	for len(a.lanes) > 0 {
		errs = append(errs, (<-a.lanes).close())
	}
	return errors.Join(errs...)
}

// Arenas is the HBM tier on several devices.
type Arenas []*Arena

// Register is Arena.Register for every device.
func (arenas Arenas) Register(b []byte) (release func()) {
	var releases []func()
	for _, a := range arenas {
		releases = append(releases, a.Register(b))
	}
	return func() {
		for _, release := range slices.Backward(releases) {
			release()
		}
	}
}
