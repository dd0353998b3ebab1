package hbm

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier"
)

// These tests inject device failures by wrapping the emulated device. A device that fails
// permanently puts the tier in the Bypass state, in which pages are served from lower tiers.

// losableDevice is a device whose streams fail every call once it is lost.
type losableDevice struct {
	gpu.Device
	lost atomic.Bool
}

// losableStream is a stream of a losableDevice.
type losableStream struct {
	gpu.Stream
	dev *losableDevice
}

func (d *losableDevice) NewStream() (gpu.Stream, error) {
	s, err := d.Device.NewStream()
	return &losableStream{s, d}, err
}

func (s *losableStream) Copy(batch []gpu.Copy) error {
	if s.dev.lost.Load() {
		return gpu.ErrLost
	}
	return s.Stream.Copy(batch)
}

// Losing the device fails the whole batch and bypasses the tier.
func TestDeviceLost(t *testing.T) {
	device := &losableDevice{Device: openHostDevice(t, false /* strict */)}
	hbm := awaitFullSize(t, openArena(t, Config{Device: device, BudgetBytes: 64 << 20}))
	batch := newBatch(t, hbm, nil, 65536, 65536, 4096)
	hbm.Fill(batch.pages, batch.bytes, batch.refs, batch.errs)
	batch.checkErrors(t, "fill")

	// Once the device is lost, every kind of transfer fails.
	device.lost.Store(true)
	for _, tc := range []struct {
		name  string
		pages int
		call  func()
	}{
		{"fill", 3, func() { hbm.Fill(batch.pages, batch.bytes, batch.refs, batch.errs) }},
		{"load", 3, func() { hbm.LoadAll(batch.pages, batch.refs, batch.bytes, batch.errs) }},
	} {
		clear(batch.errs)
		tc.call()
		for i, err := range batch.errs[:tc.pages] {
			if !errors.Is(err, paging.ErrUnavailable) {
				t.Errorf("%s of page %d: %v, want %v", tc.name, i, err, paging.ErrUnavailable)
			}
		}
	}

	if u := hbm.Usage(); u.State != tier.Bypass || u.Reason == "" {
		t.Errorf("got state %v with reason %q, want bypass with a reason", u.State, u.Reason)
	}
	if _, err := hbm.Alloc("default", 4096, 1, tier.AnyNUMANode); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("Alloc on a lost device: got %v, want ErrNoSpace", err)
	}
}

// gateBytes is the size of the checksum kernel that stalls a stream. No real page has that size.
const gateBytes = 32

// stallingDevice is a device whose streams can stall, and can fail Record or Launch.
type stallingDevice struct {
	gpu.Device
	gate                 gpu.Mem     // a checksum of gateBytes at this address stalls its stream
	stallNext            atomic.Bool // makes the next Copy or Launch wait for gate
	recordErr, launchErr error       // if set, returned by Record and Launch
}

// stallingStream is a stream of a stallingDevice.
type stallingStream struct {
	gpu.Stream
	dev *stallingDevice
}

func (d *stallingDevice) NewStream() (gpu.Stream, error) {
	s, err := d.Device.NewStream()
	return &stallingStream{s, d}, err
}

// maybeStall queues a checksum of the device's gate if stallNext is set, and clears it.
func (s *stallingStream) maybeStall() error {
	if s.dev.stallNext.Swap(false) {
		return s.Stream.Launch(
			&gpu.PageSum{Pages: []gpu.Addr{s.dev.gate.Addr()}, Bytes: gateBytes, Out: s.dev.gate.Addr() + gateBytes},
		)
	}
	return nil
}

func (s *stallingStream) Copy(batch []gpu.Copy) error {
	return errors.Join(s.maybeStall(), s.Stream.Copy(batch))
}

func (s *stallingStream) Launch(k gpu.Kernel) error {
	if s.dev.launchErr != nil {
		return s.dev.launchErr
	}
	return errors.Join(s.maybeStall(), s.Stream.Launch(k))
}

func (s *stallingStream) Record() (gpu.Fence, error) {
	if s.dev.recordErr != nil {
		return nil, s.dev.recordErr
	}
	return s.Stream.Record()
}

