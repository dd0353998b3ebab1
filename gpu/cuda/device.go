//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda/kernels"
)

// Device implements gpu.Device on one GPU's primary context. It tracks every allocation, stream and
// address space, so that it can validate addresses before work reaches the driver and refuse to
// free memory that queued work still uses.
type Device struct {
	// Constant.
	lib          *library
	device       int32
	ctx          uintptr
	info         gpu.Info
	useVMM       bool // pools use the virtual memory management (VMM) API
	useBatchCopy bool // cuMemcpyBatchAsync is used

	loadMu sync.Mutex // serializes module loads; acquired before mu

	// mu guards all device and stream state. Only non-blocking driver calls run under it. Calls
	// that may synchronize the device (allocation, free, module load) use inContextUnlocked, because the
	// device may be waiting for a signal from this process.
	mu            sync.Mutex
	blockingCalls int // calls inside inContextUnlocked
	closed        bool
	lost          error // set once the device has failed; never cleared
	mems          gpu.Ranges[*mem]
	streams       map[*stream]struct{}
	events        []uintptr  // reusable events
	spareScratch  []*scratch // scratch buffers of closed streams
	modules       map[string]uintptr
	functions     map[string]uintptr
}

// Open opens a device. It returns gpu.ErrNoDevice if the driver or device is missing, and
// gpu.ErrDriver if the driver is too old.
func Open(cfg Config) (gpu.Device, error) {
	lib, err := loadLibrary(cfg.Library)
	if err != nil {
		return nil, err
	}

	report, device, err := lib.describeDevice(cfg.Ordinal)
	if err != nil {
		return nil, err
	}

	d := &Device{
		lib:          lib,
		device:       device,
		useVMM:       report.VMM && report.PosixFD,
		useBatchCopy: report.BatchCopies,
		streams:      map[*stream]struct{}{},
		modules:      map[string]uintptr{},
		functions:    map[string]uintptr{},
	}

	// From here on, a failure must release the context, which Close does.
	if err := lib.call(primaryCtxRetain, uintptr(unsafe.Pointer(&d.ctx)), uintptr(device)); err != nil {
		return nil, fmt.Errorf("gpu/cuda: context of device %d: %w", cfg.Ordinal, err)
	}

	d.info = gpu.Info{
		Driver:       "cuda",
		Name:         report.Name,
		Arch:         "sm_" + strings.ReplaceAll(report.ComputeCapability, ".", ""),
		UUID:         report.UUID,
		TotalBytes:   report.TotalBytes,
		GranuleBytes: 1,
		ComputeUnits: max(1, report.ComputeUnits),
	}

	// The allocation granule comes from the driver if pools use the VMM API.
	d.info.GranuleBytes = legacyGranule
	if d.useVMM {
		err = d.inContext(d.queryGranularity)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("gpu/cuda: open device %d: %w", cfg.Ordinal, err), d.Close())
	}
	return d, nil
}

// queryGranularity sets GranuleBytes from the driver. The context must be current.
func (d *Device) queryGranularity() error {
	var granule uint64
	prop := d.allocationProperties()
	err := d.lib.call(memGetGranularity, uintptr(unsafe.Pointer(&granule)), uintptr(unsafe.Pointer(&prop)), 0)
	if err != nil {
		return err
	}
	d.info.GranuleBytes = int64(granule)
	return nil
}

// inContext runs f with the device's context current. Contexts are per thread, so it locks the
// goroutine to its thread.
func (d *Device) inContext(f func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := d.lib.call(ctxSetCurrent, d.ctx); err != nil {
		return err
	}
	return f()
}

// inContextUnlocked is like inContext, but releases d.mu while f runs. d.mu must be held.
func (d *Device) inContextUnlocked(f func() error) error {
	d.blockingCalls++
	d.mu.Unlock()
	err := d.inContext(f)
	d.mu.Lock()
	d.blockingCalls--
	return err
}

// callLocked runs the non-blocking driver calls in f without releasing d.mu. It fails if the device
// is closed or lost.
func (d *Device) callLocked(f func() error) error { return d.runUnlessLost(d.inContext, f) }

// callUnlocked is like callLocked, but for driver calls that may block. d.mu must be held, and is
// released while f runs.
func (d *Device) callUnlocked(f func() error) error { return d.runUnlessLost(d.inContextUnlocked, f) }

// runUnlessLost calls run(f) unless the device is closed or lost, and records a new loss.
func (d *Device) runUnlessLost(run func(func() error) error, f func() error) error {
	if d.closed {
		return gpu.ErrClosed
	}
	if d.lost != nil {
		return d.lost
	}
	err := run(f)
	if errors.Is(err, gpu.ErrLost) {
		d.lost = err
	}
	return err
}

