package hbm

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier/storage"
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

	if u := hbm.Usage(); u.State != storage.Bypass || u.Reason == "" {
		t.Errorf("got state %v with reason %q, want bypass with a reason", u.State, u.Reason)
	}
	if _, err := hbm.Alloc("default", 4096, 1, storage.AnyNUMANode); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("Alloc on a lost device: got %v, want ErrNoSpace", err)
	}
}

// stallingDevice is a device whose copies can be slow, and whose streams can fail.
type stallingDevice struct {
	gpu.Device
	stallTime          time.Duration // if set, delays copies
	recordErr, copyErr error         // if set, returned by Record, and by Copy after it has queued its batch
}

// stallingStream is a stream of a stallingDevice.
type stallingStream struct {
	gpu.Stream
	dev     *stallingDevice
	stalled chan struct{} // closed when the stalled copy is done
}

func (d *stallingDevice) NewStream() (gpu.Stream, error) {
	s, err := d.Device.NewStream()
	return &stallingStream{Stream: s, dev: d}, err
}

func (s *stallingStream) Copy(batch []gpu.Copy) error {
	if s.dev.stallTime == 0 {
		return s.Stream.Copy(batch)
	}

	s.stalled = make(chan struct{})
	time.AfterFunc(s.dev.stallTime, func() {
		if s.Stream.Copy(batch) == nil && gpu.Sync(context.Background(), s.Stream) == nil {
			close(s.stalled)
		}
	})
	return s.dev.copyErr
}

// stalledFence completes when its channel is closed.
type stalledFence struct {
	gpu.Fence
	done chan struct{}
}

func (f stalledFence) Wait(ctx context.Context) error {
	select {
	case <-f.done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *stallingStream) Record() (gpu.Fence, error) {
	if s.dev.recordErr != nil {
		return nil, s.dev.recordErr
	}
	if s.stalled != nil {
		return stalledFence{done: s.stalled}, nil
	}
	return s.Stream.Record()
}

// After a failed batch, the device may only write to buffers that were reported as pending.
func TestCopiesAfterAFailure(t *testing.T) {
	const pageBytes = 64 << 10

	for _, tc := range []struct {
		name                      string
		recordErr, copyErr        error
		stallTime                 time.Duration
		wantPendingIO, wantBypass bool
	}{
		{name: "copy fails", copyErr: gpu.ErrDriver, stallTime: time.Second, wantBypass: true},
		{
			name: "copy fails, slow copies", copyErr: gpu.ErrDriver, stallTime: 2 * batchTimeout,
			wantPendingIO: true, wantBypass: true,
		},
		{
			name: "fence recording fails", recordErr: gpu.ErrLost, stallTime: time.Second,
			wantPendingIO: true, wantBypass: true,
		},
		{
			name: "copy and fence recording fail", recordErr: gpu.ErrLost, copyErr: gpu.ErrLost,
			stallTime: time.Second, wantPendingIO: true, wantBypass: true,
		},
		{name: "device out of memory", copyErr: gpu.ErrNoMemory, stallTime: time.Second},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				device := &stallingDevice{Device: openHostDevice(t, false /* strict */)}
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
				device.stallTime = tc.stallTime
				device.recordErr = tc.recordErr
				device.copyErr = tc.copyErr
				hbm.LoadAll(batch.pages, batch.refs, [][]byte{memory}, batch.errs)
				if batch.errs[0] == nil {
					t.Error("LoadAll succeeded, want an error")
				}

				done := paging.PendingIO(batch.errs[0])
				if (done != nil) != tc.wantPendingIO {
					t.Errorf("pending I/O = %v, want %v; error: %v", done != nil, tc.wantPendingIO, batch.errs[0])
				}

				synctest.Wait()
				select {
				case <-done:
					t.Error("the buffer was released while its copy is stalled")
				default:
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

				if u := hbm.Usage(); (u.State == storage.Bypass) != tc.wantBypass {
					t.Errorf("got state %v (%s), want bypass = %v", u.State, u.Reason, tc.wantBypass)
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
	d := &limitedDevice{Device: openHostDevice(t, false /* strict */)}
	if _, err := Open(t.Context(), Config{Device: d, BudgetBytes: 64 << 20}); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("Open with no memory for the first extent: got %v, want ErrNoSpace", err)
	}

	// Later failures only stop growth.
	d.allocsLeft = 2
	a := openArena(t, Config{Device: d, BudgetBytes: 64 << 20})
	testutil.Eventually(t, "growth pauses", func() bool { return a.Usage().Reason != "" })
	if u := a.Usage(); u.Reason == "" || u.State != storage.Ready || u.AllocatedBytes >= u.BudgetBytes {
		t.Errorf("usage = %+v, want ready, below the budget and with a reason", u)
	}

	b := newBatch(t, a, nil, 4096)
	a.Fill(b.pages, b.bytes, b.refs, b.errs)
	b.checkErrors(t, "fill")
}