// After a failed batch, the device may only write to buffers that were reported as pending.
func TestCopiesAfterAFailure(t *testing.T) {
	const pageBytes = 64 << 10

	for _, tc := range []struct {
		name                      string
		recordErr, launchErr      error
		stallTime                 time.Duration
		wantPendingIO, wantBypass bool
	}{
		{name: "checksum launch fails", launchErr: gpu.ErrDriver, stallTime: time.Second, wantBypass: true},
		{
			name: "checksum launch fails, slow copies", launchErr: gpu.ErrDriver, stallTime: 2 * batchTimeout,
			wantPendingIO: true, wantBypass: true,
		},
		{
			name: "fence recording fails", recordErr: gpu.ErrLost, stallTime: time.Second,
			wantPendingIO: true, wantBypass: true,
		},
		{
			name: "checksum launch and fence recording fail", recordErr: gpu.ErrLost, launchErr: gpu.ErrLost,
			stallTime: time.Second, wantPendingIO: true, wantBypass: true,
		},
		{name: "device out of memory", launchErr: gpu.ErrNoMemory, stallTime: time.Second},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				inner, err := host.Open(host.Config{MemoryBytes: 1 << 30, PageSum: func(page []byte) uint64 {
					if len(page) == gateBytes {
						time.Sleep(tc.stallTime)
					}
					return paging.Checksum(page)
				}})
				if err != nil {
					t.Fatal(err)
				}
				t.Cleanup(func() { closeDevice(t, inner) })

				device := &stallingDevice{Device: inner}
				if device.gate, err = device.Alloc(4096, gpu.Private); err != nil {
					t.Fatal(err)
				}

				hbm := awaitFullSize(t, openArena(t, Config{Device: device, BudgetBytes: 64 << 20}))
				ram, err := shm.CreateStaging("kvtier-test", pageBytes)
				if err != nil {
					t.Fatal(err)
				}

				defer ram.Close()
				memory := ram.Bytes()
				defer hbm.Register(memory)()

				// Put a page in HBM, to be copied to registered host memory.
				batch := newBatch(t, hbm, nil, pageBytes)
				hbm.Fill(batch.pages, batch.bytes, batch.refs, batch.errs)
				batch.checkErrors(t, "fill")

				// Stall the copy for stallTime and make the batch fail behind it.
				device.stallNext.Store(true)
				device.recordErr = tc.recordErr
				device.launchErr = tc.launchErr
				hbm.LoadAll(batch.pages, batch.refs, [][]byte{memory}, batch.errs)
				if batch.errs[0] == nil {
					t.Error("LoadAll succeeded, want an error")
				}

				done := paging.PendingIO(batch.errs[0])
				if (done != nil) != tc.wantPendingIO {
					t.Errorf("pending I/O = %v, want %v; error: %v", done != nil, tc.wantPendingIO, batch.errs[0])
				}

				// The caller reuses its buffer. A late copy may land only if it was reported as
				// pending.
				clear(memory)
				time.Sleep(3 * batchTimeout)
				if isWritten := memory[0] != 0 || memory[pageBytes-1] != 0; isWritten && done == nil {
					t.Error("a late copy wrote to a buffer that was already released")
				}
				if done != nil && tc.recordErr == nil {
					<-done
				}

				if u := hbm.Usage(); (u.State == tier.Bypass) != tc.wantBypass {
					t.Errorf("got state %v (%s), want bypass = %v", u.State, u.Reason, tc.wantBypass)
				}

				device.recordErr = nil
				if err := device.gate.Free(); err != nil {
					t.Error(err)
				}
			})
		})
	}
}

// limitedDevice runs out of memory after allocsLeft allocations.
type limitedDevice struct {
	gpu.Device
	allocsLeft int
}

func (d *limitedDevice) Alloc(size int64, use gpu.AllocKind) (gpu.Mem, error) {
	d.allocsLeft--
	if d.allocsLeft < 0 {
		return nil, gpu.ErrNoMemory
	}
	return d.Device.Alloc(size, use)
}

// Running out of memory at any point of Open returns an error and leaks nothing (closeDevice checks
// for leaks).
func TestOutOfMemoryAtEachAllocation(t *testing.T) {
	for n := range 3 { // two lanes' result buffers, then the first extent
		d := &limitedDevice{Device: openHostDevice(t, false /* strict */), allocsLeft: n}
		if _, err := Open(t.Context(), Config{Device: d, BudgetBytes: 64 << 20}); !errors.Is(err, paging.ErrNoSpace) {
			t.Errorf("Open with no memory for allocation %d: got %v, want ErrNoSpace", n, err)
		}
	}

	// Later failures only stop growth.
	d := &limitedDevice{Device: openHostDevice(t, false /* strict */), allocsLeft: 4}
	a := openArena(t, Config{Device: d, BudgetBytes: 64 << 20})
	testutil.Eventually(t, "growth pauses", func() bool { return a.Usage().Reason != "" })
	if u := a.Usage(); u.Reason == "" || u.State != tier.Ready || u.AllocatedBytes >= u.BudgetBytes {
		t.Errorf("usage = %+v, want ready, below the budget and with a reason", u)
	}

	b := newBatch(t, a, nil, 4096)
	a.Fill(b.pages, b.bytes, b.refs, b.errs)
	b.checkErrors(t, "fill")
}