// loadKernels loads any of the named kernels that are not loaded yet. This may synchronize the device.
func (d *Device) loadKernels(module string, names ...string) error {
	d.mu.Lock()
	defer d.mu.Unlock()

	if !slices.ContainsFunc(names, func(name string) bool { return d.functions[name] == 0 }) {
		return nil
	}

	// loadMu must be acquired before mu. Another caller may load a kernel while mu is released, so
	// each one is checked again below.
	d.mu.Unlock()
	d.loadMu.Lock()
	defer d.loadMu.Unlock()

	d.mu.Lock()
	for _, name := range names {
		if d.functions[name] != 0 {
			continue
		}

		// Load the module if this is its first kernel, and then look up the kernel in it. Both calls
		// run without d.mu, and loadMu keeps other loads out.
		moduleHandle := d.modules[module]
		var function uintptr
		err := d.callUnlocked(func() error {
			if moduleHandle == 0 {
				text, err := kernels.PTX(module)
				if err != nil {
					return err
				}
				// The last three arguments pass no JIT options.
				err = d.lib.call(moduleLoad,
					uintptr(unsafe.Pointer(&moduleHandle)), uintptr(unsafe.Pointer(&text[0])), 0, 0, 0)
				if err != nil {
					return fmt.Errorf("%w: module %s: %w", gpu.ErrDriver, module, err)
				}
			}

			symbol := cString(name)
			err := d.lib.call(
				moduleGetFunction,
				uintptr(unsafe.Pointer(&function)),
				moduleHandle,
				uintptr(unsafe.Pointer(&symbol[0])),
			)
			if err != nil {
				return fmt.Errorf("%w: kernel %s: %w", gpu.ErrDriver, name, err)
			}
			return nil
		})

		// Record a loaded module even if the lookup failed, so that Close unloads it.
		if moduleHandle != 0 {
			d.modules[module] = moduleHandle
		}
		if err != nil {
			return err
		}
		d.functions[name] = function
	}
	return nil
}

// Info implements gpu.Device.
func (d *Device) Info() gpu.Info { return d.info }

// FreeMemory returns the bytes of device memory that no process uses.
func (d *Device) FreeMemory() (int64, error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	var free, total uint64
	err := d.callUnlocked(func() error {
		return d.lib.call(memGetInfo, uintptr(unsafe.Pointer(&free)), uintptr(unsafe.Pointer(&total)))
	})
	return int64(free), err
}

// Stats implements gpu.Device.
func (d *Device) Stats() gpu.Stats {
	d.mu.Lock()
	defer d.mu.Unlock()

	s := gpu.Stats{Streams: len(d.streams), UnfinishedWork: d.unfinishedLocked()}
	for _, m := range d.mems {
		if m.isRegistered() {
			s.Registered++
			continue
		}
		s.Allocations++
		s.AllocatedBytes += m.size
	}
	return s
}

// unfinishedLocked returns the number of pending operations on all streams.
func (d *Device) unfinishedLocked() (n int) {
	if d.lost != nil {
		return 0 // they will never complete
	}
	for s := range d.streams {
		s.updateProgressLocked()
		n += int(s.queued - s.done)
	}
	return n
}

// NewStream implements gpu.Device.
func (d *Device) NewStream() (gpu.Stream, error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	s := &stream{dev: d}

	// Create the first fence's event now, in case device memory runs out later.
	var event uintptr
	err := d.callUnlocked(func() error {
		if err := d.lib.call(streamCreate, uintptr(unsafe.Pointer(&s.handle)), streamNonBlocking); err != nil {
			return err
		}
		if err := d.lib.call(eventCreate, uintptr(unsafe.Pointer(&event)), eventDisableTiming); err != nil {
			return errors.Join(err, d.lib.call(streamDestroy, s.handle))
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("gpu/cuda: stream: %w", err)
	}

	d.events = append(d.events, event)
	d.streams[s] = struct{}{}
	return s, nil
}

// Close implements gpu.Device. On a lost device, cleanup is best effort.
func (d *Device) Close() error {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.closed {
		return nil
	}

	// Refuse to close while queued work or a blocking driver call may still use the resources.
	if n := d.unfinishedLocked() + d.blockingCalls; n > 0 {
		return fmt.Errorf("%w: %d operations", gpu.ErrBusy, n)
	}

	// Report what the caller has left open, but release it all the same.
	var errs []error
	if len(d.streams)+len(d.mems) > 0 {
		errs = append(
			errs,
			fmt.Errorf("%w: %d streams, %d allocations",
				gpu.ErrLeak, len(d.streams), len(d.mems)),
		)
	}

	// Driver resources are released with the context current, so the context itself goes last.
	errs = append(errs, d.inContext(func() error {
		var errs []error
		for s := range d.streams {
			errs = append(errs, s.destroyLocked())
		}

		for _, m := range d.mems {
			m.freed = true
			for range max(1, m.ipcImports) {
				errs = append(errs, m.release())
			}
		}

		for _, buf := range d.spareScratch {
			errs = append(errs, buf.release(d.lib))
		}

		for _, e := range d.events {
			errs = append(errs, d.lib.call(eventDestroy, e))
		}

		for _, m := range d.modules {
			errs = append(errs, d.lib.call(moduleUnload, m))
		}
		return errors.Join(errs...)
	}), d.lib.call(primaryCtxRelease, uintptr(d.device)))
	d.closed = true
	d.mems = nil
	d.streams = nil
	d.events = nil
	d.spareScratch = nil
	// On a lost device, driver errors are expected. Drop the last two entries, which hold them, and
	// report only leaks.
	if d.lost != nil {
		return errors.Join(errs[:len(errs)-2]...)
	}
	return errors.Join(errs...)
}

// resolveSpansLocked returns the allocations that contain spans, or a *gpu.FaultError.
func (d *Device) resolveSpansLocked(op string, spans func(yield func(gpu.Span) bool)) (mems []*mem, err error) {
	for span := range spans {
		m, ok := d.mems.Find(span.Addr, span.Bytes)
		if !ok || (span.Write && m.imported) {
			return nil, &gpu.FaultError{Op: op, Addr: span.Addr, Bytes: span.Bytes}
		}
		if n := len(mems); n == 0 || mems[n-1] != m { // skip consecutive duplicates
			mems = append(mems, m)
		}
	}
	return mems, nil
}

// checkSpans validates the spans of work that will be queued in several operations.
func (d *Device) checkSpans(op string, spans func(yield func(gpu.Span) bool)) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	_, err := d.resolveSpansLocked(op, spans)
	return err
}
